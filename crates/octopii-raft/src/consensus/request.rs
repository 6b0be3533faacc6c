//! Requests of the application. Every node accepts them, and the leader answers them.

mod admission;
pub(crate) mod leader_client;
pub(crate) mod leader_operations;
pub(crate) mod proposals;
pub(crate) mod queries;
pub(crate) mod read_index;
pub(crate) mod schedule;
mod upgrade;
mod voter_changes;
pub(crate) mod working_members;
