//! The receiving end of a run. It applies the options itself, so that a pull need not trust the host.

mod entry;
mod hard_links;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use octopii::transfer::judge::{Judge, Listed, Ruling, open_snapshot};
use octopii::transfer::{Digest, EntryError, FailureCode, Refusal, TreeDestination, TreeOffer, display_path};
use octopii_vfs::{DirHandle, EntryKind, RealVfs, SpecialFile, Status, Vfs};
use parking_lot::Mutex;

use self::hard_links::HardLinks;
use self::metadata::Rules;
use super::change::{Change, Item, Report, Totals};
use super::keep::Keep;
use super::options::{self, Options};
use super::scope::Scope;

/// The `meta` of a *prelude*: a transfer that stores nothing. It removes entries early, and finds the existing names of
/// hard links.
pub(super) const PRELUDE: &[u8] = b"prelude";

/// Receives the transfers of one run into a directory.
pub(super) struct Destination {
    rules: Arc<Rules>,
    dir: PathBuf,
    scope: Scope,
    report: Report,
    /// Lines to report when the first transfer begins.
    notices: Vec<String>,
    older: OnceLock<Vec<Snapshot>>,
    state: Mutex<State>,
    keep: Mutex<Keep>,
}

/// Real path and handle of a directory of `--link-dest`.
type Snapshot = (PathBuf, DirHandle);

#[derive(Debug, Default)]
struct State {
    /// Whether the run has created the directory, and no transfer into it has ended yet.
    is_new: bool,
    real_dir: PathBuf,
    is_prelude: bool,
    /// Whether this transfer is a prelude that must not remove entries, and whether a prelude has removed them.
    only_looks: bool,
    has_removed: bool,
    /// Changes by entry, each with whether it is done. The window of the transfer limits their number.
    waiting: BTreeMap<u64, (Change, bool)>,
    /// Number of entries that this attempt has seen, and the most that an earlier one has seen.
    seen: u64,
    seen_before: u64,
    totals: Totals,
    hard_links: HardLinks,
    /// Directories that an entry of another kind replaces.
    replaced: BTreeSet<PathBuf>,
    /// The latest directory with a new entry, and the permissions that it allows.
    new_mode: Option<(PathBuf, u32)>,
}

/// Refuses options that the receiving end would refuse.
pub(super) fn check(options: &Options) -> Result<(), options::Refusal> {
    Rules::new(options).map(drop)
}

impl Destination {
    /// Changes nothing: the first transfer creates `dir`.
    pub(super) fn new(
        options: &Options,
        dir: PathBuf,
        scope: Scope,
        report: Report,
    ) -> Result<Self, options::Refusal> {
        let mut rules = Rules::new(options)?;
        let notices = rules.resolve_chown();
        let rules = Arc::new(rules);
        Ok(Self {
            rules,
            dir,
            scope,
            report,
            notices,
            older: OnceLock::new(),
            state: Mutex::default(),
            keep: Mutex::default(),
        })
    }

    /// Begins an attempt.
    pub(super) fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let options = &self.rules.options;
        let warn = |line| (self.report)(Change::Warning(line));
        if offer.dry_run != options.dry_run {
            return Err(Refusal::new(FailureCode::Rejected, "the two ends disagree about --dry-run"));
        }
        let (existing, real) = self.create(self.older.get().is_none())?;
        let open = |typed: &Path| {
            let name = display_path(typed);
            let advice = "a relative path begins at the destination";
            let opened = open_snapshot(&RealVfs, &real, typed);
            opened.map_err(|e| warn(format!("--link-dest cannot use {name}: {e}; {advice}"))).ok()
        };
        self.older.get_or_init(|| {
            self.notices.iter().cloned().for_each(warn);
            options.link_dest.iter().filter_map(|typed| open(typed.as_ref())).collect()
        });
        let state = &mut *self.state.lock();
        state.real_dir = real;
        state.is_prelude = offer.meta == PRELUDE;
        state.only_looks = state.is_prelude && !(offer.delete && options.may_remove_first());
        let mut to = TreeDestination::new(existing, "destination");
        to.delete = options.delete || options.force;
        to.limits.entries = u64::from(u32::MAX);
        Ok(to)
    }

    /// Creates the directory, except in a dry run. Returns its nearest existing ancestor and its own real path.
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
        let real = RealVfs.open_dir(above).and_then(|_| RealVfs.canonicalize(above));
        let real = real.map_err(|e| refuse(FailureCode::Rejected, &e))?;
        if missing.len() > 1 && !options.mkpath && !options.dry_run {
            return Err(refuse(FailureCode::Io, &"its parent is missing: create that, or add --mkpath"));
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

    /// Reports the changes that are done, as far as all earlier ones are.
    fn flush(&self, state: &mut State) {
        while let Some(next) = state.waiting.first_entry().filter(|next| next.get().1) {
            let (change, _) = next.remove();
            if let Change::Item(Item { flags, size, .. }) = &change {
                let kind = "fdLDS".find(&flags[1..2]).unwrap_or(0);
                state.totals.created[kind] += u64::from(flags.ends_with('+'));
                state.totals.transferred += u64::from(flags.starts_with('>'));
                let size = if flags.starts_with('>') { *size } else { 0 };
                state.totals.transferred_bytes = state.totals.transferred_bytes.saturating_add(size);
            }
            (self.report)(change);
        }
    }

    /// Ends an attempt. The next one reports what this one has not completed.
    pub(super) fn end(&self, is_complete: bool) {
        if let Err(e) = self.keep.lock().finish(false) {
            (self.report)(Change::Warning(format!("a hidden file of --delay-updates stays: {e}")));
        }
        let state = &mut *self.state.lock();
        state.waiting.retain(|_, (_, is_done)| *is_done);
        self.flush(state);
        state.replaced = BTreeSet::new();
        state.new_mode = None;
        state.hard_links.forget_firsts();
        if state.is_prelude {
            state.has_removed |= is_complete && !state.only_looks;
        } else {
            state.is_new = false;
            state.seen_before = state.seen.max(state.seen_before);
            (self.report)(Change::Totals(state.totals));
        }
        state.totals.listed = Default::default();
        state.totals.listed_bytes = Default::default();
    }
}

impl Judge for Destination {
    fn is_new(&self) -> bool {
        self.state.lock().is_new
    }

    fn key(&self) -> u32 {
        Digest::of(self.scope.first_name().as_bytes()).0.first_chunk().map_or(0, |it| u32::from_le_bytes(*it))
    }

    fn open(&self, base: DirHandle, dir: &Path) -> io::Result<DirHandle> {
        let (keep, view) = Keep::open(&self.rules.options, base, dir)?;
        *self.keep.lock() = keep;
        Ok(view)
    }

    fn prepare(&self, path: &Path, is_directory: bool) {
        let options = &self.rules.options;
        let keep = self.keep.lock();
        keep.prepare(
            path,
            is_directory,
            options.keep_dirlinks || !options.implied_dirs && self.scope.is_implied(path),
        );
    }

    fn behind_link(&self, path: &Path) -> Option<PathBuf> {
        self.keep.lock().behind_link(path)
    }

    fn first_snapshot(&self) -> Option<DirHandle> {
        self.older.get()?.first().map(|(_, dir)| dir.clone())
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

    fn finish(&self) -> io::Result<()> {
        if self.rules.options.delete_after {
            self.scope.forget_rules();
        }
        self.keep.lock().finish(true)
    }

    fn rule(&self, base: &DirHandle, listed: &Listed<'_>) -> Result<Ruling, EntryError> {
        let state = &mut *self.state.lock();
        let (ruling, change) = self.decide(state, base, listed)?;
        state.totals.listed[class(&listed.status)] += 1;
        state.totals.listed_bytes = state.totals.listed_bytes.saturating_add(size(listed));
        state.seen = listed.entry + 1;
        // The earlier attempt can have failed to create a directory.
        let was_entered =
            matches!(ruling, Ruling::Enter(..)) && (listed.found.is_some() || self.rules.options.dry_run);
        let is_repeated = listed.entry < state.seen_before
            && (was_entered || matches!(ruling, Ruling::Skip | Ruling::Keep));
        state.waiting.extend(change.filter(|_| !is_repeated).map(|change| (listed.entry, (change, false))));
        Ok(ruling)
    }

    fn settle(&self, entry: u64, has_failed: bool) {
        let state = &mut *self.state.lock();
        if let Some((change, _)) = state.waiting.remove(&entry).filter(|_| !has_failed) {
            state.waiting.insert(entry, (change, true));
        }
        self.flush(state);
    }

    fn protects(&self, base: &DirHandle, path: &Path, found: &Status, is_inner: bool) -> bool {
        let is_directory = found.attributes.kind == EntryKind::Directory;
        let is_protected = self.scope.protects(&self.dir, path, is_directory, is_inner).inspect_err(|e| {
            (self.report)(Change::Error(format!(
                "{} stays, because its rules cannot be read: {e}",
                display_path(path)
            )));
        });
        let is_mount = || self.rules.options.one_file_system > 0 && base.crosses_mount(path).unwrap_or(true);
        is_protected.unwrap_or(true) || self.keep.lock().spares(path) || is_directory && is_mount()
    }

    fn remove(&self, path: &Path, found: &Status, remove: &dyn Fn() -> io::Result<()>) -> io::Result<bool> {
        let State { totals, replaced, .. } = &mut *self.state.lock();
        if replaced.remove(path) {
            return remove().map(|()| true);
        }
        if self.rules.options.max_delete.is_some_and(|most| totals.deleted.iter().sum::<u64>() >= most) {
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
        totals.deleted[class(found)] += 1;
        (self.report)(Change::Item(item("*deleting  ".into(), path, found.attributes.kind)));
        Ok(true)
    }

    fn keeps_times(&self) -> bool {
        self.rules.sets_time(EntryKind::Directory)
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Destination").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Returns the position of the entry's kind in [`Counts`](super::change::Counts).
fn class(status: &Status) -> usize {
    match (status.attributes.kind, status.special) {
        (EntryKind::File, _) => 0,
        (EntryKind::Directory, _) => 1,
        (EntryKind::Link, _) => 2,
        (_, Some(SpecialFile::Pipe | SpecialFile::Socket)) => 4,
        _ => 3,
    }
}

fn size(listed: &Listed<'_>) -> u64 {
    listed.status.attributes.len + listed.target.len() as u64
}

fn item(flags: String, path: &Path, kind: EntryKind) -> Item {
    let name = if path.as_os_str().is_empty() { b"." } else { path.as_os_str().as_bytes() };
    let path = [name, if kind == EntryKind::Directory { b"/" } else { b"" }].concat();
    Item { flags, path, ..Item::default() }
}

#[cfg(test)]
mod tests;
