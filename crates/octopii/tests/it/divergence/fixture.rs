//! A cluster in which the members run different programs, so that some of them skip a command.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use octopii::identity::PeerRole;
use octopii::internal::local_authority;
use octopii::metrics::{EventKind, NotReady};
use octopii::raft::{
    BackupOptions, ConsensusError, DiskStateMachine, MachineError, Rejected, RestoreOptions,
    SnapshotSource, StateMachine, StateView, StateWriter, restore_with,
};
use octopii::testing::{self, Configs};
use octopii::vfs::RealVfs;
use octopii::{Bytes, Client, Config, IdentitySource, OctopiiNode, StartError};
use octopii_testkit::{DEADLINE, eventually};

use self::Program::{New, Old};
use crate::fixture::{self, lead};

/// A set of names. The command `+NAME` adds one, and only the new program knows `-NAME`. Only the
/// old one knows `!NAME`, which also adds a name.
#[derive(Clone)]
struct Names {
    program: Program,
    /// The state, if it is in memory.
    names: BTreeSet<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Program {
    Old,
    New,
}

#[derive(Clone, Copy)]
pub(super) enum Storage {
    Disk,
    Memory,
}

impl DiskStateMachine for Names {
    fn validate(&self, command: &[u8]) -> Result<(), Rejected> {
        match command[0] {
            b'+' => Ok(()),
            b'-' if self.program == New => Ok(()),
            b'!' if self.program == Old => Ok(()),
            _ => Err(Rejected::new("unknown command")),
        }
    }

    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        self.validate(command)?;
        match command[0] {
            b'+' | b'!' => state.put(&command[1..], "present")?,
            _ => state.delete(&command[1..]),
        }
        Ok(Bytes::new())
    }

    fn query(&self, state: &StateView, name: &[u8]) -> Result<Bytes, MachineError> {
        Ok(state.get(name)?.unwrap_or("absent".into()))
    }
}

impl StateMachine for Names {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        self.validate(command)?;
        match command[0] {
            b'+' | b'!' => self.names.insert(command[1..].to_vec()),
            _ => self.names.remove(&command[1..]),
        };
        Ok(Bytes::new())
    }

    fn query(&self, name: &[u8]) -> Result<Bytes, Rejected> {
        Ok(if self.names.contains(name) { "present" } else { "absent" }.into())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.clone())
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        self.names = serde_json::from_reader(snapshot)?;
        Ok(())
    }
}

impl SnapshotSource for Names {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &self.names)?)
    }
}

pub(super) async fn try_start(
    config: &Config,
    storage: Storage,
    program: Program,
) -> Result<OctopiiNode, StartError> {
    let names = Names { program, names: BTreeSet::new() };
    let builder = fixture::builder(config.clone());
    let builder = match storage {
        Storage::Disk => builder.disk_state_machine(names),
        Storage::Memory => builder.state_machine(names),
    };
    builder.start(&fixture::runtime()).await
}

pub(super) struct DivergingCluster {
    pub(super) nodes: Vec<OctopiiNode>,
    pub(super) configs: Vec<Config>,
    storage: Storage,
    _dirs: Configs,
}

impl DivergingCluster {
    /// Starts members that hold `ann`. The first one leads.
    pub(super) async fn start(storage: Storage, programs: &[Program], keep_bytes: u64) -> Self {
        let dirs = testing::configs(programs.len());
        let mut configs = dirs.to_vec();
        let mut nodes = Vec::new();
        for (config, program) in configs.iter_mut().zip(programs) {
            config.raft.snapshot_every = 10;
            config.raft.keep_bytes = keep_bytes;
            nodes.push(try_start(config, storage, *program).await.unwrap());
        }
        fixture::upgrade(&nodes[0]).await;
        lead(&nodes[0]).await;
        nodes[0].propose("+ann").await.unwrap();
        Self { nodes, configs, storage, _dirs: dirs }
    }

    /// Starts three members. Only the third one still holds `ann`.
    pub(super) async fn with_diverged_third(storage: Storage) -> Self {
        let cluster = Self::start(storage, &[New, New, Old], u64::MAX).await;
        cluster.nodes[0].propose("-ann").await.unwrap();
        until_diverged(&cluster.nodes[2]).await;
        cluster
    }

    pub(super) async fn restart(&mut self, at: usize, program: Program) {
        self.nodes[at].shutdown().await;
        self.nodes[at] = try_start(&self.configs[at], self.storage, program).await.unwrap();
    }

    /// Writes enough commands for snapshots on all running members.
    pub(super) async fn outlast_the_log(&self, through: usize) {
        for n in 0..40 {
            self.nodes[through].propose(format!("+{n}")).await.unwrap();
        }
    }

    pub(super) fn state_file(&self, at: usize, name: &str) -> PathBuf {
        self.configs[at].data_dir.join("state").join(name)
    }

    /// Returns the backups that a member has saved before another state replaced its own.
    pub(super) fn saved_states(&self, at: usize) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.state_file(at, "")).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        paths.filter(|it| it.extension() == Some("backup".as_ref())).collect()
    }

    /// Starts a new cluster from the only backup that a member has saved, and asks it for `ann`.
    pub(super) async fn ann_in_saved_state(&self, at: usize) -> Bytes {
        let saved = self.saved_states(at);
        let [saved] = &saved[..] else { panic!("{saved:?}") };
        self.ann_in_backup(&std::fs::read(saved).unwrap()).await
    }

    pub(super) async fn ann_in_backup(&self, mut backup: &[u8]) -> Bytes {
        let configs = testing::configs(1);
        restore_with(&configs[0].data_dir, &mut backup, &RestoreOptions::default().force())
            .unwrap();
        let node = try_start(&configs[0], self.storage, New).await.unwrap();
        let answer = ann(&node).await;
        node.shutdown().await;
        answer
    }

    /// Returns a client of the members at these positions.
    pub(super) fn operator(&self, positions: &[usize]) -> Client {
        self.operator_with(positions, Duration::from_secs(10))
    }

    pub(super) fn operator_with(&self, positions: &[usize], timeout: Duration) -> Client {
        let IdentitySource::LocalAuthority(dir) = &self.configs[0].identity else { unreachable!() };
        let operator = local_authority(&RealVfs, dir).unwrap().issue_as(99, PeerRole::Operator);
        let nodes = positions.iter().map(|at| self.configs[*at].bind);
        fixture::client(&operator.unwrap(), nodes, timeout)
    }

    pub(super) async fn backup_through(&self, positions: &[usize]) -> Vec<u8> {
        let mut backup = self.operator(positions).backup_with(forced()).await.unwrap();
        let mut bytes = Vec::new();
        while let Some(part) = backup.next().await.unwrap() {
            bytes.extend(part);
        }
        bytes
    }
}

pub(super) fn forced() -> BackupOptions {
    BackupOptions::default().force()
}

pub(super) async fn ann(node: &OctopiiNode) -> Bytes {
    eventually("an answer", async || node.query(b"ann").await).await
}

pub(super) async fn is_diverged(node: &OctopiiNode) -> bool {
    node.check_ready(DEADLINE).await == Err(NotReady::Diverged)
}

pub(super) async fn until_diverged(node: &OctopiiNode) {
    eventually("the divergence", async || is_diverged(node).await).await;
}

pub(super) fn has_event(node: &OctopiiNode, kind: EventKind) -> bool {
    node.monitor().events().iter().any(|event| event.kind == kind)
}

pub(super) fn has_event_with(node: &OctopiiNode, text: &str) -> bool {
    node.monitor().events().iter().any(|event| event.message.contains(text))
}

#[track_caller]
pub(super) fn assert_refused(change: Result<(), ConsensusError>, cause: &str) {
    let Err(ConsensusError::Refused(reason)) = change else { panic!("{change:?}") };
    assert!(reason.contains(cause), "{reason}");
}
