//! The command after a switch. It runs beside the other steps of a follower, so that a hanging one
//! cannot hold the link.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use octopii_files::internal::releases::{Installed, ReleaseHook};
use octopii_transport::Executor;
use tokio::sync::watch;

use super::orders::FollowerOrders;

/// Time in which a command can still finish after a rollback in batches has withdrawn its version.
/// Its service may be back in the balancer already, and would die with the command.
const GRACE: Duration = Duration::from_secs(10);

/// A command that has begun. Dropping its last clone ends it.
#[derive(Clone)]
pub(super) struct RunningCommand {
    pub(super) version: u64,
    /// The revision of the orders when the link has first moved, after the command began.
    outdated_at: Arc<OnceLock<u64>>,
    running: Shared<BoxFuture<'static, CommandOutcome>>,
}

#[derive(Debug, Clone)]
pub(super) enum CommandOutcome {
    Succeeded,
    Failed(String),
    /// An order has ended it.
    Interrupted,
}

impl RunningCommand {
    /// Begins the `hook`, under the orders up to the revision `known`.
    pub(super) fn begin(
        executor: Executor,
        hook: &ReleaseHook,
        installed: Installed,
        known: u64,
        orders: watch::Receiver<Option<FollowerOrders>>,
    ) -> Self {
        let version = installed.version();
        let hook = hook(installed);
        let outdated_at = Arc::<OnceLock<u64>>::default();
        let is_interrupted = {
            let outdated_at = Arc::clone(&outdated_at);
            move |now: &FollowerOrders| now.interrupts(version, known, outdated_at.get().copied())
        };
        let running = async move {
            tokio::select! {
                biased;
                () = interruption(executor, orders, is_interrupted) => CommandOutcome::Interrupted,
                ended = hook => ended.map_or_else(CommandOutcome::Failed, |()| CommandOutcome::Succeeded),
            }
        };
        let running = running.boxed().shared();
        // The hook must start while the link still leads to its version.
        running.clone().now_or_never();
        Self { version, outdated_at, running }
    }

    /// Records that the link has moved, under the orders up to the revision `known`.
    pub(super) fn mark_outdated(&self, known: u64) {
        self.outdated_at.get_or_init(|| known);
    }

    /// Returns whether the link has moved since the command began. Its success then says nothing
    /// about the service.
    pub(super) fn is_outdated(&self) -> bool {
        self.outdated_at.get().is_some()
    }

    pub(super) fn ending(&self) -> Option<CommandOutcome> {
        self.running.peek().cloned()
    }

    /// Lets a command run until its end. Without one, it waits for ever. Cancel-safe.
    pub(super) async fn ended(command: Option<Self>) {
        match command {
            Some(command) => drop(command.running.await),
            None => std::future::pending().await,
        }
    }

    /// Lets a command run during `work`.
    pub(super) async fn beside<T>(command: Option<Self>, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = Self::ended(command).then(|()| std::future::pending()) => never,
            outcome = work => outcome,
        }
    }
}

/// Waits until an order stops a command.
async fn interruption(
    executor: Executor,
    mut orders: watch::Receiver<Option<FollowerOrders>>,
    is_interrupted: impl Fn(&FollowerOrders) -> bool,
) {
    if orders.wait_for(|now| now.as_ref().is_some_and(&is_interrupted)).await.is_err() {
        return std::future::pending().await;
    }
    let is_urgent = |now: &Option<FollowerOrders>| {
        now.as_ref().is_none_or(|it| it.ledger.tracking.rollback.is_none())
    };
    let hastened = async { orders.wait_for(is_urgent).await.is_ok() };
    executor.timeout(GRACE, hastened).await;
}
