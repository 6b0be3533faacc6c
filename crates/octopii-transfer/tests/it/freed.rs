//! A cancelled or interrupted transfer frees all its resources, on both sides.

use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Existing, ProgressStream, Topology, TransferOptions, TransferPlan,
};
use octopii_vfs::{RealVfs, Vfs};
use tokio::time::sleep;

use crate::nodes::{BLOCK, CHECKPOINT, Node, content, names, quick, quick_or_soak, slowly};
use crate::sending::{Adjust, Sending, plan_for};

/// Each receiver has room for one transfer, in number and in memory.
const MEMORY: usize = 3 * BLOCK;

/// A receiver with this many bytes has synced its file in the background.
const SYNCED: usize = 17 * BLOCK;

/// Resources that the sender and the receivers hold.
#[derive(Debug, PartialEq, Eq)]
struct Costs {
    tasks: usize,
    files_of_sender: usize,
    files_of_receivers: usize,
}

impl Costs {
    fn of(sender: &Node, receivers: &[Node]) -> Self {
        Self {
            tasks: tokio::runtime::Handle::current().metrics().num_alive_tasks(),
            files_of_sender: open_files(sender),
            files_of_receivers: receivers.iter().map(open_files).sum(),
        }
    }
}

/// Returns the number of open files in the directory of `node`.
fn open_files(node: &Node) -> usize {
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
    let targets = descriptors.map(|entry| std::fs::read_link(entry.unwrap().path()).unwrap());
    targets.filter(|target| target.starts_with(node.dir.path())).count()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The future is dropped.
    Dropped,
    /// The connection is lost, and there is no retry.
    Cut,
}

fn receiver(id: u64) -> Node {
    let options = TransferOptions { max_incoming: 1, max_memory: MEMORY as u64, ..quick() };
    let node = Node::with(id, RealVfs::shared(), options);
    node.receive_into(
        "file",
        Destination::File { dir: node.inbox(), name: "f".into(), existing: Existing::KeepBoth },
    );
    node.receive_into("memory", Destination::Memory { limit: MEMORY as u64 });
    node
}

fn chain(options: TransferPlan) -> TransferPlan {
    options.with(|it| it.set_topology(Topology::Chain))
}

/// Establishes all connections, also between the receivers, and returns the costs at rest.
async fn warm_up(sender: &Node, receivers: &[Node]) -> Costs {
    let small = ChunkSource::Memory(content(BLOCK).into());
    let peers = receivers.iter().map(Node::addr).collect();
    for result in sender.transfer.send_to_all(&small, peers, chain(plan_for("file"))).await {
        result.into_result().unwrap();
    }
    for node in receivers {
        RealVfs.remove_file(&node.inbox().join("f")).unwrap();
    }

    sleep(Duration::from_secs(1)).await;
    let idle = Costs::of(sender, receivers);
    assert_eq!((idle.files_of_sender, idle.files_of_receivers), (0, 0));
    idle
}

/// Ends a transfer when a receiver has verified `bytes`, and two blocks are missing.
async fn call_off(purpose: &str, receivers: u64, bytes: usize, end: End) {
    let sender = Node::new(1);
    let receivers: Vec<_> = (2..2 + receivers).map(receiver).collect();
    let peers: Vec<_> = receivers.iter().map(Node::addr).collect();
    let source = ChunkSource::File(sender.source("source", &content(bytes + 2 * BLOCK)));
    let idle = warm_up(&sender, &receivers).await;

    let (progress, mut reports) = ProgressStream::new();
    let options =
        slowly().with(|it| it.on_progress(Arc::new(progress)).set_purpose(purpose.into()));
    let mut sending = Box::pin(async {
        match &peers[..] {
            [peer] => drop(sender.transfer.send(*peer, &source, options).await),
            _ => drop(sender.transfer.send_to_all(&source, peers.clone(), chain(options)).await),
        }
    });
    let moving = async { while reports.next().await.unwrap().verified < bytes as u64 {} };
    tokio::select! {
        () = &mut sending => panic!("it ended by itself"),
        () = moving => {}
    }
    let busy = Costs::of(&sender, &receivers);
    assert!(busy.tasks > idle.tasks && busy.files_of_sender > 0, "{busy:?} {idle:?}");
    assert_eq!(busy.files_of_receivers > 0, purpose == "file", "{busy:?}");

    match end {
        End::Dropped => drop(sending),
        End::Cut => {
            for &peer in &peers {
                sender.endpoint.connect(peer).await.unwrap().close("cut");
            }
            sending.await;
            // Without the tasks of these connections, a leaked task could go unnoticed.
            for &peer in &peers {
                sender.endpoint.connect(peer).await.unwrap();
            }
        }
    }
    eventually(&format!("a return to {idle:?} after {end:?}"), async || {
        let now = Costs::of(&sender, &receivers);
        if now == idle { Ok(()) } else { Err(now) }
    })
    .await;

    // A partial file and its journal, from which a later transfer can resume.
    let kept = if (end, purpose) == (End::Cut, "file") { 2 } else { 0 };
    for inbox in receivers.iter().map(Node::inbox) {
        eventually("the cleaning", async || names(&inbox).len() == kept).await;
        assert!(
            names(&inbox).iter().all(|name| name.ends_with(".part") || name.ends_with(".journal"))
        );
    }

    // The only slot and all of the memory are free.
    let largest = ChunkSource::Memory(content(MEMORY).into());
    for &peer in &peers {
        sender.transfer.send(peer, &largest, plan_for("memory")).await.unwrap();
    }
}

#[simulated]
async fn a_file_that_is_called_off_frees_everything() {
    call_off("file", 1, SYNCED, End::Dropped).await;
    call_off("file", 1, SYNCED, End::Cut).await;
}

#[simulated]
async fn memory_that_is_called_off_is_free_again() {
    call_off("memory", 1, BLOCK, End::Dropped).await;
    call_off("memory", 1, BLOCK, End::Cut).await;
}

#[simulated]
async fn a_distribution_that_is_called_off_frees_everything() {
    let bytes = quick_or_soak(CHECKPOINT + BLOCK, SYNCED);
    call_off("file", 2, bytes, End::Dropped).await;
    call_off("file", 2, bytes, End::Cut).await;
}
