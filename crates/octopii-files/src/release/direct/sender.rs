//! The upload of a source to hosts.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use octopii_macros::compile_once;
use octopii_rpc::Status;
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::Content;
use tokio::time::Instant;

use super::client::{LOOK_TIMEOUT, RETRY, deadline, restore_login, within};
use super::protocol::{Found, HostVersion, LOOK, NAME, RECEIVE};
use crate::node::FileNode;
use crate::release::exchange::call::{TransferCall, is_transient};
use crate::release::exchange::transfers::label;
use crate::release::exchange::upload::VersionUpload;
use crate::release::local::source::ReleaseSource;

/// Time beyond the timeout in which the hosts can store an upload that has arrived.
const SYNC_TIME: Duration = Duration::from_secs(5);

/// A source on its way to hosts.
pub struct Sender {
    node: FileNode,
    upload: VersionUpload,
    warnings: Vec<String>,
}

impl Sender {
    /// Reads the source. Of `plan`, the patterns, copied links, compression, rate limit,
    /// retries, timeout and progress count. The timeout is for the upload, and not for a switch.
    #[compile_once]
    pub async fn new(node: &FileNode, source: &Path, plan: TransferPlan) -> Result<Self, Status> {
        let transfers = node.release_transfers();
        let source = source.to_owned();
        let exclude = plan.exclude().clone();
        let links = plan.copy_links();
        let (selection, content, source_scan) = transfers
            .blocking(&transfers.vfs, move |vfs| ReleaseSource::read(vfs, &source, exclude, links))
            .await?;
        Ok(Self {
            node: node.clone(),
            upload: VersionUpload { selection, content, plan },
            warnings: source_scan.warnings(),
        })
    }

    /// Returns what the user should know about the source.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the summary of the source.
    pub fn content(&self) -> Content {
        self.upload.content
    }

    /// Gives every host the version. Returns its number there, and the bytes that were sent.
    #[compile_once]
    pub async fn upload(&self, hosts: &[SocketAddr]) -> Vec<Result<(u64, u64), Status>> {
        let deadline = self.deadline();
        // The wait for the lock of a lost login can use up all retries. So the attempts that fail
        // before an upload count apart, and afresh after each upload.
        let mut failed_uploads = 0;
        let mut failed_looks = 0;
        loop {
            let found = join_all(hosts.iter().map(|host| within(deadline, self.look(*host)))).await;
            let failures = if found.iter().all(Result::is_ok) {
                failed_looks = 0;
                &mut failed_uploads
            } else {
                &mut failed_looks
            };
            *failures += 1;
            let failures = *failures;

            let results = Box::pin(self.attempt(hosts, found, deadline)).await;
            let pause = RETRY.pause(failures);
            let has_time = deadline.is_none_or(|deadline| Instant::now() + pause < deadline);
            if !are_worth_a_retry(&results) || failures > self.upload.plan.retries() || !has_time {
                return results;
            }
            self.node.executor().sleep(pause).await;
        }
    }

    fn deadline(&self) -> Option<Instant> {
        deadline(self.upload.plan.timeout())
    }

    async fn attempt(
        &self,
        hosts: &[SocketAddr],
        found: Vec<Result<Found, Status>>,
        deadline: Option<Instant>,
    ) -> Vec<Result<(u64, u64), Status>> {
        let content = self.upload.content;
        let version =
            found.iter().flatten().map(|it| it.highest).max().unwrap_or(0).saturating_add(1);
        let mut results: Vec<_> =
            found.into_iter().map(|it| it.map(|it| (it.equal.unwrap_or(version), 0))).collect();
        // No host can switch after the error of one, so an upload would be useless.
        let is_useful = results.iter().all(Result::is_ok);
        let mut calls = Vec::new();
        let mut waiting = Vec::new();
        let mut opening = Vec::new();
        for (&host, result) in hosts.iter().zip(&mut results) {
            if is_useful && *result == Ok((version, 0)) {
                let calling =
                    within(deadline, self.announce(host, HostVersion { version, content }));
                opening.push(calling.map(move |call| (host, call, result)));
            }
        }
        for (host, call, result) in join_all(opening).await {
            match call {
                Ok(None) => {}
                Ok(Some(call)) => {
                    calls.push((host, call));
                    waiting.push(result);
                }
                Err(error) => *result = Err(error),
            }
        }

        let transfers = self.node.release_transfers();
        let sending = self.upload.send(transfers, label(NAME, 0, true), calls).map(Ok);
        // The transfer has the same timeout, and knows which hosts are late. It begins after the
        // calls, and does not cover the syncs of the hosts.
        let sent = within(self.deadline().map(|end| end + SYNC_TIME), sending).await;
        let sent = sent.unwrap_or_else(|late| vec![Err(late); waiting.len()]);
        waiting
            .into_iter()
            .zip(sent)
            .for_each(|(result, sent)| *result = sent.map(|bytes| (version, bytes)));
        results
    }

    async fn look(&self, host: SocketAddr) -> Result<Found, Status> {
        restore_login(&self.node, host).await?;
        self.node.rpc().call(host, LOOK, &self.upload.content, LOOK_TIMEOUT).await
    }

    async fn announce(
        &self,
        host: SocketAddr,
        upload: HostVersion,
    ) -> Result<Option<TransferCall>, Status> {
        TransferCall::open(self.node.executor(), self.node.rpc(), host, RECEIVE, &upload).await
    }
}

/// Returns whether some hosts have failed, and all of them for a transient reason.
fn are_worth_a_retry<T>(results: &[Result<T, Status>]) -> bool {
    let mut errors = results.iter().filter_map(|result| result.as_ref().err()).peekable();
    errors.peek().is_some() && errors.all(is_transient)
}
