//! Removes entries within the limits of sender and policy, and reports each removal.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc::Receiver;

use super::TreeReceiver;
use crate::directory::messages::TreeMessage;
use crate::directory::protocol::{self, Tag};
use crate::directory::receiver::apply::page::{DeferredWork, ReplacedDir};
use crate::directory::receiver::apply::removal::EntryRemover;
use crate::directory::receiver::disk::ReceiverDisk;
use crate::directory::receiver::failure::EntryFailure;
use crate::directory::receiver::unlisted::UnlistedPaths;
use crate::receiver::partial::unused_dir::UnusedDir;
use crate::{FailureCode, TransferError};

/// Maximum number of entries that one call on a blocking thread removes.
const REMOVED_AT_ONCE: usize = 1024;

impl TreeReceiver<'_> {
    /// Removes the directories in the way of the next commit. It renames the entries in `staged`,
    /// and creates the hard links before `earliest`.
    pub(super) async fn make_room(
        &mut self,
        staged: &BTreeSet<u64>,
        earliest: u64,
    ) -> Result<(), TransferError> {
        if self.in_the_way.is_empty() {
            return Ok(());
        }

        let links = self.ready_links(earliest);
        let mut dirs = Vec::new();
        for entry in staged.iter().chain(&links) {
            dirs.extend(self.in_the_way.remove(entry));
        }
        self.remove_replaced(dirs).await
    }

    /// Returns the waiting hard links before the entry `earliest` whose originals have not failed.
    fn ready_links(&self, earliest: u64) -> Vec<u64> {
        let disk = self.disk.lock();
        let mut links = Vec::new();
        for deferred in &disk.closing {
            if let DeferredWork::HardLink(link, _) = deferred
                && link.entry < earliest
                && link.link_targets.check(link.first).is_ok()
            {
                links.push(deferred.entry());
            }
        }
        links
    }

    /// Removes directories that entries of another type replace.
    ///
    /// This cannot wait for the end of the manifest, because the window of the sender waits for
    /// these entries. Over the limit, the directories stay and the entries fail.
    pub(super) async fn remove_replaced(
        &mut self,
        dirs: Vec<ReplacedDir>,
    ) -> Result<(), TransferError> {
        let (empty, dirs): (Vec<_>, Vec<_>) = dirs.into_iter().partition(|dir| dir.is_empty);
        for ReplacedDir { path, .. } in empty {
            // If the directory stays, the rename fails and reports the entry.
            let remove = move |disk: &mut ReceiverDisk| {
                disk.root.staging.unused_dir(&path).map_or(Ok(()), UnusedDir::remove)
            };
            if let Err(e) = self.with_disk(remove).await {
                tracing::debug!("cannot remove a directory that an entry replaces: {e}");
            }
        }
        if dirs.is_empty() || self.disk.lock().disk_failure.is_some() {
            return Ok(());
        }

        // The limit covers the whole transfer, so the unlisted entries that are known by now count
        // too.
        if self.request.max_delete.is_some() && self.over_limit.is_none() {
            let mut known = self.disk.lock().extras().clone();
            for dir in &dirs {
                known.add(&dir.path)?;
            }
            self.prepare(known).await?;
        }

        let mut paths = UnlistedPaths::default();
        for dir in &dirs {
            paths.add(&dir.path)?;
        }
        self.remove(paths).await
    }

    /// Removes everything that the source does not have, if the sender has requested it.
    pub(super) async fn remove_unlisted(
        &mut self,
        incoming: &mut Receiver<TreeMessage>,
    ) -> Result<(), TransferError> {
        let extras = self.disk.lock().take_extras();
        if !extras.is_empty() {
            self.remove_extras(extras, incoming).await?;
        }
        match self.over_limit.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Removes the `extras` that the sender confirms. After a failure of the disk, only reports
    /// that they stay.
    async fn remove_extras(
        &mut self,
        extras: UnlistedPaths,
        incoming: &mut Receiver<TreeMessage>,
    ) -> Result<(), TransferError> {
        let root = self.disk.lock().root.path.clone();
        let disk_failure = self.disk.lock().disk_failure;
        if let Some(reason) = disk_failure {
            let why = "the destination's extra files were kept, because a file failed to transfer: \
                fix that, and send again. If the file was renamed, deletion could remove the \
                receiver's only copy";
            let outcomes = vec![(root, Err(EntryFailure::new(reason, why)))];
            let outcomes = self.with_disk(move |disk| disk.settle_removed(outcomes)).await;
            return self.tell(protocol::removed(&outcomes)).await;
        }

        let absent = self.ask(extras, &root, incoming).await?;
        self.remove(absent).await
    }

    /// Has the sender look the paths up again, because a listing can miss a name. Returns those
    /// that are absent.
    async fn ask(
        &self,
        mut paths: UnlistedPaths,
        root: &Path,
        incoming: &mut Receiver<TreeMessage>,
    ) -> Result<UnlistedPaths, TransferError> {
        let mut absent = UnlistedPaths::default();
        while !paths.is_empty() {
            // A question takes only as many paths as fit into its message.
            let mut asked = Vec::new();
            let taken = paths.by_ref().inspect(|path| asked.push(path.clone()));
            let within = taken.map(|path| path.strip_prefix(root).unwrap_or(&path).to_owned());
            let (question, count) = protocol::unlisted(within);
            self.tell(vec![question]).await?;

            let answers = await_absent(incoming).await;
            let answers = protocol::decode_absent(&answers.body, count)?;
            for (path, is_absent) in asked.iter().zip(answers) {
                if is_absent {
                    absent.add(path)?;
                }
            }
        }
        Ok(absent)
    }

    fn removal(&self, paths: UnlistedPaths) -> Result<EntryRemover, TransferError> {
        let disk = self.disk.lock();
        // The patterns of the receiver's policy take the place of the sender's.
        let own = disk.terms().exclude.protected()?;
        let exclude = if own.as_text().is_empty() { self.exclude.clone() } else { own };
        let overlap = Arc::clone(disk.checker.overlap());
        Ok(EntryRemover::new(
            Arc::clone(&disk.root.base),
            Arc::clone(&disk.root.staging),
            Arc::clone(&self.activity),
            paths,
            exclude,
            overlap,
            Arc::clone(disk.rules()),
        ))
    }

    /// Returns `None` if this removal or an earlier one exceeds the limit. Changes nothing.
    async fn prepare(
        &mut self,
        paths: UnlistedPaths,
    ) -> Result<Option<EntryRemover>, TransferError> {
        if self.over_limit.is_some() {
            return Ok(None);
        }
        let removal = self.removal(paths)?;
        match self.with_disk(move |disk| disk.limit(removal)).await {
            Err(TransferError::Unacceptable(refusal)) if refusal.code == FailureCode::TooLarge => {
                self.over_limit = Some(TransferError::Unacceptable(refusal));
                Ok(None)
            }
            counted => counted.map(Some),
        }
    }

    async fn remove(&mut self, paths: UnlistedPaths) -> Result<(), TransferError> {
        let predicted = self.request.dry_run.then(|| paths.clone());
        let mut removal = match (self.prepare(paths).await?, predicted) {
            (Some(removal), _) => removal,
            // The user of a dry run wants to see the entries that exceed the limit.
            (None, Some(paths)) => self.removal(paths)?,
            (None, None) => return Ok(()),
        };

        let base_path = self.disk.lock().root.base_path.clone();
        loop {
            let step = move |disk: &mut ReceiverDisk| {
                (disk.remove(&mut removal, REMOVED_AT_ONCE), removal)
            };
            let outcomes;
            (outcomes, removal) = self.with_disk(step).await;
            let outcomes = outcomes?;
            if outcomes.is_empty() {
                break;
            }
            self.tell(protocol::removed(&outcomes)).await?;
        }

        let finish = move |disk: &mut ReceiverDisk| {
            let outcomes = removal
                .finish(&disk.root.warnings)
                .map_err(|e| TransferError::store("syncing", base_path, e))?;
            Ok::<_, TransferError>(disk.settle_removed(outcomes))
        };
        let outcomes = self.with_disk(finish).await?;
        self.tell(protocol::removed(&outcomes)).await
    }
}

/// Waits for the sender's answer to a question about unlisted paths.
async fn await_absent(incoming: &mut Receiver<TreeMessage>) -> TreeMessage {
    loop {
        match incoming.recv().await {
            Some(answer @ TreeMessage { tag: Tag::Absent, .. }) => return answer,
            // It concerns an entry that has its outcome already.
            Some(_) => {}
            // The reader has failed. Its future returns the error.
            None => std::future::pending().await,
        }
    }
}
