//! Nodes of one cluster in this process, each with a transfer service and a directory.
//!
//! In a simulated test, they use its network and clock. In other tests, they use real sockets.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use octopii_testkit::{eventually, loopback, seeds, world};
use octopii_transfer::{
    ChunkSource, Destination, Digest, InboxPolicy, Offer, Progress, ReceivePolicy, ReceivedChunk,
    Refusal, Transfer, TransferError, TransferOptions, TransferPlan,
};
use octopii_transport::internal::DescriptorPermit;
use octopii_transport::{
    ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, Executor, PeerRole,
};
use octopii_vfs::{RealVfs, Vfs};
use tokio::sync::watch;

use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, plan_for};

pub(crate) const BLOCK: usize = 1 << 20;

/// Transfers resume at multiples of this offset.
pub(crate) const CHECKPOINT: usize = 4 * BLOCK;

pub(crate) struct Node {
    pub(crate) endpoint: Endpoint,
    pub(crate) transfer: Transfer,
    pub(crate) dir: tempfile::TempDir,
}

impl Node {
    pub(crate) fn new(id: u64) -> Self {
        Self::with(id, RealVfs::shared(), quick())
    }

    pub(crate) fn with(id: u64, vfs: Arc<dyn Vfs>, options: TransferOptions) -> Self {
        Self::on(endpoint(id), vfs, options)
    }

    /// Creates a node for a simulated test in which `disk` hangs. Its blocking work has threads.
    ///
    /// Virtual time stands still during such work, so a task advances it while a call hangs. The
    /// test must not wait for other blocking work of this node meanwhile.
    pub(crate) fn with_hanging_disk(
        id: u64,
        disk: &RecordingVfs,
        options: TransferOptions,
    ) -> Self {
        let watched = disk.clone();
        tokio::spawn(async move {
            watched.hanging_call().await;
            while watched.hangs() {
                tokio::time::advance(Duration::from_millis(1)).await;
            }
        });
        let executor = Executor::new(tokio::runtime::Handle::current());
        let endpoint = bind(id, PeerRole::Member, &executor, EndpointOptions::default());
        Self::on(endpoint, disk.shared(), options)
    }

    pub(crate) fn on(endpoint: Endpoint, vfs: Arc<dyn Vfs>, options: TransferOptions) -> Self {
        let transfer = Transfer::start(&endpoint, vfs, options).unwrap();
        Self { endpoint, transfer, dir: tempfile::tempdir().unwrap() }
    }

    /// Gives a new node a directory on the disk, for a test of inodes or blocks. Others can be in
    /// memory.
    pub(crate) fn on_disk(self) -> Self {
        Self { dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(), ..self }
    }

    pub(crate) fn addr(&self) -> std::net::SocketAddr {
        self.endpoint.local_addr()
    }

    pub(crate) fn inbox(&self) -> PathBuf {
        self.dir.path().join("inbox")
    }

    /// Receives chunks with the purpose "file" into the inbox. The returned channel gets each
    /// received chunk.
    pub(crate) fn open_inbox(&self) -> Receiver<ReceivedChunk> {
        let (tx, rx) = channel();
        self.transfer.receive(
            "file",
            InboxPolicy::new(self.inbox()).on_received(move |chunk| {
                let _ = tx.send(chunk);
            }),
        );
        rx
    }

    /// Receives chunks of `purpose` at a fixed destination. The returned channel gets the results.
    pub(crate) fn receive_into(&self, purpose: &str, destination: Destination) -> Receiver<Event> {
        let (tx, rx) = channel();
        self.transfer.receive(purpose, Fixed { destination, events: tx });
        rx
    }

    pub(crate) fn source(&self, name: &str, content: &[u8]) -> PathBuf {
        let path = self.dir.path().join(name);
        octopii_vfs::internal::write_file_durable(&RealVfs, &path, content).unwrap();
        path
    }
}

#[derive(Debug)]
pub(crate) enum Event {
    Received(ReceivedChunk),
    Failed(TransferError),
}

impl Event {
    pub(crate) fn received(self) -> ReceivedChunk {
        match self {
            Self::Received(chunk) => chunk,
            Self::Failed(e) => panic!("not received: {e}"),
        }
    }

    pub(crate) fn failed(self) -> TransferError {
        match self {
            Self::Failed(e) => e,
            Self::Received(chunk) => panic!("received {} bytes", chunk.size),
        }
    }
}

struct Fixed {
    destination: Destination,
    events: std::sync::mpsc::Sender<Event>,
}

impl ReceivePolicy for Fixed {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(self.destination.clone())
    }

    fn received(&self, received: ReceivedChunk) {
        let _ = self.events.send(Event::Received(received));
    }

    fn failed(&self, _: &Offer, error: &TransferError) {
        let _ = self.events.send(Event::Failed(error.clone()));
    }
}

/// Waits for the next report of a policy, without blocking the thread.
pub(crate) async fn next_event<T>(events: &Receiver<T>) -> T {
    let event = eventually("a call of the policy", async || events.try_recv());
    tokio::time::timeout(reaction_limit(), event).await.expect("a call of the policy")
}

/// Returns the longest wait for a peer's reaction. On virtual time it is below the idle timeout,
/// which must not pass for that reaction.
pub(crate) fn reaction_limit() -> Duration {
    if world::is_entered() { Duration::from_secs(15) } else { octopii_testkit::DEADLINE }
}

/// Returns `quick`, or in `just soak` the costlier value `soak`.
pub(crate) fn quick_or_soak<T>(quick: T, soak: T) -> T {
    if seeds::is_soak() { soak } else { quick }
}

/// Options for a file whose receiver reports each block before the next one is sent in full.
pub(crate) fn slowly() -> TransferPlan {
    plan_for("file").with(|it| it.set_rate_limit(NonZeroU64::new(2 * BLOCK as u64)))
}

/// Runs the test `name` in a process of its own, which can open 256 files. Returns true in that
/// process.
pub(crate) fn has_own_process(name: &str) -> bool {
    if DescriptorPermit::open_file_limit() == 256 {
        return true;
    }
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"ulimit -n 256 && exec "$0" --exact "$1""#]);
    let output = shell.arg(std::env::current_exe().unwrap()).arg(name).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
    false
}

/// Options for a small disk.
pub(crate) fn quick() -> TransferOptions {
    TransferOptions { min_free_space: 0, ..TransferOptions::default() }
}

/// Options with a short idle timeout.
pub(crate) fn impatient() -> TransferOptions {
    TransferOptions { idle_timeout: Duration::from_millis(800), ..quick() }
}

pub(crate) fn endpoint(id: u64) -> Endpoint {
    endpoint_with(id, EndpointOptions::default())
}

pub(crate) fn endpoint_with(id: u64, options: EndpointOptions) -> Endpoint {
    bind(id, PeerRole::Member, &executor(), options)
}

pub(crate) fn operators_endpoint(id: u64) -> Endpoint {
    bind(id, PeerRole::Operator, &executor(), EndpointOptions::default())
}

/// Returns a socket of a simulated test that never answers.
pub(crate) fn deaf_socket() -> Arc<dyn DatagramSocket> {
    loopback::bind(([127, 0, 0, 1], 0).into()).unwrap()
}

fn executor() -> Executor {
    if world::is_entered() {
        loopback::executor()
    } else {
        Executor::new(tokio::runtime::Handle::current())
    }
}

fn bind(id: u64, role: PeerRole, executor: &Executor, mut options: EndpointOptions) -> Endpoint {
    static AUTHORITY: OnceLock<ClusterAuthority> = OnceLock::new();

    if options.bind == EndpointOptions::default().bind {
        options.bind = ([127, 0, 0, 1], 0).into();
    }
    if world::is_entered() {
        // The files are real. By the simulated calendar, every partial file would have expired.
        world::use_real_calendar();
        options.socket = Some(loopback::bind(options.bind).unwrap());
    }

    let authority = AUTHORITY.get_or_init(|| ClusterAuthority::generate().unwrap());
    let identity = authority.issue_as(id, role).unwrap();
    Endpoint::bind(executor, &identity, options).unwrap()
}

/// Returns content in which no two blocks are equal.
pub(crate) fn content(len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    octopii_vfs::sim::Rng::new(len as u64).fill(&mut out);
    out
}

/// Returns all names in a directory, with hidden ones. Returns none if the directory does not
/// exist.
pub(crate) fn names(dir: &Path) -> Vec<String> {
    let entries = RealVfs.read_dir(dir).unwrap_or_default();
    entries.into_iter().map(|e| e.name.into_string().unwrap()).collect()
}

pub(crate) fn read(path: &Path) -> Vec<u8> {
    octopii_vfs::internal::read_file(&RealVfs, path, 1 << 30).unwrap()
}

/// Hashes with another implementation than the crate's, which is also faster on old processors.
pub(crate) fn sha256(content: &[u8]) -> Digest {
    let digest = ring::digest::digest(&ring::digest::SHA256, content);
    Digest(digest.as_ref().try_into().unwrap())
}

/// Makes a file a day old. A write then changes its time, even within one tick of the system's
/// clock.
pub(crate) fn backdate(path: &Path) {
    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    std::fs::File::open(path).unwrap().set_modified(yesterday).unwrap();
}

/// Sends a file until about `bytes` are verified, then closes the connection. Returns the verified
/// bytes.
pub(crate) async fn send_and_cut(
    sender: &Node,
    path: &Path,
    to: &Node,
    bytes: usize,
    options: TransferPlan,
) -> u64 {
    let (reports, mut verified) = watch::channel(0);
    let progress = Arc::new(move |now: Progress| {
        reports.send_modify(|most| *most = now.verified.max(*most));
    });
    let options = options.with(|it| it.on_progress(progress));
    let source = ChunkSource::File(path.to_owned());
    let cutting = async {
        verified.wait_for(|verified| *verified >= bytes as u64).await.unwrap();
        sender.endpoint.close(Duration::from_secs(5)).await;
        std::future::pending::<()>().await;
    };
    tokio::select! { biased;
        result = sender.transfer.send(to.addr(), &source, options) => {
            assert!(matches!(result, Err(TransferError::Lost(_))), "{result:?}");
        }
        () = cutting => {}
    }
    *verified.borrow()
}
