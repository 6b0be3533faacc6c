//! Lets the small files and directories that one sender stores at the same time share their syncs.
//!
//! Each transfer still takes its own steps, such as sync, rename, sync, acknowledge. One sync of
//! the file system serves all that wait at any such step. A lone transfer does not wait, and makes
//! its own syncs, because the file system also has the writes of others.
//!
//! Names, policies and retries stay those of a lone transfer. Transfers overlap only with the
//! consent of the receiver, because a policy can depend on their order or number.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use octopii_vfs::{DirHandle, DirLayer, Vfs, VfsDir};
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::time::Instant;

/// Maximum size of a file or a directory that shares its syncs, in bytes.
pub(crate) const MAX_SIZE: u64 = 1 << 20;
/// Maximum number of entries in such a directory.
pub(crate) const MAX_ENTRIES: u64 = 1024;

/// Minimum number of transfers for a sync of the file system.
const MIN_SHARERS: usize = 3;
/// No round waits once this many transfers do. Each of them holds a blocking thread, and the
/// expected ones need one too. A pool has 64 by default.
const MAX_WAITING: usize = 48;
/// A round never gives up after a shorter silence.
const MIN_PATIENCE: Duration = Duration::from_millis(25);

/// What a transfer is doing. It waits only for those that do the same, so that the round trips of
/// one stage do not hold up another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SyncStage {
    File,
    /// A directory before the receiver has answered its offer.
    OpeningTree,
    /// A directory from then on.
    FillingTree,
}

/// The transfers of a receiver that can share syncs.
#[derive(Debug, Default)]
pub(crate) struct SyncGroups {
    groups: Mutex<Groups>,
    /// Signals a change in the number of transfers that a round waits for.
    changed: Condvar,
    /// Placeholders for the offers that this node has asked for, with their senders.
    requested: Mutex<Vec<(SocketAddr, Weak<SyncMember>)>>,
    /// By device.
    file_systems: Mutex<BTreeMap<u64, Weak<FileSystem>>>,
}

/// One transfer. The others of its group expect it at each sync, until it leaves or is dropped.
#[derive(Debug)]
pub(crate) struct SyncMember {
    all: Arc<SyncGroups>,
    /// `None` once it has left.
    group: Mutex<Option<GroupKey>>,
}

/// The syncs of one transfer on one file system.
#[derive(Debug)]
pub(crate) struct SharedSync {
    member: Arc<SyncMember>,
    file_system: Arc<FileSystem>,
}

/// An open directory whose syncs are shared.
#[derive(Debug)]
pub(crate) struct SharedSyncDir {
    pub(crate) dir: DirHandle,
    pub(crate) shared: SharedSync,
}

type GroupKey = (SocketAddr, SyncStage);
type Groups = BTreeMap<GroupKey, SyncGroup>;

/// The transfers of one sender at one stage.
#[derive(Debug)]
struct SyncGroup {
    members: usize,
    /// The rounds that have not begun their sync, by device.
    rounds: BTreeMap<u64, SyncRound>,
    /// The silence after which a round goes on without the missing members. It halves each time,
    /// so that a stalled transfer costs the others little.
    patience: Duration,
}

/// The transfers that wait for one sync.
#[derive(Debug, Default)]
struct SyncRound {
    waiting: usize,
    /// The file system that has been synced for them. `None` if they were too few.
    synced: Arc<OnceLock<Option<Arc<FileSystem>>>>,
}

#[derive(Debug)]
struct FileSystem {
    device: u64,
    /// Older than the writes of all who hold it, so its sync reports their errors.
    dir: DirHandle,
    /// The error of a sync fails all who hold it, because Linux reports it only once.
    failure: OnceLock<io::ErrorKind>,
    /// Held during a sync, so that none succeeds before an earlier error is recorded.
    turn: Mutex<()>,
}

impl SyncStage {
    /// Returns for how long a round waits for the next transfer. A directory has more steps than a
    /// file, and round trips between them.
    fn patience(self) -> Duration {
        match self {
            Self::File => MIN_PATIENCE,
            Self::OpeningTree | Self::FillingTree => Duration::from_millis(250),
        }
    }

    /// Returns the time after which a round waits for no further transfer.
    fn limit(self) -> Duration {
        match self {
            Self::File => 2 * MIN_PATIENCE,
            Self::OpeningTree | Self::FillingTree => Duration::from_secs(2),
        }
    }
}

impl SyncGroups {
    /// Makes the directories of `sender` wait for one more, until its next offer arrives or the
    /// result is dropped. A sender prepares many requests at different speeds, so its first offers
    /// would otherwise seem to be alone.
    pub(crate) fn expect_offer(self: &Arc<Self>, sender: SocketAddr) -> Arc<SyncMember> {
        let placeholder = self.new_member(sender, SyncStage::OpeningTree);
        let mut requested = self.requested.lock();
        requested.retain(|(_, placeholder)| placeholder.strong_count() > 0);
        requested.push((sender, Arc::downgrade(&placeholder)));
        placeholder
    }

    /// Counts a transfer from its offer on.
    pub(crate) fn announce(
        self: &Arc<Self>,
        sender: SocketAddr,
        stage: SyncStage,
    ) -> Arc<SyncMember> {
        let member = self.new_member(sender, stage);
        let mut requested = self.requested.lock();
        let mut of_sender = requested.extract_if(.., |(from, _)| *from == sender);
        if let Some(placeholder) = of_sender.find_map(|(_, placeholder)| placeholder.upgrade()) {
            placeholder.leave();
        }
        member
    }

    fn new_member(self: &Arc<Self>, sender: SocketAddr, stage: SyncStage) -> Arc<SyncMember> {
        self.add((sender, stage));
        Arc::new(SyncMember { all: Arc::clone(self), group: Mutex::new(Some((sender, stage))) })
    }

    fn add(&self, key: GroupKey) {
        let (_, stage) = key;
        let new = SyncGroup { members: 0, rounds: BTreeMap::new(), patience: stage.patience() };
        self.groups.lock().entry(key).or_insert(new).members += 1;
        self.changed.notify_all();
    }

    fn remove(&self, key: GroupKey) {
        let mut groups = self.groups.lock();
        if let Some(group) = groups.get_mut(&key) {
            group.members -= 1;
        }
        groups.retain(|_, group| !group.is_unused());
        self.changed.notify_all();
    }

    /// Waits for the other members of a group, as long as they keep coming.
    fn gather(&self, groups: &mut MutexGuard<'_, Groups>, key: GroupKey) {
        let (_, stage) = key;
        let began = Instant::now();
        let mut patience = groups[&key].patience;
        loop {
            let expected = count_expected(groups, key);
            if expected == 0 {
                patience = stage.patience();
                break;
            }

            let is_silent = |groups: &mut Groups| count_expected(groups, key) == expected;
            let has_timed_out =
                self.changed.wait_while_for(groups, is_silent, patience).timed_out();
            if has_timed_out || began.elapsed() >= stage.limit() {
                patience = (patience / 2).max(MIN_PATIENCE);
                break;
            }
        }
        groups.entry(key).and_modify(|group| group.patience = patience);
    }
}

/// Returns the number of members for which a round of the group should still wait.
fn count_expected(groups: &Groups, key: GroupKey) -> usize {
    let group = &groups[&key];
    let held_threads: usize = groups.values().map(SyncGroup::waiting).sum();
    if group.members < MIN_SHARERS || held_threads >= MAX_WAITING {
        return 0;
    }
    group.members.saturating_sub(group.waiting())
}

impl SyncGroup {
    fn waiting(&self) -> usize {
        self.rounds.values().map(|round| round.waiting).sum()
    }

    fn is_unused(&self) -> bool {
        self.members == 0 && self.rounds.is_empty()
    }
}

impl SyncMember {
    /// Lets the transfer share its syncs in `dir`, if that file system has a reliable sync. Call it
    /// before the first write. Blocks.
    pub(crate) fn join(self: &Arc<Self>, vfs: &dyn Vfs, dir: &Path) -> Option<SharedSync> {
        let dir = vfs.open_dir(dir).ok()?;
        self.join_open(&*dir, || Ok(Arc::clone(&dir)))
    }

    /// Like [`join`](Self::join), for an open directory. `reopen` returns a handle to it that
    /// nothing else uses.
    pub(crate) fn join_open(
        self: &Arc<Self>,
        dir: &dyn VfsDir,
        reopen: impl FnOnce() -> io::Result<DirHandle>,
    ) -> Option<SharedSync> {
        let (device, _) = dir.attributes(Path::new("")).ok()?.id;
        let known = self.all.file_systems.lock().get(&device).and_then(Weak::upgrade);
        let file_system = match known.filter(|known| known.failure.get().is_none()) {
            Some(known) => known,
            None => {
                let new = Arc::new(FileSystem::new(reopen().ok()?, device)?);
                let mut all = self.all.file_systems.lock();
                all.retain(|_, known| known.upgrade().is_some_and(|it| it.failure.get().is_none()));
                // Another transfer can have been faster.
                all.entry(device).or_insert_with(|| Arc::downgrade(&new)).upgrade().unwrap_or(new)
            }
        };
        Some(SharedSync { member: Arc::clone(self), file_system })
    }

    /// Moves the transfer to another stage, unless it has left.
    pub(crate) fn advance(&self, next: SyncStage) {
        if let Some((sender, stage)) = &mut *self.group.lock() {
            self.all.add((*sender, next));
            self.all.remove((*sender, *stage));
            *stage = next;
        }
    }

    /// From now on, nobody waits for the transfer, and it makes its own syncs.
    pub(crate) fn leave(&self) {
        if let Some(key) = self.group.lock().take() {
            self.all.remove(key);
        }
    }
}

impl Drop for SyncMember {
    fn drop(&mut self) {
        self.leave();
    }
}

impl FileSystem {
    /// Returns `None` unless a sync through `dir` can replace those of single files on `device`.
    fn new(dir: DirHandle, device: u64) -> Option<Self> {
        // A path can lead to another file system by now.
        let (found, _) = dir.attributes(Path::new("")).ok()?.id;
        if found != device || !dir.is_file_system_sync_reliable() {
            return None;
        }
        // The sync needs the right to read the directory, which a drop box denies.
        dir.enter_mount(Path::new("")).ok()?;
        Some(Self { device, dir, failure: OnceLock::new(), turn: Mutex::default() })
    }
}

impl SharedSync {
    pub(crate) fn device(&self) -> u64 {
        self.file_system.device
    }

    /// Makes the earlier writes of the transfer durable, with those of others or else with its
    /// `own` sync. Blocks.
    pub(crate) fn sync(&self, own: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let synced = self.take_part();
        // After a failure, later transfers get a new handle, so the round can have used another.
        for file_system in synced.iter().chain([&self.file_system]) {
            if let Some(kind) = file_system.failure.get() {
                return Err((*kind).into());
            }
        }
        if synced.is_some() { Ok(()) } else { own() }
    }

    /// Takes part in the next round. Returns the file system that it has synced, if any.
    fn take_part(&self) -> Option<Arc<FileSystem>> {
        let all = &self.member.all;
        let membership = self.member.group.lock();
        let key = (*membership)?;
        let mut groups = all.groups.lock();
        drop(membership);

        let round = groups.get_mut(&key)?.rounds.entry(self.file_system.device).or_default();
        round.waiting += 1;
        let is_first = round.waiting == 1;
        let synced = Arc::clone(&round.synced);
        all.changed.notify_all();
        if is_first {
            all.gather(&mut groups, key);
            synced.get_or_init(|| self.end_round(groups, key));
        } else {
            drop(groups);
        }
        synced.wait().clone()
    }

    /// Closes the round, and syncs the file system if enough transfers wait for that.
    fn end_round(
        &self,
        mut groups: MutexGuard<'_, Groups>,
        key: GroupKey,
    ) -> Option<Arc<FileSystem>> {
        let FileSystem { device, dir, failure, turn } = &*self.file_system;
        let is_shared = groups[&key].rounds[device].waiting >= MIN_SHARERS;
        // Further transfers can join the round while an earlier sync runs.
        let _turn = is_shared.then(|| MutexGuard::unlocked(&mut groups, || turn.lock()));
        groups.entry(key).and_modify(|group| drop(group.rounds.remove(device)));
        groups.retain(|_, group| !group.is_unused());
        drop(groups);
        if !is_shared {
            return None;
        }

        if let Err(e) = dir.sync_file_system() {
            failure.get_or_init(|| e.kind());
        }
        Some(Arc::clone(&self.file_system))
    }
}

/// Makes a sync that is `shared` if it can be.
pub(crate) fn sync_with(
    shared: Option<&SharedSync>,
    own: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    match shared {
        Some(shared) => shared.sync(own),
        None => own(),
    }
}

impl DirLayer for SharedSyncDir {
    fn inner(&self) -> &dyn VfsDir {
        &*self.dir
    }

    fn enter_mount(&self, path: &Path) -> io::Result<bool> {
        let is_other = self.dir.enter_mount(path)?;
        if is_other {
            // A shared sync does not reach that file system.
            self.shared.member.leave();
        }
        Ok(is_other)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.shared.sync(|| self.dir.sync_dir(path))
    }

    fn sync_file_system(&self) -> io::Result<()> {
        self.shared.sync(|| self.dir.sync_file_system())
    }
}

#[cfg(test)]
mod tests;
