//! The sending end, which runs the transfers of a run and reports their failures.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use octopii_files::internal::FileNode;
use octopii_transfer::internal::MissingDisks;
use octopii_transfer::{
    EntryOutcome, FailureCode, FailureReason, INBOX, TransferError, TransferPlan, TreeReport,
};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::failures::{explain, explain_entry, explain_warning};
use super::{
    Event, EventCallback, LONGEST_WAIT, LocalCopy, ONE_DIRECTORY, ONE_FILE, RETRIES, changes,
};
use crate::change::Progress;
use crate::destination::FIRST_PASS;
use crate::error::{Error, ExitCode};
use crate::options::Options;
use crate::source::SourceView;

/// Time between two reports of the progress.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

type PassResult = Result<Option<Box<TreeReport>>, TransferError>;

/// The sending end.
pub(crate) struct SendingEnd {
    pub(crate) options: Arc<Options>,
    pub(crate) sources: Vec<OsString>,
    /// See [`ReceivingEnd::file_name`](super::ReceivingEnd::file_name).
    pub(crate) file_name: Option<OsString>,
    pub(crate) events: EventCallback,
    /// Present in a local copy.
    pub(crate) local: Option<Arc<LocalCopy>>,
    pub(crate) retries: u32,
}

/// The result of a sender. Its failures are events.
#[derive(Default)]
pub(crate) struct SendSummary {
    /// Content bytes.
    pub(crate) bytes: u64,
    /// Whether the last copy has ended in its first attempt.
    pub(crate) is_first_attempt: bool,
}

/// The transfers of one run: perhaps a first pass, the copy, and further copies after a full disk.
struct PassRunner<'a> {
    sender: &'a SendingEnd,
    node: &'a FileNode,
    to: SocketAddr,
    source: &'a Arc<SourceView>,
    plan: TransferPlan,
    /// The report of a first pass that has removed what the source lacks.
    removals: Option<Box<TreeReport>>,
    /// Content bytes of the copies before the last one.
    sent_before: u64,
}

impl SendingEnd {
    /// Sends the sources, and reports every failure.
    pub(crate) async fn run(self, node: &FileNode, to: SocketAddr) -> SendSummary {
        let sender = Arc::new(self);
        let executor = node.executor();
        let own = Arc::clone(&sender);
        let limit = sender.options.time_limit().unwrap_or(LONGEST_WAIT);
        let Ok(opened) = timeout(limit, executor.blocking(move || own.open())).await else {
            let why = "the source paths could not be opened within the --timeout".to_owned();
            executor.blocking(move || (sender.events)(Event::Failed(ExitCode::TIMEOUT, why))).await;
            return SendSummary::default();
        };
        let Some((source, plan)) = opened else { return SendSummary::default() };

        let mut passes = PassRunner {
            sender: &sender,
            node,
            to,
            source: &source,
            plan,
            removals: None,
            sent_before: 0,
        };
        let outcome = Box::pin(passes.send()).await;
        let PassRunner { removals, sent_before, .. } = passes;
        let is_first_attempt = matches!(&outcome, Ok(Some(report)) if report.retries == 0);

        let is_stopped = stop_check(node);
        if is_stopped() {
            return SendSummary::default();
        }
        let concluding =
            move || sender.conclude(&source, outcome, removals.as_deref(), &is_stopped);
        SendSummary { bytes: sent_before + executor.blocking(concluding).await, is_first_attempt }
    }

    /// Reports the outcome of the last transfer, and returns the number of bytes that it has sent.
    /// Blocks.
    fn conclude(
        &self,
        source: &SourceView,
        outcome: PassResult,
        removals: Option<&TreeReport>,
        is_stopped: &dyn Fn() -> bool,
    ) -> u64 {
        match &outcome {
            Ok(Some(report)) => {
                self.report_failures(report, removals);
                source.remove_stored(is_stopped);
            }
            Ok(None) => {}
            Err(error) => {
                let Error { code, message } = explain(error);
                (self.events)(Event::Failed(code, message));
            }
        }
        sent_bytes(&outcome)
    }

    /// Reports each entry that has failed, in the copy or in the pass with the `removals`. Blocks.
    fn report_failures(&self, report: &TreeReport, removals: Option<&TreeReport>) {
        let failed = report.failures.iter().map(|failure| &failure.path);
        let warned = report.warnings.iter().map(|warning| &warning.path);
        let known: BTreeSet<_> = failed.chain(warned).collect();

        let earlier =
            removals.iter().flat_map(|it| &it.failures).filter(|it| !known.contains(&it.path));
        earlier.chain(&report.failures).for_each(|failure| (self.events)(explain_entry(failure)));
        let earlier =
            removals.iter().flat_map(|it| &it.warnings).filter(|it| !known.contains(&it.path));
        earlier.chain(&report.warnings).for_each(|warning| (self.events)(explain_warning(warning)));

        if let unlisted @ 1.. = report.failed.saturating_sub(report.failures.len() as u64) {
            let code = if report.failed == report.omitted {
                ExitCode::VANISHED
            } else {
                ExitCode::PARTIAL
            };
            (self.events)(Event::Failed(code, format!("{unlisted} more entries were not copied")));
        }
    }

    /// Returns `None` if there is nothing to send. Blocks.
    fn open(&self) -> Option<(Arc<SourceView>, TransferPlan)> {
        let options = &*self.options;
        let mut plan = TransferPlan::push();
        let source = match SourceView::new(options, &self.sources, changes(&self.events)) {
            Ok(source) => source,
            Err(Error { code, message }) => {
                (self.events)(Event::Failed(code, message));
                return None;
            }
        };

        if let Some((new, old)) = self.file_name.clone().zip(source.single_file()) {
            (self.events)(Event::Renamed(old.as_bytes().to_owned()));
            let purpose = if source.is_directory(old.as_ref()) { ONE_DIRECTORY } else { ONE_FILE };
            plan.set_purpose(purpose.to_owned());
            source.set_name(new, old);
        }

        if let Some(local) = &self.local {
            plan.set_hash_cache(local.hash_cache.clone());
            // The verification of a clone would read the disk without the limit.
            if options.bwlimit == 0 && !options.dry_run {
                local.source.get_or_init(|| Arc::clone(&source) as _);
            }
        }

        plan.set_name(Some("rsync".to_owned()))
            .set_archive(true)
            .set_links(true)
            .set_allow_changing(true)
            .set_checksum(options.checksum)
            .set_dry_run(options.dry_run)
            .set_delete((options.delete || options.force) && !source.is_empty())
            .set_force(true)
            .set_missing_disks(MissingDisks::Ignored)
            .set_compress(
                (options.compress && self.local.is_none()).then_some(TransferPlan::COMPRESS_AUTO),
            )
            .set_rate_limit(NonZeroU64::new(options.bwlimit))
            .set_idle_timeout(options.time_limit().unwrap_or(LONGEST_WAIT))
            .set_retries(self.retries)
            // In an outage, the receiver releases the partial file after 30 s, so that another run
            // could continue it.
            .set_file_retries(Some(RETRIES));

        // An empty list still creates a destination that ends with a slash. A mistyped source, or a
        // pull, does not.
        let creates_directory =
            self.file_name.is_none() && !options.is_remote && !source.has_errors();
        (!source.is_empty() || creates_directory).then_some((source, plan))
    }

    /// Adds the callbacks, and also returns the place of the latest progress.
    fn observe(
        &self,
        source: &Arc<SourceView>,
        mut plan: TransferPlan,
    ) -> (TransferPlan, Arc<Mutex<Option<Progress>>>) {
        let source = Arc::clone(source);
        let latest = Arc::<Mutex<_>>::default();
        plan.on_entry(Arc::new(move |_, path, outcome| {
            if matches!(outcome, EntryOutcome::Stored { .. } | EntryOutcome::Unchanged) {
                source.stored(path);
            }
        }));
        if self.options.level("progress") > 0 {
            let latest = Arc::clone(&latest);
            plan.on_progress(Arc::new(move |now| {
                let tree = now.tree.unwrap_or_default();
                *latest.lock() = Some(Progress {
                    done_bytes: now.verified,
                    found_bytes: tree.found_bytes,
                    done_entries: tree.settled,
                    found_entries: tree.found,
                });
            }));
        }
        (plan, latest)
    }
}

impl PassRunner<'_> {
    /// Returns the outcome of the last copy.
    async fn send(&mut self) -> PassResult {
        let options = &*self.sender.options;
        if options.delete_before {
            self.removals = self.first_pass(true).await?;
        } else if self.needs_names() {
            self.first_pass(false).await?;
        }

        let mut outcome = self.copy().await;
        // On one disk, the moved sources make room for the others.
        while outcome.is_ok() && lacks_space(&outcome) && self.source.may_move_in_rounds() {
            if !self.remove_stored().await {
                break;
            }
            self.sent_before += sent_bytes(&outcome);
            outcome = self.copy().await;
        }

        // rsync removes as it goes, and so needs less space. The failed attempt has also removed
        // unused partial files.
        if lacks_space(&outcome) && options.may_remove_first() && options.can_repeat() {
            if !options.delete_before {
                self.removals = self.first_pass(true).await?;
            }
            self.sent_before += sent_bytes(&outcome);
            return self.copy().await;
        }
        outcome
    }

    /// Returns whether the receiver must find the existing names of hard links before the copy.
    fn needs_names(&self) -> bool {
        let options = &self.sender.options;
        // A destination that can be a file has no entries yet, but an older snapshot has.
        let has_snapshot = !options.link_dest.is_empty() && self.plan.purpose() == INBOX;
        options.hard_links && (self.sender.file_name.is_none() || has_snapshot)
    }

    /// Lists the sources without sending them. If it `removes`, the receiver also removes what they
    /// lack.
    async fn first_pass(&self, removes: bool) -> PassResult {
        let mut plan = self.plan.clone();
        let removes = removes && plan.delete();
        plan.set_meta(Bytes::from_static(FIRST_PASS)).set_checksum(false).set_delete(removes);
        // Two names that are separate here can still be one file at the destination.
        let lists_all = removes || self.sender.options.inplace;

        self.source.show_only_hard_links(!lists_all);
        let outcome = self.transfer(plan).await;
        self.source.show_only_hard_links(false);
        outcome
    }

    /// Sends the content, and reports its progress.
    async fn copy(&self) -> PassResult {
        let (plan, latest) = self.sender.observe(self.source, self.plan.clone());
        let mut sending = pin!(self.transfer(plan));
        // The threads of the node must not wait for a slow reader, so the callback itself reports
        // nothing.
        loop {
            let ended = timeout(PROGRESS_PERIOD, &mut sending).await;
            let progress = *latest.lock();
            if let Some(progress) = progress {
                let events = Arc::clone(&self.sender.events);
                self.node.executor().blocking(move || events(Event::Progress(progress))).await;
            }
            if let Ok(outcome) = ended {
                return outcome;
            }
        }
    }

    async fn transfer(&self, plan: TransferPlan) -> PassResult {
        let receipt = self.node.transfer(self.source.content(), self.to).plan(plan).await;
        Ok(receipt.or_else(TransferError::into_receipt)?.tree)
    }

    /// Removes the sources that the receiver has stored. Returns whether there were any.
    async fn remove_stored(&self) -> bool {
        let source = Arc::clone(self.source);
        let is_stopped = stop_check(self.node);
        self.node.executor().blocking(move || source.remove_stored(&is_stopped)).await
    }
}

/// Returns a function that tells a blocking thread whether the transfers of `node` were aborted.
fn stop_check(node: &FileNode) -> impl Fn() -> bool + Send + use<> {
    let service = node.transfer_service().clone();
    move || service.is_aborted()
}

fn sent_bytes(outcome: &PassResult) -> u64 {
    outcome.iter().flatten().map(|report| report.sent_bytes).sum()
}

fn lacks_space(outcome: &PassResult) -> bool {
    match outcome {
        // After another error of the disk, an old entry can be the only copy of a renamed file.
        Ok(Some(report)) => {
            has_failure(report, FailureReason::StorageFull)
                && !has_failure(report, FailureReason::Io)
        }
        Err(TransferError::PeerFailed { refusal, .. } | TransferError::Refused { refusal, .. }) => {
            refusal.code == FailureCode::StorageFull
        }
        Ok(None) | Err(_) => false,
    }
}

fn has_failure(report: &TreeReport, reason: FailureReason) -> bool {
    report.failures.iter().any(|failure| failure.error.reason == reason)
}
