//! Recognizes sentences, where the released formats and error types have no code. No other module
//! reads their messages.

use octopii_rpc::{Code, Status};
use openraft::errors::Fatal;

use crate::error::SHUT_DOWN;
use crate::protocol::types::TypeConfig;

/// Returns whether a member has refused a snapshot for lack of space.
pub(crate) fn lacks_space(error: &Status) -> bool {
    let text = error.message.to_lowercase();
    ["disk space", "no space left", "quota exceeded"].iter().any(|words| text.contains(words))
}

/// Returns whether a node has accepted a connection, but serves no calls on it yet.
pub fn is_starting(error: &Status) -> bool {
    error.code == Code::Unavailable && error.message.contains("it may be starting or stopping")
}

/// Returns whether the leader has refused a new voter, because it lacks entries of the log.
pub fn is_learner_behind(refusal: &Status) -> bool {
    refusal.code == Code::FailedPrecondition
        && refusal.message.contains("cannot be promoted until it has caught up")
}

/// Returns whether the leader has refused new voters, because they lack a version of a release.
pub fn lacks_release_copies(refusal: &Status) -> bool {
    refusal.code == Code::FailedPrecondition
        && refusal.message.contains("no majority of the new voters holds version")
}

/// Returns whether the reason in `ConsensusError::Stopped` says only that the core has ended. That
/// released variant can get no further field.
pub(crate) fn is_shut_down(reason: &str) -> bool {
    reason == SHUT_DOWN
}

/// Returns whether the reason in the field `stopped` of a status is openraft's sentence for a
/// normal stop.
pub(crate) fn is_normal_stop(reason: &str) -> bool {
    reason == Fatal::<TypeConfig>::Stopped.to_string()
}

/// Returns whether the store has rejected a command with this `sentence`. The log and the replies
/// carry only its text.
pub(crate) fn is_rejection(status: &Status, code: Code, sentence: &str) -> bool {
    status.code == code && status.message == sentence
}

/// Returns the cause alone. openraft puts the log entry and the Rust type of the error in front of
/// it.
pub(crate) fn cause(error: &impl std::fmt::Display) -> String {
    let text = error.to_string();
    match text.split_once("std::io::error::Error: ") {
        Some((_, cause)) => cause.to_owned(),
        None => text,
    }
}
