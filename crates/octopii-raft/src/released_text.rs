//! Recognizes sentences, where the released formats and error types have no code. No other module
//! reads their messages.

use octopii_rpc::{Code, Status};
use openraft::errors::Fatal;

use crate::apply::state::DIVERGED;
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

/// Returns whether a node has refused a read, because it has diverged. It still forwards writes.
pub fn is_read_of_diverged_node(error: &Status) -> bool {
    error.message.contains(DIVERGED)
}

/// Why the leader refuses a change of the voters for now. Each cause can end by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeDelay {
    /// The new voter lacks entries of the log.
    LearnerBehind,
    /// The new voters lack a version of a release.
    MissingCopies,
    /// No remaining voter has applied enough of the log to be compared with the leader.
    Unconfirmed,
}

impl ChangeDelay {
    /// Returns the cause of a `refusal`. `None` if waiting does not help.
    pub fn of(refusal: &Status) -> Option<Self> {
        if refusal.code != Code::FailedPrecondition {
            return None;
        }
        let all = [Self::LearnerBehind, Self::MissingCopies, Self::Unconfirmed];
        all.into_iter().find(|delay| refusal.message.contains(delay.words()))
    }

    /// Returns the words that the leader puts into its refusal.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::LearnerBehind => "cannot be promoted until it has caught up",
            Self::MissingCopies => "no majority of the new voters holds version",
            Self::Unconfirmed => "no remaining voter has applied the log yet",
        }
    }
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
    match text.split_once("::io::error::Error: ") {
        Some((_, cause)) => cause.to_owned(),
        None => text,
    }
}
