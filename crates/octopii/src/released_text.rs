//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

/// Returns whether a sharing node has looked for a name with the escapes of `encode_name`, which
/// version 0.1.0 does not decode.
pub(crate) fn quotes_escaped_name(message: &str) -> bool {
    message.contains(r"\0")
}

/// Returns whether a node has said that it lacks a quorum. A call that times out has the same code.
pub(crate) fn names_quorum(message: &str) -> bool {
    message.contains("no quorum")
}
