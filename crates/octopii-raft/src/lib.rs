//! Replicated state machines for Octopii: Raft consensus with a durable log and durable snapshots,
//! over Octopii's transport.
//!
//! [`Consensus`] runs one member of a group. [`Consensus::propose`] changes the replicated
//! [`StateMachine`], and [`Consensus::query`] reads it linearizably. Both work on every node. A
//! [`DiskStateMachine`] keeps its state on disk instead of in memory. [`KvStore`] is a ready-made
//! one.
//!
//! Guarantees:
//!
//! - A reply to a proposal means that the command is durable on a majority of the voters and was
//!   applied exactly once.
//! - A query reflects every command acknowledged before it began, and changes nothing.
//! - If the state machine rejects a command, only its proposer receives an error.
//! - Every request has a deadline.
//! - The members refuse a node that lost its data. It can neither vote twice nor cause the loss of
//!   acknowledged entries.
//!
//! The consensus algorithm is that of the `openraft` crate. No type of `openraft` appears in this
//! API, on disk or on the wire.

mod apply;
mod config;
mod consensus;
mod core;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod internal;
mod kv;
mod log;
mod member_health;
mod network;
mod old_data;
mod protocol;
mod snapshot;
mod state_machine;
mod stats;
mod store;
pub mod testing;

pub use config::RaftConfig;
pub use consensus::status::{MemberStatus, PeerProgress, Role, Status};
pub use consensus::{Consensus, ConsensusOptions};
pub use error::{BootstrapError, ConsensusError, SnapshotError, StartError, UnreachableMember};
pub use kv::machine::KvStore;
pub use kv::message::{
    Condition, KeyRange, KvChange, KvCommand, KvDecodeError, KvEntry, KvEvent, KvQuery, KvReply,
    KvResponse, KvTransaction, Operation,
};
pub use log::incarnation::ensure_incarnation;
pub use snapshot::restore::{adopt_backup, stage_backup};
pub use state_machine::{Rejected, SnapshotSource, StateMachine};
pub use stats::{RequestStats, Stats};
pub use store::Entries;
pub use store::disk_machine::{AnyStateMachine, DiskStateMachine, MachineError};
pub use store::state::{StateView, StateWriter};
