//! Keeps a local directory in sync with a shared one.
//!
//! One long call reports the changed directories, and an ordinary fetch gets them. After any error, a new call
//! reports all directories as changed. Neither side stores a state.

use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt;
use octopii_rpc::{Code, Responses, Status};
use octopii_transfer::{Existing, TransferError};
use octopii_transport::{Address, Backoff};
use octopii_vfs::ChangedDirs;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::error::FetchError;
use super::request::{Fetch, Fetched};
use super::run::{BACKOFF, LONGEST, next_response};
use crate::sharing::{Changes, Requested, WATCH, WatchRequest};

/// Maximum number of events that the application has not read. Fetches wait for it.
const EVENTS: usize = 64;
/// Pauses between attempts to fetch an entry that fails, for example an unreadable file.
const ENTRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(600));

/// Keeps a local directory in sync with a shared one, until it is dropped. Returned by [`Fetch::watch`].
///
/// Read the events: fetches stop while 64 of them wait.
pub struct FetchWatch {
    events: mpsc::Receiver<Result<FetchEvent, FetchError>>,
    /// Ends with this handle.
    _task: JoinSet<()>,
}

/// News of a [`FetchWatch`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum FetchEvent {
    /// Changes have arrived.
    #[non_exhaustive]
    Fetched {
        /// Outcome of the fetch. Later fetches count only entries of changed directories.
        fetched: Fetched,
        /// Whether this node has all changes that the peer has reported. If not, further fetches follow.
        in_sync: bool,
    },
    /// The peer cannot be reached, or a fetch has failed. Further attempts follow until one succeeds. They cause
    /// no further event of this kind.
    #[non_exhaustive]
    Interrupted {
        /// Reason of the first failed attempt.
        error: FetchError,
    },
}

impl Fetch {
    /// Fetches the directory, and then every change in it until the [`FetchWatch`] is dropped. If the peer is
    /// away, the node tries until it is back. Time limit and `max_delete` apply to each fetch.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::transfer::FetchError> {
    /// let mut watch = node.fetch("web1:4700", "logs", "copies/").delete().watch()?;
    /// while let Some(event) = watch.next().await {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(self) -> Result<FetchWatch, FetchError> {
        self.check()?;
        let (path, address) = match (&self.content, &self.peers[..]) {
            (Requested::Path(path), [peer]) if self.to.pipe.is_none() && !self.to.options.dry_run => {
                (path.clone(), peer.clone()?)
            }
            _ => {
                let message = "only a directory can be watched, without a digest, a pipe or a dry run";
                return Err(TransferError::InvalidOptions(message).into());
            }
        };
        let request = WatchRequest { path, exclude: self.to.options.exclude.clone() };
        let (events, received) = mpsc::channel(EVENTS);
        let handle = self.node.executor().handle().clone();
        // The mirror retries on its own, and reports each interruption.
        let fetch = self.retries(0);
        let mirror = Mirror {
            fetch,
            address,
            request,
            events,
            has_copy: false,
            unfetched: ChangedDirs::default(),
            failures: 0,
            reported: None,
        };
        let mut task = JoinSet::new();
        task.spawn_on(mirror.run(), &handle);
        Ok(FetchWatch { events: received, _task: task })
    }
}

impl FetchWatch {
    /// Waits for the next event. Cancel-safe.
    ///
    /// An error ends the watch: the first fetch has failed, and another attempt would not help. Returns `None`
    /// after it, and after the node has shut down.
    pub async fn next(&mut self) -> Option<Result<FetchEvent, FetchError>> {
        self.events.recv().await
    }
}

impl fmt::Debug for FetchWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FetchWatch").finish_non_exhaustive()
    }
}

/// The task of a [`FetchWatch`]. A failed send of an event means that the task is being aborted.
struct Mirror {
    fetch: Fetch,
    address: Address,
    request: WatchRequest,
    events: mpsc::Sender<Result<FetchEvent, FetchError>>,
    /// Whether a fetch has succeeded.
    has_copy: bool,
    /// Changes of a failed fetch. Only they name files that were replaced without a new size or time.
    unfetched: ChangedDirs,
    /// Number of consecutive failures to fetch the whole directory.
    failures: u32,
    /// Failed entries and `in_sync` of the latest event.
    reported: Option<(u64, bool)>,
}

impl Mirror {
    async fn run(mut self) {
        loop {
            let Err(error) = self.follow().await;
            if self.fetch.node.parts.transfer.is_closed() {
                return;
            }
            let can_pass = match &error {
                FetchError::Connect(e) => TransferError::Connect(e.clone()).is_retryable(),
                error => error.is_interruption(),
            };
            if !self.has_copy && !can_pass {
                let _ = self.events.send(Err(error)).await;
                return;
            }
            if self.failures == 0 {
                let _ = self.events.send(Ok(FetchEvent::Interrupted { error })).await;
            }
            (self.failures, self.reported) = (self.failures.saturating_add(1), None);
            sleep(BACKOFF.jittered(self.failures)).await;
        }
    }

    /// Fetches the changes that one call reports.
    async fn follow(&mut self) -> Result<Infallible, FetchError> {
        let node = self.fetch.node.clone();
        let connection = node.parts.endpoint.connect(&self.address).await?;
        let peer = self.address.ip().unwrap_or_else(|| connection.remote_addr());
        let reports = node.parts.rpc.server_stream(peer, WATCH, &self.request, LONGEST).await;
        let mut reports: Responses<Changes> = reports.map_err(|status| call_error(peer, status))?;
        // `failed` has the directories with failed entries. They are fetched again at `retry_at`.
        let (mut changed, mut failed) = (ChangedDirs::default(), ChangedDirs::default());
        let (mut retry_at, mut retries) = (Instant::now(), 0_u32);
        loop {
            while changed.is_empty() {
                changed.merge(&tokio::select! {
                    () = sleep_until(retry_at), if !failed.is_empty() => std::mem::take(&mut failed),
                    report = next_response(node.executor(), &mut reports) => to_dirs(peer, report)?,
                });
            }
            if changed.is_all() {
                changed.merge(&std::mem::take(&mut failed));
            }
            self.unfetched.merge(&std::mem::take(&mut changed));
            let Some(fetched) = self.fetch().await? else {
                changed = ChangedDirs::all();
                continue;
            };
            let fetching = std::mem::take(&mut self.unfetched);
            if fetched.tree.as_ref().is_some_and(|report| report.failed > report.omitted) {
                if failed.is_empty() {
                    retries = retries.saturating_add(1);
                    retry_at = Instant::now() + ENTRY_BACKOFF.jittered(retries);
                }
                failed.merge(&fetching);
            } else if failed.is_empty() {
                retries = 0;
            }
            while let Some(report) = reports.next().now_or_never() {
                changed.merge(&to_dirs(peer, report.transpose())?);
            }
            self.report(fetched, changed.is_empty() && failed.is_empty()).await;
        }
    }

    /// Fetches the unfetched directories. Returns `None` if only a fetch of all of them can succeed, for example because
    /// a local one is missing.
    async fn fetch(&mut self) -> Result<Option<Fetched>, FetchError> {
        let dirs = &self.unfetched;
        self.fetch.to.options.changed = Some(Changes::of(dirs));
        let fetched = match Box::pin(self.fetch.run()).await {
            Err(error) if !dirs.is_all() && !error.is_interruption() => return Ok(None),
            fetched => fetched?,
        };
        (self.has_copy, self.failures) = (true, 0);
        // These policies would refuse the copy that this watch has made.
        if matches!(self.fetch.to.existing, Existing::Skip | Existing::Refuse) {
            self.fetch.to.existing = Existing::KeepBoth;
        }
        Ok(Some(fetched))
    }

    /// Reports a fetch if it has changed anything.
    async fn report(&mut self, fetched: Fetched, in_sync: bool) {
        let (changes, failed) = fetched.tree.as_ref().map_or((1, 0), |r| (r.stored + r.removed, r.failed));
        let before = self.reported.replace((failed, in_sync));
        if changes > 0 || before != self.reported {
            let _ = self.events.send(Ok(FetchEvent::Fetched { fetched, in_sync })).await;
        }
    }
}

fn to_dirs(peer: SocketAddr, report: Result<Option<Changes>, Status>) -> Result<ChangedDirs, FetchError> {
    let ended = || Status::new(Code::Unavailable, "it no longer reports changes");
    report.and_then(|changes| changes.ok_or_else(ended)?.to_dirs()).map_err(|status| call_error(peer, status))
}

fn call_error(peer: SocketAddr, status: Status) -> FetchError {
    match status.code {
        Code::Unimplemented => FetchError::unsupported(peer, "watch"),
        _ => FetchError::of_call(peer, status),
    }
}
