//! Keeps directories at peers in sync with a local one.
//!
//! First, all peers receive the whole directory together, so that they can relay it. After that,
//! each peer receives the changed directories in transfers of its own. A slow or missing peer thus
//! delays no other.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_transfer::internal::MissingDisks;
use octopii_transfer::{Receipt, Source, SourceError, TransferError, TransferPlan, TreeReport};
use octopii_transport::internal::{Backoff, WorkClass};
use octopii_transport::{Address, ConnectError};
use octopii_vfs::internal::ChangedDirs;
use tokio::sync::mpsc;

use super::send::{distinct, send};
use crate::fetch::sync::{SyncDirection, SyncEvents, SyncFailure, keep_in_sync};
use crate::fetch::watched_dir::{UnsentChanges, WatchedDir};
use crate::node::FileNode;

/// Keeps a directory in sync at several peers, until it is dropped. Returned by
/// [`Transfer::watch`](crate::internal::Transfer::watch).
///
/// Keep reading the events: transfers pause while 64 events are unread.
#[derive(Debug)]
pub struct Watch(SyncEvents<WatchEvent>);

/// An event of a watched directory.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum WatchEvent {
    /// The peer has received changes.
    Sent {
        /// Address of the peer.
        peer: Address,
        /// Outcome of the transfer. Later transfers count only entries of changed directories.
        report: Box<TreeReport>,
        /// Whether the peer has everything, and no entry has failed. If not, further transfers
        /// follow.
        in_step: bool,
    },
    /// The peer cannot be reached, or refuses the directory. The node retries until it succeeds,
    /// and does not repeat this event for the retries.
    Interrupted {
        /// Address of the peer.
        peer: Address,
        /// Reason of the first failed attempt.
        error: TransferError,
    },
    /// The directory cannot be watched, for example because it was moved. The node watches it again
    /// when it can. The peers keep their directories meanwhile.
    Unwatched {
        /// Path and reason.
        error: SourceError,
    },
}

impl Watch {
    /// Fails if the source is not on disk, or if an option does not fit.
    pub(super) fn start(
        node: FileNode,
        source: &Source,
        plan: TransferPlan,
        peers: Vec<Address>,
    ) -> Result<Self, TransferError> {
        let can_be_watched = plan.quorum().is_none() && !plan.dry_run();
        let path = match source.path() {
            Some(path) if can_be_watched => path,
            _ => {
                let message = "only a directory can be watched. Quorums and dry runs are not \
                    supported";
                return Err(TransferError::InvalidOptions(message));
            }
        };
        let executor = node.executor().clone();
        let peers = distinct(&peers);
        Ok(Self(SyncEvents::spawn(&executor, |events| {
            Box::pin(run(node, path.to_owned(), plan, peers, events))
        })))
    }

    /// Waits for the next event. Returns `None` after the node has shut down, or if the directory
    /// did not exist at the start. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        self.0.queue.recv().await
    }
}

async fn run(
    node: FileNode,
    path: PathBuf,
    mut plan: TransferPlan,
    peers: Vec<Address>,
    events: mpsc::Sender<WatchEvent>,
) {
    let unwatched = |error| {
        let error = SourceError::Unreadable { path: path.clone(), error: Arc::new(error) };
        // A full queue contains earlier news, and transfers report a missing directory too.
        let _ = events.try_send(WatchEvent::Unwatched { error });
    };
    let name = plan.name().clone().or_else(|| path.file_name().map(octopii_transfer::encode_name));
    let executor = node.executor().for_class(WorkClass::Application);
    let at = path.clone();
    // The working directory of the process can change during the watch.
    let found = executor.blocking(move || at.metadata().and_then(|_| std::path::absolute(&at)));
    let absolute = match found.await {
        Ok(absolute) => absolute,
        Err(error) => return unwatched(error),
    };
    let mounts = Arc::default();
    plan.set_name(name)
        .set_only_directory(true)
        .set_typed_path(Some(path.clone()))
        .set_missing_disks(MissingDisks::Seen(Arc::clone(&mounts)));
    let dir = WatchedDir::new(
        node.transfer_service().vfs(),
        absolute,
        mounts,
        plan.exclude().clone(),
        plan.copy_links(),
        executor,
    );
    let unsent: Vec<Arc<UnsentChanges>> = peers.iter().map(|_| Arc::default()).collect();
    let sending = async {
        // Changes during the first transfer are sent after it.
        join_all(unsent.iter().map(|unsent| unsent.changed())).await;
        unsent.iter().for_each(|unsent| drop(unsent.take()));
        let addresses = peers.iter().cloned().map(Ok).collect();
        let outcomes = send_target(&node, &dir, addresses, plan.clone()).await;
        let pushes = peers.iter().zip(&unsent).zip(outcomes).map(|((peer, unsent), first)| {
            let push =
                PushSync { node: &node, plan: &plan, peer, dir: &dir, unsent, first: Some(first) };
            keep_in_sync(push, events.clone())
        });
        join_all(pushes).await;
    };
    tokio::select! {
        biased;
        () = node.endpoint().closed() => {}
        never = dir.watch(&unsent, unwatched) => match never {},
        () = sending => {}
    }
}

/// Sends the directory whose changes are reported, even if a link already refers to another one.
async fn send_target(
    node: &FileNode,
    dir: &WatchedDir,
    peers: Vec<Result<Address, ConnectError>>,
    mut plan: TransferPlan,
) -> Vec<Result<Receipt, TransferError>> {
    let target = dir.target();
    plan.set_device(target.device);
    send(node.clone(), Source::from(target.path), peers, plan).await
}

/// Sends changes to one peer.
struct PushSync<'a> {
    node: &'a FileNode,
    plan: &'a TransferPlan,
    peer: &'a Address,
    dir: &'a WatchedDir,
    unsent: &'a UnsentChanges,
    /// Result of the first transfer, which all peers have received together.
    first: Option<Result<Receipt, TransferError>>,
}

impl SyncDirection for PushSync<'_> {
    type Event = WatchEvent;
    type Done = Box<TreeReport>;
    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

    async fn transfer(
        &mut self,
        due: &mut ChangedDirs,
    ) -> Result<Self::Done, SyncFailure<WatchEvent>> {
        let mut outcome = self.first.take();
        if outcome.is_none() {
            if due.is_all() {
                due.merge(&self.unsent.take());
            }
            let mut plan = self.plan.clone();
            plan.set_changed(Some(due.clone()));
            outcome =
                send_target(self.node, self.dir, vec![Ok(self.peer.clone())], plan).await.pop();
        }
        match outcome.map(|outcome| outcome.or_else(TransferError::into_receipt)) {
            Some(Ok(Receipt { tree: Some(report), .. })) => {
                // The peer is in sync only if no change waits in the system either.
                self.dir.caught_up().await;
                Ok(report)
            }
            Some(Ok(_) | Err(TransferError::ShuttingDown)) | None => Err(SyncFailure::Final(None)),
            Some(Err(error)) if due.is_all() => {
                Err(SyncFailure::Interrupted(WatchEvent::Interrupted {
                    peer: self.peer.clone(),
                    error,
                }))
            }
            // The peer may lack a directory.
            Some(Err(_)) => Err(SyncFailure::NeedsAll),
        }
    }

    async fn changes(&mut self) -> ChangedDirs {
        let connection = self.node.endpoint().cached_connection(self.peer);
        let lost = async {
            match connection {
                Some(connection) => connection.closed().await,
                // It has ended just after the transfer.
                None => tokio::time::sleep(Self::BACKOFF.pause(1)).await,
            }
        };
        tokio::select! {
            biased;
            // A restarted peer can have another directory.
            () = lost => ChangedDirs::all(),
            () = self.unsent.settled() => self.unsent.take(),
        }
    }

    fn has_changes(&mut self) -> bool {
        !self.unsent.is_empty()
    }

    fn report(done: &Self::Done) -> Option<&TreeReport> {
        Some(done)
    }

    fn event(&self, report: Self::Done, in_step: bool) -> WatchEvent {
        WatchEvent::Sent { peer: self.peer.clone(), report, in_step }
    }
}
