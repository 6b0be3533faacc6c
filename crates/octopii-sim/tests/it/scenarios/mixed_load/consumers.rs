//! The serving side of the application: its handlers, receive policies and shared files.
//!
//! A slow consumer waits for [`Phase::Unloaded`]. Every consumer stores what it has taken in
//! [`CONSUMED`], under the name of the operation.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii::rpc::{Context, Requests, Router};
use octopii::transfer::{
    Destination, Location, Offer, Pipe, ReceivePolicy, ReceivedChunk, Refusal,
};
use octopii::{NodeBuilder, OctopiiNode, Status};
use octopii_testkit::Machine;
use octopii_transport::Executor;
use octopii_vfs::{OpenMode, Vfs};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, duplex};

use super::plan::{ABSENT, CHUNK, DISTANT, LARGE_REQUEST, MIRROR, STORES};
use super::world::{GaugeGuard, HandlerGauges, Phase, Phases, content, create_file};

pub(super) const CONSUMED: &str = "/consumed";

/// Purposes of chunks: into memory, into a pipe that stalls, and from the quorum writer.
pub(super) const MEMORY: &str = "memory";
pub(super) const PIPE: &str = "pipe";
pub(super) const REPLICA: &str = "replica";

/// Methods that return their request: at once, and after the load.
pub(super) const ECHO: &str = "echo";
pub(super) const SLOW_ECHO: &str = "slow_echo";
/// A method that returns its stream of requests, joined.
pub(super) const JOIN: &str = "join";
/// A method that streams the content of a name [`EXPORTED_PARTS`] times, and ends after the load.
pub(super) const EXPORT: &str = "export";
/// Enough to fill the smallest window of a stream.
pub(super) const EXPORTED_PARTS: usize = 6;

/// What every node shares, by the paths that peers ask for.
pub(super) const SHARED_DIR: &str = "shared/dir";
pub(super) const SHARED_FILE: &str = "shared/dir/file";

/// Adds the consumers to a node.
pub(super) fn install(
    builder: NodeBuilder,
    machine: &Machine,
    phases: &Phases,
    gauges: &HandlerGauges,
) -> io::Result<NodeBuilder> {
    let vfs = machine.vfs();
    vfs.create_dir_all(Path::new(CONSUMED))?;
    create_file(&*vfs, &Path::new("/").join(SHARED_FILE), &shared_content(machine.name()))?;

    let consumer = |is_stalled| ChunkConsumer {
        vfs: machine.vfs(),
        executor: machine.executor(),
        phases: phases.clone(),
        is_stalled,
        pipes: Mutex::default(),
    };
    // The distant replica is slow enough by its link.
    let is_fast_replica = STORES.contains(&machine.name()) || machine.name() == DISTANT;
    Ok(builder
        .router(router(phases, gauges))
        .share("/shared")
        .receive(MEMORY, consumer(false))
        .receive(PIPE, consumer(true))
        .receive(REPLICA, consumer(!is_fast_replica)))
}

pub(super) fn shared_content(host: &str) -> Bytes {
    // These two are replicas of the same file.
    content(if host == ABSENT { MIRROR } else { host }, 1000)
}

/// Begins to take messages after the load. Each is its own name.
pub(super) async fn read_messages(machine: &Machine, node: &OctopiiNode, phases: Phases) {
    phases.reached(Phase::Unloaded).await;
    while let Some((_, message)) = node.next_message().await {
        store(&*machine.vfs(), str::from_utf8(&message).unwrap(), &message);
    }
}

/// Appends to an earlier file with the name, so that a second delivery shows as wrong content.
fn store(vfs: &dyn Vfs, name: &str, content: &[u8]) {
    let path = Path::new(CONSUMED).join(name);
    let file =
        vfs.open(&path, OpenMode::CreateNew).or_else(|_| vfs.open(&path, OpenMode::ReadWrite));
    let file = file.unwrap();
    file.write_all_at(content, file.len().unwrap()).unwrap();
}

fn router(phases: &Phases, gauges: &HandlerGauges) -> Router {
    let mut router = Router::new();
    for (method, phase) in [(ECHO, Phase::Starting), (SLOW_ECHO, Phase::Unloaded)] {
        let phases = phases.clone();
        let gauges = gauges.clone();
        router.register(method, move |_: Context, request: Bytes| {
            echo(request, gauges.clone(), phases.clone().reached(phase))
        });
    }

    let calls = gauges.calls.clone();
    router.register_client_stream(JOIN, move |_: Context, parts: Requests<Bytes>| {
        join(parts, calls.enter())
    });

    let calls = gauges.calls.clone();
    let phases = phases.clone();
    router.register_server_stream(EXPORT, move |_: Context, name: String| {
        let parts = stream::repeat(Ok(content(&name, CHUNK))).take(EXPORTED_PARTS - 1);
        let call = calls.enter();
        let unloaded = phases.clone().reached(Phase::Unloaded);
        let last = stream::once(async move {
            unloaded.await;
            drop(call);
            Ok(content(&name, CHUNK))
        });
        std::future::ready(Ok(parts.chain(last)))
    });
    router
}

async fn echo(
    request: Bytes,
    gauges: HandlerGauges,
    work: impl Future<Output = ()>,
) -> Result<Bytes, Status> {
    let _call = gauges.calls.enter();
    let _memory = (request.len() >= LARGE_REQUEST).then(|| gauges.large_requests.enter());
    work.await;
    Ok(request)
}

async fn join(mut parts: Requests<Bytes>, _call: GaugeGuard) -> Result<Bytes, Status> {
    let mut whole = Vec::new();
    while let Some(part) = parts.next().await {
        whole.extend_from_slice(&part?);
    }
    Ok(whole.into())
}

struct ChunkConsumer {
    vfs: Arc<dyn Vfs>,
    executor: Executor,
    phases: Phases,
    /// Whether chunks pass through a pipe that is read only after the load.
    is_stalled: bool,
    /// The pipes by the names of their chunks. A node asks several times for the same pipe.
    pipes: Mutex<BTreeMap<String, Pipe>>,
}

impl ChunkConsumer {
    fn open_pipe(&self, name: String) -> Pipe {
        let (writer, mut reader) = duplex(CHUNK / 4);
        let vfs = Arc::clone(&self.vfs);
        let unloaded = self.phases.clone().reached(Phase::Unloaded);
        self.executor.spawn(async move {
            unloaded.await;
            let mut content = Vec::new();
            reader.read_to_end(&mut content).await.unwrap();
            store(&*vfs, &name, &content);
        });
        Pipe::new(writer)
    }
}

impl ReceivePolicy for ChunkConsumer {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: CHUNK as u64 })
    }

    fn pipe(&self, offer: &Offer) -> Option<Pipe> {
        if !self.is_stalled {
            return None;
        }
        let name = offer.name.clone().unwrap();
        let mut pipes = self.pipes.lock();
        Some(pipes.entry(name.clone()).or_insert_with(|| self.open_pipe(name)).clone())
    }

    fn received(&self, chunk: ReceivedChunk) {
        if let Location::Memory(content) = &chunk.location
            && !self.is_stalled
        {
            store(&*self.vfs, chunk.offer.name.as_deref().unwrap(), content);
        }
    }
}
