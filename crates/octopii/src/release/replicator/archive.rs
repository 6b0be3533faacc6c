//! Streams this member's copy of a version into a backup.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, try_unfold};
use octopii_files::internal::releases::{VersionReader, VersionRepository};
use octopii_raft::internal::releases::Content;
use octopii_rpc::{Bincode, Code, Codec, Status};
use serde_bytes::ByteBuf;

use super::ReleaseReplicator;
use crate::release::protocol::ArchiveRequest;

impl ReleaseReplicator {
    /// `Unavailable` means that another member can have an intact copy.
    pub(super) async fn archive(
        self: Arc<Self>,
        ArchiveRequest { name, version, base }: ArchiveRequest,
    ) -> Result<BoxStream<'static, Result<ByteBuf, Status>>, Status> {
        // If the previous attempt has found damage, the record says so after this wait.
        drop(self.inspection.lock().await);
        let node = self.consensus.node_id();
        let (_, record) = self.read(&name).await?;
        let Some(known) = record.versions.get(&version).filter(|it| it.is_held_by(node)) else {
            let message = format!("node {node} does not hold version {version} of {name}");
            return Err(Status::new(Code::Unavailable, message));
        };
        let content = known.content;
        let base = base.and_then(|base| Some((base, record.versions.get(&base)?.content)));

        let own = name.clone();
        let open =
            move |it: &VersionRepository| VersionReader::open(it, &own, (version, content), base);
        let reader = self.transfers.blocking(&self.existing_repository(&name).await?, open).await;
        let reader =
            reader.map_err(|error| self.suspect(&name, version, content, &error.message))?;
        let batches = try_unfold(reader, move |mut reader| {
            let replicator = Arc::clone(&self);
            let name = name.clone();
            async move {
                let reading = move || reader.next_batch().map(|batch| (batch, reader));
                let read = replicator.transfers.executor().blocking(reading).await;
                let (batch, reader) = read
                    .map_err(|error| replicator.suspect(&name, version, content, &error.message))?;
                if batch.is_empty() {
                    return Ok(None);
                }
                Ok(Some((ByteBuf::from(Bincode::encode(&batch)?), reader)))
            }
        });
        Ok(batches.boxed())
    }

    /// Has a copy checked, and repaired if it is damaged. Returns the error for its reader.
    pub(crate) fn suspect(
        self: &Arc<Self>,
        name: &str,
        version: u64,
        content: Content,
        why: &str,
    ) -> Status {
        let node = self.consensus.node_id();
        let message = format!("node {node} cannot read version {version} of {name}: {why}");
        // Many readers can find the same damage, and each check reads the whole version.
        if let Ok(inspecting) = Arc::clone(&self.inspection).try_lock_owned() {
            let replicator = Arc::clone(self);
            let name = name.to_owned();
            self.endpoint.executor().spawn(async move {
                if let Err(error) = replicator.inspect(&name, version, content).await {
                    tracing::debug!("a reader has found damage: {error}");
                }
                drop(inspecting);
            });
        }
        Status::new(Code::Unavailable, message)
    }
}
