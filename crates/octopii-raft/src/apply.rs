//! Runs the application's state machine, with client sessions and snapshots, under openraft.

pub(crate) mod adapter;
pub(crate) mod divergence;
mod exchange;
pub(crate) mod growth;
pub(crate) mod headroom;
pub(crate) mod preview;
pub(crate) mod replicated;
pub(crate) mod revisions;
mod snapshots;
pub(crate) mod space;
pub(crate) mod state;
