//! The upload of a new version, on both sides. The publisher announces the digest of its source,
//! and the receiver computes it again from its copy. The publisher then looks at the source once
//! more, so one that changes meanwhile gives no version.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use octopii_rpc::{Code, Status};
use octopii_transfer::TransferPlan;
use octopii_transfer::internal::Content;
use octopii_transport::NodeId;

use super::call::TransferCall;
use super::transfers::{ReleaseTransfers, VersionReceivePermit, outcome, plan_for};
use crate::release::local::error::ReleaseDiskError;
use crate::release::local::repository::{FILES, VersionRepository, unfinished};
use crate::release::local::source::ReleaseSource;

/// Longest wait for an earlier upload. The publisher gives up after 30 s without an answer.
const EARLIER_UPLOAD: Duration = Duration::from_secs(20);

/// A source with the content that it has had.
pub struct VersionUpload {
    /// What to send.
    pub selection: ReleaseSource,
    /// The content of the source when it was read.
    pub content: Content,
    /// The user's options.
    pub plan: TransferPlan,
}

impl VersionUpload {
    /// Sends the source to peers that have begun to [receive](ReleaseTransfers::receive_upload) it,
    /// and waits until each has installed it. Returns the bytes that were sent to each.
    pub async fn send(
        &self,
        transfers: &ReleaseTransfers,
        label: Bytes,
        calls: Vec<(SocketAddr, TransferCall)>,
    ) -> Vec<Result<u64, Status>> {
        let mut plan = plan_for(label, self.plan.clone());
        // A fresh checkout has new times. The call ends with its connection, so the caller repeats
        // both.
        plan.set_checksum(true).set_retries(0).set_exclude(Default::default());
        let peers = calls.iter().map(|(addr, _)| *addr).collect();
        let sent = transfers.service.execute(self.selection.source(), peers, plan).await;
        // An async closure here makes incremental builds of rustc 1.95 panic.
        let mut results =
            join_all(calls.into_iter().zip(sent).map(|((_, call), sent)| async move {
                outcome(sent.as_ref().map(|receipt| receipt.tree.as_deref()))?;
                call.finish(None).await.map(|()| sent.map_or(0, |receipt| receipt.sent_bytes))
            }))
            .await;
        let is_suspect =
            results.iter().any(|result| result.as_ref().is_err_and(|it| it.code == Code::DataLoss));
        // A build that is still running can also change what the transfer has already passed.
        let content = self.content;
        if (is_suspect || results.iter().any(Result::is_ok))
            && !transfers
                .blocking(&self.selection, move |source| source.is_unchanged(&content, is_suspect))
                .await
        {
            let message = "the source has changed during the upload, so nothing was published: wait for the build to \
                           finish, or exclude the files that change";
            results.fill(Err(Status::new(Code::InvalidArgument, message)));
        }
        results
    }
}

impl ReleaseTransfers {
    /// Waits for the end of an earlier upload of `content`. A killed publisher holds its copy until
    /// its connection times out. If this member refused the repeated command, that would begin anew
    /// at another member.
    pub async fn wait_for_earlier_upload(&self, repository: &VersionRepository, content: &Content) {
        let root = unfinished(content, true).join(FILES);
        let locking = self.blocking_locked(repository, &root, |_| Ok(()));
        // There may be no earlier copy. The transfer reports every other error.
        drop(self.service.executor().timeout(EARLIER_UPLOAD, locking).await);
    }

    /// Permits the upload of a version by the node `from`. The result waits for it, and installs
    /// it.
    pub async fn receive_upload(
        &self,
        repository: VersionRepository,
        label: Bytes,
        from: NodeId,
        version: u64,
        content: Content,
        room: u64,
    ) -> Result<BoxFuture<'static, Result<(), Status>>, Status> {
        let place = unfinished(&content, true);
        let root = unfinished(&content, true).join(FILES);
        let prepare = move |repository: &VersionRepository| {
            repository.prepare(&place)?;
            Ok::<_, ReleaseDiskError>((
                repository.versions()?,
                Arc::new(repository.known_digests()?),
            ))
        };
        let (versions, known_digests) = self.blocking(&repository, prepare).await?;
        // After an `undo`, a new version is most like an older one.
        let link_dest = versions.iter().rev().map(|kept| repository.files(*kept)).collect();
        let permit = VersionReceivePermit {
            from: Some(from),
            root: repository.path.join(&root),
            link_dest,
            known_digests,
            room,
        };
        let expected = self.expect(label, permit)?;
        let transfers = self.clone();
        Ok(Box::pin(async move {
            expected.ended().await?;
            let repository = repository.knowing(expected.close());
            let sealing = transfers.sealing(&repository);
            let seal = move |repository: &VersionRepository| {
                let _alone = sealing.lock();
                repository.seal(version, &content)
            };
            transfers.blocking_locked(&repository, &root, seal).await
        }))
    }
}
