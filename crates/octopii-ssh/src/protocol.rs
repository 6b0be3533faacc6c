//! What the command and its remote side exchange. `formats/ssh.md` describes the bytes.

pub(super) mod channel;
pub(super) mod message;
pub(super) mod permits;
pub(super) mod probe;
pub(super) mod streams;
pub(super) mod transport;
