//! Removes entries within the limits of sender and policy, and reports each removal.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::TreeReceiver;
use crate::directory::protocol;
use crate::directory::receiver::compare::{Deferred, Replaced};
use crate::directory::receiver::disk::ReceiverDisk;
use crate::directory::receiver::removal::Removal;
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::{FailureCode, TransferError};

/// Maximum number of entries that one call on a blocking thread removes.
const REMOVED_AT_ONCE: usize = 1024;

impl TreeReceiver<'_> {
    /// Removes the directories in the way of the next commit. It renames the entries in `staged`, and creates the
    /// hard links before `earliest`.
    pub(super) async fn make_room(
        &mut self,
        staged: &BTreeSet<u64>,
        earliest: u64,
    ) -> Result<(), TransferError> {
        if self.in_the_way.is_empty() {
            return Ok(());
        }
        let has_original = |work: &Deferred| match work {
            Deferred::HardLink(link, _) => link.entry < earliest && link.originals.check(link.first).is_ok(),
            Deferred::Close(_) => false,
        };
        let links: Vec<_> =
            self.work.lock().closing.iter().filter(|work| has_original(work)).map(Deferred::entry).collect();
        let dirs = staged.iter().chain(&links).filter_map(|entry| self.in_the_way.remove(entry)).collect();
        self.remove_replaced(dirs).await
    }

    /// Removes directories that entries of another type replace.
    ///
    /// This cannot wait for the end of the manifest, because the window of the sender waits for these entries. Over
    /// the limit, the directories stay and the entries fail.
    pub(super) async fn remove_replaced(&mut self, dirs: Vec<Replaced>) -> Result<(), TransferError> {
        let (empty, dirs): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|dir| dir.is_empty);
        for Replaced { path, .. } in empty {
            // If the directory stays, the rename fails and reports the entry.
            if let Err(e) = self.with_disk(move |work| work.root.base.remove_dir(&path)).await {
                tracing::debug!("cannot remove a directory that an entry replaces: {e}");
            }
        }
        if dirs.is_empty() || self.over_limit.is_some() {
            return Ok(());
        }
        if self.request.max_delete.is_some() {
            let mut known = self.work.lock().checker.extras.clone();
            dirs.iter().try_for_each(|dir| known.add(&dir.path))?;
            match self.prepare(known).await {
                Err(TransferError::Unacceptable(refusal)) if refusal.code == FailureCode::TooLarge => {
                    self.over_limit = Some(TransferError::Unacceptable(refusal));
                    return Ok(());
                }
                counted => drop(counted?),
            }
        }
        let mut paths = UnlistedPaths::default();
        dirs.iter().try_for_each(|dir| paths.add(&dir.path))?;
        self.remove(paths).await
    }

    /// Removes everything that the source does not have, if the sender has requested it.
    pub(super) async fn remove_unlisted(&mut self) -> Result<(), TransferError> {
        self.over_limit.take().map_or(Ok(()), Err)?;
        let (extras, has_failures) = {
            let mut work = self.work.lock();
            (std::mem::take(&mut work.checker.extras), work.ledger.tally.failed > 0)
        };
        // Senders of version 0.1.0 promise their users that a failed entry prevents all removals.
        if extras.is_empty() || (has_failures && !self.request.is_extended) {
            return Ok(());
        }
        self.remove(extras).await
    }

    /// Fails if the removal would exceed the limit. Changes nothing.
    async fn prepare(&self, paths: UnlistedPaths) -> Result<Removal, TransferError> {
        let removal = {
            let work = self.work.lock();
            let own = Some(work.checker.terms.exclude.protected()?).filter(|own| !own.as_text().is_empty());
            Removal::new(&work.root, paths, own.unwrap_or_else(|| self.exclude.clone()))
        };
        let pulse = Arc::clone(&self.pulse);
        self.with_disk(move |work| work.limit(removal, &|| pulse.work())).await
    }

    async fn remove(&self, paths: UnlistedPaths) -> Result<(), TransferError> {
        let mut removal = self.prepare(paths).await?;
        let base_path = self.work.lock().root.base_path.clone();
        loop {
            let step = move |work: &mut ReceiverDisk| (work.remove(&mut removal, REMOVED_AT_ONCE), removal);
            let outcomes;
            (outcomes, removal) = self.with_disk(step).await;
            let outcomes = outcomes?;
            if outcomes.is_empty() {
                break;
            }
            self.tell(protocol::removed(&outcomes)).await?;
        }
        let finish = move |work: &mut ReceiverDisk| {
            let outcomes = removal
                .finish(&work.root.warnings)
                .map_err(|e| TransferError::store("syncing", base_path, e))?;
            Ok::<_, TransferError>(work.settle_removed(outcomes))
        };
        let outcomes = self.with_disk(finish).await?;
        self.tell(protocol::removed(&outcomes)).await
    }
}
