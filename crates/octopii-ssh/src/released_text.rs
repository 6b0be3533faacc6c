//! Recognizes sentences of hosts, where the released protocol has no code. No other module reads
//! their messages.

/// Returns whether a host of ssh has failed because a path does not exist.
pub(crate) fn is_missing_path(message: &str) -> bool {
    message.ends_with("(os error 2)")
}
