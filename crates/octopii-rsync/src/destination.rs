//! The receiving end of a run. It applies the options itself, so that a pull need not trust the
//! host.
//!
//! [`decision`] takes each [`entry`] through these steps:
//!
//! 1. [`skip`]: do the options leave it out?
//! 2. [`metadata`]: which mode, owner, time and attributes does it get?
//! 3. [`context`] and [`compare`]: how do the existing entry and those of `--link-dest` differ from
//!    that? With `-H`, [`hard_links`] knows its other names.
//! 4. [`choice`]: is it kept, linked or stored?
//! 5. [`itemize`]: what does `-i` print?
//!
//! With `-H`, a scan precedes the copy (see [`TransferPass`]), and only the first name of a file
//! takes step 4.

mod chmod;
mod choice;
mod compare;
mod context;
mod decision;
mod entry;
mod hard_links;
mod itemize;
mod metadata;
mod multi_link_files;
mod own_files;
mod skip;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use octopii_transfer::internal::rules::{
    Decision, EntryFailure, EntryPlace, IncomingEntry, ManifestOrder, ReceiveRules, RestoredTimes,
    RuleSettings, SharedRoot, open_snapshot,
};
use octopii_transfer::{Digest, FailureCode, Refusal, TreeDestination, TreeOffer, display_path};
use octopii_vfs::{DirHandle, EntryKind, RealVfs, Status, Vfs};
use parking_lot::Mutex;

use self::compare::LinkDestDir;
use self::decision::EntryDecision;
use self::entry::EntryAtDestination;
use self::hard_links::HardLinks;
use self::metadata::MetadataRules;
use self::multi_link_files::MultiLinkFiles;
use super::change::flags::{EntryClass, Flags};
use super::change::{Change, ChangeCallback, Item, Totals};
use super::error::Error;
use super::layers::DestinationLayers;
use super::links;
use super::options::Options;
use super::selection::scope::TransferScope;
use crate::error::describe;

/// The `meta` of a transfer that precedes the copy, and stores nothing. See [`TransferPass`].
pub(super) const FIRST_PASS: &[u8] = b"prelude";

/// Receives the transfers of one run into a directory.
pub(super) struct Destination {
    rules: Arc<MetadataRules>,
    dir: PathBuf,
    scope: TransferScope,
    report: ChangeCallback,
    /// Lines to report when the first transfer begins.
    notices: Vec<String>,
    snapshots: OnceLock<Vec<LinkDestDir>>,
    state: Mutex<DestinationState>,
    layers: Mutex<DestinationLayers>,
}

/// The purpose of a transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum TransferPass {
    /// Finds the existing names of hard links. A single pass would learn the later names too late.
    Scan,
    /// Also removes what the source lacks, before the copy needs the space.
    ScanAndRemove,
    #[default]
    Copy,
}

/// The report of an entry, which waits until all earlier entries are done.
#[derive(Debug)]
struct PendingChange {
    change: Change,
    is_done: bool,
}

#[derive(Debug, Default)]
struct DestinationState {
    /// Whether the run has created the directory, and no transfer into it has ended yet.
    is_new: bool,
    real_dir: PathBuf,
    /// Where this command keeps its state and its uploaded program, below the destination.
    own_dirs: Vec<PathBuf>,
    pass: TransferPass,
    /// Whether a first pass has removed what the source lacks.
    has_removed: bool,
    /// By the number of the entry. The window of the transfer limits their number.
    waiting: BTreeMap<u64, PendingChange>,
    /// Number of entries that this attempt has seen, and the most that an earlier one has seen.
    seen: u64,
    seen_before: u64,
    totals: Totals,
    hard_links: HardLinks,
    multi_link_files: MultiLinkFiles,
    /// Directories that an entry of another kind replaces.
    replaced: BTreeSet<PathBuf>,
    /// The latest directory with a new entry, and the permissions that it allows.
    new_mode: Option<(PathBuf, u32)>,
}

/// The real paths of the destination, after [`Destination::create`].
struct CreatedPaths {
    /// The directory that the receiver opens. In a dry run, that is the nearest ancestor that
    /// exists.
    opened: PathBuf,
    real: PathBuf,
}

/// Refuses options that the receiving end would refuse.
pub(super) fn check(options: &Options) -> Result<(), Error> {
    MetadataRules::new(options).map(drop)
}

impl TransferPass {
    fn of(offer: &TreeOffer, options: &Options) -> Self {
        if offer.meta != FIRST_PASS {
            Self::Copy
        } else if offer.delete && options.may_remove_first() {
            Self::ScanAndRemove
        } else {
            Self::Scan
        }
    }
}

impl Destination {
    /// Changes nothing: the first transfer creates `dir`.
    pub(super) fn new(
        options: &Options,
        dir: PathBuf,
        scope: TransferScope,
        report: ChangeCallback,
    ) -> Result<Self, Error> {
        let mut rules = MetadataRules::new(options)?;
        let notices = rules.resolve_chown();
        let rules = Arc::new(rules);
        Ok(Self {
            rules,
            dir,
            scope,
            report,
            notices,
            snapshots: OnceLock::new(),
            state: Mutex::default(),
            layers: Mutex::default(),
        })
    }

    /// Begins an attempt.
    pub(super) fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let options = self.options();
        if offer.dry_run != options.dry_run {
            return Err(Refusal::new(
                FailureCode::Rejected,
                "protocol violation: only one side of the transfer runs with --dry-run",
            ));
        }

        let CreatedPaths { opened, real } = self.create(self.snapshots.get().is_none())?;
        if let Some(dir) = &options.backup_dir
            && let Err(e) = links::resolve(options, &real.join(dir))
        {
            return Err(Refusal::rejected(format!(
                "cannot use the --backup-dir: {}",
                describe(&e)
            )));
        }
        self.snapshots.get_or_init(|| {
            self.notices.iter().for_each(|line| self.warn(line.clone()));
            self.open_snapshots(&real)
        });

        let state = &mut *self.state.lock();
        state.own_dirs = own_files::below(&real);
        state.real_dir = real;
        state.pass = TransferPass::of(offer, options);
        if state.pass != TransferPass::Copy {
            state.multi_link_files = MultiLinkFiles::default();
        }

        let mut to = TreeDestination::new(opened, "destination");
        to.delete = options.delete || options.force;
        to.limits.entries = u64::from(u32::MAX);
        Ok(to)
    }

    /// Creates the directory, except in a dry run. The `is_first` attempt reports that.
    fn create(&self, is_first: bool) -> Result<CreatedPaths, Refusal> {
        let options = self.options();
        let rejected = |e| self.refusal(FailureCode::Rejected, describe(&e));
        let dir = std::path::absolute(&self.dir).map_err(rejected)?;
        let missing: Vec<_> = dir.ancestors().take_while(|dir| is_missing(dir)).collect();
        let above = dir.ancestors().nth(missing.len()).unwrap_or(&dir);

        links::resolve(options, &dir).map_err(rejected)?;
        RealVfs.open_dir(above).map_err(rejected)?;
        let real_above = RealVfs.canonicalize(above).map_err(rejected)?;

        if !options.dry_run {
            if missing.len() > 1 && !options.mkpath {
                let why = "its parent directory is missing: create the parent, or add --mkpath";
                return Err(self.refusal(FailureCode::Io, why));
            }
            for dir in missing.iter().rev() {
                create_dir_synced(dir).map_err(|e| self.refusal(FailureCode::Io, describe(&e)))?;
            }
        }

        // rsync treats the directories of `--mkpath` as if they had existed.
        let is_new = !missing.is_empty() && (options.dry_run || !options.mkpath);
        self.state.lock().is_new |= is_new;
        if is_first && options.mkpath && !missing.is_empty() {
            let path = self.dir.as_os_str().as_bytes().to_vec();
            (self.report)(Change::CreatedPath(missing.len(), path));
        }
        if is_first && is_new && !self.scope.is_renamed {
            (self.report)(Change::Created);
        }

        let real = real_above.join(dir.strip_prefix(above).unwrap_or(&dir));
        let opened = if options.dry_run { real_above } else { real.clone() };
        Ok(CreatedPaths { opened, real })
    }

    fn refusal(&self, code: FailureCode, why: impl fmt::Display) -> Refusal {
        let name = display_path(&self.dir);
        Refusal::new(code, format!("cannot use {name} as the destination: {why}"))
    }

    fn warn(&self, line: String) {
        (self.report)(Change::Warning(line));
    }

    /// Opens the directories of `--link-dest`, and warns of those that it cannot use. `real` is the
    /// path of the destination.
    fn open_snapshots(&self, real: &Path) -> Vec<LinkDestDir> {
        let mut snapshots = Vec::new();
        for typed in self.options().link_dest.iter().map(Path::new) {
            match self.open_snapshot(real, typed) {
                Ok(snapshot) => snapshots.push(snapshot),
                Err(e) => {
                    let name = display_path(typed);
                    let advice = "a relative path is resolved from the destination directory";
                    self.warn(format!("--link-dest cannot use {name}: {e}; {advice}"));
                }
            }
        }
        snapshots
    }

    fn open_snapshot(&self, real: &Path, typed: &Path) -> io::Result<LinkDestDir> {
        let (path, dir) = open_snapshot(&RealVfs, real, typed)?;
        links::check_dir(&self.rules.options, &real.join(typed), &*dir)?;
        Ok(LinkDestDir { path, dir })
    }

    fn snapshots(&self) -> &[LinkDestDir] {
        self.snapshots.get().map_or(&[], Vec::as_slice)
    }

    /// Returns whether `--no-implied-dirs` applies: the directory only leads to a source of `-R`.
    fn is_only_implied(&self, path: &Path) -> bool {
        !self.options().implied_dirs && self.scope.is_implied(path)
    }

    /// Reports the changes that are done, as far as all earlier ones are.
    fn flush(&self, state: &mut DestinationState) {
        while let Some(next) = state.waiting.first_entry().filter(|next| next.get().is_done) {
            let change = next.remove().change;
            if let Change::Item(item) = &change {
                state.totals.add(item);
            }
            (self.report)(change);
        }
    }

    /// Ends an attempt. The next one reports what this one has not completed.
    pub(super) fn end(&self, is_complete: bool) {
        if let Err(e) = self.layers.lock().finish(&|| true) {
            self.warn(format!("a temporary file of --delay-updates was left behind: {e}"));
        }
        // Until then, this run can still continue an expired file.
        if is_complete && self.requests_files() && !self.options().dry_run {
            self.layers.lock().sweep();
        }

        let state = &mut *self.state.lock();
        state.waiting.retain(|_, waiting| waiting.is_done);
        self.flush(state);
        state.replaced = BTreeSet::new();
        state.new_mode = None;
        state.hard_links.forget_firsts();
        if is_complete && state.pass != TransferPass::Copy {
            state.multi_link_files.end_scan();
        }
        match state.pass {
            TransferPass::Scan => {}
            TransferPass::ScanAndRemove => state.has_removed |= is_complete,
            TransferPass::Copy => {
                state.is_new = false;
                state.seen_before = state.seen.max(state.seen_before);
                (self.report)(Change::Totals(state.totals));
            }
        }
        state.totals.listed = Default::default();
        state.totals.listed_bytes = 0;
    }

    fn options(&self) -> &Options {
        &self.rules.options
    }
}

impl SharedRoot for Destination {
    fn is_new(&self) -> bool {
        self.state.lock().is_new
    }

    /// Depends only on the name of the source that sorts first. All sources that end in `/` share
    /// a key, so on a full disk, a copy of `a/` can delete the partial files of a copy of `b/`.
    fn key(&self) -> u32 {
        Digest::of(self.scope.first_name().as_bytes())
            .0
            .first_chunk()
            .map_or(0, |it| u32::from_le_bytes(*it))
    }

    fn requests_files(&self) -> bool {
        self.state.lock().pass == TransferPass::Copy
    }

    fn open(&self, base: DirHandle, dir: &Path) -> io::Result<DirHandle> {
        if !self.options().dry_run {
            links::check_dir(&self.rules.options, &self.dir, &*base)?;
        }
        let (layers, view) = DestinationLayers::open(&self.rules.options, base, dir, &self.report)?;
        *self.layers.lock() = layers;
        Ok(view)
    }

    fn behind_link(&self, path: &Path) -> Option<PathBuf> {
        self.layers.lock().behind_link(path)
    }
}

impl ReceiveRules for Destination {
    fn conventions(&self) -> RuleSettings {
        let keeps_times = self.rules.sets_time(EntryClass::Directory);
        RuleSettings {
            order: ManifestOrder::DirectoriesLast,
            directory_mode: 0,
            fails_content_of_failed: false,
            needs_listing: false,
            refuses_aliases: false,
            predicts_space: false,
            finds_moved_by_size: false,
            links_moved: self.options().delete && !self.options().inplace,
            updates_together: self.options().delay_updates,
            restored_times: if keeps_times { RestoredTimes::Listed } else { RestoredTimes::None },
            not_empty: "a directory with this name is not empty: add `--force` to replace it, \
                        which deletes its contents",
        }
    }

    fn decide<'a>(
        &'a self,
        listed: &'a IncomingEntry,
        place: &'a EntryPlace<'a>,
    ) -> Result<Box<dyn Decision + 'a>, EntryFailure> {
        let mut entry = EntryAtDestination::new(listed)?;
        let follows_link = self.options().keep_dirlinks || self.is_only_implied(entry.path);
        self.layers.lock().prepare(entry.path, entry.is_directory(), follows_link);
        // Only now, because the view can have begun to follow a link under this name.
        entry.occupant = place.found()?;
        match self.decide_entry(entry, place)? {
            EntryDecision::Final(action) => Ok(Box::new(action)),
            EntryDecision::Tentative(decision) => Ok(decision),
        }
    }

    fn first_snapshot(&self) -> Option<DirHandle> {
        self.snapshots.get()?.first().map(|first| first.dir.clone())
    }

    fn is_searched(&self, path: &Path, is_directory: bool) -> bool {
        if is_directory && !self.scope.deletes_in(path) {
            return false;
        }
        if path.is_empty() {
            return true;
        }
        if self.layers.lock().is_backup(path) || !self.scope.admits(path, is_directory) {
            return false;
        }

        let is_protected = self.scope.protects(&self.dir, path, is_directory, false);
        is_protected.is_ok_and(|is_protected| !is_protected)
    }

    fn finish(&self, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        if self.options().delete_after {
            self.scope.forget_rules();
        }
        let finished = self.layers.lock().finish(is_stopped);
        if self.options().delay_updates && is_stopped() {
            let warning = "--delay-updates was interrupted, so some files may still have their old \
                 versions: repeat the command";
            self.warn(warning.to_owned());
        }
        finished
    }

    fn settle(&self, entry: u64, has_failed: bool) {
        if let Some(in_place) = &self.layers.lock().in_place {
            in_place.settle(entry);
        }

        let state = &mut *self.state.lock();
        if has_failed {
            state.waiting.remove(&entry);
        } else if let Some(waiting) = state.waiting.get_mut(&entry) {
            waiting.is_done = true;
        }
        self.flush(state);
    }

    fn protects(&self, base: &DirHandle, path: &Path, found: &Status, is_inner: bool) -> bool {
        if self.state.lock().own_dirs.iter().any(|own| path.starts_with(own)) {
            return true;
        }

        let is_directory = found.attributes.kind == EntryKind::Directory;
        match self.scope.protects(&self.dir, path, is_directory, is_inner) {
            Ok(false) => {}
            Ok(true) => return true,
            Err(e) => {
                let path = display_path(path);
                (self.report)(Change::Error(format!(
                    "{path} was not deleted, because the filter rules for it cannot be read: {}",
                    describe(&e)
                )));
                return true;
            }
        }
        if self.layers.lock().spares(path) {
            return true;
        }

        // With `-x`, a mount point stays, and so does a directory that may be one.
        let keeps_mounts = self.options().one_file_system > 0;
        is_directory && keeps_mounts && base.crosses_mount(path).unwrap_or(true)
    }

    fn remove(
        &self,
        path: &Path,
        found: &Status,
        remove: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let DestinationState { totals, replaced, .. } = &mut *self.state.lock();
        if replaced.remove(path) {
            return remove().map(|()| true);
        }
        if self.options().max_delete.is_some_and(|most| totals.deleted.total() >= most) {
            totals.over_limit += 1;
            return Ok(false);
        }

        match remove() {
            // It has got the backups of its content.
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty && self.options().backup => {
                (self.report)(Change::Notice(format!(
                    "cannot delete non-empty directory: {}",
                    display_path(path)
                )));
                return Ok(false);
            }
            removed => removed?,
        }

        totals.deleted[EntryClass::of(found)] += 1;
        (self.report)(Change::Item(Item::new(Flags::Removed, path, EntryClass::of(found))));
        Ok(true)
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Destination").field("dir", &self.dir).finish_non_exhaustive()
    }
}

fn is_missing(dir: &Path) -> bool {
    RealVfs.open_dir(dir).is_err_and(|e| e.kind() == io::ErrorKind::NotFound)
}

/// Creates a directory in an existing one. It may exist by now, because a parallel run can be
/// faster.
fn create_dir_synced(dir: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).create(dir)?;
    RealVfs.sync_dir(dir.parent().unwrap_or(dir))
}

#[cfg(test)]
mod tests;
