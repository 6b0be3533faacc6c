//! Requests between the members: messages, client, order and checks.

pub(crate) mod append_order;
mod commit_notice;
mod comparisons;
pub(crate) mod copy_guard;
pub(crate) mod differences;
pub(crate) mod failures;
pub(crate) mod liveness;
pub(crate) mod local_node;
pub(crate) mod member_client;
pub(crate) mod message;
mod redial;
pub(crate) mod removal;
pub(crate) mod segment_source;
mod snapshot_pause;
mod snapshot_transfer;
mod snapshots;
mod space;
