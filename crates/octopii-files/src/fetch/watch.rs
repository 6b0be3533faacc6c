//! Keeps a local directory in sync with a shared one.
//!
//! One long call reports the changed directories, and an ordinary fetch gets them. After any error,
//! a new call reports all directories as changed.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt;
use octopii_rpc::{Code, Responses, Status};
use octopii_transfer::internal::{Retry, StoredFiles};
use octopii_transfer::{Existing, TransferError, TreeReport};
use octopii_transport::Address;
use octopii_transport::internal::Backoff;
use octopii_vfs::internal::ChangedDirs;

use super::error::FetchError;
use super::message::Requested;
use super::pull::{Changes, WATCH, WatchRequest};
use super::request::{Fetch, Fetched};
use super::run::{LONGEST, next_response};
use super::sync::{SyncDirection, SyncEvents, SyncFailure, keep_in_sync};

/// Keeps a local directory in sync with a shared one, until it is dropped. Returned by
/// [`Fetch::watch`].
///
/// Keep reading the events: fetching pauses while 64 events are unread.
#[derive(Debug)]
pub struct FetchWatch(SyncEvents<Result<FetchEvent, FetchError>>);

/// An event of a [`FetchWatch`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum FetchEvent {
    /// Changes have arrived.
    #[non_exhaustive]
    Fetched {
        /// Outcome of the fetch. Later fetches count only entries of changed directories.
        fetched: Fetched,
        /// Whether this node has all changes, according to a report that the peer sent after the
        /// fetch. If not, further fetches follow.
        in_sync: bool,
    },
    /// The peer cannot be reached, or a fetch has failed. The node retries until it succeeds, and
    /// does not repeat this event for the retries.
    #[non_exhaustive]
    Interrupted {
        /// Reason of the first failed attempt.
        error: FetchError,
    },
}

impl Fetch {
    /// Fetches the directory, and then every change in it until the [`FetchWatch`] is dropped. If
    /// the peer is unreachable, the node retries until the peer is back. The time limit and
    /// `max_delete` apply to each fetch.
    ///
    /// ```no_run
    /// # async fn example(node: octopii_files::internal::FileNode) -> Result<(), octopii_files::internal::FetchError> {
    /// let mut watch = node.fetch("web1:4700", "logs", "copies/").delete().watch()?;
    /// while let Some(event) = watch.next().await {
    ///     println!("{:?}", event?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(mut self) -> Result<FetchWatch, FetchError> {
        self.check()?;
        let (path, address) = match (&self.content, &self.peers[..]) {
            (Requested::Path(path), [peer]) if self.to.pipe.is_none() && !self.plan.dry_run() => {
                (path.clone(), peer.clone()?)
            }
            _ => {
                let message = "a watch needs the path of a directory on a single peer. Pipes and \
                    dry runs are not supported";
                return Err(TransferError::InvalidOptions(message).into());
            }
        };
        let request = WatchRequest { path, exclude: self.plan.exclude().as_text().to_owned() };
        // The watch retries on its own, and reports each interruption.
        self.plan.set_retries(0);
        if matches!(self.plan.existing(), Existing::Skip | Existing::Refuse) {
            self.to.stored_files = Some(Arc::new(StoredFiles::new(self.plan.existing())));
        }
        let executor = self.executor().clone();
        let pull = PullSync {
            fetch: self,
            address,
            request,
            call: None,
            reported: Ok(ChangedDirs::default()),
            has_copy: false,
        };
        Ok(FetchWatch(SyncEvents::spawn(&executor, |events| Box::pin(keep_in_sync(pull, events)))))
    }
}

impl FetchWatch {
    /// Waits for the next event. Cancel-safe.
    ///
    /// An error stops the watch: the first fetch has failed, and another attempt would not help.
    /// Returns `None` after such an error, and after the node has shut down.
    pub async fn next(&mut self) -> Option<Result<FetchEvent, FetchError>> {
        self.0.queue.recv().await
    }
}

/// Fetches the changes that the peer reports.
struct PullSync {
    fetch: Fetch,
    address: Address,
    request: WatchRequest,
    /// The call that reports changes, with the address of the peer.
    call: Option<(SocketAddr, Responses<Changes>)>,
    /// Changes that the call has reported and nobody has taken, or the error that has ended it.
    reported: Result<ChangedDirs, FetchError>,
    /// Whether a fetch has succeeded.
    has_copy: bool,
}

impl SyncDirection for PullSync {
    type Event = Result<FetchEvent, FetchError>;
    type Done = Fetched;
    const BACKOFF: Backoff = Retry::BACKOFF;

    async fn transfer(
        &mut self,
        due: &mut ChangedDirs,
    ) -> Result<Fetched, SyncFailure<Self::Event>> {
        let error = match self.fetch(due).await {
            Ok(fetched) => {
                self.has_copy = true;
                // The user's policy would refuse the whole copy that this watch has made. It now
                // applies to each file.
                if self.fetch.to.stored_files.is_some() {
                    self.fetch.plan.set_existing(Existing::KeepBoth);
                }
                // Reports so far can be older than a change. The next one is as new as a report can
                // be.
                if !self.has_changes()
                    && let Some((_, call)) = &mut self.call
                {
                    let report = next_response(self.fetch.executor(), call).await;
                    self.add(report);
                }
                return Ok(fetched);
            }
            Err(error) if !due.is_all() && self.reported.is_ok() && !error.is_interruption() => {
                return Err(SyncFailure::NeedsAll);
            }
            Err(error) => error,
        };
        self.call = None;
        self.reported = Ok(ChangedDirs::default());
        let can_pass = match &error {
            FetchError::Connect(e) => TransferError::Connect(e.clone()).is_retryable(),
            error => error.is_interruption(),
        };
        Err(match self.has_copy || can_pass {
            _ if self.fetch.node.transfer.is_closed() => SyncFailure::Final(None),
            true => SyncFailure::Interrupted(Ok(FetchEvent::Interrupted { error })),
            false => SyncFailure::Final(Some(Err(error))),
        })
    }

    /// After an error of the call, everything counts as changed. The next transfer fails with that
    /// error.
    async fn changes(&mut self) -> ChangedDirs {
        while let (Ok(true), Some((_, call))) =
            (self.reported.as_ref().map(ChangedDirs::is_empty), &mut self.call)
        {
            let report = next_response(self.fetch.executor(), call).await;
            self.add(report);
        }
        self.reported.as_mut().map_or_else(|_| ChangedDirs::all(), std::mem::take)
    }

    fn has_changes(&mut self) -> bool {
        while self.reported.is_ok()
            && let Some(report) =
                self.call.as_mut().and_then(|(_, call)| call.next().now_or_never())
        {
            self.add(report.transpose());
        }
        !self.reported.as_ref().is_ok_and(ChangedDirs::is_empty)
    }

    fn report(fetched: &Fetched) -> Option<&TreeReport> {
        fetched.tree.as_deref()
    }

    fn event(&self, fetched: Fetched, in_sync: bool) -> Self::Event {
        Ok(FetchEvent::Fetched { fetched, in_sync })
    }
}

impl PullSync {
    async fn fetch(&mut self, due: &mut ChangedDirs) -> Result<Fetched, FetchError> {
        if self.call.is_none() {
            let (peer, _) = self.fetch.node.connect(&self.address).await?;
            let call = self.fetch.node.rpc.server_stream(peer, WATCH, &self.request, LONGEST).await;
            self.call = Some((peer, call.map_err(|status| FetchError::of_call(peer, status))?));
            // The first report shows that the peer watches the directory, so the fetch misses no
            // change.
            due.merge(&self.changes().await);
        }
        self.reported.as_ref().map_err(Clone::clone)?;
        self.fetch.plan.set_changed(Some(due.clone()));
        self.fetch.run().await
    }

    fn add(&mut self, report: Result<Option<Changes>, Status>) {
        let (Some((peer, _)), Ok(reported)) = (&self.call, &mut self.reported) else { return };
        let ended = || Status::new(Code::Unavailable, "the peer no longer reports changes");
        match report.and_then(|changes| changes.ok_or_else(ended)?.to_dirs()) {
            Ok(changed) => reported.merge(&changed),
            Err(status) => self.reported = Err(FetchError::of_call(*peer, status)),
        }
    }
}
