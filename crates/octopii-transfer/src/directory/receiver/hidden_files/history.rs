//! Remembers when a directory was last compared with its source.
//!
//! The sender learns from that which files can have changed without a new size or time, and the
//! receiver which files its user has edited. A lost or outdated record only costs a comparison, so
//! it is not synced. All methods block.

use std::cmp::Reverse;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::internal::{read_file, write_file_durable};
use octopii_vfs::{Timestamp, Vfs, VfsDir};

use super::owner_store::{hashed, overwrite};
use crate::clock;
use crate::directory::protocol::{OriginHash, SourceMessage, SourceStamp, directory_mark};
use crate::protocol::framing::{Malformed, decode, put};

/// Directory in the state directory, with a file for each received directory.
pub(super) const IN_STATE: &str = "compared";
const VERSION: u8 = 1;

/// Number of pauses that a record holds. The shortest ones are forgotten first.
const MAX_PAUSES: usize = 1024;
const MAX_RECORD: u64 = 32 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct CopyRecord {
    /// Tells the directory from an earlier one with its path. The default without a creation time.
    directory: OriginHash,
    /// When the last transfer that has compared all files has ended, by the receiver's clock. The
    /// default before that.
    ended: Timestamp,
    /// When the last transfer of any files has ended.
    latest: Timestamp,
    /// No file is older than this state of the source.
    copied: SourceStamp,
    /// The times since `ended` in which no transfer has run, as between the rounds of a watch.
    pauses: Vec<Range<Timestamp>>,
}

/// The record of one directory during a transfer.
#[derive(Debug)]
pub(crate) struct CopyHistory {
    vfs: Arc<dyn Vfs>,
    /// `None` without a state directory.
    file: Option<PathBuf>,
    record: CopyRecord,
    is_empty: bool,
    /// What the files of the older snapshots are a copy of.
    of_snapshots: Option<SourceStamp>,
    /// The description from the sender. Versions before 0.2.0 send none.
    source: Option<SourceMessage>,
}

impl CopyRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, &[&VERSION, &self.directory, &self.ended, &self.latest, &self.copied]);
        for pause in &self.pauses {
            put(&mut out, &[&pause.start, &pause.end]);
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        decode(bytes, |r| {
            if r.u8()? != VERSION {
                return Err(Malformed("the record has an unknown version"));
            }
            let mut record = Self {
                directory: r.array()?,
                ended: r.time()?,
                latest: r.time()?,
                copied: r.source_stamp()?,
                pauses: Vec::new(),
            };
            while r.end().is_err() {
                record.pauses.push(r.time()?..r.time()?);
            }
            Ok(record)
        })
    }

    /// Returns the record of the directory with the real path `dir` and this `mark`, or else one without a past.
    fn find(vfs: &dyn Vfs, state_dir: Option<&Path>, dir: &Path, mark: Option<OriginHash>) -> Self {
        let directory = mark.unwrap_or_default();
        let read = |state| read_file(vfs, &file_for(state, dir), MAX_RECORD).ok();
        let bytes = state_dir.and_then(read);
        let found = bytes.and_then(|bytes| Self::decode(&bytes).ok());
        found
            .filter(|found| found.directory == directory)
            .unwrap_or(Self { directory, ..Self::default() })
    }
}

impl CopyHistory {
    /// Reads the records of `dir`, which is `name` in `base`, and of its older `snapshots`. All
    /// paths are real.
    pub(crate) fn open(
        vfs: &Arc<dyn Vfs>,
        state_dir: Option<&Path>,
        dir: &Path,
        base: &dyn VfsDir,
        name: &Path,
        is_empty: bool,
        snapshots: &[PathBuf],
    ) -> Self {
        let find = |dir: &Path| {
            let mark = vfs.open_dir(dir).ok().and_then(|dir| directory_mark(&*dir, Path::new("")));
            CopyRecord::find(&**vfs, state_dir, dir, mark)
        };
        Self {
            vfs: Arc::clone(vfs),
            file: state_dir.map(|state| file_for(state, dir)),
            record: CopyRecord::find(&**vfs, state_dir, dir, directory_mark(base, name)),
            is_empty,
            of_snapshots: snapshots.iter().map(|dir| find(dir).copied).reduce(common_past),
            source: None,
        }
    }

    /// Returns what the existing files are a copy of. `None` if there are none.
    pub(crate) fn copied(&self) -> Option<SourceStamp> {
        let own = if self.is_empty { None } else { Some(self.record.copied) };
        own.into_iter().chain(self.of_snapshots).reduce(common_past)
    }

    /// Returns when the last transfer has ended.
    pub(crate) fn latest(&self) -> Timestamp {
        self.record.latest
    }

    /// Records that no transfer has run since the last one has ended, and returns all such times.
    pub(crate) fn end_pause(&mut self, was_interrupted: bool) -> Vec<Range<Timestamp>> {
        let has_record = self.ended().is_some();
        let pauses = &mut self.record.pauses;
        if has_record && !was_interrupted {
            // The kernel can stamp the first file of this transfer with an earlier time.
            pauses.push(self.record.latest..clock::earliest_stamp());
        }
        if pauses.len() > MAX_PAUSES {
            pauses.sort_by_key(|pause| Reverse(clock::distance(pause.start, pause.end)));
            pauses.truncate(MAX_PAUSES);
        }
        pauses.clone()
    }

    /// Returns whether this transfer skips directories, as those of a watch do.
    pub(crate) fn is_partial(&self) -> bool {
        self.source.is_some_and(|source| source.is_partial)
    }

    /// Returns when the last transfer that has compared all files has ended.
    pub(crate) fn ended(&self) -> Option<Timestamp> {
        Some(self.record.ended).filter(|ended| *ended != Timestamp::default())
    }

    /// Records that files of this `source` will arrive.
    pub(crate) fn begin(&mut self, source: SourceMessage) {
        self.source = Some(source);
        let copied = &mut self.record.copied;
        if self.is_empty {
            *copied = source.stamp;
            self.store(false);
        } else if ![source.stamp.directory, OriginHash::default()].contains(&copied.directory) {
            // After a crash, the earlier source must not take these files for its own.
            copied.directory = OriginHash::default();
            self.store(true);
        }
    }

    /// Notes what the sender has learned from reading its source.
    pub(crate) fn amend(&mut self, stamp: SourceStamp) {
        if let Some(source) = &mut self.source {
            source.stamp.lacks_acls = stamp.lacks_acls;
        }
    }

    /// Records the end of a transfer. If the copy `has_gaps`, it can still have older files.
    pub(crate) fn end(&mut self, has_gaps: bool) {
        let is_partial = has_gaps || self.is_partial();
        let selection = self.record.copied.selection;
        let has_other_patterns = self.ended().is_some()
            && self.source.is_some_and(|source| source.stamp.selection != selection);
        self.record.latest = clock::now();
        if !is_partial && !has_other_patterns {
            self.record.ended = self.record.latest;
            self.record.pauses.clear();
        }
        match self.source {
            Some(_) if is_partial => {}
            Some(source) => self.record.copied = updated(self.record.copied, source.stamp),
            None => self.record.copied.directory = OriginHash::default(),
        }
        self.store(false);
    }

    fn store(&self, is_durable: bool) {
        let Some(file) = &self.file else { return };
        let bytes = self.record.encode();
        let stored = if is_durable {
            write_file_durable(&*self.vfs, file, &bytes)
        } else {
            overwrite(&*self.vfs, file, &bytes)
        };
        if let Err(e) = stored {
            // The record of the owner is in the same directory, and has warned of it.
            tracing::debug!(file = %file.display(), "cannot record a comparison: {e}");
        }
    }
}

fn file_for(state_dir: &Path, dir: &Path) -> PathBuf {
    state_dir.join(IN_STATE).join(hashed(dir))
}

/// Returns the stamp of a copy after a complete transfer of `source`.
fn updated(copied: SourceStamp, source: SourceStamp) -> SourceStamp {
    let first_began = if copied.began == Timestamp::default() {
        source.first_began
    } else if copied.directory == source.directory {
        copied.first_began
    } else {
        // The files that this transfer has not selected are still those of another directory.
        Timestamp::default()
    };
    SourceStamp { first_began, ..source }
}

/// Returns a stamp that holds for the files of two copies.
fn common_past(a: SourceStamp, b: SourceStamp) -> SourceStamp {
    let common = |a, b| if a == b { a } else { OriginHash::default() };
    SourceStamp {
        directory: common(a.directory, b.directory),
        selection: common(a.selection, b.selection),
        began: a.began.min(b.began),
        first_began: a.first_began.min(b.first_began),
        lacks_acls: a.lacks_acls && b.lacks_acls,
    }
}
