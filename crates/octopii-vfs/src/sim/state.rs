//! State of a simulated disk: files, directories, locks and space.

mod paths;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

pub(super) use self::paths::LookupPath;
use super::content::Content;
use super::crash::Units;
use super::faults::{Fault, FaultSchedule, Operation};
use super::names::{Directory, Ino, ROOT};
use super::power::Power;
use super::rng::Rng;
use super::stamp::{self, Stamp};
use crate::Timestamp;

const DEFAULT_CAPACITY: u64 = 1 << 40;

#[derive(Debug, Clone)]
pub(super) enum SimInode {
    File(Content),
    Directory(Directory),
    /// A symbolic link with its target, which is as durable as its name.
    Link(OsString),
}

impl SimInode {
    pub(super) fn stamp(&self) -> Option<&Stamp> {
        match self {
            Self::File(Content { stamp, .. }) | Self::Directory(Directory { stamp, .. }) => {
                Some(stamp)
            }
            Self::Link(_) => None,
        }
    }

    fn stamp_mut(&mut self) -> Option<&mut Stamp> {
        match self {
            Self::File(Content { stamp, .. }) | Self::Directory(Directory { stamp, .. }) => {
                Some(stamp)
            }
            Self::Link(_) => None,
        }
    }
}

type CallObserver = Box<dyn Fn(fmt::Arguments<'_>, &[u8]) + Send>;

pub(super) struct DiskState {
    nodes: BTreeMap<Ino, SimInode>,
    next_ino: Ino,
    /// Number of changes. It gives them their times, and renames their numbers.
    clock: u64,
    /// Number of open handles per file. A removed file keeps its content while a handle is open.
    handles: BTreeMap<Ino, u64>,
    locks: BTreeSet<Ino>,
    pub(super) capacity: u64,
    /// Maximum number of open handles.
    pub(super) handle_limit: u64,
    pub(super) faults: FaultSchedule,
    pub(super) ignores_syncs: bool,
    pub(super) has_unreliable_syncfs: bool,
    power: Power,
    rng: Rng,
    pub(super) observer: Option<CallObserver>,
    /// The recorded moments, while recording is on.
    pub(super) moments: Option<Vec<Moment>>,
    pub(super) note: (usize, usize),
}

/// The content of a disk at a moment when the power could fail.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Moment {
    nodes: BTreeMap<Ino, SimInode>,
    next_ino: Ino,
    clock: u64,
    /// Value of the last [`SimDisk::note`](super::SimDisk::note).
    pub note: (usize, usize),
    /// The call that was about to run.
    pub call: Option<Operation>,
}

impl Moment {
    /// Returns the parts of the disk that a power cut can lose.
    pub fn units(&self) -> Units {
        let mut changes = Vec::new();
        for (ino, node) in &self.nodes {
            match node {
                SimInode::File(content) => changes.extend(content.units().map(|unit| (*ino, unit))),
                SimInode::Directory(directory) => {
                    changes.extend(directory.units().map(|unit| (*ino, unit)));
                }
                SimInode::Link(_) => {}
            }
            changes.extend(node.stamp().and_then(Stamp::unit).map(|unit| (*ino, unit)));
        }
        Units::of_changes(changes.into_iter())
    }
}

fn only_root() -> BTreeMap<Ino, SimInode> {
    let mut root = Directory::default();
    root.stamp = Stamp::new(0o700, stamp::time(0));
    BTreeMap::from([(ROOT, SimInode::Directory(root))])
}

impl DiskState {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            nodes: only_root(),
            next_ino: ROOT + 1,
            clock: 0,
            handles: BTreeMap::new(),
            locks: BTreeSet::new(),
            capacity: DEFAULT_CAPACITY,
            handle_limit: u64::MAX,
            faults: FaultSchedule::default(),
            ignores_syncs: false,
            has_unreliable_syncfs: false,
            power: Power::on(),
            rng: Rng::labelled(seed, "disk"),
            observer: None,
            moments: None,
            note: (0, 0),
        }
    }

    /// Creates a disk with the content of `moment`, without its faults, limits and handles.
    pub(super) fn at(moment: &Moment) -> Self {
        let Moment { nodes, next_ino, clock, .. } = moment.clone();
        Self { nodes, next_ino, clock, ..Self::new(0) }
    }

    pub(super) fn moment(&self, call: Option<Operation>) -> Moment {
        let Self { next_ino, clock, note, .. } = *self;
        Moment { nodes: self.nodes.clone(), next_ino, clock, note, call }
    }

    pub(super) fn power(&self) -> &Power {
        &self.power
    }

    pub(super) fn record(&self, what: fmt::Arguments<'_>, payload: &[u8]) {
        if let Some(observer) = &self.observer {
            observer(what, payload);
        }
    }

    /// Counts a call, and applies its fault. The outer error prevents the call. The inner result is
    /// the one to return after the call has taken effect.
    pub(super) fn call(&mut self, operation: Operation) -> io::Result<io::Result<()>> {
        if operation != Operation::Read && self.moments.is_some() {
            let moment = self.moment(Some(operation));
            self.moments.get_or_insert_default().push(moment);
        }
        match self.faults.call(operation) {
            None => return Ok(Ok(())),
            Some(Fault::FailLate(kind)) if operation != Operation::Read => {
                return Ok(Err(kind.into()));
            }
            Some(Fault::Fail(kind) | Fault::FailLate(kind)) => return Err(kind.into()),
            Some(Fault::Errno(errno)) => return Err(io::Error::from_raw_os_error(errno)),
            Some(Fault::Crash) => self.crash(),
            Some(Fault::Kill) => self.kill(),
        }
        Err(io::Error::other("the simulated machine was powered off"))
    }

    // --- Names ---

    pub(super) fn lookup(&self, directory: Ino, name: &OsStr) -> io::Result<Option<Ino>> {
        Ok(self.directory(directory)?.get(name))
    }

    pub(super) fn create_file(&mut self, directory: Ino, name: &OsStr) -> io::Result<Ino> {
        let ino = self.add_node(SimInode::File(Content::default()));
        self.add_name(directory, name, ino).map(|()| ino)
    }

    pub(super) fn create_directory(&mut self, directory: Ino, name: &OsStr) -> io::Result<Ino> {
        let ino = self.add_node(SimInode::Directory(Directory::default()));
        self.add_name(directory, name, ino).map(|()| ino)
    }

    pub(super) fn add_name(&mut self, directory: Ino, name: &OsStr, ino: Ino) -> io::Result<()> {
        self.touch(ino);
        self.directory_mut(directory).map(|directory| directory.add(name, ino, None))
    }

    /// Returns the number of names of an inode.
    pub(super) fn links(&self, ino: Ino) -> u64 {
        let names_in = |node: &SimInode| match node {
            SimInode::Directory(directory) => {
                directory.names().values().filter(|named| **named == ino).count()
            }
            _ => 0,
        };
        self.nodes.values().map(names_in).sum::<usize>() as u64 + u64::from(ino == ROOT)
    }

    pub(super) fn remove(&mut self, path: LookupPath<'_>) -> io::Result<()> {
        let (directory, name) = self.locate(path)?;
        let ino = self.lookup(directory, &name)?.ok_or(Errno::NOENT)?;
        if matches!(self.node(ino)?, SimInode::Directory(_)) {
            return Err(Errno::ISDIR.into());
        }
        self.touch(ino);
        self.directory_mut(directory)?.remove(&name, None, false);
        self.remove_unreferenced();
        Ok(())
    }

    pub(super) fn remove_directory(&mut self, path: LookupPath<'_>) -> io::Result<()> {
        let (directory, name) = self.locate(path)?;
        let ino = self.lookup(directory, &name)?.ok_or(Errno::NOENT)?;
        if !self.directory(ino)?.names().is_empty() {
            return Err(Errno::NOTEMPTY.into());
        }
        self.directory_mut(directory)?.remove(&name, None, false);
        self.remove_unreferenced();
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        from: LookupPath<'_>,
        to: LookupPath<'_>,
        replace: bool,
    ) -> io::Result<()> {
        let (from_dir, from_name) = self.locate(from)?;
        let (to_dir, to_name) = self.locate(to)?;
        let ino = self.lookup(from_dir, &from_name)?.ok_or(Errno::NOENT)?;
        let target = self.lookup(to_dir, &to_name)?;
        if target.is_some() && !replace {
            return Err(Errno::EXIST.into());
        }
        if target == Some(ino) {
            return Ok(());
        }
        let moves_directory = matches!(self.node(ino)?, SimInode::Directory(_));
        if moves_directory && (to_dir == ino || self.contains(ino, to_dir)) {
            return Err(Errno::INVAL.into());
        }
        if let Some(target) = target {
            match self.node(target)? {
                SimInode::Directory(_) if !moves_directory => return Err(Errno::ISDIR.into()),
                SimInode::File(_) | SimInode::Link(_) if moves_directory => {
                    return Err(Errno::NOTDIR.into());
                }
                SimInode::Directory(directory) if !directory.names().is_empty() => {
                    return Err(Errno::NOTEMPTY.into());
                }
                _ => {}
            }
        }
        if from_dir == to_dir {
            self.directory_mut(from_dir)?.rename(&from_name, &to_name, ino);
        } else {
            self.clock += 1;
            let rename_id = self.clock;
            self.directory_mut(to_dir)?.add(&to_name, ino, Some(rename_id));
            self.directory_mut(from_dir)?.remove(&from_name, Some(rename_id), moves_directory);
        }
        self.remove_unreferenced();
        Ok(())
    }

    pub(super) fn sync_file(&mut self, ino: Ino, with_attributes: bool) -> io::Result<()> {
        if !self.ignores_syncs {
            let content = self.file_mut(ino)?;
            content.sync();
            if with_attributes {
                content.stamp.sync();
            }
        }
        Ok(())
    }

    pub(super) fn sync_directory(&mut self, ino: Ino) -> io::Result<()> {
        if self.ignores_syncs {
            return Ok(());
        }
        for rename_id in self.directory_mut(ino)?.sync() {
            for node in self.nodes.values_mut() {
                if let SimInode::Directory(directory) = node {
                    directory.sync_arrival(rename_id);
                }
            }
        }
        self.remove_unreferenced();
        Ok(())
    }

    pub(super) fn sync_everything(&mut self) -> io::Result<()> {
        let inodes: Vec<Ino> = self.nodes.keys().copied().collect();
        for ino in inodes {
            match self.nodes.get(&ino) {
                Some(SimInode::File(_)) => self.sync_file(ino, true)?,
                Some(SimInode::Directory(_)) => self.sync_directory(ino)?,
                // An earlier iteration can have removed the last reference to it.
                Some(SimInode::Link(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Simulates a failed sync of the whole file system: it fails for every file. Names remain
    /// unsynced.
    pub(super) fn file_system_sync_failed(&mut self) {
        for node in self.nodes.values_mut() {
            if let SimInode::File(content) = node {
                content.sync_failed();
            }
        }
    }

    // --- Nodes ---

    pub(super) fn node(&self, ino: Ino) -> io::Result<&SimInode> {
        self.nodes.get(&ino).ok_or_else(|| Errno::BADF.into())
    }

    pub(super) fn directory(&self, ino: Ino) -> io::Result<&Directory> {
        match self.node(ino)? {
            SimInode::Directory(directory) => Ok(directory),
            _ => Err(Errno::NOTDIR.into()),
        }
    }

    pub(super) fn file(&self, ino: Ino) -> io::Result<&Content> {
        match self.node(ino)? {
            SimInode::File(content) => Ok(content),
            SimInode::Directory(_) => Err(Errno::ISDIR.into()),
            SimInode::Link(_) => Err(Errno::LOOP.into()),
        }
    }

    pub(super) fn file_mut(&mut self, ino: Ino) -> io::Result<&mut Content> {
        match self.nodes.get_mut(&ino) {
            Some(SimInode::File(content)) => Ok(content),
            Some(SimInode::Directory(_)) => Err(Errno::ISDIR.into()),
            _ => Err(Errno::BADF.into()),
        }
    }

    /// Returns a file for a change of its content, and sets its time.
    pub(super) fn modify(&mut self, ino: Ino) -> io::Result<&mut Content> {
        self.touch(ino);
        let content = self.file_mut(ino)?;
        content.stamp.modified = content.stamp.changed;
        Ok(content)
    }

    /// Counts as no call: a power cut before it is like one after it that loses the change.
    pub(super) fn set_attributes(
        &mut self,
        ino: Ino,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        self.touch(ino).ok_or(Errno::LOOP)?.set(mode, modified);
        self.record(format_args!("set mode of {ino} to {mode:o}"), &[]);
        Ok(())
    }

    /// Notes the time of a change of an inode.
    fn touch(&mut self, ino: Ino) -> Option<&mut Stamp> {
        self.clock += 1;
        let stamp = self.nodes.get_mut(&ino)?.stamp_mut()?;
        stamp.changed = stamp::time(self.clock);
        Some(stamp)
    }

    pub(super) fn sync_failed(&mut self, ino: Ino) {
        if let Some(SimInode::File(content)) = self.nodes.get_mut(&ino) {
            content.sync_failed();
        }
    }

    pub(super) fn open_handles(&self) -> u64 {
        self.handles.values().sum()
    }

    /// Fails if no further handle can be opened.
    pub(super) fn check_handle_limit(&mut self) -> io::Result<()> {
        if self.open_handles() < self.handle_limit {
            return Ok(());
        }
        self.handle_limit += 1;
        Err(Errno::MFILE.into())
    }

    pub(super) fn open_handle(&mut self, ino: Ino) {
        *self.handles.entry(ino).or_default() += 1;
    }

    pub(super) fn close_handle(&mut self, ino: Ino) {
        if let Some(count) = self.handles.get_mut(&ino) {
            *count -= 1;
            if *count == 0 {
                self.handles.remove(&ino);
                self.remove_unreferenced();
            }
        }
    }

    pub(super) fn try_lock(&mut self, ino: Ino) -> io::Result<()> {
        if self.locks.insert(ino) { Ok(()) } else { Err(Errno::WOULDBLOCK.into()) }
    }

    pub(super) fn unlock(&mut self, ino: Ino) {
        self.locks.remove(&ino);
    }

    // --- Space ---

    pub(super) fn free_space(&self) -> u64 {
        self.capacity.saturating_sub(self.used_except(None))
    }

    /// Fails with `NOSPC` if the disk has no room for file `ino` to use `wanted` bytes.
    pub(super) fn check_space(&mut self, ino: Ino, wanted: u64) -> io::Result<()> {
        let grows = wanted > self.file(ino)?.used();
        if grows && self.used_except(Some(ino)) + wanted > self.capacity {
            self.faults.failures += 1;
            return Err(Errno::NOSPC.into());
        }
        Ok(())
    }

    pub(super) fn used_except(&self, except: Option<Ino>) -> u64 {
        let visible = self.reachable(|directory| directory.names().values().copied().collect());
        let in_use = |ino: &Ino| {
            Some(*ino) != except && (visible.contains(ino) || self.handles.contains_key(ino))
        };
        let used = |(ino, node): (&Ino, &SimInode)| match node {
            SimInode::File(content) if in_use(ino) => content.used(),
            _ => 0,
        };
        self.nodes.iter().map(used).sum()
    }

    // --- The end of a boot ---

    pub(super) fn crash(&mut self) {
        self.end_boot();
        let units = self.moment(None).units();
        let picks = units.random_per_file(&mut self.rng);
        self.lose_unsynced(&units, &picks);
    }

    pub(super) fn lose_unsynced(&mut self, units: &Units, picks: &[usize]) {
        let (mut survives, mut lost_arrivals) = (units.filter(picks), BTreeSet::new());
        for (ino, node) in &mut self.nodes {
            let mut survives = |unit| survives(*ino, unit);
            if let Some(stamp) = node.stamp_mut() {
                stamp.crash(&mut survives);
            }
            match node {
                SimInode::File(content) => content.crash(survives),
                SimInode::Directory(directory) => {
                    lost_arrivals.extend(directory.choose_survivors(survives));
                }
                SimInode::Link(_) => {}
            }
        }
        for node in self.nodes.values_mut() {
            if let SimInode::Directory(directory) = node {
                directory.crash(&lost_arrivals);
            }
        }
        self.remove_unreferenced();
        self.record(format_args!("power cut"), &[]);
    }

    pub(super) fn erase(&mut self) {
        self.end_boot();
        self.nodes = only_root();
        self.record(format_args!("erased"), &[]);
    }

    pub(super) fn kill(&mut self) {
        self.end_boot();
        self.remove_unreferenced();
        self.record(format_args!("process killed"), &[]);
    }

    fn end_boot(&mut self) {
        self.power.cut();
        self.power = Power::on();
        self.handles.clear();
        self.locks.clear();
    }

    // --- Direct access for tests ---

    pub(super) fn create_dir_durable(&mut self, path: &Path) -> Ino {
        let (Err(_), Some(parent), Some(name)) =
            (self.resolve(path.into()), path.parent(), path.file_name())
        else {
            return self.resolve(path.into()).expect("an absolute path");
        };
        let parent = self.create_dir_durable(parent);
        let ino = self.create_directory(parent, name).expect("a directory");
        self.sync_directory(parent).expect("a directory");
        ino
    }

    /// Returns the paths and contents of all files at or below `path`.
    pub(super) fn contents(&self, path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
        let at = LookupPath { dir: Some((ROOT, Path::new("/"))), path };
        match self.resolve(at).and_then(|ino| self.node(ino)).expect("the path exists") {
            SimInode::Link(_) => Vec::new(),
            SimInode::File(content) => vec![(path.to_owned(), content.to_vec())],
            SimInode::Directory(dir) => {
                dir.names().keys().flat_map(|name| self.contents(&path.join(name))).collect()
            }
        }
    }

    // --- Helpers ---

    pub(super) fn add_node(&mut self, node: SimInode) -> Ino {
        let mode = if matches!(node, SimInode::File(_)) { 0o600 } else { 0o700 };
        self.add_node_with_mode(node, mode)
    }

    pub(super) fn add_node_with_mode(&mut self, mut node: SimInode, mode: u32) -> Ino {
        let ino = self.next_ino;
        if let Some(stamp) = node.stamp_mut() {
            *stamp = Stamp::new(mode, stamp::time(self.clock));
        }
        self.next_ino += 1;
        self.nodes.insert(ino, node);
        ino
    }

    fn directory_mut(&mut self, ino: Ino) -> io::Result<&mut Directory> {
        match self.nodes.get_mut(&ino) {
            Some(SimInode::Directory(directory)) => Ok(directory),
            Some(_) => Err(Errno::NOTDIR.into()),
            None => Err(Errno::BADF.into()),
        }
    }

    fn contains(&self, ancestor: Ino, ino: Ino) -> bool {
        match self.nodes.get(&ancestor) {
            Some(SimInode::Directory(directory)) => {
                directory.names().values().any(|child| *child == ino || self.contains(*child, ino))
            }
            _ => false,
        }
    }

    /// Deletes all files and directories without an open handle that no name refers to, now or
    /// after a crash.
    fn remove_unreferenced(&mut self) {
        let mut keep = self.reachable(|directory| directory.references().collect());
        keep.extend(self.handles.keys());
        self.nodes.retain(|ino, _| keep.contains(ino));
    }

    fn reachable(&self, children: impl Fn(&Directory) -> Vec<Ino>) -> BTreeSet<Ino> {
        let mut seen = BTreeSet::from([ROOT]);
        let mut todo = vec![ROOT];
        while let Some(ino) = todo.pop() {
            if let Some(SimInode::Directory(directory)) = self.nodes.get(&ino) {
                todo.extend(children(directory).into_iter().filter(|child| seen.insert(*child)));
            }
        }
        seen
    }
}
