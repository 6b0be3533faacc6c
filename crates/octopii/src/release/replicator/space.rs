//! The room of a member for versions: how much there is, who shares it, and whether a new version
//! can fit at all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use octopii_files::internal::releases::{
    AbandonedCopies, BLOCK, FileSize, VersionRepository, device, short_digest, whole_size,
};
use octopii_raft::internal::releases::{Change, Content, ReleaseRecord};
use octopii_rpc::Status;
use octopii_transport::{Address, NodeId};

use super::ReleaseReplicator;
use crate::release::protocol::{Demand, Shortage};
use crate::service::query_status;
use crate::{Client, Config};

/// Space that releases leave beyond the reserve of the store, so that the member does not become
/// short of space.
const STORE_MARGIN: u64 = 128 << 20;

/// Time limit for the answer of another member about its room.
const ASK_TIMEOUT: Duration = Duration::from_secs(4);

/// The bytes that new files can take. `u64::MAX`, or nearly that, stands for no known limit.
#[derive(Clone, Copy)]
struct AvailableSpace {
    /// Beyond the space that all transfers leave free.
    on_disk: u64,
    /// Beyond the reserve of the store, if that has the same disk.
    beside_store: u64,
}

impl AvailableSpace {
    fn bytes(self) -> u64 {
        self.on_disk.min(self.beside_store)
    }
}

impl ReleaseReplicator {
    /// Makes room for a version, and returns the bytes that its new files can take from the disk of
    /// the store. Another disk has no such limit. Versions that arrive at the same time share the
    /// room, so keep the claim until the end of the transfer.
    pub(super) async fn claim_room(&self, content: &Content) -> (u64, Arc<u64>) {
        let needed = whole_size(content).saturating_add(self.claimed());
        let room = self.make_room(needed).await.beside_store;
        let blocks = content.files.saturating_mul(BLOCK);
        let mut claims = self.claims.lock();
        claims.retain(|claim| claim.strong_count() > 0);
        let taken = claims
            .iter()
            .filter_map(Weak::upgrade)
            .fold(blocks, |sum, claim| sum.saturating_add(*claim));
        let room = room.saturating_sub(taken);
        let claim = Arc::new(content.bytes.min(room).saturating_add(blocks));
        claims.push(Arc::downgrade(&claim));
        (room, claim)
    }

    /// Gives up the leftovers of a release if the disk is full, and records the size of the rest
    /// for `status`.
    pub(super) async fn account_leftovers(
        &self,
        repository: &VersionRepository,
        record: &ReleaseRecord,
    ) -> Result<(), Status> {
        let measure = async || {
            let record = record.clone();
            let measure = move |repository: &VersionRepository| {
                repository.leftover_bytes(&lacking(repository, &record))
            };
            self.transfers.blocking(repository, measure).await
        };
        let mut bytes = measure().await?;
        if bytes > 0 && self.room().await.bytes() < BLOCK {
            self.give_up_leftovers().await?;
            bytes = measure().await?;
        }
        let name = &record.name;
        if record.versions.is_empty() {
            return Ok(());
        }
        let node = self.consensus.node_id();
        let stored =
            self.consensus.stored_details(Some(name), false).await.map_err(query_status)?;
        let recorded = stored.ledgers.get(name).and_then(|ledger| ledger.leftovers.get(&node));
        if recorded.copied().unwrap_or(0) == bytes {
            return Ok(());
        }
        self.change(name, Change::Leftovers { node, bytes }).await
    }

    /// Returns the voters that lack room for a version, if the others are no majority. Otherwise,
    /// returns none. A member that does not answer counts as having room.
    pub(super) async fn shortages_of_voters(&self, demand: &Demand) -> Vec<Shortage> {
        let mut voters = self.consensus.status().members;
        voters.retain(|member| member.voter);
        let mut answers: FuturesUnordered<_> =
            voters.iter().map(|voter| self.ask_voter(voter.id, &voter.addr, demand)).collect();
        let mut shortages = Vec::new();
        let mut with_room = 0;
        while let Some(answer) = answers.next().await {
            with_room += usize::from(answer.is_none());
            if 2 * with_room > voters.len() {
                return Vec::new();
            }
            shortages.extend(answer);
        }
        shortages.sort_by_key(|shortage| shortage.node);
        shortages
    }

    /// Returns the shortage of this member, if a version cannot fit even without the leftovers.
    pub(super) async fn own_shortage(&self, demand: &Demand) -> Result<Option<Shortage>, Status> {
        let Demand { name, content, largest, .. } = demand;
        let mut room = self.room().await.bytes();
        if room >= content.bytes {
            return Ok(None);
        }
        let mut needed = content.bytes;
        if let Some(largest) = largest.clone() {
            needed = largest.iter().fold(0, |sum, file| sum.saturating_add(file.bytes));
            for (repository, record) in self.repositories_with_records().await? {
                let is_own = record.name == *name;
                let content = *content;
                let largest = if is_own { largest.clone() } else { Vec::new() };
                let measure = move |repository: &VersionRepository| {
                    // What has arrived of this version need not fit again.
                    let mut wanted = lacking(repository, &record);
                    wanted.retain(|other| !is_own || *other != content);
                    Ok::<_, Status>((
                        repository.leftover_bytes(&wanted)?,
                        held_bytes(repository, &largest)?,
                    ))
                };
                let (leftovers, held) = self.transfers.blocking(&repository, measure).await?;
                room = room.saturating_add(leftovers);
                needed = needed.saturating_sub(held);
            }
        }
        Ok((needed > room).then_some(Shortage { node: self.consensus.node_id(), needed, room }))
    }

    async fn ask_voter(&self, node: NodeId, addr: &Address, demand: &Demand) -> Option<Shortage> {
        let answer = if node == self.consensus.node_id() {
            self.own_shortage(demand).await
        } else {
            let client = Client::on_endpoint(
                self.endpoint.clone(),
                Vec::new(),
                ASK_TIMEOUT,
                &Config::default(),
            );
            Box::pin(client.shortage_of(addr, demand)).await
        };
        answer
            .inspect_err(|error| tracing::debug!("node {node}'s free space is unknown: {error}"))
            .ok()?
    }

    fn claimed(&self) -> u64 {
        self.claims
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .fold(0, |sum, claim| sum.saturating_add(*claim))
    }

    /// Gives up the leftovers of all releases unless there is room for `needed` bytes. Returns the
    /// room afterwards.
    async fn make_room(&self, needed: u64) -> AvailableSpace {
        let room = self.room().await;
        if room.bytes() >= needed {
            return room;
        }
        if let Err(error) = self.give_up_leftovers().await {
            tracing::warn!("cannot make room for a version: {}", error.message);
        }
        self.room().await
    }

    async fn give_up_leftovers(&self) -> Result<(), Status> {
        let mut outcome = Ok(());
        for (repository, record) in self.repositories_with_records().await? {
            let tidy = move |repository: &VersionRepository| {
                let wanted = lacking(repository, &record);
                let before = repository.leftover_bytes(&wanted);
                let tidied = repository.tidy(&wanted, AbandonedCopies::All);
                (tidied, repository.leftover_bytes(&wanted) != before)
            };
            let (tidied, has_changed) = self.transfers.blocking(&repository, tidy).await;
            if has_changed {
                self.has_tidied.notify_one();
            }
            outcome = outcome.and(tidied);
        }
        Ok(outcome?)
    }

    /// Returns every repository with its record, linearizably. A missing record has no versions.
    async fn repositories_with_records(
        &self,
    ) -> Result<Vec<(VersionRepository, ReleaseRecord)>, Status> {
        let mut names = self.repository_names().await;
        self.consensus.current_revision().await.map_err(query_status)?;
        let (_, records) = self.consensus.stored_releases(None).await.map_err(query_status)?;
        let mut records: BTreeMap<_, _> =
            records.into_iter().map(|it| (it.name.clone(), it)).collect();
        names.extend(records.keys().cloned());
        let mut all = Vec::new();
        for name in names {
            // A release has no directory before its first upload.
            if let Ok(repository) = self.existing_repository(&name).await {
                let record = records
                    .remove(&name)
                    .unwrap_or_else(|| ReleaseRecord { name, ..ReleaseRecord::default() });
                all.push((repository, record));
            }
        }
        Ok(all)
    }

    async fn room(&self) -> AvailableSpace {
        let transfers = self.transfers.clone();
        let consensus = self.consensus.clone();
        let root = self.root.clone();
        let data_dir = self.data_dir.clone();
        let measure = move || {
            let vfs = &*transfers.vfs;
            // The root appears with the first release.
            let dir = root.ancestors().find(|dir| vfs.metadata(dir).is_ok()).unwrap_or(&root);
            let is_apart = device(vfs, dir) != device(vfs, &data_dir);
            let store_room = if is_apart { Ok(u64::MAX) } else { consensus.measure_store_room() };
            let store_room = store_room.unwrap_or_else(|error| {
                tracing::debug!(
                    "cannot measure how much the key-value store can still grow: {error}"
                );
                consensus.stats().store_room.unwrap_or(u64::MAX)
            });
            AvailableSpace {
                on_disk: transfers.room(dir),
                beside_store: store_room.saturating_sub(STORE_MARGIN),
            }
        };
        self.transfers.executor().blocking(measure).await
    }
}

/// Returns the content of the versions that have a record, and that this member has yet to get.
/// Their copies are no leftovers.
pub(super) fn lacking(repository: &VersionRepository, record: &ReleaseRecord) -> Vec<Content> {
    record
        .versions
        .iter()
        .filter(|(version, _)| !repository.has(**version))
        .map(|(_, it)| it.content)
        .collect()
}

/// Returns the size of those `files` that a kept version has too. Blocks.
fn held_bytes(repository: &VersionRepository, files: &[FileSize]) -> Result<u64, Status> {
    let mut missing: BTreeSet<_> = files.iter().map(|file| file.digest).collect();
    if !missing.is_empty() {
        for version in repository.versions()? {
            repository
                .for_each_file(version, |_, digest| _ = missing.remove(&short_digest(digest)));
        }
    }
    let held = files.iter().filter(|file| !missing.contains(&file.digest));
    Ok(held.fold(0, |sum, file| sum.saturating_add(file.bytes)))
}
