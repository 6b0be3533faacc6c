//! Integration tests of the public API, on real and on simulated disks.
#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod backpressure;
mod basics;
mod bit_flips;
mod crash;
mod cursors;
mod damage;
mod faults;
mod fixture;
mod full;
mod group;
mod image;
mod kill;
mod model;
mod power;
mod property;
mod reclaim;
mod removal;
mod salvage;
mod seeds;
mod segments;
mod session;
mod strace;
mod threads;
mod verify;
mod waiting;
mod writers;
