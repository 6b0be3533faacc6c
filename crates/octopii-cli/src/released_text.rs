//! Recognizes sentences of peers, where the released formats have no code. No other module reads
//! their messages.

/// Returns whether a host of ssh has failed because a path does not exist.
pub(crate) fn is_missing_path(message: &str) -> bool {
    message.ends_with("(os error 2)")
}

/// Returns whether a sender says of a file that it has changed while it was read, and was stored
/// all the same.
pub(crate) fn is_mixed_copy(message: &str) -> bool {
    message.ends_with(octopii::internal::MIXED)
}
