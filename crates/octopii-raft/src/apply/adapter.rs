//! Implements openraft's state machine traits.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{OptionalSend, Snapshot};
use parking_lot::MutexGuard;

use crate::apply::state::SharedMachine;
use crate::log::store::LogStore;
use crate::protocol::muting::mute;
use crate::protocol::types::{
    LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::snapshot::store::{SnapshotData, path_of};
use crate::store::descriptors::can_wait_in_task;

/// Maximum number of entries that are applied in one step.
const STEP: usize = 16;

/// Memory of unsaved changes at which commands wait for a checkpoint, in bytes.
const MAX_UNSAVED: u64 = 96 << 20;

/// The state machine that openraft drives.
#[derive(Clone)]
pub(crate) struct RaftMachine {
    pub(crate) shared: Arc<SharedMachine>,
    pub(crate) log: LogStore,
    pub(crate) stop_reason: Arc<OnceLock<String>>,
}

impl RaftMachine {
    async fn apply_step(
        &self,
        step: Vec<io::Result<EntryResponder<TypeConfig>>>,
    ) -> io::Result<()> {
        let mut entries = Vec::with_capacity(step.len());
        for item in step {
            let (entry, responder) = item?;
            entries.push((self.log.resolve(entry).await?, responder));
        }

        let executor = &self.shared.executor;
        let may_run_in_place = executor.is_simulated() || can_wait_in_task(executor.handle());
        let is_slow =
            !may_run_in_place || entries.iter().any(|(entry, _)| self.shared.is_slow(entry));
        let applying = self.shared.run_step(is_slow, move |shared, mut state| {
            for (entry, responder) in entries {
                if is_slow {
                    // Readers wait for one entry, not for the whole step.
                    MutexGuard::bump(&mut state);
                }
                let outcomes = shared.apply(&mut state, &entry)?;
                if let Some(responder) = responder {
                    // openraft warns if the proposer no longer waits.
                    let _muted = mute();
                    responder.send(outcomes);
                }
            }
            io::Result::Ok(())
        });
        applying.await?;

        if self.shared.applied().borrow().unsaved_bytes > MAX_UNSAVED {
            let shared = Arc::clone(&self.shared);
            self.shared.executor.blocking(move || shared.write_snapshot(false)).await?;
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for RaftMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.shared.with_state(|state| state.header.meta.clone())?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut steps = entries.ready_chunks(STEP);
        while let Some(step) = steps.next().await {
            if let Err(error) = self.apply_step(step).await {
                // The core can notice the end of the state machine before it gets this error.
                self.stop_reason.get_or_init(|| error.to_string());
                return Err(error);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        // At its start, a node installs its own snapshot.
        let own_path = path_of(self.shared.store.dir(), meta);
        let is_own = matches!(&snapshot, SnapshotData::File(path) if *path == own_path);
        let last = meta.last_log_id;

        let shared = Arc::clone(&self.shared);
        let meta = meta.clone();
        let installing = move || match snapshot {
            SnapshotData::File(path) => shared.install_file(&meta, &path).map_err(io::Error::other),
            SnapshotData::Staged(_guard) => shared.install_staged(),
            SnapshotData::Checkpoint(_) => {
                Err(io::Error::other("a checkpoint cannot be installed"))
            }
        };
        self.shared.executor.blocking(installing).await?;
        if !is_own && let Some(last) = last {
            self.shared.record_replacement(last.index).await;
        }
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<Snapshot<LeaderId, Membership, SnapshotData>>> {
        Ok(self.shared.current_snapshot().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for RaftMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<LeaderId, Membership, SnapshotData>> {
        let shared = Arc::clone(&self.shared);
        if !std::mem::take(&mut self.shared.growth().is_unreported) {
            self.shared.executor.blocking(move || shared.write_snapshot(true)).await?;
        }
        // openraft ignores a snapshot without a position.
        let none = || Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: SnapshotData::File(PathBuf::new()),
        };
        Ok(self.get_current_snapshot().await?.unwrap_or_else(none))
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::RealVfs;
    use openraft::EntryPayload;

    use super::*;
    use crate::protocol::proposal::{Command, CommandOutcome, EntryContent, ProposalId};
    use crate::protocol::session::MAX_CLIENTS;
    use crate::protocol::types::Entry;
    use crate::protocol::version::{FOURTH, LATEST, Upgrade};
    use crate::snapshot::header::SnapshotHeader;
    use crate::snapshot::store::SnapshotStore;
    use crate::{KvCommand, KvResponse};

    impl RaftMachine {
        /// Returns the key-value store in memory, with its snapshots in `store`.
        pub(crate) fn for_tests(store: SnapshotStore) -> Self {
            let executor = octopii_transport::Executor::new(tokio::runtime::Handle::current());
            let machine = Box::new(crate::testing::InMemory::new(crate::KvStore));
            let vfs = octopii_vfs::sim::SimDisk::new(0).vfs();
            let options = octopii_wal::Options { vfs, ..octopii_wal::Options::default() };
            let wal = octopii_wal::WriteAheadLog::open("/wal", options).unwrap();
            Self {
                log: LogStore::open(executor.clone(), wal).unwrap(),
                stop_reason: Arc::default(),
                shared: SharedMachine::new(
                    executor,
                    store,
                    crate::apply::state::OpenMachine::InMemory(machine),
                    crate::state_machine::kind::IN_MEMORY,
                    0,
                ),
            }
        }
    }

    fn machine(dir: &std::path::Path) -> RaftMachine {
        let store = SnapshotStore::open(Arc::new(RealVfs), dir, |_, _| Ok(false)).unwrap();
        RaftMachine::for_tests(store)
    }

    fn apply_entry(machine: &RaftMachine, entry: &Entry) -> io::Result<Vec<CommandOutcome>> {
        machine.shared.apply(&mut machine.shared.state.lock(), entry)
    }

    fn put(machine: &RaftMachine, index: u64, sequence: u64) -> KvResponse {
        let id = ProposalId { client: 5, sequence, settled: 0, seen: None };
        let payload = KvCommand::Put { key: b"k".to_vec(), value: vec![sequence as u8] }.encode();
        let at = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        let payload = EntryPayload::Normal(EntryContent::Batch([Command::new(id, payload)].into()));
        let applied = apply_entry(machine, &Entry { log_id: at, payload }).unwrap().remove(0);
        let CommandOutcome::Reply(reply) = applied else { panic!("{applied:?}") };
        KvResponse::decode(&reply).unwrap()
    }

    #[tokio::test]
    async fn copies_are_not_applied_after_a_snapshot() {
        let dirs = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut leader = machine(dirs.0.path());
        assert_eq!(put(&leader, 0, 7), KvResponse::Previous(None));
        assert_eq!(
            put(&leader, 1, 7),
            KvResponse::Previous(None),
            "a copy returns the first reply"
        );
        assert_eq!(put(&leader, 2, 8), KvResponse::Previous(Some(vec![7])));
        let snapshot = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();

        let mut follower = machine(dirs.1.path());
        follower.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
        assert_eq!(
            put(&follower, 3, 7),
            KvResponse::Previous(None),
            "a copy of a command in the snapshot"
        );
        assert_eq!(
            put(&follower, 4, 9),
            KvResponse::Previous(Some(vec![8])),
            "the copy did not restore the old value"
        );
    }

    fn apply(
        machine: &RaftMachine,
        index: u64,
        content: EntryContent,
    ) -> io::Result<Vec<CommandOutcome>> {
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        apply_entry(machine, &Entry { log_id, payload: EntryPayload::Normal(content) })
    }

    fn upgrade(replaces: u64, number: u32) -> EntryContent {
        EntryContent::Upgrade(Upgrade { replaces, number, types: Vec::new() })
    }

    #[tokio::test]
    async fn entry_of_a_newer_release_stops_the_member() {
        for newer in
            [upgrade(0, LATEST + 1), EntryContent::Newer { kind: 200, content: "later".into() }]
        {
            let dir = tempfile::tempdir().unwrap();
            let machine = machine(dir.path());
            let error = apply(&machine, 1, newer).unwrap_err().to_string();
            assert!(error.contains("newer version"), "{error}");
            assert!(apply(&machine, 2, EntryContent::Batch([].into())).is_err());
        }
    }

    #[tokio::test]
    async fn restore_continues_at_its_time_unless_the_clock_is_behind() {
        let dir = tempfile::tempdir().unwrap();
        let (machine, now) = (machine(dir.path()), 1_800_000_000_000_000);
        for (index, (time, revision)) in
            (1..).zip([(now, now), (now + 9, now + 9), (5, now + 9 + 10u64.pow(12))])
        {
            apply(&machine, index, EntryContent::SkipRevisions(Some(time))).unwrap();
            assert_eq!(machine.shared.applied().borrow().revision, revision);
        }
    }

    /// A new leader can write an entry before it has applied the upgrade of its predecessor.
    #[tokio::test]
    async fn entries_for_a_replaced_version_have_no_effect() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        apply(&machine, 1, upgrade(0, LATEST)).unwrap();
        apply(&machine, 2, upgrade(0, LATEST - 1)).unwrap();
        assert_eq!((machine.shared.version().number, machine.shared.version().since), (LATEST, 1));
        let id = ProposalId { client: 5, sequence: 0, settled: 0, seen: None };
        let commands: Arc<[_]> =
            [Command::new(id, KvCommand::Delete { key: "k".into() }.encode())].into();
        assert_eq!(
            apply(&machine, 3, EntryContent::Marked { since: 0, commands: Arc::clone(&commands) })
                .unwrap(),
            []
        );
        assert_eq!(
            apply(&machine, 4, EntryContent::Marked { since: 1, commands }).unwrap().len(),
            1
        );
    }

    /// One member applies the whole log. The other starts from a snapshot after each entry, also of
    /// version 3.
    #[tokio::test]
    async fn members_refuse_the_same_late_commands_across_snapshots_and_the_upgrade() {
        let batch = |clients: std::ops::Range<u128>, seen| {
            let delete = KvCommand::Delete { key: "k".into() }.encode();
            let id = |client| ProposalId { client, sequence: 0, settled: 0, seen };
            EntryContent::Batch(
                clients.map(|client| Command::new(id(client), delete.clone())).collect(),
            )
        };
        let full = MAX_CLIENTS as u128;
        let log = [
            (upgrade(0, FOURTH - 1), false),
            (batch(0..full + 1, None), false),
            (batch(0..1, Some(0)), false),
            (upgrade(1, FOURTH), false),
            (batch(1..2, Some(1)), true),
            (batch(2 * full..3 * full - 1, Some(5)), false),
            (batch(4 * full..4 * full + 1, Some(4)), false),
            (batch(5 * full..5 * full + 1, Some(4)), true),
            (batch(6 * full..6 * full + 1, None), false),
        ];
        let dirs = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (steady, restarted) = (machine(dirs.0.path()), machine(dirs.1.path()));
        for (index, (entry, is_late)) in (1..).zip(log) {
            let outcomes = apply(&steady, index, entry.clone()).unwrap();
            assert_eq!(outcomes.contains(&CommandOutcome::TooLate), is_late, "entry {index}");
            assert!(apply(&restarted, index, entry).unwrap() == outcomes, "entry {index}");
            let saved = |machine: &RaftMachine| {
                machine.shared.with_state(|state| state.header.encode()).unwrap()
            };
            assert!(saved(&steady) == saved(&restarted), "entry {index}");
            let header = SnapshotHeader::read(dirs.1.path(), &mut &saved(&restarted)[..]).unwrap();
            restarted.shared.with_state(|state| state.header = header).unwrap();
        }
    }

    #[tokio::test]
    async fn snapshots_with_other_metadata_are_refused() {
        let dirs = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut leader = machine(dirs.0.path());
        put(&leader, 0, 1);
        let snapshot = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let mut meta = snapshot.meta.clone();
        meta.last_log_id = meta.last_log_id.map(|id| LogId { index: id.index + 1, ..id });
        let mut follower = machine(dirs.1.path());
        assert!(follower.install_snapshot(&meta, snapshot.snapshot).await.is_err());
        assert_eq!(follower.applied_state().await.unwrap().0, None);
    }

    /// An operator removes the older snapshot to free space on the disk.
    #[tokio::test]
    async fn snapshot_is_installed_although_an_older_one_is_missing() {
        let dirs = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (mut leader, mut follower) = (machine(dirs.0.path()), machine(dirs.1.path()));
        let mut older = Vec::new();
        for index in 0..2 {
            put(&follower, index, index);
            follower.get_snapshot_builder().await.build_snapshot().await.unwrap();
            older.push(follower.shared.store.current().unwrap().1);
        }
        for index in 0..3 {
            put(&leader, index, index);
        }
        let newer = leader.get_snapshot_builder().await.build_snapshot().await.unwrap();
        octopii_vfs::Vfs::remove_file(&RealVfs, &older[0]).unwrap();
        follower.install_snapshot(&newer.meta, newer.snapshot).await.unwrap();
        assert_eq!(follower.applied_state().await.unwrap().0, newer.meta.last_log_id);
    }

    #[tokio::test]
    async fn request_for_a_later_entry_writes_no_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        put(&machine, 0, 0);
        assert!(machine.shared.snapshot_with(1).await.is_err());
        assert!(machine.shared.store.current().is_none());
        let (meta, _) = machine.shared.snapshot_with(0).await.unwrap();
        assert_eq!(meta.last_log_id.unwrap().index, 0);
    }

    #[tokio::test]
    async fn only_the_two_newest_snapshots_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = machine(dir.path());
        for index in 0..5 {
            put(&machine, index, index);
            machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        }
        let count = || octopii_vfs::Vfs::read_dir(&RealVfs, dir.path()).unwrap().len();
        assert_eq!(count(), 3, "two snapshots and the directory for received ones");
        let store = SnapshotStore::open(Arc::new(RealVfs), dir.path(), |_, _| Ok(false)).unwrap();
        assert_eq!(store.current().unwrap().0.last_log_id.unwrap().index, 4);
        assert_eq!(count(), 2);
    }
}
