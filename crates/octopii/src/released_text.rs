//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

/// Returns whether a node has said that it lacks a quorum. A call that times out has the same code.
pub(crate) fn names_quorum(message: &str) -> bool {
    message.contains("no quorum")
}
