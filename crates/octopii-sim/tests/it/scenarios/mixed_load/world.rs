//! State shared between the test and the software of all machines.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii::OctopiiNode;
use octopii::raft::ConsensusStatus;
use octopii_testkit::Rng;
use octopii_vfs::{OpenMode, Vfs};
use tokio::sync::watch;

use super::plan::{LEADER, Plan};
use crate::member::NODES;

/// Number of machines that hold a lock: a client and a member.
const LOCK_HOLDERS: usize = 2;

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) nodes: RefCell<BTreeMap<&'static str, RunningNode>>,
    pub(super) is_upgraded: Cell<bool>,
    pub(super) held_locks: Cell<usize>,
    pub(super) published_version: Cell<Option<u64>>,
    /// Keys that the cluster has acknowledged. Each has its own name as its value.
    pub(super) written_keys: RefCell<Vec<String>>,
    /// Chunks of the quorum writer that are still in memory.
    pub(super) quorum_chunks: Gauge,
    phase: watch::Sender<Phase>,
    running: RefCell<BTreeMap<String, Operation>>,
    acknowledged_files: RefCell<Vec<AcknowledgedFile>>,
    /// The cases of each broken promise. A run goes on after a violation, and so shows all of them.
    violations: RefCell<BTreeMap<String, Vec<String>>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Starting,
    Formed,
    /// The application begins its operations.
    Loaded,
    CutOff,
    Repaired,
    /// The application ends its streams, its handlers return, and its consumers read.
    Unloaded,
    Audit,
    /// A member can open hardly any file.
    WithoutDescriptors,
    WithDescriptors,
}

/// Lets a task wait for a phase.
#[derive(Clone)]
pub(super) struct Phases(watch::Receiver<Phase>);

pub(super) struct RunningNode {
    pub(super) node: OctopiiNode,
    pub(super) handlers: HandlerGauges,
}

/// The handlers of the application that run on a node.
#[derive(Clone, Default)]
pub(super) struct HandlerGauges {
    pub(super) calls: Gauge,
    pub(super) large_requests: Gauge,
}

/// Counts the guards that exist.
#[derive(Clone, Default)]
pub(super) struct Gauge(Arc<parking_lot::Mutex<usize>>);

pub(super) struct GaugeGuard(Gauge);

#[derive(Debug, Clone)]
pub(super) struct Operation {
    pub(super) kind: String,
    /// Unique in a run.
    pub(super) name: String,
    pub(super) must_end_under_load: bool,
}

/// An error means that the operation has failed for no reason of its own, or has a wrong result.
pub(super) type Verdict = Result<(), Box<dyn std::error::Error>>;

#[derive(Clone)]
pub(super) struct AcknowledgedFile {
    pub(super) host: &'static str,
    pub(super) path: PathBuf,
    pub(super) content: Bytes,
}

impl World {
    pub(super) fn new(plan: Plan) -> Self {
        Self {
            plan,
            nodes: RefCell::default(),
            is_upgraded: Cell::default(),
            held_locks: Cell::default(),
            published_version: Cell::default(),
            written_keys: RefCell::default(),
            quorum_chunks: Gauge::default(),
            phase: watch::Sender::new(Phase::Starting),
            running: RefCell::default(),
            acknowledged_files: RefCell::default(),
            violations: RefCell::default(),
        }
    }

    pub(super) fn enter(&self, phase: Phase) {
        tracing::info!("{phase:?}");
        self.phase.send_replace(phase);
    }

    pub(super) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(super) fn phases(&self) -> Phases {
        Phases(self.phase.subscribe())
    }

    pub(super) fn node(&self, name: &str) -> OctopiiNode {
        self.nodes.borrow()[name].node.clone()
    }

    pub(super) fn status(&self, member: &str) -> ConsensusStatus {
        self.node(member).consensus_status().unwrap()
    }

    /// Returns whether all members follow [`LEADER`], with the newest cluster version.
    pub(super) fn has_cluster(&self) -> bool {
        let follows = |name| self.status(name).leader == Some(self.node(LEADER).node_id());
        self.is_upgraded.get() && NODES.into_iter().all(follows)
    }

    pub(super) fn holds_locks(&self) -> bool {
        self.held_locks.get() == LOCK_HOLDERS
    }

    /// Returns whether no node has a transfer, a handler or a chunk of the quorum writer left.
    pub(super) fn is_idle(&self) -> bool {
        let is_idle = |running: &RunningNode| {
            let transfers = running.node.transfer_service().stats().running;
            transfers.is_empty() && running.handlers.calls.count() == 0
        };
        self.quorum_chunks.count() == 0 && self.nodes.borrow().values().all(is_idle)
    }

    /// Runs an operation, and records a bad verdict as a violation.
    pub(super) async fn track(&self, operation: Operation, work: impl Future<Output = Verdict>) {
        let Operation { kind, name, .. } = operation.clone();
        let twin = self.running.borrow_mut().insert(name.clone(), operation);
        assert!(twin.is_none(), "two operations are called {name}");

        let verdict = work.await;
        self.running.borrow_mut().remove(&name);
        if let Err(error) = verdict {
            self.violate(format!("{kind} fails"), format!("{name}: {error}"));
        }
    }

    pub(super) fn running(&self) -> Vec<Operation> {
        self.running.borrow().values().cloned().collect()
    }

    /// Returns the running operations that the held load does not excuse.
    pub(super) fn overdue(&self) -> Vec<Operation> {
        self.running.borrow().values().filter(|it| it.must_end_under_load).cloned().collect()
    }

    /// Records a file that must exist at the end.
    pub(super) fn acknowledge(&self, host: &'static str, path: impl Into<PathBuf>, content: Bytes) {
        let file = AcknowledgedFile { host, path: path.into(), content };
        self.acknowledged_files.borrow_mut().push(file);
    }

    pub(super) fn acknowledged_files(&self) -> Vec<AcknowledgedFile> {
        self.acknowledged_files.borrow().clone()
    }

    pub(super) fn violate(&self, promise: impl Into<String>, case: impl Display) {
        let case = format!("in the phase {:?}, {case}", self.phase());
        self.violations.borrow_mut().entry(promise.into()).or_default().push(case);
    }

    pub(super) fn assert_no_violations(&self) {
        let violations = self.violations.borrow();
        let lines = violations.iter().map(|(promise, cases)| {
            format!("violation: {promise} ({} times), first {}", cases.len(), cases[0])
        });
        assert!(violations.is_empty(), "{}", Vec::from_iter(lines).join("\n"));
    }
}

impl Phases {
    /// Waits until the run has reached `phase`.
    pub(super) async fn reached(mut self, phase: Phase) {
        self.0.wait_for(|current| *current >= phase).await.expect("the world outlives its tasks");
    }
}

impl Gauge {
    pub(super) fn enter(&self) -> GaugeGuard {
        *self.0.lock() += 1;
        GaugeGuard(self.clone())
    }

    pub(super) fn count(&self) -> usize {
        *self.0.lock()
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        *self.0.0.lock() -= 1;
    }
}

/// Returns bytes that depend on the name, so that content under a wrong name is noticed.
pub(super) fn content(name: &str, len: usize) -> Bytes {
    let mut content = vec![0; len];
    Rng::labelled(0, name).fill(&mut content);
    content.into()
}

/// Creates a file and its directory. `create_file_durable` would put the process id into the trace.
pub(super) fn create_file(vfs: &dyn Vfs, path: &Path, content: &[u8]) -> io::Result<()> {
    vfs.create_dir_all(path.parent().unwrap())?;
    vfs.open(path, OpenMode::CreateNew)?.write_all_at(content, 0)
}

/// Fails unless the content has arrived unchanged.
pub(super) fn expect_content(found: &[u8], expected: &[u8]) -> Verdict {
    if found != expected {
        return Err(format!("{} bytes differ from the {} sent", found.len(), expected.len()).into());
    }
    Ok(())
}
