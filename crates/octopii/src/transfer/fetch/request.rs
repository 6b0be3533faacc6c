//! Fetching from peers.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use octopii_rpc::Status;
use octopii_transfer::{Digest, Existing, Progress, ProgressFn, TransferError, TreeReport};
use octopii_transport::{Address, Backoff, ConnectError};

use super::error::FetchError;
use crate::OctopiiNode;
use crate::sharing::{
    ArrivalState, Arrived, FETCH, FetchPhase, FetchProgress, FetchRequest, Requested, Target,
};

/// Maximum duration of one attempt: the latest deadline that a call can have, 49 days.
const LONGEST: Duration = Duration::from_millis(u32::MAX as u64);

/// Maximum time without a report of the peer. It reports five times a second.
const SILENCE: Duration = Duration::from_secs(30);

/// Maximum time for an accepted transfer to end after the peer has ended the call.
const ENDING: Duration = Duration::from_secs(30);

/// Pauses between retries without progress.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A fetch of shared content. It starts when it is awaited.
///
/// After `Ok`, the content is verified with SHA-256 and durable. An interrupted fetch continues when it is
/// repeated, after a lost connection or a restart of either node. Dropping the future cancels the fetch.
#[must_use = "a fetch starts when it is awaited"]
pub struct Fetch {
    node: OctopiiNode,
    /// Peers in the order in which they are asked.
    peers: Vec<Result<Address, ConnectError>>,
    content: Requested,
    destination: PathBuf,
    existing: Existing,
    progress: Option<ProgressFn>,
    timeout: Option<Duration>,
    retries: u32,
    compress: Option<i32>,
    rate_limit: Option<u64>,
}

/// Fetched content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// Path of the file or directory. It has a number if the name existed.
    pub path: PathBuf,
    /// Address of the peer that has sent the content, or its last part.
    pub peer: SocketAddr,
    /// SHA-256 of the file, computed by this node. For a directory, the SHA-256 of its manifest.
    pub digest: Digest,
    /// Size of the file in bytes. For a directory, the total size of the files that were transferred.
    pub bytes: u64,
    /// Bytes of the file that this node had from earlier attempts.
    pub resumed: u64,
    /// Duration of the last attempt.
    pub duration: Duration,
    /// Counts and failed entries of a directory. `None` for a file.
    pub tree: Option<Box<TreeReport>>,
}

impl Fetch {
    pub(crate) fn new(
        node: OctopiiNode,
        peers: Vec<Result<Address, ConnectError>>,
        content: Requested,
        destination: PathBuf,
    ) -> Self {
        Self {
            node,
            peers,
            content,
            destination,
            existing: Existing::default(),
            progress: None,
            timeout: None,
            retries: 0,
            compress: None,
            rate_limit: None,
        }
    }

    /// Treatment of an existing file or directory with the name of the new one. Default: keeps both. In any case,
    /// a file that this node already has under the name is not sent.
    pub fn existing(mut self, existing: Existing) -> Self {
        self.existing = existing;
        self
    }

    /// Callback for the progress, as the peer reports it. It runs on the task that awaits the fetch.
    pub fn on_progress(mut self, callback: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.progress = Some(Arc::new(callback));
        self
    }

    /// Time limit of the whole fetch. Default: none. A fetch from an unresponsive peer fails after 30 s.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Maximum number of consecutive retries at each peer after an interruption. New content resets the count.
    /// Default: 0.
    pub fn retries(mut self, retries: u32) -> Self {
        self.retries = retries;
        self
    }

    /// Level of zstd compression, from 1 (fastest) to 19, or `None`. Default: no compression.
    pub fn compress(mut self, level: impl Into<Option<i32>>) -> Self {
        self.compress = level.into();
        self
    }

    /// Maximum rate in bytes per second, as sent. 0 is no limit, and the default.
    pub fn rate_limit(mut self, bytes_per_second: u64) -> Self {
        self.rate_limit = Some(bytes_per_second).filter(|rate| *rate > 0);
        self
    }

    async fn run(self) -> Result<Fetched, FetchError> {
        let (limit, executor) = (self.timeout, self.node.executor().clone());
        match limit {
            None => self.ask_all().await,
            Some(limit) => {
                let outcome = executor.timeout(limit, self.ask_all()).await;
                outcome.unwrap_or(Err(FetchError::Timeout(limit)))
            }
        }
    }

    /// Asks the peers in order, until one of them has sent the content.
    async fn ask_all(&self) -> Result<Fetched, FetchError> {
        let mut errors = Vec::new();
        for peer in &self.peers {
            let (name, outcome) = match peer {
                Ok(address) => (address.to_string(), self.ask(address).await),
                Err(error) => ("invalid address".to_owned(), Err(error.clone().into())),
            };
            match outcome {
                Err(error) if self.peers.len() > 1 && !error.is_local() => {
                    tracing::info!(peer = %name, "another peer is asked: {error}");
                    errors.push((name, error));
                }
                outcome => return outcome,
            }
        }
        Err(FetchError::NoPeer(errors))
    }

    /// Fetches from one peer, with retries.
    async fn ask(&self, address: &Address) -> Result<Fetched, FetchError> {
        let verified = AtomicU64::new(0);
        let (mut best, mut failures, mut was_reached) = (0, 0, false);
        loop {
            let error = match self.attempt(address, &verified).await {
                Ok(fetched) => return Ok(fetched),
                Err(error) => error,
            };
            was_reached |= !matches!(error, FetchError::Connect(_));
            let now = verified.load(Ordering::Relaxed);
            if now > best {
                (best, failures) = (now, 0);
            }
            // If the peer was never reached, report that at once.
            if failures >= self.retries || !was_reached || !error.is_interruption() {
                return Err(error);
            }
            tracing::info!(peer = %address, "the fetch is tried again: {error}");
            failures += 1;
            self.node.executor().sleep(BACKOFF.pause(failures)).await;
        }
    }

    async fn attempt(&self, address: &Address, verified: &AtomicU64) -> Result<Fetched, FetchError> {
        let (parts, executor) = (&self.node.parts, self.node.executor());
        let started = executor.now();
        let connection = parts.endpoint.connect(address).await?;
        let peer = address.ip().unwrap_or_else(|| connection.remote_addr());
        let (name, digest) = match &self.content {
            Requested::Path(path) => (last_name(path), None),
            Requested::Digest(digest) => (Digest(*digest).to_string(), Some(Digest(*digest))),
        };
        let to = Target { path: self.destination.clone(), name, existing: self.existing };
        let mut expectation = parts.arrivals.expect(connection.peer().node_id, to, digest);
        let request = FetchRequest {
            transfer: expectation.id.0.to_le_bytes(),
            content: self.content.clone(),
            compress: self.compress,
            rate_limit: self.rate_limit,
        };
        let (mut resumed, mut is_sending) = (0, false);
        let ended = async {
            let mut reports =
                parts.rpc.server_stream::<_, FetchProgress>(peer, FETCH, &request, LONGEST).await?;
            loop {
                match executor.timeout(SILENCE, reports.next()).await {
                    Some(None) => return Ok(()),
                    Some(Some(report)) => {
                        let report = report?;
                        (resumed, is_sending) = (report.resumed, report.phase != FetchPhase::Preparing);
                        verified.fetch_max(report.verified, Ordering::Relaxed);
                        if let Some(callback) = &self.progress {
                            callback(report.of_peer(peer));
                        }
                    }
                    None => {
                        let message = format!("no report for {SILENCE:?}");
                        return Err(Status::new(octopii_rpc::Code::Unknown, message));
                    }
                }
            }
        };
        let ended = ended.await;
        if is_sending {
            // The content may be complete, although the end of the call was lost.
            let has_ended = |state: &ArrivalState| !matches!(state, ArrivalState::Awaited);
            let _ = executor.timeout(ENDING, expectation.state.wait_for(has_ended)).await;
        }
        let state = expectation.state.borrow().clone();
        let Arrived { path, digest, bytes, tree } = match state {
            ArrivalState::Stored(arrived) => arrived,
            // These errors only show that the peer has stopped sending. Its status contains the reason.
            ArrivalState::Failed(error) if !is_end_of_sender(&error) => return Err(error.into()),
            _ => {
                return Err(match ended {
                    Err(status) => FetchError::of_call(peer, status),
                    Ok(()) => {
                        TransferError::Protocol("the peer reports success, but has sent nothing").into()
                    }
                });
            }
        };
        Ok(Fetched { path, peer, digest, bytes, resumed, duration: started.elapsed(), tree })
    }
}

fn is_end_of_sender(error: &TransferError) -> bool {
    matches!(
        error,
        TransferError::Lost(_)
            | TransferError::Cancelled
            | TransferError::Superseded
            | TransferError::Stalled { .. }
    )
}

/// Returns the last name in a path of shared files.
fn last_name(path: &str) -> String {
    let name = Path::new(path).file_name().map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|| "fetched".to_owned())
}

impl fmt::Debug for Fetch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetch")
            .field("peers", &self.peers)
            .field("content", &self.content)
            .field("destination", &self.destination)
            .finish_non_exhaustive()
    }
}

impl IntoFuture for Fetch {
    type Output = Result<Fetched, FetchError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
