//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.
//!
//! `HttpToken` and `watch::WatchStats` are the exceptions, because the crate `octopii` publishes
//! them.

pub use crate::apply::headroom::STILL_WORKING;
pub use crate::apply::state::DIVERGED;
pub use crate::consensus::formation::Formation;
pub use crate::consensus::survey::{MAX_LAG, Survey};
pub use crate::error::no_quorum;
pub use crate::kv::access::message::{HttpToken, Idempotency, TokenRefusal};
pub use crate::kv::command::{LockCommand, LockLease, LockReply, LockState};
pub use crate::kv::release_requests::{staged_releases, surviving_releases};
pub use crate::kv::rights::StoreCaller;
pub use crate::kv::token_requests::staged_http_tokens;
pub use crate::kv::{releases, watch};
pub use crate::log::incarnation::incarnation;
pub use crate::log::store::TOPIC;
pub use crate::log::sync_watch::DISK_HANGS;
pub use crate::member_health::{BrokenLink, MemberHealth};
pub use crate::network::message::{MembershipChange, StateLoss};
pub use crate::protocol::proposal::{OpenProposal, Proposer};
pub use crate::snapshot::checkpoint::BackupMark;
pub use crate::snapshot::restore::{
    Survivor, cancel_repair, has_staged_backup, staged_backup_mark, unstage_backup,
};
pub use crate::snapshot::stream::BackupVerifier;
pub use crate::state_machine::typed::TypedMachine;
pub use crate::stats::{
    DialFault, HistoryFaults, MemberFaults, RevisionDifference, WriteObstacles, describe_reversion,
};
pub use crate::testing::conformance::ConformanceCheck;
