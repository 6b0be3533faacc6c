//! The consensus core, which is openraft.
//!
//! openraft stays replaceable. Its types appear neither in the API, nor on disk, nor on the wire.

use std::pin::pin;

use octopii_transport::Executor;
use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;

use crate::apply::adapter::RaftMachine;
use crate::protocol::muting::{mute, polled_with};
use crate::protocol::types::{ServerMetrics, TypeConfig};

pub(crate) type Raft = openraft::Raft<TypeConfig, RaftMachine>;

/// Awaits a call into the core, and keeps its log lines out of the application's log.
pub(crate) async fn muted<F: Future>(call: F) -> F::Output {
    polled_with(mute, pin!(call)).await
}

/// Stops the core and waits for its end. Idempotent.
pub(crate) async fn shutdown(raft: &Raft) {
    // The core has stopped, whether the call succeeds or fails.
    let _ = muted(raft.shutdown()).await;
}

/// Returns the error that has ended the core. `None` while it runs, and after a shutdown.
pub(crate) fn fault(raft: &Raft) -> Option<String> {
    match &raft.metrics().borrow_watched().running_state {
        Ok(()) | Err(Fatal::Stopped) => None,
        Err(error) => Some(cause(error)),
    }
}

/// Returns a channel that reports changes of the role, the vote and the membership. It closes when
/// the core stops.
///
/// openraft's own channel also changes with every request of the leader, which would wake all the
/// tasks that wait for an election.
pub(crate) fn role_changes(raft: &Raft, executor: &Executor) -> ServerMetrics {
    let without_contact = |metrics: &mut ServerMetrics| RaftServerMetrics {
        last_leader_contact: None,
        ..metrics.borrow_and_update().clone()
    };
    let mut metrics = raft.server_metrics();
    let (sender, changes) = TypeConfig::watch_channel(without_contact(&mut metrics));
    executor.spawn(async move {
        while metrics.changed().await.is_ok() {
            sender.send_if_different(without_contact(&mut metrics));
        }
    });
    changes
}

/// Returns the cause alone of an error of the core. openraft keeps only its text, and puts the log
/// entry and the Rust type of the error in front of it.
pub(crate) fn cause(error: &impl std::fmt::Display) -> String {
    let text = error.to_string();
    match text.split_once("::io::error::Error: ") {
        Some((_, cause)) => cause.to_owned(),
        None => text,
    }
}
