//! Nodes of one cluster in this process, each with a transfer service and a directory.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii_transfer::{
    ChunkSource, Destination, InboxPolicy, Offer, Progress, ReceivePolicy, ReceivedChunk, Refusal,
    SendOptions, Transfer, TransferError, TransferOptions,
};
use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor, PeerRole};
use octopii_vfs::{RealVfs, Vfs};

pub(crate) const BLOCK: usize = 1 << 20;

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

    /// Creates a node that does its blocking work between two steps of [`step_clock`].
    pub(crate) fn stepped(id: u64, options: TransferOptions) -> Self {
        let executor = Executor::simulated(tokio::runtime::Handle::current());
        Self::on(endpoint_on(id, &executor), RealVfs::shared(), options)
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
        octopii_vfs::write_file_durable(&RealVfs, &path, content).unwrap();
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

/// Makes time independent of the load of the machine. For tests with `start_paused` and
/// [`Node::stepped`].
///
/// The clock advances by a fixed step each time that all ready tasks have run. Left alone, a paused
/// clock would jump to the next timer while a datagram waits in a socket.
pub(crate) fn step_clock() {
    tokio::spawn(async {
        loop {
            tokio::time::advance(Duration::from_micros(100)).await;
        }
    });
}

/// Options for a small disk and a busy machine.
pub(crate) fn quick() -> TransferOptions {
    TransferOptions { min_free_space: 0, ..TransferOptions::default() }
}

/// Options with a short idle timeout.
pub(crate) fn impatient() -> TransferOptions {
    TransferOptions { idle_timeout: Duration::from_millis(800), ..quick() }
}

pub(crate) fn endpoint(id: u64) -> Endpoint {
    endpoint_on(id, &Executor::new(tokio::runtime::Handle::current()))
}

pub(crate) fn endpoint_on(id: u64, executor: &Executor) -> Endpoint {
    bind(id, PeerRole::Member, executor, EndpointOptions::default())
}

pub(crate) fn endpoint_with(id: u64, options: EndpointOptions) -> Endpoint {
    bind(id, PeerRole::Member, &Executor::new(tokio::runtime::Handle::current()), options)
}

pub(crate) fn operators_endpoint(id: u64) -> Endpoint {
    let executor = Executor::new(tokio::runtime::Handle::current());
    bind(id, PeerRole::Operator, &executor, EndpointOptions::default())
}

fn bind(id: u64, role: PeerRole, executor: &Executor, mut options: EndpointOptions) -> Endpoint {
    static AUTHORITY: OnceLock<ClusterAuthority> = OnceLock::new();
    let identity =
        AUTHORITY.get_or_init(|| ClusterAuthority::generate().unwrap()).issue_as(id, role).unwrap();
    // With port 0, a node of another test could answer in the place of one that has ended.
    if options.bind == EndpointOptions::default().bind {
        options.bind = crate::ports::free_addresses(1)[0];
    }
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
    octopii_vfs::read_file(&RealVfs, path, 1 << 30).unwrap()
}

/// Waits until the condition is true, for effects that a peer has in its own time.
pub(crate) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..6000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{what} did not happen within 60 s");
}

/// Sends a file until about `bytes` are verified, then closes the connection. Returns the verified
/// bytes.
pub(crate) async fn send_and_cut(
    sender: &Node,
    path: &Path,
    to: &Node,
    bytes: usize,
    options: SendOptions,
) -> u64 {
    let verified = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&verified);
    let progress = Arc::new(move |p: Progress| {
        seen.fetch_max(p.verified, Ordering::Relaxed);
    });
    let options = SendOptions { progress: Some(progress), ..options };
    let source = ChunkSource::File(path.to_owned());
    let cutting = async {
        while verified.load(Ordering::Relaxed) < bytes as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        sender.endpoint.close(Duration::from_secs(5)).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        result = sender.transfer.send(to.addr(), &source, options) => {
            assert!(matches!(result, Err(TransferError::Lost(_))), "{result:?}");
        }
        () = cutting => {}
    }
    verified.load(Ordering::Relaxed)
}
