//! Execution of a fetch: its peers, retries and calls.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use octopii_rpc::{Code, Responses, Status};
use octopii_transfer::{Digest, SendOptions, TransferError};
use octopii_transport::{Address, Backoff, Executor};
use serde::de::DeserializeOwned;

use super::error::FetchError;
use super::request::{Fetch, Fetched};
use crate::sharing::{
    ArrivalState, Arrived, FETCH, FetchPhase, FetchProgress, FetchRequest, History, PULL, PullEvent,
    PullRequest, Requested, Summary,
};

/// Maximum duration of one call: the latest deadline that a call can have, 49 days.
pub(super) const LONGEST: Duration = Duration::from_millis(u32::MAX as u64);

/// Maximum time without a response of the peer. It responds at least once a second.
const SILENCE: Duration = Duration::from_secs(30);

/// Maximum time for an accepted transfer to end after the peer has ended the call.
const ENDING: Duration = Duration::from_secs(30);

/// Pauses between retries without progress.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Responses of the peer in one attempt.
#[derive(Debug, Default)]
struct Reports {
    latest: FetchProgress,
    /// Highest number of verified bytes.
    verified: u64,
    summary: Option<Summary>,
    /// Size and digest of a file in a dry run.
    would_send: Option<(u64, Digest)>,
}

impl IntoFuture for Fetch {
    type Output = Result<Fetched, FetchError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.run().await })
    }
}

impl Fetch {
    /// Fails if patterns or list are invalid.
    pub(super) fn check(&self) -> Result<(), TransferError> {
        self.to.terms.exclude.check()?;
        if self.to.options.delete {
            self.to.terms.exclude.protected()?;
        }
        match self.to.options.selected.as_ref().is_none_or(|selected| selected.fits()) {
            true => Ok(()),
            false => {
                Err(TransferError::InvalidOptions("the list of paths is too long for a fetch: split it"))
            }
        }
    }

    pub(super) async fn run(&self) -> Result<Fetched, FetchError> {
        self.check()?;
        match self.timeout {
            None => self.ask_all().await,
            Some(limit) => {
                let outcome = self.node.executor().timeout(limit, self.ask_all()).await;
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
        let history = Arc::default();
        let (mut best, mut failures, mut was_reached) = (0, 0, false);
        loop {
            let mut reports = Reports::default();
            let error = match self.attempt(address, &history, &mut reports).await {
                Ok(fetched) => return Ok(fetched),
                Err(error) => error,
            };
            was_reached |= !matches!(error, FetchError::Connect(_));
            if reports.verified > best {
                (best, failures) = (reports.verified, 0);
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

    async fn attempt(
        &self,
        address: &Address,
        history: &Arc<History>,
        reports: &mut Reports,
    ) -> Result<Fetched, FetchError> {
        let (parts, executor) = (&self.node.parts, self.node.executor());
        let started = executor.now();
        let connection = parts.endpoint.connect(address).await?;
        let peer = address.ip().unwrap_or_else(|| connection.remote_addr());
        let digest = match &self.content {
            Requested::Path(_) => None,
            Requested::Digest(digest) => Some(Digest(*digest)),
        };
        let mut expectation =
            parts.arrivals.expect(connection.peer().node_id, self.to.clone(), Arc::clone(history), digest);
        let fetch = FetchRequest {
            transfer: expectation.id.0.to_le_bytes(),
            content: self.content.clone(),
            compress: self.compress,
            rate_limit: self.rate_limit,
        };
        let ended = self.call(peer, PullRequest { fetch, options: self.to.options.clone() }, reports).await;
        if let Some((bytes, digest)) = reports.would_send.filter(|_| self.to.options.dry_run) {
            let (arrivals, to) = (parts.arrivals.clone(), self.to.clone());
            let compared = executor.blocking(move || arrivals.compare(&to, bytes, digest)).await;
            let (path, is_equal) = compared.map_err(FetchError::of_refusal)?;
            let (resumed, duration) = (if is_equal { bytes } else { 0 }, started.elapsed());
            return Ok(Fetched { path, peer, digest, bytes, resumed, duration, tree: None });
        }
        if let Some(pipe) = &self.to.pipe {
            // The transfer ends only after its writer has taken the received blocks.
            pipe.released().await;
        }
        if reports.latest.phase != FetchPhase::Preparing {
            // The content may be complete, although the end of the call was lost.
            let has_ended = |state: &ArrivalState| !matches!(state, ArrivalState::Awaited);
            let _ = executor.timeout(ENDING, expectation.state.wait_for(has_ended)).await;
        }
        let state = expectation.state.borrow().clone();
        let Arrived { path, digest, bytes, mut tree } = match state {
            ArrivalState::Stored(arrived) => arrived,
            // These errors only show that the peer has stopped sending. Its status contains the reason.
            ArrivalState::Failed(error) if !is_end_of_sender(&error) => return Err(error.into()),
            _ => {
                ended?;
                return Err(TransferError::Protocol("the peer reports success, but has sent nothing").into());
            }
        };
        if let Some(report) = &mut tree {
            Summary::complete(reports.summary.take(), report);
        }
        let resumed = reports.latest.resumed;
        Ok(Fetched { path, peer, digest, bytes, resumed, duration: started.elapsed(), tree })
    }

    /// Asks the peer to send the content, and reads its responses to the end.
    async fn call(
        &self,
        peer: SocketAddr,
        mut request: PullRequest,
        reports: &mut Reports,
    ) -> Result<(), FetchError> {
        let rpc = &self.node.parts.rpc;
        let events = rpc.server_stream(peer, PULL, &request, LONGEST).await;
        let ended = match self.read(peer, events, |event| event, reports).await {
            Err(status) if status.code == Code::Unimplemented => {
                if let Some(option) = request.options.first_set() {
                    return Err(FetchError::unsupported(peer, option));
                }
                // Version 0.1.0 knows only fixed levels.
                request.fetch.compress.take_if(|level| *level == SendOptions::COMPRESS_AUTO);
                let progress = rpc.server_stream(peer, FETCH, &request.fetch, LONGEST).await;
                self.read(peer, progress, PullEvent::Progress, reports).await
            }
            ended => ended,
        };
        ended.map_err(|status| FetchError::of_call(peer, status))
    }

    async fn read<T: DeserializeOwned + Send + 'static>(
        &self,
        peer: SocketAddr,
        responses: Result<Responses<T>, Status>,
        to_event: fn(T) -> PullEvent,
        reports: &mut Reports,
    ) -> Result<(), Status> {
        let mut responses = responses?;
        while let Some(response) = next_response(self.node.executor(), &mut responses).await? {
            match to_event(response) {
                PullEvent::Sent(summary) => reports.summary = Some(summary),
                PullEvent::WouldSend(size, digest) => reports.would_send = Some((size, Digest(digest))),
                PullEvent::Progress(progress) => {
                    (reports.latest, reports.verified) = (progress, reports.verified.max(progress.verified));
                    if let Some(callback) = &self.progress {
                        callback(progress.of_peer(peer));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Returns the next response, or `None` at the end. Fails if the peer is silent. Cancel-safe.
pub(super) async fn next_response<T: DeserializeOwned + Send + 'static>(
    executor: &Executor,
    responses: &mut Responses<T>,
) -> Result<Option<T>, Status> {
    let silent = || Status::new(Code::Unknown, format!("no report for {SILENCE:?}"));
    executor.timeout(SILENCE, responses.next()).await.ok_or_else(silent)?.transpose()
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
