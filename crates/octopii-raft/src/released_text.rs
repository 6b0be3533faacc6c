//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

use octopii_rpc::{Code, Status};

/// Returns whether a member has refused a snapshot for lack of space.
pub(crate) fn lacks_space(error: &Status) -> bool {
    let text = error.message.to_lowercase();
    ["disk space", "no space left", "quota exceeded"].iter().any(|words| text.contains(words))
}

/// Returns whether the store has rejected a command with this `sentence`. The log and the replies
/// carry only its text.
pub(crate) fn is_rejection(status: &Status, code: Code, sentence: &str) -> bool {
    status.code == code && status.message == sentence
}
