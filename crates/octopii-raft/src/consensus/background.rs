//! Tasks that run as long as consensus does. They sleep while there is nothing to do.
//!
//! Octopii decides about snapshots, purges and heartbeats. openraft counts entries instead of
//! bytes, purges during the transfer of a snapshot, and wakes an idle node 50 times per second.

pub(crate) mod candidacy;
pub(crate) mod catch_up;
pub(crate) mod compaction;
pub(crate) mod comparison;
pub(crate) mod dead_leader;
pub(crate) mod events;
pub(crate) mod full_members;
pub(crate) mod handover;
pub(crate) mod heartbeat;
pub(crate) mod removed_members;
pub(crate) mod round_trip;
pub(crate) mod silent_members;
pub(crate) mod space;
pub(crate) mod timers;
pub(crate) mod version;
