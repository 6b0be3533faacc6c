//! The calls to hosts that need no source.

use std::net::SocketAddr;
use std::time::Duration;

use octopii_macros::compile_once;
use octopii_rpc::{Code, Status};
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::Content;
use octopii_transport::internal::Backoff;
use tokio::time::{Instant, timeout_at};

use super::protocol::{FIND, HostState, STATE, SWITCH, SwitchOrder};
use crate::node::FileNode;
use crate::release::exchange::call::{TransferCall, is_transient};

pub(super) const LOOK_TIMEOUT: Duration = Duration::from_secs(600);
pub(super) const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));

/// Asks hosts about their versions, and lets them switch. No call creates a directory.
pub struct HostClient {
    node: FileNode,
    retries: u32,
    timeout: Option<Duration>,
}

impl HostClient {
    /// Of `plan`, the retries and the timeout count. They are for questions, and not for a switch.
    pub fn new(node: &FileNode, plan: &TransferPlan) -> Self {
        Self { node: node.clone(), retries: plan.retries(), timeout: plan.timeout() }
    }

    /// Returns the state of a host. If it `locks`, no other command can change that state during
    /// this login. Otherwise the call writes nothing, and works during a deployment.
    #[compile_once]
    pub async fn state(&self, host: SocketAddr, locks: bool) -> Result<HostState, Status> {
        self.ask(host, || self.node.rpc().call(host, STATE, &locks, LOOK_TIMEOUT)).await
    }

    /// Returns the number of an intact version with this content. If the host has only damaged
    /// copies, the inner error describes the damage.
    #[compile_once]
    pub async fn find(
        &self,
        host: SocketAddr,
        content: Content,
    ) -> Result<Result<Option<u64>, String>, Status> {
        self.ask(host, || self.node.rpc().call(host, FIND, &content, LOOK_TIMEOUT)).await
    }

    /// Lets a host switch and run its command. Returns false if it has done both before.
    #[compile_once]
    pub async fn switch(&self, host: SocketAddr, order: SwitchOrder) -> Result<bool, Status> {
        let node = &self.node;
        match TransferCall::open(node.executor(), node.rpc(), host, SWITCH, &order).await? {
            Some(call) => call.finish(None).await.map(|()| true),
            None => Ok(false),
        }
    }

    async fn ask<T, F>(&self, host: SocketAddr, call: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let asking = async {
            let mut failures = 0;
            loop {
                // The host can have lost its login while the others were still busy.
                let result = match restore_login(&self.node, host).await {
                    Ok(()) => call().await,
                    Err(error) => Err(error),
                };
                if !result.as_ref().is_err_and(is_transient) || failures >= self.retries {
                    return result;
                }
                failures += 1;
                self.node.executor().sleep(RETRY.pause(failures)).await;
            }
        };
        within(deadline(self.timeout), asking).await
    }
}

pub(super) async fn restore_login(node: &FileNode, host: SocketAddr) -> Result<(), Status> {
    let restored = node.transfer_service().restore_carrier(host).await;
    restored.map_err(|_| Status::new(Code::Unavailable, "has lost its ssh connection"))
}

/// Returns the end of the user's `timeout`, from now on.
pub(super) fn deadline(timeout: Option<Duration>) -> Option<Instant> {
    Instant::now().checked_add(timeout?)
}

pub(super) async fn within<T>(
    deadline: Option<Instant>,
    step: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return step.await };
    let late = |_| Status::new(Code::DeadlineExceeded, "is not ready within the --timeout");
    timeout_at(deadline, step).await.map_err(late)?
}
