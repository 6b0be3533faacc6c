//! The command after a switch. It runs beside the other steps of a follower, so that a hanging one
//! cannot hold the link.

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::watch;

use super::orders::Orders;
use crate::release::hook::{Hook, Installed};

/// A command that has begun. Dropping its last clone ends it.
#[derive(Clone)]
pub(super) struct Command {
    pub(super) version: u64,
    /// Whether the link has moved since the command began. Its success then says nothing about the
    /// service.
    pub(super) is_outdated: bool,
    running: Shared<BoxFuture<'static, Ending>>,
}

#[derive(Debug, Clone)]
pub(super) enum Ending {
    Succeeded,
    Failed(String),
    /// An order has ended it.
    Interrupted,
}

impl Command {
    /// Begins the `hook`, under the orders up to the revision `known`.
    pub(super) fn begin(
        hook: &Hook,
        installed: Installed,
        known: u64,
        mut orders: watch::Receiver<Option<Orders>>,
    ) -> Self {
        let version = installed.version();
        let hook = hook(installed);
        let running = async move {
            let is_interrupted =
                |now: &Option<Orders>| now.as_ref().is_some_and(|it| it.interrupts(version, known));
            let interrupted = orders.wait_for(is_interrupted).map(|found| found.is_ok());
            tokio::select! {
                biased;
                true = interrupted => Ending::Interrupted,
                ended = hook => ended.map_or_else(Ending::Failed, |()| Ending::Succeeded),
            }
        };
        let running = running.boxed().shared();
        // The hook must start while the link still leads to its version.
        running.clone().now_or_never();
        Self { version, is_outdated: false, running }
    }

    pub(super) fn ending(&self) -> Option<Ending> {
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
