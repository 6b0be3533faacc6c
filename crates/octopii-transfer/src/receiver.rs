//! Receiving chunks: admission, verification and storage of the content. [`relay`] fetches blocks
//! from other receivers, and serves them.

pub(crate) mod admission;
pub(crate) mod delivery;
pub(crate) mod inodes;
pub(crate) mod local;
pub(crate) mod openings;
pub(crate) mod partial;
pub(crate) mod pipe;
pub(crate) mod pipeline;
pub(crate) mod policy;
pub(crate) mod preparation;
pub(crate) mod relay;
pub(crate) mod replies;
pub(crate) mod served_senders;
pub(crate) mod session;
pub(crate) mod slot_queue;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod write;
