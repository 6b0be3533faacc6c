//! What the source host of `send --from` exchanges with its command.

pub(crate) mod message;
pub(crate) mod resumption;
