//! The receiving end of a run. It applies the options itself, so that a pull need not trust the
//! host.
//!
//! [`decision`] takes each [`entry`] through these steps:
//!
//! 1. [`skip`]: do the options leave it out?
//! 2. [`metadata`]: which mode, owner, time and attributes does it get?
//! 3. [`survey`] and [`compare`]: how do the existing entry and those of `--link-dest` differ from
//!    that? With `-H`, [`hard_links`] knows its other names.
//! 4. [`choice`]: is it kept, linked or stored?
//! 5. [`itemize`]: what does `-i` print?
//!
//! With `-H`, a scan precedes the copy (see [`Pass`]), and only the first name of a file takes
//! step 4.

mod choice;
mod compare;
mod decision;
mod entry;
mod hard_links;
mod itemize;
mod metadata;
mod own_files;
mod shared_files;
mod skip;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use octopii::internal::rules::{
    Conventions, Decision, EntryFailure, EntryPlace, Listed, Order, RestoredTimes, Rules,
    SharedRoot, open_snapshot,
};
use octopii::transfer::{Digest, FailureCode, Refusal, TreeDestination, TreeOffer, display_path};
use octopii_vfs::{DirHandle, EntryKind, RealVfs, Status, Vfs};
use parking_lot::Mutex;

use self::compare::Snapshot;
use self::decision::Decided;
use self::entry::Entry;
use self::hard_links::HardLinks;
use self::metadata::MetadataRules;
use self::shared_files::SharedFiles;
use super::change::{Change, Item, Report, Totals};
use super::error::Error;
use super::flags::{Class, Flags};
use super::keep::Keep;
use super::links;
use super::options::Options;
use super::scope::Scope;

/// The `meta` of a transfer that precedes the copy, and stores nothing. See [`Pass`].
pub(super) const FIRST_PASS: &[u8] = b"prelude";

/// The name of such a transfer if it lists all files. Version 0.1.3 ignores the name.
pub(super) const FULL_SCAN: &str = "rsync-all";

/// Receives the transfers of one run into a directory.
pub(super) struct Destination {
    rules: Arc<MetadataRules>,
    dir: PathBuf,
    scope: Scope,
    report: Report,
    /// Lines to report when the first transfer begins.
    notices: Vec<String>,
    snapshots: OnceLock<Vec<Snapshot>>,
    state: Mutex<State>,
    keep: Mutex<Keep>,
}

/// The purpose of a transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Pass {
    /// Finds the existing names of hard links. A single pass would learn the later names too late.
    Scan,
    /// Also removes what the source lacks, before the copy needs the space.
    ScanAndRemove,
    #[default]
    Copy,
}

/// The report of an entry, which waits until all earlier entries are done.
#[derive(Debug)]
struct Waiting {
    change: Change,
    is_done: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the run has created the directory, and no transfer into it has ended yet.
    is_new: bool,
    real_dir: PathBuf,
    /// Where this command keeps its state and its uploaded program, below the destination.
    own_dirs: Vec<PathBuf>,
    pass: Pass,
    /// Whether a first pass has removed what the source lacks.
    has_removed: bool,
    /// By the number of the entry. The window of the transfer limits their number.
    waiting: BTreeMap<u64, Waiting>,
    /// Number of entries that this attempt has seen, and the most that an earlier one has seen.
    seen: u64,
    seen_before: u64,
    totals: Totals,
    hard_links: HardLinks,
    shared_files: SharedFiles,
    /// Directories that an entry of another kind replaces.
    replaced: BTreeSet<PathBuf>,
    /// The latest directory with a new entry, and the permissions that it allows.
    new_mode: Option<(PathBuf, u32)>,
}

/// Refuses options that the receiving end would refuse.
pub(super) fn check(options: &Options) -> Result<(), Error> {
    MetadataRules::new(options).map(drop)
}

impl Destination {
    /// Changes nothing: the first transfer creates `dir`.
    pub(super) fn new(
        options: &Options,
        dir: PathBuf,
        scope: Scope,
        report: Report,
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
            keep: Mutex::default(),
        })
    }

    /// Begins an attempt.
    pub(super) fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let options = &self.rules.options;
        let warn = |line| (self.report)(Change::Warning(line));
        if offer.dry_run != options.dry_run {
            return Err(Refusal::new(
                FailureCode::Rejected,
                "the two ends disagree about --dry-run",
            ));
        }
        let (existing, real) = self.create(self.snapshots.get().is_none())?;
        if let Some(Err(e)) =
            options.backup_dir.as_ref().map(|dir| links::resolve(options, &real.join(dir)))
        {
            return Err(Refusal::rejected(format!("cannot use the --backup-dir: {e}")));
        }
        let open = |typed: &Path| {
            let name = display_path(typed);
            let advice = "a relative path begins at the destination";
            let opened = open_snapshot(&RealVfs, &real, typed).and_then(|(path, dir)| {
                links::check_dir(options, &real.join(typed), &*dir).map(|()| Snapshot { path, dir })
            });
            opened.map_err(|e| warn(format!("--link-dest cannot use {name}: {e}; {advice}"))).ok()
        };
        self.snapshots.get_or_init(|| {
            self.notices.iter().cloned().for_each(warn);
            options.link_dest.iter().filter_map(|typed| open(typed.as_ref())).collect()
        });
        let state = &mut *self.state.lock();
        state.own_dirs = own_files::below(&real);
        state.real_dir = real;
        state.pass = if offer.meta != FIRST_PASS {
            Pass::Copy
        } else if offer.delete && options.may_remove_first() {
            Pass::ScanAndRemove
        } else {
            Pass::Scan
        };
        if state.pass != Pass::Copy {
            state.shared_files = SharedFiles::begin_scan(offer.name == Path::new(FULL_SCAN));
        }
        let mut to = TreeDestination::new(existing, "destination");
        to.delete = options.delete || options.force;
        to.limits.entries = u64::from(u32::MAX);
        Ok(to)
    }

    /// Creates the directory. Returns the directory to open, and its own real path. A dry run
    /// creates nothing, and opens the nearest ancestor that exists.
    fn create(&self, is_first: bool) -> Result<(PathBuf, PathBuf), Refusal> {
        let options = &self.rules.options;
        let name = display_path(&self.dir);
        let refuse = |code, why: &dyn fmt::Display| {
            Refusal::new(code, format!("cannot use {name} as the destination: {why}"))
        };
        let dir = std::path::absolute(&self.dir).map_err(|e| refuse(FailureCode::Rejected, &e))?;
        let is_missing =
            |dir: &&Path| RealVfs.open_dir(dir).is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
        let missing: Vec<_> = dir.ancestors().take_while(is_missing).collect();
        let above = dir.ancestors().nth(missing.len()).unwrap_or(&dir);
        let real = links::resolve(options, &dir)
            .and_then(|_| RealVfs.open_dir(above))
            .and_then(|_| RealVfs.canonicalize(above));
        let real = real.map_err(|e| refuse(FailureCode::Rejected, &e))?;
        if missing.len() > 1 && !options.mkpath && !options.dry_run {
            return Err(refuse(
                FailureCode::Io,
                &"its parent is missing: create that, or add --mkpath",
            ));
        }
        for dir in missing.iter().rev().filter(|_| !options.dry_run) {
            // A parallel run can be faster.
            let created = std::fs::DirBuilder::new().recursive(true).create(dir);
            created
                .and_then(|()| RealVfs.sync_dir(dir.parent().unwrap_or(dir)))
                .map_err(|e| refuse(FailureCode::Io, &e))?;
        }
        // rsync treats the directories of `--mkpath` as if they had existed.
        let is_new = !missing.is_empty() && (options.dry_run || !options.mkpath);
        self.state.lock().is_new |= is_new;
        if let (true, count @ 1..) = (is_first && options.mkpath, missing.len()) {
            (self.report)(Change::CreatedPath(count, self.dir.as_os_str().as_bytes().to_vec()));
        }
        if is_first && is_new && !self.scope.is_renamed {
            (self.report)(Change::Created);
        }
        let own = real.join(dir.strip_prefix(above).unwrap_or(&dir));
        Ok((if options.dry_run { real } else { own.clone() }, own))
    }

    fn snapshots(&self) -> &[Snapshot] {
        self.snapshots.get().map_or(&[], Vec::as_slice)
    }

    /// Returns whether `--no-implied-dirs` applies: the directory only leads to a source of `-R`.
    fn is_only_implied(&self, path: &Path) -> bool {
        !self.rules.options.implied_dirs && self.scope.is_implied(path)
    }

    /// Reports the changes that are done, as far as all earlier ones are.
    fn flush(&self, state: &mut State) {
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
        if let Err(e) = self.keep.lock().finish(&|| true) {
            (self.report)(Change::Warning(format!("a hidden file of --delay-updates stays: {e}")));
        }
        // Until then, this run can still continue an expired file.
        if is_complete && self.requests_files() && !self.rules.options.dry_run {
            self.keep.lock().sweep();
        }
        let state = &mut *self.state.lock();
        state.waiting.retain(|_, waiting| waiting.is_done);
        self.flush(state);
        state.replaced = BTreeSet::new();
        state.new_mode = None;
        state.hard_links.forget_firsts();
        if is_complete && state.pass != Pass::Copy {
            state.shared_files.end_scan();
        }
        match state.pass {
            Pass::Scan => {}
            Pass::ScanAndRemove => state.has_removed |= is_complete,
            Pass::Copy => {
                state.is_new = false;
                state.seen_before = state.seen.max(state.seen_before);
                (self.report)(Change::Totals(state.totals));
            }
        }
        state.totals.listed = Default::default();
        state.totals.listed_bytes = 0;
    }
}

impl SharedRoot for Destination {
    fn is_new(&self) -> bool {
        self.state.lock().is_new
    }

    fn key(&self) -> u32 {
        Digest::of(self.scope.first_name().as_bytes())
            .0
            .first_chunk()
            .map_or(0, |it| u32::from_le_bytes(*it))
    }

    fn requests_files(&self) -> bool {
        self.state.lock().pass == Pass::Copy
    }

    fn open(&self, base: DirHandle, dir: &Path) -> io::Result<DirHandle> {
        if !self.rules.options.dry_run {
            links::check_dir(&self.rules.options, &self.dir, &*base)?;
        }
        let (keep, view) = Keep::open(&self.rules.options, base, dir, &self.report)?;
        *self.keep.lock() = keep;
        Ok(view)
    }

    fn behind_link(&self, path: &Path) -> Option<PathBuf> {
        self.keep.lock().behind_link(path)
    }
}

impl Rules for Destination {
    fn conventions(&self) -> Conventions {
        let keeps_times = self.rules.sets_time(Class::Directory);
        Conventions {
            order: Order::DirectoriesLast,
            directory_mode: 0,
            fails_content_of_failed: false,
            needs_listing: false,
            refuses_aliases: false,
            predicts_space: false,
            finds_moved_by_size: false,
            links_moved: self.rules.options.delete && !self.rules.options.inplace,
            updates_together: self.rules.options.delay_updates,
            restored_times: if keeps_times { RestoredTimes::Listed } else { RestoredTimes::None },
            not_empty: "a directory with this name is not empty: add `--force` to replace it",
        }
    }

    fn decide<'a>(
        &'a self,
        listed: &'a Listed,
        place: &'a EntryPlace<'a>,
    ) -> Result<Box<dyn Decision + 'a>, EntryFailure> {
        let mut entry = Entry::new(listed)?;
        let follows_link = self.rules.options.keep_dirlinks || self.is_only_implied(entry.path);
        self.keep.lock().prepare(entry.path, entry.is_directory(), follows_link);
        // Only now, because the view can have begun to follow a link under this name.
        entry.occupant = place.found()?;
        match self.decide_entry(entry, place)? {
            Decided::Final(action) => Ok(Box::new(action)),
            Decided::Tentative(decision) => Ok(decision),
        }
    }

    fn first_snapshot(&self) -> Option<DirHandle> {
        self.snapshots.get()?.first().map(|first| first.dir.clone())
    }

    fn is_searched(&self, path: &Path, is_directory: bool) -> bool {
        let is_sent = || {
            self.scope.admits(path, is_directory)
                && self
                    .scope
                    .protects(&self.dir, path, is_directory, false)
                    .is_ok_and(|is_protected| !is_protected)
        };
        (!is_directory || self.scope.deletes_in(path))
            && (path == "" || !self.keep.lock().is_backup(path) && is_sent())
    }

    fn finish(&self, is_stopped: &dyn Fn() -> bool) -> io::Result<()> {
        if self.rules.options.delete_after {
            self.scope.forget_rules();
        }
        let finished = self.keep.lock().finish(is_stopped);
        if self.rules.options.delay_updates && is_stopped() {
            let warning = "only some files of --delay-updates may have their new versions: repeat the command";
            (self.report)(Change::Warning(warning.to_owned()));
        }
        finished
    }

    fn settle(&self, entry: u64, has_failed: bool) {
        self.keep.lock().in_place.iter().for_each(|in_place| in_place.settle(entry));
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
        let is_protected =
            self.scope.protects(&self.dir, path, is_directory, is_inner).inspect_err(|e| {
                (self.report)(Change::Error(format!(
                    "{} stays, because its rules cannot be read: {e}",
                    display_path(path)
                )));
            });
        let is_mount =
            || self.rules.options.one_file_system > 0 && base.crosses_mount(path).unwrap_or(true);
        is_protected.unwrap_or(true) || self.keep.lock().spares(path) || is_directory && is_mount()
    }

    fn remove(
        &self,
        path: &Path,
        found: &Status,
        remove: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<bool> {
        let State { totals, replaced, .. } = &mut *self.state.lock();
        if replaced.remove(path) {
            return remove().map(|()| true);
        }
        if self.rules.options.max_delete.is_some_and(|most| totals.deleted.total() >= most) {
            totals.over_limit += 1;
            return Ok(false);
        }
        match remove() {
            // It has got the backups of its content.
            Err(e) if e.kind() == io::ErrorKind::DirectoryNotEmpty && self.rules.options.backup => {
                (self.report)(Change::Notice(format!(
                    "cannot delete non-empty directory: {}",
                    display_path(path)
                )));
                return Ok(false);
            }
            removed => removed?,
        }
        totals.deleted[Class::of(found)] += 1;
        (self.report)(Change::Item(Item::new(Flags::Removed, path, Class::of(found))));
        Ok(true)
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Destination").field("dir", &self.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
