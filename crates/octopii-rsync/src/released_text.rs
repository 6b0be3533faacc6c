//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

/// Returns whether a sender says of a file that it has changed while it was read, and was stored
/// all the same.
pub(crate) fn is_mixed_copy(message: &str) -> bool {
    message.ends_with(octopii::internal::MIXED)
}
