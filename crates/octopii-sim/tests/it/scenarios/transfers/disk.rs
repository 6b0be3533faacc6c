//! A layer on a [`SimDisk`] that shows every call to an observer. It keeps its own metadata and
//! links, which include owners.
//!
//! Metadata survives a power cut for sure only after a full sync. Each name of a file with hard
//! links has its own copy of the content. That is exact as long as nobody writes to such a file,
//! and a receiver never does.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_testkit::{Power, Rng, SimDisk};
use octopii_vfs::internal::read_file;
use octopii_vfs::{
    Attributes, DirHandle, EntryKind, ExtendedAttributes, FileHandle, FileKind, FileVersion,
    LockGuard, OpenMode, Status, Timestamp, Vfs, VfsDir, VfsFile, VfsInode, VfsLayer,
};
use parking_lot::Mutex;

use super::tree::{Entry, Metadata, Tree};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Look,
    List,
    Open,
    Read,
    /// A change of names or content, or a sync.
    Write,
    SetMetadata,
}

/// Sees the calls of a node, and can falsify their results. Paths are absolute.
pub(super) trait Observer: Send + Sync + std::fmt::Debug {
    fn before(&self, _: Call, _: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Called when `path` leads to another file, or when its file has changed.
    fn changed(&self, _: &Path) {}

    fn listed(&self, _: &Path, _: &mut Vec<OsString>) {}

    fn looked(&self, _: &mut Status) {}
}

impl Observer for () {}

/// Clones refer to the same disk.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    pub(super) sim: SimDisk,
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    inodes: BTreeMap<u64, Inode>,
    /// For each further name of a file: the number of its copy, and that of the file.
    copies: BTreeMap<u64, u64>,
    clock: i64,
    has_reliable_syncfs: bool,
}

#[derive(Debug, Clone, Copy)]
struct Inode {
    kind: EntryKind,
    current: Metadata,
    durable: Metadata,
    changed: Timestamp,
}

impl Table {
    fn tick(&mut self) -> Timestamp {
        self.clock += 1;
        // The sender compares times with the real clock. A change must count as recent, whenever
        // the test runs.
        Timestamp { seconds: 4_000_000_000 + self.clock, nanoseconds: 123_456_789 }
    }
}

impl Disk {
    pub(super) fn new(seed: u64, has_reliable_syncfs: bool) -> Self {
        let table = Table { has_reliable_syncfs, ..Table::default() };
        Self { sim: SimDisk::new(seed), table: Arc::new(Mutex::new(table)) }
    }

    /// Returns the file system of the current boot.
    pub(super) fn mount(&self, observer: Arc<dyn Observer>) -> Mount {
        let (vfs, power) = (self.sim.vfs(), self.sim.power());
        let root = vfs.open_dir(Path::new("/")).unwrap();
        Mount { vfs, root, power, table: Arc::clone(&self.table), observer, at: "/".into() }
    }

    /// Returns the file system for the test itself.
    pub(super) fn direct(&self) -> Mount {
        self.mount(Arc::new(()))
    }

    pub(super) fn cut_power(&self, rng: &mut Rng) {
        self.sim.crash();
        for inode in self.table.lock().inodes.values_mut() {
            // A link cannot be synced itself.
            let survives = inode.kind == EntryKind::Link || rng.one_in(2);
            inode.current = if survives { inode.current } else { inode.durable };
            inode.durable = inode.current;
        }
    }
}

/// The file system, and also each open directory in it.
#[derive(Debug, Clone)]
pub(super) struct Mount {
    vfs: Arc<dyn Vfs>,
    root: DirHandle,
    power: Power,
    table: Arc<Mutex<Table>>,
    observer: Arc<dyn Observer>,
    at: PathBuf,
}

/// Access of the test.
impl Mount {
    /// Adds the entries at `root`, durably.
    pub(super) fn put_tree(&self, root: &Path, tree: &Tree) {
        let mut first_names = BTreeMap::new();
        for (path, entry) in tree {
            let path = below(root, path);
            match first_names.entry(entry.inode).or_insert(path.clone()) {
                first if *first == path => self.put(&path, entry),
                first => self.create_hard_link(&path, first).unwrap(),
            }
        }
        for (path, entry) in tree {
            self.set_metadata(&below(root, path), entry.metadata);
        }
        self.sync_file_system().unwrap();
    }

    pub(super) fn put(&self, path: &Path, entry: &Entry) {
        match entry.kind {
            EntryKind::Directory => self.create_dir(path),
            EntryKind::Link => self.create_link(path, OsStr::from_bytes(&entry.content)),
            _ => VfsDir::open(self, path, OpenMode::CreateNew)
                .unwrap()
                .write_all_at(&entry.content, 0),
        }
        .unwrap();
        self.set_metadata(path, entry.metadata);
    }

    fn set_metadata(&self, path: &Path, metadata: Metadata) {
        self.update(self.find(path).unwrap().0, |current| *current = metadata).unwrap();
    }

    pub(super) fn entry(&self, path: &Path) -> Option<Entry> {
        let (inode, Inode { kind, current: metadata, .. }, _) = self.find(path).ok()?;
        let content = match kind {
            EntryKind::Directory => Vec::new(),
            _ => read_file(&*self.vfs, path, u64::MAX).unwrap(),
        };
        Some(Entry { kind, content, metadata, inode })
    }

    pub(super) fn tree(&self, root: &Path) -> Tree {
        let entry =
            |path: PathBuf| Some((path.strip_prefix(root).unwrap().to_owned(), self.entry(&path)?));
        self.paths(root).into_iter().filter_map(entry).collect()
    }

    /// Returns `root` and all paths below it, each directory before its entries.
    pub(super) fn paths(&self, root: &Path) -> Vec<PathBuf> {
        let names = self.root.names(root).unwrap_or_default();
        [root.to_owned()]
            .into_iter()
            .chain(names.iter().flat_map(|name| self.paths(&root.join(name))))
            .collect()
    }
}

/// Joins two paths, without a slash at the end if the second one is empty.
pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path).components().collect()
}

impl Mount {
    /// Announces a call, and returns its absolute path.
    fn begin(&self, call: Call, path: &Path) -> io::Result<PathBuf> {
        let path = below(&self.at, path);
        self.power.check()?;
        self.observer.before(call, &path)?;
        self.power.check().map(|()| path)
    }

    /// Returns the number of the inode at `path`, the inode and its length.
    fn find(&self, path: &Path) -> io::Result<(u64, Inode, u64)> {
        let Attributes { kind, mode, len, id: (_, number), .. } = self.root.attributes(path)?;
        let mut table = self.table.lock();
        let number = table.copies.get(&number).copied().unwrap_or(number);
        if !table.inodes.contains_key(&number) {
            let new = Metadata { mode, owner: (0, 0), modified: table.tick() };
            table
                .inodes
                .insert(number, Inode { kind, current: new, durable: new, changed: new.modified });
        }
        Ok((number, table.inodes[&number], len))
    }

    fn update(&self, number: u64, change: impl FnOnce(&mut Metadata)) -> io::Result<()> {
        self.power.check()?;
        let mut table = self.table.lock();
        let now = table.tick();
        let inode = table.inodes.get_mut(&number).unwrap();
        change(&mut inode.current);
        inode.changed = now;
        Ok(())
    }

    fn touch(&self, number: u64) -> io::Result<()> {
        let now = self.table.lock().tick();
        self.update(number, |current| current.modified = now)
    }

    fn sync_metadata(&self, is_synced: impl Fn(u64) -> bool) {
        let inodes = &mut self.table.lock().inodes;
        inodes
            .iter_mut()
            .filter(|(number, _)| is_synced(**number))
            .for_each(|(_, it)| it.durable = it.current);
    }

    /// Runs a call that creates, replaces or removes the name `path`.
    fn change_name<T>(
        &self,
        path: &Path,
        change: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let path = self.begin(Call::Write, path)?;
        let result = change(&path)?;
        self.touch(self.find(path.parent().unwrap())?.0)?;
        self.observer.changed(&path);
        Ok(result)
    }

    /// Creates a file that stands for a link. The file has no unsynced state, as a link has none.
    fn create_stand_in(&self, path: &Path, content: &[u8]) -> io::Result<u64> {
        let file = self.root.open(path, OpenMode::CreateNew)?;
        if let Err(error) = file.write_all_at(content, 0).and_then(|()| file.sync_data()) {
            return self.root.remove_file(path).and(Err(error));
        }
        Ok(self.root.attributes(path)?.id.1)
    }

    fn status_of(&self, number: u64, len: u64) -> Status {
        let (Inode { kind, current: Metadata { mode, owner, modified }, .. }, is_linked) = {
            let table = self.table.lock();
            (table.inodes[&number], table.copies.values().any(|file| *file == number))
        };
        let len = if kind == EntryKind::File { len } else { 0 };
        let mut status = Status::from(Attributes { kind, len, mode, modified, id: (1, number) });
        status.owner = Some(owner);
        if is_linked {
            let is_name = |path: &&PathBuf| self.find(path).is_ok_and(|found| found.0 == number);
            status.links = self.paths(Path::new("/")).iter().filter(is_name).count() as u64;
        }
        self.observer.looked(&mut status);
        status
    }

    fn node(&self, path: &Path) -> io::Result<Node> {
        let (number, _, len) = self.find(path)?;
        Ok(Node { mount: self.clone(), path: path.to_owned(), number, len })
    }
}

/// The file system for a node. [`Mount`] cannot be it, because both traits have methods with the
/// same names.
#[derive(Debug)]
pub(super) struct FileSystem(pub(super) Mount);

impl VfsLayer for FileSystem {
    fn inner(&self) -> &dyn Vfs {
        &*self.0.vfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.0.open(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to, true)
    }

    fn rename_no_replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to, false)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<octopii_vfs::Metadata> {
        let Attributes { kind, len, .. } = self.0.attributes(path)?;
        let kind = match kind {
            EntryKind::File => FileKind::File,
            EntryKind::Directory => FileKind::Directory,
            _ => FileKind::Other,
        };
        Ok(octopii_vfs::Metadata { kind, len })
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        self.0.vfs.open_dir(path)?;
        Ok(Arc::new(Mount { at: path.to_owned(), ..self.0.clone() }))
    }
}

impl VfsDir for Mount {
    fn attributes(&self, path: &Path) -> io::Result<Attributes> {
        Ok(self.status(path)?.attributes)
    }

    fn status(&self, path: &Path) -> io::Result<Status> {
        let (number, _, len) = self.find(&self.begin(Call::Look, path)?)?;
        Ok(self.status_of(number, len))
    }

    fn open_inode(&self, path: &Path) -> io::Result<Box<dyn VfsInode>> {
        Ok(Box::new(self.node(&self.begin(Call::Look, path)?)?))
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Option<Box<dyn LockGuard>>> {
        self.root.lock_dir(&below(&self.at, path))
    }

    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let path = self.begin(Call::List, path)?;
        let mut names = self.root.names(&path)?;
        self.observer.listed(&path, &mut names);
        Ok(names)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let path = &below(&self.at, path);
        let file = match mode {
            OpenMode::CreateNew => self.change_name(path, |path| self.root.open(path, mode))?,
            _ if self.find(&self.begin(Call::Open, path)?)?.1.kind == EntryKind::File => {
                self.root.open(path, mode)?
            }
            _ => return Err(ErrorKind::InvalidInput.into()),
        };
        Ok(Arc::new(File { file, node: self.node(path)? }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.change_name(path, |path| self.root.create_dir(path))
    }

    fn create_unfinished_dir(&self, path: &Path) -> io::Result<()> {
        self.change_name(path, |path| self.root.create_unfinished_dir(path))
    }

    fn read_link(&self, path: &Path) -> io::Result<OsString> {
        let path = self.begin(Call::Look, path)?;
        match self.find(&path)?.1.kind {
            EntryKind::Link => read_file(&*self.vfs, &path, u64::MAX).map(OsString::from_vec),
            _ => Err(ErrorKind::InvalidInput.into()),
        }
    }

    fn create_link(&self, path: &Path, target: &OsStr) -> io::Result<()> {
        self.change_name(path, |path| {
            let number = self.create_stand_in(path, target.as_bytes())?;
            let inode = Inode { kind: EntryKind::Link, ..self.find(path)?.1 };
            self.table.lock().inodes.insert(number, inode);
            self.update(number, |current| current.mode = 0o777)
        })
    }

    fn create_hard_link(&self, path: &Path, existing: &Path) -> io::Result<()> {
        self.change_name(path, |path| {
            let existing = below(&self.at, existing);
            let number = self.find(&existing)?.0;
            let copy = self.create_stand_in(path, &read_file(&*self.vfs, &existing, u64::MAX)?)?;
            self.table.lock().copies.insert(copy, number);
            Ok(())
        })
    }

    fn rename(&self, from: &Path, to: &Path, replace: bool) -> io::Result<()> {
        let from = below(&self.at, from);
        self.change_name(to, |to| {
            self.root.rename(&from, to, replace)?;
            self.touch(self.find(from.parent().unwrap())?.0)
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.change_name(path, |path| self.root.remove_file(path))
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.change_name(path, |path| self.root.remove_dir(path))
    }

    fn set_attributes(
        &self,
        path: &Path,
        mode: u32,
        modified: Option<Timestamp>,
    ) -> io::Result<()> {
        self.node(&below(&self.at, path))?.set_attributes(mode, modified)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let path = self.begin(Call::Write, path)?;
        self.root.sync_dir(&path)?;
        let synced = self.find(&path)?.0;
        self.sync_metadata(|number| number == synced);
        Ok(())
    }

    fn is_file_system_sync_reliable(&self) -> bool {
        self.table.lock().has_reliable_syncfs
    }

    fn sync_file_system(&self) -> io::Result<()> {
        self.begin(Call::Write, Path::new(""))?;
        self.root.sync_file_system().map(|()| self.sync_metadata(|_| true))
    }
}

/// An open inode, with the path and the length that it had when it was opened.
#[derive(Debug, Clone)]
struct Node {
    mount: Mount,
    path: PathBuf,
    number: u64,
    len: u64,
}

impl Node {
    fn begin(&self, call: Call) -> io::Result<()> {
        self.mount.begin(call, &self.path).map(drop)
    }

    fn set(&self, change: impl FnOnce(&mut Metadata)) -> io::Result<()> {
        self.begin(Call::SetMetadata)?;
        self.mount.update(self.number, change).map(|()| self.mount.observer.changed(&self.path))
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.set(|it| (it.mode, it.modified) = (mode, modified.unwrap_or(it.modified)))
    }

    fn inode(&self) -> Inode {
        self.mount.table.lock().inodes[&self.number]
    }
}

impl VfsInode for Node {
    fn status(&self) -> io::Result<Status> {
        Ok(self.mount.status_of(self.number, self.len))
    }

    fn extended_attributes(&self) -> io::Result<ExtendedAttributes> {
        Ok(ExtendedAttributes::new())
    }

    fn set_extended_attribute(&self, _: &OsStr, _: Option<&[u8]>) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn set_owner(&self, user: u32, group: u32) -> io::Result<()> {
        self.set(|it| it.owner = (user, group))
    }

    fn set_mode(&self, mode: u32) -> io::Result<()> {
        self.set(|it| it.mode = mode)
    }

    fn set_modified(&self, modified: Timestamp) -> io::Result<()> {
        self.set(|it| it.modified = modified)
    }
}

#[derive(Debug)]
struct File {
    file: FileHandle,
    node: Node,
}

impl File {
    fn write(&self, write: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let Node { mount, path, number, .. } = &self.node;
        self.node.begin(Call::Write)?;
        write()?;
        mount.touch(*number).map(|()| mount.observer.changed(path))
    }
}

impl VfsFile for File {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.node.begin(Call::Read)?;
        self.file.read_at(buf, offset)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if data.is_empty() { Ok(()) } else { self.write(|| self.file.write_all_at(data, offset)) }
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_attributes(&self, mode: u32, modified: Option<Timestamp>) -> io::Result<()> {
        self.node.set_attributes(mode, modified)
    }

    fn mode(&self) -> io::Result<Option<u32>> {
        Ok(Some(self.node.inode().current.mode))
    }

    fn inode(&self) -> io::Result<Box<dyn VfsInode>> {
        Ok(Box::new(Node { len: self.len()?, ..self.node.clone() }))
    }

    fn version(&self) -> io::Result<FileVersion> {
        let nanos = |time: Timestamp| {
            i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanoseconds)
        };
        let Inode { current, changed, .. } = self.node.inode();
        let (modified_ns, changed_ns) = (nanos(current.modified), nanos(changed));
        Ok(FileVersion {
            device: 1,
            inode: self.node.number,
            len: self.len()?,
            modified_ns,
            changed_ns,
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.write(|| self.file.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file.allocated_bytes()
    }

    fn next_data_range(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        self.file.next_data_range(offset)
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<()> {
        self.write(|| self.file.punch_hole(offset, len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.node.begin(Call::Write)?;
        self.file.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
            .map(|()| self.node.mount.sync_metadata(|number| number == self.node.number))
    }
}
