//! Runs the application's state machine, with client sessions and snapshots, under openraft.

pub(crate) mod adapter;
mod exchange;
pub(crate) mod growth;
mod replicated;
mod snapshots;
pub(crate) mod state;
