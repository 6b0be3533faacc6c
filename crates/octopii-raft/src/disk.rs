//! State machines with their state on disk.
//!
//! Commands change a map in memory, on top of the store. A *checkpoint* moves these changes to the store in one
//! atomic write, together with the log position and the sessions. Until then, the consensus log makes them
//! durable. Commands therefore do not wait for the writes and compactions of the store.

pub(crate) mod history;
pub(crate) mod machine;
pub(crate) mod state;
