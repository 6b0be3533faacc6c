//! Sentences of released peers that stand for a cause.

/// The refusal of a server that drains. Before 0.1.3, nothing else tells it from the error of a
/// handler.
pub(crate) const DRAINING: &str = "this node is shutting down: call another node";

/// Returns whether a status with this message is the refusal of a server that drains.
pub(crate) fn is_draining(message: &str) -> bool {
    message == DRAINING
}
