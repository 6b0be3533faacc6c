//! State of the entries that have no outcome yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use crate::directory::overlap::{UNKNOWN, lies_inside};
use crate::directory::protocol::chunk::is_small;
use crate::directory::protocol::{self, EntryVerdict, ManifestEntry, RECORDS};
use crate::directory::report::OutcomeLog;
use crate::directory::sender::pack::{FileRequest, RECORD_COST};
use crate::directory::sender::walk::ListedEntry;
use crate::plan::ArrivedFile;
use crate::plan::progress::TreeProgress;
use crate::sender::changing::OnChange;
use crate::{Digest, EntryError, EntryOutcome, FailureReason, TransferError, TransferPlan};

/// Total size of the files in one message of digests, in bytes. The receiver copies them before it
/// syncs.
const HASHED_AT_ONCE: u64 = 16 << 20;

/// An entry without an outcome.
#[derive(Debug)]
pub(super) struct PendingEntry {
    pub(super) path: PathBuf,
    what: PendingKind,
    stage: EntryStage,
    /// Cost of its extended attributes.
    cost: u32,
}

/// Progress of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryStage {
    Told,
    /// The receiver will send a result.
    Wanted,
    /// The content of the file is being sent.
    Sent,
}

#[derive(Debug)]
enum PendingKind {
    /// The request gets its path only if the receiver wants the file, so that the others need no
    /// second copy of it.
    File(FileRequest),
    /// A symbolic link, a hard link or a special file.
    Link,
    Directory,
    /// Start of a directory, or an unchanged directory, with its mark. Its verdict is its outcome.
    Beginning(u64),
    /// Omitted by the sender, for a reason that is more precise than the one in the manifest. The
    /// receiver always refuses it, so that both sides count it.
    LeftOut(Option<EntryError>),
}

impl PendingKind {
    /// Returns the outcome of a wanted entry that has not failed.
    fn success(&self) -> EntryOutcome {
        match self {
            Self::File(file) => EntryOutcome::Stored { bytes: file.size },
            Self::Link => EntryOutcome::Stored { bytes: 0 },
            _ => EntryOutcome::Directory,
        }
    }
}

impl TreeProgress {
    /// Counts an entry that needs no further content.
    fn count(&mut self, settled: &PendingKind) {
        if let PendingKind::File(FileRequest { size, .. }) = settled {
            self.settled += 1;
            self.settled_bytes += size;
        }
    }
}

/// State shared by the futures of an attempt.
#[derive(Debug, Default)]
pub(crate) struct TreeSenderState {
    /// Whether this is a dry run. The verdict is then the outcome of an entry.
    pub(super) dry_run: bool,
    plan: Option<Arc<TransferPlan>>,
    /// Whether the receiver wants the order of rsync. It can then leave entries out.
    pub(super) has_directories_last: bool,
    /// The answer to the greeting, once it has arrived.
    pub(super) welcome: Option<protocol::WelcomeMessage>,
    /// Cost of the extended attributes in `unsettled`.
    pub(super) cost: usize,
    pub(super) unsettled: BTreeMap<u64, PendingEntry>,
    pub(super) next: u64,
    /// All entries below this number have a verdict.
    pub(super) answered: u64,
    /// Wanted files that are not sent yet.
    small: VecDeque<FileRequest>,
    large: VecDeque<FileRequest>,
    /// Files of which the receiver wants the digest first.
    similar: VecDeque<FileRequest>,
    /// Files that wait for the verdict on their new version, each with whether its content was
    /// sent.
    grown: BTreeMap<u64, (FileRequest, bool)>,
    pub(crate) outcome_log: OutcomeLog,
    pub(super) progress: TreeProgress,
    /// Digest of the manifest, after its end was read.
    pub(super) manifest: Option<Digest>,
}

/// The next files to send.
pub(super) enum NextFiles {
    Small(Vec<FileRequest>),
    Large(FileRequest),
    Digests(Vec<FileRequest>),
    NotNow,
    /// No more files can follow.
    End,
}

impl TreeSenderState {
    pub(crate) fn new(plan: &Arc<TransferPlan>) -> Self {
        Self { dry_run: plan.dry_run, plan: Some(Arc::clone(plan)), ..Self::default() }
    }

    pub(super) fn add(&mut self, steps: Vec<ListedEntry>) {
        for ListedEntry { entry, path, left_out, mark } in steps {
            let cost = entry.cost() as u32;
            self.cost += cost as usize;
            let what = match entry {
                ManifestEntry::File { size, mode, modified, digest, .. } => {
                    self.progress.found += 1;
                    self.progress.found_bytes += size;
                    let path = PathBuf::new();
                    PendingKind::File(FileRequest {
                        entry: self.next,
                        path,
                        size,
                        mode,
                        modified,
                        digest,
                        sample: None,
                        is_announced: false,
                        on_change: OnChange::Fail,
                    })
                }
                ManifestEntry::Link { .. }
                | ManifestEntry::HardLink { .. }
                | ManifestEntry::Special { .. } => PendingKind::Link,
                ManifestEntry::End { .. } => PendingKind::Directory,
                ManifestEntry::Directory { .. }
                | ManifestEntry::Begin { .. }
                | ManifestEntry::Kept { .. } => PendingKind::Beginning(mark),
                ManifestEntry::LeftOut { .. } => PendingKind::LeftOut(left_out),
            };
            self.unsettled
                .insert(self.next, PendingEntry { path, what, stage: EntryStage::Told, cost });
            self.next += 1;
        }
    }

    pub(super) fn verdicts(
        &mut self,
        first: u64,
        verdicts: Vec<EntryVerdict>,
    ) -> Result<Vec<(PathBuf, EntryOutcome)>, TransferError> {
        let mut settled = Vec::new();
        self.answered = self.answered.max(first.saturating_add(verdicts.len() as u64));
        for (entry, verdict) in (first..).zip(verdicts) {
            let Some(PendingEntry { what, path, stage, .. }) = self.unsettled.get_mut(&entry)
            else {
                return Err(TransferError::Protocol(
                    "the receiver requested or declined a file that the sender had not offered",
                ));
            };
            if let (EntryVerdict::Wanted, PendingKind::File(FileRequest { size, .. })) =
                (&verdict, &mut *what)
                && let Some((file, is_sent)) = self.grown.remove(&entry)
            {
                let listed = std::mem::replace(size, file.size);
                self.progress.found_bytes = self.progress.found_bytes - listed + file.size;
                if !is_sent {
                    self.queue(file.size).push_front(file);
                }
                continue;
            }
            // Jobs remain in memory until they are sent. With one verdict per entry, the window
            // limits their number.
            if *stage != EntryStage::Told {
                return Err(TransferError::Protocol(
                    "the receiver requested or declined the same file twice",
                ));
            }
            if matches!(
                verdict,
                EntryVerdict::Wanted | EntryVerdict::Similar | EntryVerdict::Linked
            ) {
                *stage = EntryStage::Wanted;
            }
            match (verdict, &*what) {
                (
                    EntryVerdict::Wanted,
                    PendingKind::File(_) | PendingKind::Link | PendingKind::Directory,
                ) if self.dry_run => {
                    let outcome = what.success();
                    settled.extend(self.settle(entry, outcome));
                }
                (EntryVerdict::Wanted, PendingKind::File(listed)) => {
                    let file = FileRequest { path: path.clone(), ..listed.clone() };
                    self.queue(file.size).push_back(file);
                }
                (EntryVerdict::Similar, PendingKind::File(listed)) if !self.dry_run => {
                    self.similar.push_back(FileRequest { path: path.clone(), ..listed.clone() });
                }
                (EntryVerdict::Wanted, PendingKind::Link | PendingKind::Directory) => {}
                // A bind mount hides this overlap from the receiver.
                (_, PendingKind::Beginning(mark))
                    if *mark != UNKNOWN
                        && self.welcome.is_some_and(|it| it.destination == *mark) =>
                {
                    return Err(lies_inside(path));
                }
                (EntryVerdict::Noted, PendingKind::Beginning(_) | PendingKind::Directory) => {
                    self.remove(entry);
                }
                (EntryVerdict::Noted, PendingKind::File(_) | PendingKind::Link)
                    if self.has_directories_last =>
                {
                    self.progress.count(&std::mem::replace(what, PendingKind::Link));
                    self.remove(entry);
                }
                (EntryVerdict::Linked, PendingKind::File(_) | PendingKind::Link)
                    if !self.dry_run =>
                {
                    self.progress.count(&std::mem::replace(what, PendingKind::Link));
                }
                (EntryVerdict::Unchanged, PendingKind::File(_) | PendingKind::Link) => {
                    settled.extend(self.settle(entry, EntryOutcome::Unchanged));
                }
                (EntryVerdict::Refused(mut why), kind) => {
                    if let PendingKind::LeftOut(own) = kind {
                        why = own.clone().unwrap_or(why);
                        self.outcome_log.omitted += u64::from(why.reason.is_omission());
                    }
                    settled.extend(self.settle(entry, EntryOutcome::Failed(why)));
                }
                _ => {
                    return Err(TransferError::Protocol(
                        "the receiver sent an invalid answer to the offer of a file",
                    ));
                }
            }
        }
        Ok(settled)
    }

    pub(super) fn results(
        &mut self,
        outcomes: Vec<protocol::EntryResult>,
    ) -> Result<Vec<(PathBuf, EntryOutcome)>, TransferError> {
        let mut settled = Vec::new();
        for protocol::EntryResult { entry, result } in outcomes {
            let Some(unsettled) = self.unsettled.get(&entry) else {
                return Err(TransferError::Protocol(
                    "the receiver sent a result for a file that is unknown or already finished",
                ));
            };
            let expected = match unsettled.what {
                PendingKind::File(_) => unsettled.stage == EntryStage::Sent,
                PendingKind::Link | PendingKind::Directory => unsettled.stage == EntryStage::Wanted,
                PendingKind::Beginning(_) | PendingKind::LeftOut(_) => false,
            };
            if !expected {
                return Err(TransferError::Protocol(
                    "the receiver sent a result for a file whose content was not sent yet",
                ));
            }
            let outcome = result.map_or_else(EntryOutcome::Failed, |()| unsettled.what.success());
            if matches!(&outcome, EntryOutcome::Failed(why) if why.reason == FailureReason::Vanished)
            {
                self.outcome_log.omitted += 1;
            }
            settled.extend(self.settle(entry, outcome));
        }
        Ok(settled)
    }

    /// Records removals. They are valid only after all other outcomes, or if they make room for an
    /// entry.
    pub(super) fn removed(
        &mut self,
        outcomes: &[(PathBuf, EntryOutcome)],
    ) -> Result<(), TransferError> {
        if (self.manifest.is_none() || !self.unsettled.is_empty()) && !self.makes_room(outcomes) {
            return Err(TransferError::Protocol(
                "the receiver deleted files before it had reported a result for every sent file",
            ));
        }
        outcomes.iter().for_each(|(path, outcome)| self.outcome_log.settle(path, outcome));
        Ok(())
    }

    /// Returns whether all removed paths belong to directories that wanted entries replace.
    fn makes_room(&self, outcomes: &[(PathBuf, EntryOutcome)]) -> bool {
        let replaces = |entry: &&PendingEntry| {
            entry.stage != EntryStage::Told && !matches!(entry.what, PendingKind::Directory)
        };
        let wanted: BTreeSet<_> =
            self.unsettled.values().filter(replaces).map(|entry| &*entry.path).collect();
        let mut removed = outcomes.iter().filter(|(_, outcome)| *outcome == EntryOutcome::Removed);
        // In a dry run, wanted entries are settled at once.
        self.dry_run || removed.all(|(path, _)| path.ancestors().any(|path| wanted.contains(path)))
    }

    fn remove(&mut self, entry: u64) -> Option<PendingEntry> {
        self.grown.remove(&entry);
        self.unsettled.remove(&entry).inspect(|pending| self.cost -= pending.cost as usize)
    }

    fn settle(&mut self, entry: u64, outcome: EntryOutcome) -> Option<(PathBuf, EntryOutcome)> {
        let PendingEntry { path, what, .. } = self.remove(entry)?;
        self.progress.count(&what);
        self.outcome_log.settle(&path, &outcome);
        if let Some(on_arrived) = self.plan.as_ref().and_then(|plan| plan.on_arrived.as_ref())
            && let PendingKind::File(FileRequest { digest: Some(digest), size, .. }) = what
            && !matches!(outcome, EntryOutcome::Failed(_))
        {
            let was_there = outcome == EntryOutcome::Unchanged;
            on_arrived(&path, ArrivedFile { digest, size, was_there });
        }
        Some((path, outcome))
    }

    pub(super) fn queue(&mut self, size: u64) -> &mut VecDeque<FileRequest> {
        if is_small(size) { &mut self.small } else { &mut self.large }
    }

    /// Notes that the receiver gets a new version of a file. Its verdict queues the file again,
    /// unless it `is_sent`.
    pub(super) fn announce(&mut self, file: FileRequest, is_sent: bool) {
        let Some(pending) = self.unsettled.get_mut(&file.entry) else { return };
        if let PendingKind::File(listed) = &mut pending.what {
            listed.digest = file.digest;
        }
        self.grown.insert(file.entry, (file, is_sent));
    }

    /// Returns small files for one pack of about `portion` bytes, or one large file if it
    /// `has_room`. Without `keeps_order`, neither kind waits for the other.
    pub(super) fn take_jobs(
        &mut self,
        portion: u64,
        has_room: impl FnOnce(u64) -> bool,
        keeps_order: bool,
    ) -> NextFiles {
        let mut similar = Vec::new();
        let mut bytes = 0;
        while let Some(job) =
            self.similar.pop_front_if(|_| bytes < HASHED_AT_ONCE && similar.len() < RECORDS)
        {
            bytes += job.size;
            self.sent(job.entry);
            similar.push(job);
        }
        if !similar.is_empty() {
            return NextFiles::Digests(similar);
        }
        let first = |jobs: &VecDeque<FileRequest>| match jobs.front() {
            Some(job) if keeps_order => job.entry,
            _ => u64::MAX,
        };
        let first_small = first(&self.small);
        let first_large = first(&self.large);
        if let Some(job) =
            self.large.pop_front_if(|job| job.entry < first_small && has_room(job.size))
        {
            self.sent(job.entry);
            return NextFiles::Large(job);
        }
        let mut small = Vec::new();
        let mut bytes = 0;
        while let Some(job) = self.small.pop_front_if(|job| job.entry < first_large) {
            bytes += job.size + RECORD_COST;
            self.sent(job.entry);
            small.push(job);
            if bytes >= portion || small.len() == RECORDS {
                break;
            }
        }
        if !small.is_empty() {
            return NextFiles::Small(small);
        }
        // Only files need more data from the sender.
        let is_file = |unsettled: &PendingEntry| matches!(unsettled.what, PendingKind::File(_));
        if self.manifest.is_some() && !self.unsettled.values().any(is_file) {
            NextFiles::End
        } else {
            NextFiles::NotNow
        }
    }

    /// Returns a number below which all wanted files have been taken once.
    pub(super) fn taken(&self) -> u64 {
        let answered = match self.manifest {
            Some(_) if self.answered >= self.next => u64::MAX,
            _ => self.answered,
        };
        self.small
            .iter()
            .chain(&self.large)
            .filter(|job| !job.is_announced)
            .map(|job| job.entry)
            .min()
            .unwrap_or(answered)
            .min(answered)
    }

    /// Returns the oldest file whose content is on its way, or else the next one to send.
    pub(super) fn current_file(&self) -> Option<PathBuf> {
        let sent = self
            .unsettled
            .range(..self.answered)
            .map(|(_, entry)| entry)
            .find(|entry| entry.stage == EntryStage::Sent);
        let next = self.large.front().or(self.small.front()).map(|file| &file.path);
        sent.map(|entry| &entry.path).or(next).cloned()
    }

    fn sent(&mut self, entry: u64) {
        if let Some(unsettled) = self.unsettled.get_mut(&entry) {
            unsettled.stage = EntryStage::Sent;
        }
    }
}
