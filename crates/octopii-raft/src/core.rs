//! Calls into the consensus core that return an error after the core has stopped.
//!
//! The core stops on shutdown, on a disk error or on a panic of the state machine. The first caller
//! that notices awaits the core's task to get the cause. If this caller is cancelled, the next one
//! panics inside openraft (0.10.0-alpha.37, `RaftInner::get_core_stop_error`). This module converts
//! that panic to [`Fatal::Stopped`].
//!
//! openraft stays replaceable. Its types appear neither in the API, nor on disk, nor on the wire.

use std::panic::AssertUnwindSafe;
use std::pin::pin;

use futures_util::FutureExt;
use openraft::errors::Fatal;

use crate::apply::adapter::RaftMachine;
use crate::protocol::muting::{mute, polled_with};
use crate::protocol::types::TypeConfig;

pub(crate) type Raft = openraft::Raft<TypeConfig, RaftMachine>;

/// Awaits a call into the core.
pub(crate) async fn catch_core_panic<T, E>(call: impl Future<Output = Result<T, E>>) -> Result<T, E>
where
    E: From<Fatal<TypeConfig>>,
{
    let call = pin!(call);
    let call = polled_with(mute, call);
    AssertUnwindSafe(call).catch_unwind().await.unwrap_or_else(|_| Err(Fatal::Stopped.into()))
}

/// Stops the core and waits for its end. Idempotent.
pub(crate) async fn shutdown(raft: &Raft) {
    // The core has stopped, whether the call succeeds, fails or panics.
    let _ = AssertUnwindSafe(polled_with(mute, pin!(raft.shutdown()))).catch_unwind().await;
}
