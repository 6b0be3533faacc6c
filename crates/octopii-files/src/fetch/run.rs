//! Execution of a fetch: its peers, retries and calls.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use octopii_rpc::{Code, Responses, Status};
use octopii_transfer::Warning;
use octopii_transfer::{Digest, Existing, TransferError};
use octopii_transport::{Address, ConnectError, Executor};
use serde::de::DeserializeOwned;

use super::bundle::PULL_BUNDLE;
use super::caller::FetchTurn;
use super::claims::FetchClaim;
use super::error::FetchError;
use super::message::{FetchPhase, FetchProgress, Requested};
use super::peers::CandidatePeers;
use super::pull::{PULL, PULL_CHANGING, PullEvent, PullRequest, Selected};
use super::receiver::{FetchReceiveState, FetchedContent, PredictedFile, SharedFetchTotals};
use super::request::{Fetch, Fetched};
use super::summary::SenderReport;

/// Maximum duration of one call: the latest deadline that a call can have, 49 days.
pub(super) const LONGEST: Duration = Duration::from_millis(u32::MAX as u64);

/// Maximum time without a response of the peer. It responds at least once a second.
const SILENCE: Duration = Duration::from_secs(30);

/// Maximum time for an accepted transfer to end after the peer has ended the call.
const ENDING: Duration = Duration::from_secs(30);

/// Responses of the peer in one attempt.
#[derive(Debug, Default)]
struct FetchResponses {
    latest: FetchProgress,
    /// Highest number of verified bytes.
    verified: u64,
    summary: Option<SenderReport>,
    /// Size and digest of a file in a dry run.
    would_send: Option<(u64, Digest)>,
}

impl IntoFuture for Fetch {
    type Output = Result<Fetched, FetchError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let fetched = self.run().await?;
            if fetched.tree.as_ref().is_some_and(|tree| tree.has_errors()) {
                return Err(FetchError::Incomplete(Box::new(fetched)));
            }
            Ok(fetched)
        })
    }
}

impl Fetch {
    /// Fails if patterns or list are invalid.
    pub(super) fn check(&self) -> Result<(), TransferError> {
        self.plan.check_exclude()?;
        let fits = Selected::of(self.plan.exclude()).is_none_or(|selected| selected.fits());
        fits.then_some(()).ok_or(TransferError::InvalidOptions(
            "the list of paths is too long for a fetch: split the list over several fetches",
        ))
    }

    pub(super) async fn run(&self) -> Result<Fetched, FetchError> {
        self.check()?;
        let Some(limit) = self.plan.timeout() else { return self.in_turn().await };
        self.executor()
            .timeout(limit, self.in_turn())
            .await
            .unwrap_or(Err(FetchError::Timeout(limit)))
    }

    pub(super) fn executor(&self) -> &Executor {
        &self.node.executor
    }

    /// Waits for earlier fetches to the same destination, which can make a transfer needless.
    async fn in_turn(&self) -> Result<Fetched, FetchError> {
        if self.to.pipe.is_some() || self.to.bundle.is_some() || self.plan.dry_run() {
            return self.ask_all().await;
        }
        let receiver = self.node.receiver.clone();
        let to = self.to.clone();
        let plan = self.plan.clone();
        let path = self.executor().blocking(move || receiver.place(&to, &plan)).await.path();
        let destination = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        let _claim = self.node.claims().take(FetchClaim::Destination(destination)).await;

        // With these options, a peer would also correct the metadata of an equal file.
        if self.plan.archive() || self.plan.existing() == Existing::Replace {
            return match self.ask_all().await {
                Err(error) if !error.is_local() => self.find_here(path).await.ok_or(error),
                outcome => outcome,
            };
        }
        match self.find_here(path).await {
            Some(fetched) => Ok(fetched),
            None => self.ask_all().await,
        }
    }

    /// Returns the file at `path` if it has the requested digest.
    async fn find_here(&self, path: PathBuf) -> Option<Fetched> {
        let Requested::Digest(digest) = self.content else { return None };
        let digest = Digest(digest);
        let started = self.executor().now();
        let receiver = self.node.receiver.clone();
        let waiting = Arc::new(());
        let waiter = Arc::downgrade(&waiting);
        let hashing =
            move || Some((receiver.holds(&path, digest, &|| waiter.strong_count() > 0)?, path));
        let (bytes, path) = self.executor().blocking(hashing).await?;
        let peer = self.node.endpoint.local_addr();
        Some(Fetched {
            path,
            peer,
            digest,
            bytes,
            resumed: bytes,
            duration: started.elapsed(),
            tree: None,
        })
    }

    /// Asks one peer after the other, until one of them has sent the content.
    async fn ask_all(&self) -> Result<Fetched, FetchError> {
        let redials = if self.dials_once { 0 } else { self.plan.retries() };
        if let [only] = &self.peers[..] {
            let address = only.clone()?;
            self.node.dial(&address, redials).await?;
            let turn = self.node.take_turn(&address).await;
            return self.ask(&address, turn, None).await;
        }

        let mut peers = CandidatePeers::new(&self.node, &self.peers, redials);
        let mut errors = Vec::new();
        while let Some((name, reached)) = peers.next().await {
            let outcome = match reached {
                Ok(peer) => self.ask(peer.address, peer.turn, peers.patience()).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Err(error) if !error.is_local() => {
                    tracing::info!(peer = %name, "trying the next peer: {error}");
                    errors.push((name, error));
                }
                outcome => return outcome,
            }
        }
        Err(FetchError::NoPeer(errors))
    }

    /// Fetches from one peer, with retries. Each attempt has its own turn. A retry that gets none
    /// within `patience` counts as failed, like one that a busy server refuses.
    async fn ask(
        &self,
        address: &Address,
        mut turn: Result<FetchTurn, ConnectError>,
        patience: Option<Duration>,
    ) -> Result<Fetched, FetchError> {
        let history = Arc::default();
        let mut retry = self.node.transfer.retry(self.plan.retries());
        let mut best = 0;
        loop {
            let mut reports = FetchResponses::default();
            let error = match Box::pin(self.attempt(turn, &history, &mut reports)).await {
                Ok(fetched) => return Ok(fetched),
                Err(error) => error,
            };
            retry.record(!matches!(error, FetchError::Connect(_)), reports.verified > best);
            best = best.max(reports.verified);
            turn = loop {
                let Some(pause) = retry.pause(error.is_interruption()) else { return Err(error) };
                tracing::info!(peer = %address, "retrying the fetch: {error}");
                self.executor().sleep(pause).await;

                let waiting = self.node.take_turn(address);
                let Some(limit) = patience else { break waiting.await };
                if let Some(turn) = self.executor().timeout(limit, waiting).await {
                    break turn;
                }
            };
        }
    }

    async fn attempt(
        &self,
        turn: Result<FetchTurn, ConnectError>,
        history: &Arc<SharedFetchTotals>,
        reports: &mut FetchResponses,
    ) -> Result<Fetched, FetchError> {
        let executor = self.executor();
        let FetchTurn { peer, node_id, slot } = turn?;
        let started = executor.now();
        let digest = match &self.content {
            Requested::Path(_) => None,
            Requested::Digest(digest) => Some(Digest(*digest)),
        };
        let expected = self.node.receiver.expect(node_id, &self.to, &self.plan, history, digest);
        let _expected_at_syncs = self.node.transfer.expect_fetch(peer);
        let mut request = PullRequest::new(expected.id, self.content.clone(), &self.plan);
        let resuming = self.node.claims().try_take(match &self.content {
            Requested::Path(path) => FetchClaim::Shared(node_id, path.into()),
            Requested::Digest(digest) => FetchClaim::Digest(*digest),
        });
        request.options.no_resume |= resuming.is_none() && self.to.bundle.is_none();
        let ended = tokio::select! {
            biased;
            ended = self.call(peer, request.clone(), reports) => ended,
            never = expected.hold_until_stored(slot) => match never {},
        };
        if let Some((bytes, digest)) = reports.would_send
            && self.plan.dry_run()
        {
            let comparing = executor.blocking(move || (expected.compare(bytes, digest), expected));
            let (compared, expected) = comparing.await;
            let PredictedFile { path, existing, is_equal } =
                compared.map_err(FetchError::of_refusal)?;
            if is_equal && existing == Existing::Replace {
                // Only an offer has the metadata. This node refuses it in a dry run, so the call
                // fails.
                request.options.dry_run = false;
                match self.call(peer, request, &mut FetchResponses::default()).await {
                    Err(error) if error.is_interruption() => return Err(error),
                    _ => expected.report_corrected(peer, &path),
                }
            }
            let resumed = if is_equal { bytes } else { 0 };
            let duration = started.elapsed();
            return Ok(Fetched { path, peer, digest, bytes, resumed, duration, tree: None });
        }
        let mut state = expected.state();
        if let Some(pipe) = &self.to.pipe {
            // The transfer ends only after its writer has taken the received blocks.
            tokio::select! {
                biased;
                () = pipe.released() => {}
                () = self.node.endpoint.closed() => return Err(TransferError::ShuttingDown.into()),
            }
        }
        if reports.latest.phase != FetchPhase::Preparing {
            // The content may be complete, although the end of the call was lost.
            let has_ended =
                |state: &FetchReceiveState| !matches!(state, FetchReceiveState::Awaited);
            let _ = executor.timeout(ENDING, state.wait_for(has_ended)).await;
        }
        let state = state.borrow().clone();
        let FetchedContent { path, digest, bytes, mut tree } = match state {
            FetchReceiveState::Stored(arrived) => arrived,
            // These errors only show that the peer has stopped sending. Its status contains the
            // reason.
            FetchReceiveState::Failed(error) if !is_end_of_sender(&error) => {
                return Err(error.into());
            }
            _ => {
                ended?;
                return Err(TransferError::Protocol(
                    "the peer reports success, but has sent nothing",
                )
                .into());
            }
        };
        if self.plan.allow_changing()
            && reports.summary.as_ref().is_none_or(|it| it.may_lack_warnings)
        {
            tracing::warn!(target: "octopii::advice", "the sender's list of warnings is \
                 incomplete: even a file without a warning may have changed while it was read, so \
                 its copy can mix versions");
        }
        if let Some(report) = &mut tree {
            SenderReport::complete(reports.summary.take(), report, self.plan.links());
        } else if reports.summary.as_ref().is_some_and(SenderReport::is_mixed) {
            let warning = Warning::changed_while_read(path.clone());
            tracing::warn!(target: "octopii::advice", "{warning}");
        }
        let resumed = reports.latest.resumed;
        if resumed == bytes {
            expected.report_corrected(peer, &path);
        }
        Ok(Fetched { path, peer, digest, bytes, resumed, duration: started.elapsed(), tree })
    }

    /// Asks the peer to send the content, and reads its responses to the end.
    async fn call(
        &self,
        peer: SocketAddr,
        request: PullRequest,
        reports: &mut FetchResponses,
    ) -> Result<(), FetchError> {
        let rpc = &self.node.rpc;
        let method = if self.plan.allow_changing() { PULL_CHANGING } else { PULL };
        let events = match &self.to.bundle {
            Some(files) => {
                rpc.server_stream(peer, PULL_BUNDLE, &(request, &files.paths), LONGEST).await
            }
            None => rpc.server_stream(peer, method, &request, LONGEST).await,
        };
        self.read(peer, events, reports).await.map_err(|status| FetchError::of_call(peer, status))
    }

    async fn read(
        &self,
        peer: SocketAddr,
        responses: Result<Responses<PullEvent>, Status>,
        reports: &mut FetchResponses,
    ) -> Result<(), Status> {
        let mut responses = responses?;
        while let Some(response) = next_response(self.executor(), &mut responses).await? {
            match response {
                PullEvent::Sent(summary) => reports.summary = Some(summary.decode()),
                PullEvent::WouldSend(size, digest) => {
                    reports.would_send = Some((size, Digest(digest)));
                }
                PullEvent::Progress(progress) => {
                    reports.latest = progress;
                    reports.verified = reports.verified.max(progress.verified);
                    self.plan.report_progress(|| progress.of_peer(peer));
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
    let silent = || Status::new(Code::Unknown, format!("no progress report for {SILENCE:?}"));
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
