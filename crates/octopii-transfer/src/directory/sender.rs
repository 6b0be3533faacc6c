//! Sending a directory to one peer, with retries.

mod entry_errors;
pub(crate) mod followed_links;
pub(crate) mod group;
pub(crate) mod large_progress;
mod lookup;
pub(crate) mod pack;
mod session;
pub(crate) mod source_dir;
pub(crate) mod source_id;
mod versions;
pub(crate) mod view_error;
mod visited;
pub(crate) mod walk;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::group::GroupLink;
use self::large_progress::LargeFileProgress;
use self::session::pending::TreeSenderState;
use self::source_dir::SourceDir;
use self::source_id::SourceId;
use super::path::MAX_NAME;
use super::report::PreviousAttempts;
use crate::directory::report::ChangedWhileSent;
use crate::peer_address::PeerAddress;
use crate::plan::progress::ProgressMeter;
use crate::protocol::transfer_activity::TransferActivity;
use crate::sender::descriptor_wait::wait_for_descriptor;
use crate::sender::session::retry::{Retry, is_busy, within};
use crate::shared::SharedServiceState;
use crate::tracker::{TrackedTransfer, TransferDescription};
use crate::turn::{PeerTurns, SlotWait, patience};
use crate::{
    Digest, FailureCode, SourceError, TransferError, TransferId, TransferPlan, TreeReport,
};

/// The transfer of a directory to one peer. `session` makes one attempt.
struct TreeSender {
    shared: Arc<SharedServiceState>,
    addr: SocketAddr,
    turns: Arc<PeerTurns>,
    /// Set if other peers receive the same directory.
    group: Option<GroupLink>,
    /// All attempts have the same id. The receiver thus replaces an earlier attempt, even if it has
    /// not noticed its end.
    id: TransferId,
    source: Arc<SourceDir>,
    source_id: SourceId,
    plan: Arc<TransferPlan>,
    /// Maximum number of entries that the receiver can still remove.
    max_delete: Option<u64>,
    /// Whether this attempt lets the receiver remove nothing, because the source is empty.
    spares_copy: bool,
    /// Whether the receiver was ever reached.
    connected: AtomicBool,
    /// Bytes of all files with an outcome, as of the latest report.
    settled: AtomicU64,
    tracked: TrackedTransfer,
    mixed: Arc<ChangedWhileSent>,
    /// Signals changes of `state`.
    changed: Notify,
    // Each attempt begins with new values in the remaining fields.
    state: Mutex<TreeSenderState>,
    activity: Arc<TransferActivity>,
    large: Arc<LargeFileProgress>,
    meter: ProgressMeter,
}

/// Sends a directory to `peer`, and waits until all entries have an outcome. Runs on the executor
/// of the service. The wait for a busy receiver counts from `since`.
pub(crate) async fn send(
    shared: Arc<SharedServiceState>,
    peer: &PeerAddress,
    source: Arc<SourceDir>,
    plan: TransferPlan,
    group: Option<GroupLink>,
    since: Instant,
) -> Result<TreeReport, TransferError> {
    let started = plan.start_time();
    let plan = Arc::new(plan);
    if plan.name.as_ref().is_some_and(|name| name.is_empty() || name.len() > MAX_NAME) {
        return Err(TransferError::InvalidOptions(
            "the name of a directory must be 1 to 255 bytes long",
        ));
    }
    plan.check_exclude().and_then(|()| plan.check())?;
    let addr = shared.resolve(peer, &plan, started).await?;
    let service = Arc::clone(&shared);
    let dir = Arc::clone(&source);
    let named = Arc::clone(&plan);
    let identify = move || SourceId::new(&service, &*dir.root, &dir.path, &dir.typed, &named);
    let source_id = shared.executor.blocking(identify).await;
    let id = plan.id.unwrap_or_else(TransferId::random);
    let name = plan.name.as_deref().map(Path::new).or(source.name.as_deref().map(Path::new));
    let description =
        TransferDescription { is_incoming: false, peer: addr, purpose: &plan.purpose, name };
    let mut sender = TreeSender {
        tracked: shared.tracker.begin_directory(&description, id),
        turns: shared.turns_at(peer),
        shared,
        addr,
        group,
        id,
        source,
        source_id,
        plan: Arc::clone(&plan),
        max_delete: if plan.delete { plan.max_delete } else { None },
        spares_copy: false,
        connected: AtomicBool::new(false),
        settled: AtomicU64::new(0),
        changed: Notify::new(),
        mixed: Arc::default(),
        state: Mutex::new(TreeSenderState::new(&plan)),
        activity: Arc::default(),
        large: Arc::default(),
        meter: ProgressMeter::default(),
    };
    if plan.dry_run {
        sender.tracked.discard();
    }
    let result = Box::pin(within(&plan, started, sender.run_with_retries(started, since))).await;
    if let Ok(Err(error)) = &result {
        sender.turns.record_final(error, sender.plan.retries);
    }
    result.map_err(|after| TransferError::Timeout { after, bytes: sender.settled.into_inner() })?
}

impl TreeSender {
    /// Retries until all entries have an outcome, or until a retry is useless or not allowed. Each
    /// attempt finds the files of earlier attempts unchanged.
    async fn run_with_retries(
        &mut self,
        started: Instant,
        mut since: Instant,
    ) -> Result<TreeReport, TransferError> {
        let mut retry = Retry::for_peer(&self.shared, self.plan.retries);
        let mut earlier = PreviousAttempts::default();
        let dry_run = self.plan.dry_run;
        loop {
            let outcome = self.run_in_turn(since).await.inspect(|_| self.report_progress());
            let mut outcome_log =
                std::mem::replace(self.state.get_mut(), TreeSenderState::new(&self.plan))
                    .outcome_log;
            let error = match outcome {
                Ok((name, manifest)) => {
                    self.tracked.end(true);
                    outcome_log.warnings.extend(self.mixed.take_warnings());
                    return Ok(outcome_log.report(
                        self.id,
                        name,
                        manifest,
                        started.elapsed(),
                        earlier,
                    ));
                }
                Err(error) => error,
            };
            self.turns.record(&error);
            let has_changed = outcome_log.counts.stored + outcome_log.counts.removed > 0
                || self.large.has_advanced();
            let was_reached = *self.connected.get_mut() || self.turns.has_accepted();
            retry.record(was_reached, has_changed && !dry_run);
            let Some(pause) = retry.pause_after(&error) else { return Err(error) };
            tracing::info!(peer = %self.addr, "sending the directory again: {error}");
            // A busy receiver has not started the attempt, so it was not interrupted.
            if !is_busy(&error) {
                earlier.add(&outcome_log);
                if !dry_run {
                    self.max_delete =
                        self.max_delete.map(|most| most.saturating_sub(outcome_log.counts.removed));
                }
            }
            self.activity = Arc::default();
            self.large = Arc::default();
            self.meter = ProgressMeter::default();
            sleep(pause).await;
            since = Instant::now();
        }
    }

    /// Makes one attempt. It offers the directory until the receiver has a free slot.
    async fn run_in_turn(&mut self, since: Instant) -> Result<(PathBuf, Digest), TransferError> {
        let turns = Arc::clone(&self.turns);
        let slot = SlotWait {
            peer: &turns,
            patience: patience(&self.plan),
            since,
            retries: self.plan.retries,
        };
        loop {
            self.spares_copy = self.must_spare_copy().await;
            let executor = &self.shared.executor;
            let begin_walk = || {
                let source = Arc::clone(&self.source);
                let plan = Arc::clone(&self.plan);
                executor.blocking(move || Ok(source.walk(&plan)?))
            };
            let walk = wait_for_descriptor(executor, &self.plan, begin_walk).await?;
            let connection = self.shared.connect(self.addr, self.plan.node_id).await?;
            self.plan.report_connected(self.addr, &connection);
            let error = match self.run(&connection, walk, &slot).await {
                Ok(received) => return Ok(received),
                Err(TransferError::PeerFailed { refusal, .. })
                    if self.spares_copy && refusal.code == FailureCode::TooLarge =>
                {
                    return Err(SourceError::Empty(self.source.typed.clone()).into());
                }
                Err(error) => error,
            };

            let lacks_slot = matches!(
                &error,
                TransferError::Refused { refusal, .. } if refusal.cause.is_at_limit
            );
            if !lacks_slot {
                return Err(error);
            }
            slot.pause_after(error, &self.shared.executor).await?;
            self.activity = Arc::default();
        }
    }

    /// Returns whether the source is empty, and must not empty the copy. It is often the mount
    /// point of a missing disk, or the result of a failed build.
    async fn must_spare_copy(&self) -> bool {
        // The caller of a fetch decides itself.
        if !self.plan.delete || self.plan.force || self.plan.is_for_fetch() {
            return false;
        }
        let source = Arc::clone(&self.source);
        let plan = Arc::clone(&self.plan);
        self.shared.executor.blocking(move || lookup::is_empty(&source.root, &plan)).await
    }
}
