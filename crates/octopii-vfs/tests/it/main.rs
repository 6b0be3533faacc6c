//! Tests of the trait contracts on the operating system's file system.

mod content;
mod durable;
mod real;
