//! The versions of all releases, as a backup gets them from their holders.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use octopii_files::internal::releases::is_transient;
use octopii_raft::internal::releases::{Change, ReleaseRecord};
use octopii_rpc::{Code, Status};
use serde_bytes::ByteBuf;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::handle::Releases;
use crate::Client;
use crate::release::protocol::{ARCHIVE, ArchiveRequest, Read};

/// Time limit for one version.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// Keeps the cluster from removing versions, until it is dropped.
pub(crate) struct VersionPin {
    releases: Releases,
    renewal: Option<PinRenewal>,
}

struct PinRenewal {
    /// Its drop ends the lease.
    end: oneshot::Sender<()>,
    renewing: JoinHandle<Result<(), Status>>,
}

/// What a backup has of the releases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedReleases {
    /// Number of the versions.
    pub versions: u64,
    /// Total size of their files, in bytes. A file that several versions share counts for each.
    pub bytes: u64,
    /// Versions that no member has any more, each with the name of its release.
    pub lost: Vec<(String, u64)>,
}

impl SavedReleases {
    /// Fails if a version is missing.
    #[doc(hidden)]
    pub fn check_complete(lost: &[(String, u64)]) -> Result<(), Status> {
        let Some((name, version)) = lost.first() else { return Ok(()) };
        let message = format!(
            "no member has a verified copy of version {version} of the release {name}. After a \
             restore, wait until `octopii release list` shows its copy. If it is lost for good, \
             remove it with `octopii release rm`, or add --force. To save only the store, add \
             --no-releases"
        );
        Err(Status::new(Code::FailedPrecondition, message).nested())
    }
}

impl Releases {
    /// Call this before the snapshot that lists the versions. Returns `None` if the state machine
    /// is not the key-value store.
    pub(crate) async fn pin_versions(self) -> Result<Option<VersionPin>, Status> {
        let records = match self.records().await {
            Err(Status { code: Code::FailedPrecondition, .. }) => return Ok(None),
            records => records?,
        };
        // Without releases, a backup writes nothing.
        if records.is_empty() {
            return Ok(Some(VersionPin { releases: self, renewal: None }));
        }

        let lease = self.client.change_release("", Change::Pin).await?;
        let (end, ended) = oneshot::channel();
        let releases = self.clone();
        let renewing = self.client.executor().spawn(async move {
            let holding = async {
                // The sender only ever drops.
                drop(ended.await);
                Ok(())
            };
            releases.pinned("", lease, holding).await
        });
        Ok(Some(VersionPin { releases: self, renewal: Some(PinRenewal { end, renewing }) }))
    }

    async fn records(&self) -> Result<Vec<ReleaseRecord>, Status> {
        Ok(self.client.read_releases(&Read::default()).await?.stored.records)
    }
}

impl VersionPin {
    /// Lists the versions now. Returns the batches of their parts, which are fetched on demand.
    pub(crate) async fn read(
        self,
    ) -> Result<(SavedReleases, BoxStream<'static, Result<ByteBuf, Status>>), Status> {
        let mut saved = SavedReleases::default();
        let mut requests = VecDeque::new();
        for record in self.releases.records().await? {
            let mut base = None;
            for (version, known) in record.versions.iter().filter(|(_, it)| it.is_committed) {
                if known.holders.is_empty() {
                    saved.lost.push((record.name.clone(), *version));
                    continue;
                }
                let name = record.name.clone();
                requests.push_back(ArchiveRequest { name, version: *version, base });
                base = Some(*version);
                saved.versions += 1;
                saved.bytes += known.content.bytes;
            }
        }

        let client = self.releases.client.clone();
        let versions = stream::iter(requests).then(move |request| fetch(client.clone(), request));
        let end = stream::once(self.end()).filter_map(async |()| None);
        Ok((saved, versions.try_flatten().chain(end).boxed()))
    }

    /// Ends the lease now. A program may exit right after its backup.
    async fn end(self) {
        if let Some(PinRenewal { end, renewing }) = self.renewal {
            drop(end);
            // All versions have arrived, so a failed renewal has done no harm.
            drop(renewing.await);
        }
    }
}

/// Returns the batches of one version, from the first holder that begins to send them.
async fn fetch(
    client: Client,
    request: ArchiveRequest,
) -> Result<BoxStream<'static, Result<ByteBuf, Status>>, Status> {
    let ArchiveRequest { name, version, .. } = &request;
    let open = async |member| {
        let mut batches = client.rpc.server_stream(member, ARCHIVE, &request, LONGEST).await?;
        let first: Option<ByteBuf> = batches.next().await.transpose()?;
        Ok(stream::iter(first.map(Ok)).chain(batches))
    };
    let is_local = |error: &Status| is_transient(error) || error.code == Code::Unimplemented;
    let opened = client.with_any_member(name, Some(*version), is_local, open).await;

    let what = format!("version {version} of the release {name}");
    let explain = move |error: Status| match error.code {
        Code::Unimplemented => Status::new(
            Code::FailedPrecondition,
            format!("no member of 0.2.0 has {what}: upgrade the members, or add --releases DIR"),
        ),
        // A read changes nothing, so its outcome is known.
        _ if is_transient(&error) => {
            Status::new(Code::Unavailable, format!("cannot read {what}: {}", error.message))
                .nested()
        }
        _ => error,
    };
    Ok(opened.map_err(&explain)?.map_err(explain).boxed())
}
