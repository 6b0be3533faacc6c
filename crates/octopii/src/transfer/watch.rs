//! Keeps directories at peers in sync with a local one.
//!
//! First, all peers receive the whole directory together, so that they can relay it. After that, each peer
//! receives the changed directories in transfers of its own. A slow or missing peer thus delays no other.
//!
//! Every error leads to a transfer of the whole directory, which sends all differences. Nothing is stored on
//! either side, so a restart has the same effect.

use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_transfer::{FailureCode, Receipt, SourceError, TransferError, TreeReport};
use octopii_transport::{Address, Backoff};
use octopii_vfs::ChangedDirs;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::send::Request;
use super::source::Source;
use crate::watched_dir::{Unsent, WatchedDir};

/// Maximum number of events that the application has not read. Transfers wait for it.
const EVENTS: usize = 64;
/// Pauses between attempts to reach a peer.
const PEER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// Pauses between attempts to send an entry that fails, for example an unreadable file.
const ENTRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(600));

/// Keeps a directory in sync at several peers, until it is dropped. Returned by
/// [`Transfer::watch`](super::Transfer::watch).
///
/// Read the events: transfers stop while 64 of them wait.
pub struct Watch {
    events: mpsc::Receiver<WatchEvent>,
    /// Ends with this handle.
    _task: JoinSet<()>,
}

/// News of a watched directory.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum WatchEvent {
    /// The peer has received changes.
    Sent {
        /// Address of the peer.
        peer: Address,
        /// Outcome of the transfer. Later transfers count only entries of changed directories.
        report: Box<TreeReport>,
        /// Whether the peer has everything. If not, further transfers follow.
        in_step: bool,
    },
    /// The peer cannot be reached, or refuses the directory. Further attempts follow until one succeeds. They
    /// cause no further event of this kind.
    Interrupted {
        /// Address of the peer.
        peer: Address,
        /// Reason of the first failed attempt.
        error: TransferError,
    },
    /// The directory cannot be watched, for example because it was moved. The node watches it again when it
    /// can. The peers keep their directories meanwhile.
    Unwatched {
        /// Path and reason.
        error: SourceError,
    },
}

impl Watch {
    /// Fails if the source is not on disk, or if an option does not fit.
    pub(super) fn start(
        request: Request,
        source: Source,
        peers: Vec<Address>,
    ) -> Result<Self, TransferError> {
        let Some(path) = source.into_path().filter(|_| request.quorum.is_none() && !request.options.dry_run)
        else {
            let message = "only a directory can be watched, without a quorum or a dry run";
            return Err(TransferError::InvalidOptions(message));
        };
        let request = Request { is_tree: true, typed_path: Some(path.clone()), ..request };
        let (events, received) = mpsc::channel(EVENTS);
        let handle = request.node.parts.endpoint.executor().handle().clone();
        let mut task = JoinSet::new();
        task.spawn_on(keep_in_sync(request, path, peers, events), &handle);
        Ok(Self { events: received, _task: task })
    }

    /// Waits for the next event. Returns `None` after the node has shut down, or if the directory did not exist
    /// at the start. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        self.events.recv().await
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

async fn keep_in_sync(
    mut request: Request,
    path: PathBuf,
    peers: Vec<Address>,
    events: mpsc::Sender<WatchEvent>,
) {
    let unwatched = |error| {
        let error = SourceError::Unreadable { path: path.clone(), error: Arc::new(error) };
        // A full queue contains earlier news, and transfers report a missing directory too.
        let _ = events.try_send(WatchEvent::Unwatched { error });
    };
    let send = &mut request.options.send;
    if send.name.is_none() {
        send.name = path.file_name().map(octopii_transfer::encode_name);
    }
    let (executor, at) = (request.node.parts.endpoint.executor().clone(), path.clone());
    let found = executor.blocking(move || {
        let path = at.canonicalize()?;
        let device = path.metadata()?.dev();
        Ok::<_, io::Error>((path, device))
    });
    // Every transfer has to send the same directory, even if a link refers to another one later.
    let real_path = match found.await {
        Ok((path, device)) => {
            request.options.device = Some(device);
            path
        }
        Err(error) => return unwatched(error),
    };
    let exclude = request.options.exclude.clone();
    let dir = WatchedDir { path: real_path, exclude, executor };
    let unsent: Vec<Arc<Unsent>> = peers.iter().map(|_| Arc::default()).collect();
    let sending = async {
        // Changes during the first transfer are sent after it.
        join_all(unsent.iter().map(|unsent| unsent.changed())).await;
        unsent.iter().for_each(|unsent| drop(unsent.take()));
        let addresses = peers.iter().cloned().map(Ok).collect();
        let outcomes = Box::pin(request.clone().send(Source::from(&dir.path), addresses)).await;
        let followers = peers.iter().zip(&unsent).zip(outcomes).map(|((peer, unsent), outcome)| {
            let follower = Follower {
                request: request.clone(),
                peer: peer.clone(),
                dir: &dir,
                unsent,
                events: &events,
                remaining: ChangedDirs::default(),
                retry_at: Instant::now(),
                failures: 0,
                is_interrupted: false,
                takes_parts: true,
                reported: None,
            };
            follower.run(outcome)
        });
        join_all(followers).await;
    };
    tokio::select! {
        never = dir.watch(&unsent, unwatched) => match never {},
        () = sending => {}
    }
}

/// Sends changes to one peer.
struct Follower<'a> {
    request: Request,
    peer: Address,
    dir: &'a WatchedDir,
    unsent: &'a Unsent,
    events: &'a mpsc::Sender<WatchEvent>,
    /// Directories of failed transfers, and of transfers with failed entries. They are sent again at
    /// `retry_at`, apart from new changes.
    remaining: ChangedDirs,
    retry_at: Instant,
    /// Number of consecutive failures.
    failures: u32,
    /// Whether the last transfer of the whole directory has failed.
    is_interrupted: bool,
    /// Whether the peer supports transfers of changed directories only.
    takes_parts: bool,
    /// Failed entries and `in_step` of the latest event.
    reported: Option<(u64, bool)>,
}

impl Follower<'_> {
    /// Runs until the node shuts down or the application drops its [`Watch`]. `outcome` is that of the first
    /// transfer.
    async fn run(mut self, mut outcome: Result<Receipt, TransferError>) {
        let mut sent = ChangedDirs::all();
        loop {
            let event = match outcome {
                Err(TransferError::ShuttingDown) => return,
                Ok(receipt) => receipt.tree.and_then(|report| self.sent(&sent, report)),
                Err(error) => self.failed(&sent, error),
            };
            if let Some(event) = event
                && self.events.send(event).await.is_err()
            {
                return;
            }
            sent = self.next().await;
            let mut request = self.request.clone();
            request.options.changed = sent.clone();
            let sending = request.send(Source::from(&self.dir.path), vec![Ok(self.peer.clone())]);
            let mut outcomes = Box::pin(sending).await;
            outcome = outcomes.pop().unwrap_or(Err(TransferError::ShuttingDown));
        }
    }

    /// Waits until something is to be sent, and returns it.
    async fn next(&mut self) -> ChangedDirs {
        let is_connected = !self.is_interrupted;
        let mut due = tokio::select! {
            biased;
            () = sleep_until(self.retry_at), if !self.remaining.is_empty() => std::mem::take(&mut self.remaining),
            // A restarted peer can have another directory.
            () = self.disconnected(), if is_connected => ChangedDirs::all(),
            () = self.unsent.settled(), if is_connected => self.unsent.take(),
        };
        if due.is_all() || !self.takes_parts {
            // Merged, because the sets also name replaced files.
            for dirs in [ChangedDirs::all(), std::mem::take(&mut self.remaining), self.unsent.take()] {
                due.merge(&dirs);
            }
        }
        due
    }

    async fn disconnected(&self) {
        match self.request.node.parts.endpoint.cached_connection(&self.peer) {
            Some(connection) => connection.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Records a transfer. Returns an event if it has changed anything.
    fn sent(&mut self, sent: &ChangedDirs, report: Box<TreeReport>) -> Option<WatchEvent> {
        self.is_interrupted = false;
        if report.failed > report.omitted {
            self.retry(sent, ENTRY_BACKOFF);
        } else if self.remaining.is_empty() {
            self.failures = 0;
        }
        let in_step = self.remaining.is_empty() && self.unsent.is_empty();
        let state = Some((report.failed, in_step));
        let is_news = report.stored + report.removed > 0 || self.reported != state;
        self.reported = state;
        is_news.then(|| WatchEvent::Sent { peer: self.peer.clone(), report, in_step })
    }

    /// Records a failed transfer. Returns an event if it is the first one.
    fn failed(&mut self, sent: &ChangedDirs, error: TransferError) -> Option<WatchEvent> {
        if !sent.is_all() {
            // The peer lacks a directory, or runs an older version. It can receive the whole directory.
            if let TransferError::PeerFailed { refusal, .. } = &error {
                self.takes_parts &= refusal.code != FailureCode::Protocol;
            }
            self.remaining.merge(sent);
            self.remaining.merge(&ChangedDirs::all());
            self.retry_at = Instant::now();
            return None;
        }
        self.retry(sent, PEER_BACKOFF);
        let is_first = !std::mem::replace(&mut self.is_interrupted, true);
        self.reported = None;
        is_first.then(|| WatchEvent::Interrupted { peer: self.peer.clone(), error })
    }

    fn retry(&mut self, sent: &ChangedDirs, backoff: Backoff) {
        self.failures += 1;
        let at = Instant::now() + backoff.jittered(self.failures);
        // Later failures do not postpone this attempt.
        self.retry_at = if self.remaining.is_empty() { at } else { at.min(self.retry_at) };
        self.remaining.merge(sent);
    }
}
