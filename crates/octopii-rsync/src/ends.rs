//! The sending and the receiving end of a run. Each can be in the command or on the host.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii::internal::rules::{RootKind, RuleSet};
use octopii::transfer::{
    self, EntryOutcome, FailedEntry, FailureCode, FailureReason, INBOX, ReceivedTree, TransferPlan,
    TreeDestination, TreeOffer, TreePolicy, TreeReport, TreeTerms, display_path,
};
use octopii::{Bytes, NodeBuilder, OctopiiNode, TransferError};
use octopii_vfs::DirHandle;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::change::{Change, Progress, Report};
use super::destination::{Destination, FIRST_PASS, FULL_SCAN};
use super::error::{Error, ExitCode};
use super::lists::RuleFiles;
use super::options::Options;
use super::scope::Scope;
use super::source::Source;
use crate::released_text::{is_mixed_copy, is_not_copied, is_own_copy, without_advice};

/// Purpose of a transfer that gives its only file the name of the destination.
const ONE_FILE: &str = "file";
/// The same for an empty directory, which must not replace an existing file.
const ONE_DIRECTORY: &str = "directory";

/// Time without an answer of the receiver after which a run without `--timeout` fails. It can wait
/// for a pager.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of consecutive attempts to continue after an interruption.
pub(super) const RETRIES: u32 = 5;

/// Time between two reports of the progress.
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);

const NO_PARENT: &str = "the directory of the destination is missing: create it, or add --mkpath";
const NO_SPACE: &str =
    "nothing was removed, because the disk is full; --delete-before would remove old files first";

type Outcome = Result<Option<Box<TreeReport>>, TransferError>;

/// What an end tells the command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Event {
    Change(Change),
    /// The only file has this name at the source, and another one at the destination.
    Renamed(Vec<u8>),
    Progress(Progress),
    /// Something has failed, with this exit code.
    Failed(ExitCode, String),
    /// The last event, with the numbers of content bytes that were sent.
    End(u64),
    /// A file was stored although it has changed while it was read. Between machines, this has its
    /// [released form](Self::into_released).
    #[serde(skip)]
    InUse(String),
}

impl Event {
    /// Returns the event in a form that commands of all versions can decode.
    pub(super) fn into_released(self) -> Self {
        match self {
            Self::InUse(why) => Self::Failed(ExitCode::PARTIAL, why),
            Self::Change(Change::NotCopied(line)) => Self::Change(Change::Notice(line)),
            other => other,
        }
    }

    /// Reverses [`into_released`](Self::into_released), for an event from a host of any version.
    pub(super) fn restored(self) -> Self {
        match self {
            Self::Failed(ExitCode::PARTIAL, why) if is_mixed_copy(&why) => Self::InUse(why),
            Self::Change(Change::Notice(line)) if is_not_copied(&line) => {
                Self::Change(Change::NotCopied(line))
            }
            other => other,
        }
    }
}

/// Gets the events. It can block.
pub(super) type Events = Arc<dyn Fn(Event) + Send + Sync>;

/// The sources of a local copy, as soon as the sender has opened them. The receiver clones files
/// from there.
pub(super) type LocalSource = Arc<OnceLock<DirHandle>>;

/// The receiving end. Only the sender knows whether the run has one file, so there is a destination
/// for each case.
#[derive(Clone)]
pub(super) struct Receiver {
    directory: Arc<Destination>,
    parent: Option<Arc<Destination>>,
    has_existed: bool,
    /// Whether the first offer was for one file. A later one for the directory could follow the
    /// link that it has left.
    is_one_file: Arc<OnceLock<bool>>,
    /// What the latest transfer lacks. A host that reports no error does not have the last word.
    pub(super) defect: Arc<Mutex<Option<Error>>>,
    /// The name that a single file gets, unless the destination is a directory.
    pub(super) file_name: Option<OsString>,
    pub(super) local_source: LocalSource,
}

impl Receiver {
    /// Changes nothing yet.
    pub(super) fn new(
        options: &Options,
        sources: &[OsString],
        path: &Path,
        events: &Events,
    ) -> Result<Self, Error> {
        let last =
            path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next().map(OsStr::from_bytes);
        let is_missing = |e: std::io::Error| e.kind() == std::io::ErrorKind::NotFound;
        let can_be_file = path.metadata().map_or_else(is_missing, |found| !found.is_dir());
        let file_name = path.file_name().filter(|name| last == Some(name) && can_be_file);
        let destination = |dir: PathBuf, name| {
            let mut scope = Scope::new(options, sources, name)?;
            scope.rule_files = RuleFiles::new(options, changes(events));
            Destination::new(options, dir, scope, changes(events)).map(Arc::new)
        };
        let parent = Some(Path::new(".").join(path.with_file_name("")));
        let parent =
            parent.filter(|parent| file_name.is_some() && (options.mkpath || parent.exists()));
        Ok(Self {
            directory: destination(path.to_owned(), None)?,
            parent: parent.map(|parent| destination(parent, file_name)).transpose()?,
            has_existed: path.exists(),
            is_one_file: Arc::default(),
            defect: Arc::default(),
            local_source: Arc::default(),
            file_name: file_name.map(Into::into),
        })
    }

    pub(super) fn install(&self, builder: NodeBuilder) -> NodeBuilder {
        [INBOX, ONE_FILE, ONE_DIRECTORY]
            .into_iter()
            .fold(builder, |all, it| all.receive_trees(it, self.clone()))
    }

    fn chosen(&self) -> &Arc<Destination> {
        self.parent
            .as_ref()
            .filter(|_| self.is_one_file.get() == Some(&true))
            .unwrap_or(&self.directory)
    }
}

impl TreePolicy for Receiver {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, transfer::Refusal> {
        let is_one_file =
            offer.purpose == ONE_FILE || offer.purpose == ONE_DIRECTORY && !self.has_existed;
        *self.defect.lock() = Some(Error::new(
            ExitCode::PROTOCOL,
            "the host has not completed the transfer: repeat the command",
        ));
        if *self.is_one_file.get_or_init(|| is_one_file) != is_one_file {
            return Err(transfer::Refusal::rejected(
                "the sources have changed their kind: repeat the command",
            ));
        }
        if is_one_file && self.parent.is_none() {
            return Err(transfer::Refusal::rejected(NO_PARENT));
        }
        self.chosen().accept(offer)
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        terms.root = RootKind::Shared(Arc::clone(self.chosen()) as _);
        terms.rules = RuleSet::Custom(Arc::clone(self.chosen()) as _);
        terms.reports_dry_run = true;
        // The connection has the limit for an outage, and the sender that of `--timeout`.
        terms.idle_timeout = Some(LONGEST_WAIT);
        terms.local_source = self.local_source.get().cloned();
        terms
    }

    fn received(&self, tree: ReceivedTree) {
        if tree.offer.meta != FIRST_PASS {
            let failed = tree.report.failed;
            *self.defect.lock() = (failed > 0).then(|| {
                Error::new(ExitCode::PARTIAL, format!("{failed} entries were not copied"))
            });
        }
        self.chosen().end(true);
    }

    fn failed(&self, _: &TreeOffer, _: &TransferError) {
        self.chosen().end(false);
    }

    fn is_privileged(&self, _: &TreeOffer) -> bool {
        true
    }
}

/// The sending end.
pub(super) struct Sender {
    pub(super) options: Arc<Options>,
    pub(super) sources: Vec<OsString>,
    /// See [`Receiver::file_name`].
    pub(super) file_name: Option<OsString>,
    pub(super) events: Events,
    /// Present in a local copy.
    pub(super) local: Option<LocalSource>,
    pub(super) retries: u32,
}

impl Sender {
    /// Sends the sources, and reports every failure. Returns the number of content bytes that were
    /// sent.
    pub(super) async fn run(self, node: &OctopiiNode, to: SocketAddr) -> u64 {
        let sender = Arc::new(self);
        let executor = node.executor();
        let own = Arc::clone(&sender);
        let limit = sender.options.time_limit().unwrap_or(LONGEST_WAIT);
        let Ok(opened) = timeout(limit, executor.blocking(move || own.open())).await else {
            let why = "the sources have not answered within the --timeout".to_owned();
            executor.blocking(move || (sender.events)(Event::Failed(ExitCode::TIMEOUT, why))).await;
            return 0;
        };
        let Some((source, plan)) = opened else { return 0 };
        let service = node.transfer_service().clone();
        let is_stopped = move || service.is_aborted();
        let options = &sender.options;
        // A destination that can be a file has no entries yet, but an older snapshot has.
        let has_names =
            sender.file_name.is_none() || !options.link_dest.is_empty() && plan.purpose() == INBOX;
        let needs_names = options.hard_links && has_names;
        let transfer = async |plan: TransferPlan| {
            Ok(node.transfer(source.content(), to).plan(plan).await?.tree)
        };
        let first_pass = async |removes: bool| -> Outcome {
            let mut plan = plan.clone();
            let removes = removes && plan.delete();
            plan.set_meta(Bytes::from_static(FIRST_PASS)).set_checksum(false).set_delete(removes);
            // Two names that are separate here can still be one file at the destination.
            let lists_all = removes || options.inplace;
            if lists_all {
                plan.set_name(Some(FULL_SCAN.to_owned()));
            }
            source.show_only_hard_links(!lists_all);
            let outcome = transfer(plan).await;
            source.show_only_hard_links(false);
            outcome
        };
        let copy = async || -> Outcome {
            let (plan, latest) = sender.observe(&source, plan.clone());
            let mut sending = pin!(transfer(plan));
            // The threads of the node must not wait for a slow reader, so the callback itself
            // reports nothing.
            loop {
                let ended = timeout(PROGRESS_PERIOD, &mut sending).await;
                let progress = *latest.lock();
                let events = Arc::clone(&sender.events);
                if let Some(progress) = progress {
                    executor.blocking(move || events(Event::Progress(progress))).await;
                }
                if let Ok(outcome) = ended {
                    return outcome;
                }
            }
        };
        let mut removals = None;
        let mut sent_before = 0;
        let sending = async {
            if options.delete_before || needs_names {
                removals =
                    first_pass(options.delete_before).await?.filter(|_| options.delete_before);
            }
            let mut outcome = copy().await;
            // On one disk, the moved sources make room for the others.
            while outcome.is_ok() && lacks_space(&outcome) && source.may_move_in_rounds() {
                let moved = Arc::clone(&source);
                let is_stopped = is_stopped.clone();
                if !executor.blocking(move || moved.remove_stored(&is_stopped)).await {
                    break;
                }
                sent_before += sent_bytes(&outcome);
                outcome = copy().await;
            }
            // rsync removes as it goes, and so needs less space. The failed attempt has also
            // removed unused partial files.
            if lacks_space(&outcome) && options.may_remove_first() && options.can_repeat() {
                if !options.delete_before {
                    removals = first_pass(true).await?;
                }
                sent_before = sent_bytes(&outcome);
                return copy().await;
            }
            outcome
        };
        let outcome = Box::pin(sending).await;
        if is_stopped() {
            return 0;
        }
        let concluding =
            move || sender.conclude(&source, outcome, removals.as_deref(), &is_stopped);
        sent_before + executor.blocking(concluding).await
    }

    /// Reports the outcome of the last transfer, and returns the number of bytes that it has sent.
    /// Blocks.
    fn conclude(
        &self,
        source: &Source,
        outcome: Outcome,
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
        let known: BTreeSet<_> = report.failures.iter().map(|failure| &failure.path).collect();
        let earlier =
            removals.iter().flat_map(|it| &it.failures).filter(|it| !known.contains(&it.path));
        earlier.chain(&report.failures).for_each(|failure| (self.events)(explain_entry(failure)));
        if let unlisted @ 1.. = report.failed.saturating_sub(report.errors().count() as u64) {
            let code = if report.failed == report.omitted {
                ExitCode::VANISHED
            } else {
                ExitCode::PARTIAL
            };
            (self.events)(Event::Failed(code, format!("{unlisted} more entries were not copied")));
        }
    }

    /// Returns `None` if there is nothing to send. Blocks.
    fn open(&self) -> Option<(Arc<Source>, TransferPlan)> {
        let options = &*self.options;
        let mut plan = TransferPlan::push();
        let source = Source::new(options, &self.sources, changes(&self.events));
        let source = source
            .map_err(|Error { code, message: why }| (self.events)(Event::Failed(code, why)))
            .ok()?;
        if let Some((new, old)) = self.file_name.clone().zip(source.single_file()) {
            (self.events)(Event::Renamed(old.as_bytes().to_owned()));
            plan.set_purpose(
                if source.is_directory(old.as_ref()) { ONE_DIRECTORY } else { ONE_FILE }.to_owned(),
            );
            source.set_name(new, old);
        }
        // The verification of a clone would read the disk without the limit.
        if let Some(local) =
            self.local.as_ref().filter(|_| options.bwlimit == 0 && !options.dry_run)
        {
            local.get_or_init(|| Arc::clone(&source) as _);
        }
        plan.set_name(Some("rsync".to_owned()))
            .set_archive(true)
            .set_links(true)
            .set_allow_changing(true)
            .set_checksum(options.checksum)
            .set_dry_run(options.dry_run)
            .set_delete((options.delete || options.force) && !source.is_empty())
            .set_compress(
                (options.compress && self.local.is_none()).then_some(TransferPlan::COMPRESS_AUTO),
            )
            .set_rate_limit(NonZeroU64::new(options.bwlimit))
            .set_idle_timeout(options.time_limit().unwrap_or(LONGEST_WAIT))
            .set_retries(self.retries)
            // In an outage, the receiver releases the partial file after 30 s, so that another run
            // could continue it.
            .set_file_retries(RETRIES);
        // An empty list still creates a destination that ends with a slash. A mistyped source, or a
        // pull, does not.
        let creates_directory =
            self.file_name.is_none() && !options.is_remote && !source.has_errors();
        (!source.is_empty() || creates_directory).then_some((source, plan))
    }

    /// Adds the callbacks, and also returns the place of the latest progress.
    fn observe(
        &self,
        source: &Arc<Source>,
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

fn sent_bytes(outcome: &Outcome) -> u64 {
    outcome.iter().flatten().map(|report| report.sent_bytes).sum()
}

fn lacks_space(outcome: &Outcome) -> bool {
    match outcome {
        Ok(report) => {
            let has = |reason| {
                report.iter().flat_map(|it| &it.failures).any(|it| it.error.reason == reason)
            };
            // After another error of the disk, an old entry can be the only copy of a renamed file.
            has(FailureReason::StorageFull) && !has(FailureReason::Io)
        }
        Err(TransferError::PeerFailed { refusal, .. } | TransferError::Refused { refusal, .. }) => {
            refusal.code == FailureCode::StorageFull
        }
        Err(_) => false,
    }
}

fn explain_entry(failure: &FailedEntry) -> Event {
    let is_root = failure.path == Path::new("");
    let path = if is_root { Path::new(".") } else { &failure.path };
    let path = display_path(path);
    let why = without_advice(&failure.error.message);
    match failure.error.reason {
        FailureReason::Vanished => {
            Event::Failed(ExitCode::VANISHED, format!("file has vanished: \"{path}\""))
        }
        FailureReason::Attributes if is_own_copy(why) => {
            Event::Change(Change::Warning(format!("{path}: {why}")))
        }
        FailureReason::Attributes if is_mixed_copy(why) => Event::InUse(format!("{path}: {why}")),
        FailureReason::StorageFull if is_root => {
            Event::Failed(ExitCode::FILE_IO, NO_SPACE.to_owned())
        }
        FailureReason::StorageFull => Event::Failed(ExitCode::FILE_IO, format!("{path}: {why}")),
        _ => Event::Failed(ExitCode::PARTIAL, format!("{path}: {why}")),
    }
}

fn changes(events: &Events) -> Report {
    let events = Arc::clone(events);
    Arc::new(move |change| events(Event::Change(change)))
}

/// Returns rsync's exit code for an error. The message has no address of a node, which the user has
/// never seen.
fn explain(error: &TransferError) -> Error {
    match error {
        TransferError::Refused { refusal, .. }
        | TransferError::PeerFailed { refusal, .. }
        | TransferError::Unacceptable(refusal) => match refusal.code {
            FailureCode::StorageFull | FailureCode::Io => {
                Error::new(ExitCode::FILE_IO, refusal.message.clone())
            }
            FailureCode::Rejected | FailureCode::Exists => {
                Error::new(ExitCode::SELECTION, refusal.message.clone())
            }
            FailureCode::Stalled => Error::new(ExitCode::TIMEOUT, refusal.message.clone()),
            _ => Error::new(ExitCode::PROTOCOL, refusal.message.clone()),
        },
        TransferError::StorageFull(_) => Error::new(ExitCode::FILE_IO, error.to_string()),
        TransferError::Source(_) | TransferError::SourceChanged(_) => {
            Error::new(ExitCode::PARTIAL, error.to_string())
        }
        TransferError::Stalled { .. } => Error::new(ExitCode::TIMEOUT, error.to_string()),
        _ => Error::new(ExitCode::PROTOCOL, error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use octopii::OctopiiRuntime;
    use octopii_ssh::internal::start_alone;

    use super::*;

    #[test]
    fn a_host_cannot_send_a_link_and_then_a_directory_through_it() {
        let (dir, runtime) = (tempfile::tempdir().unwrap(), OctopiiRuntime::new(1));
        let path = |name: &str| dir.path().join(name).into_os_string();
        for name in ["site", "victim"] {
            std::fs::create_dir(path(name)).unwrap();
        }
        std::fs::write(path("site/page"), "").unwrap();
        std::os::unix::fs::symlink(path("victim"), path("link")).unwrap();
        let (options, events): (_, Events) =
            (Arc::new(Options::parse(&["-a".into()]).unwrap()), Arc::new(drop));
        let receiver =
            Receiver::new(&options, &[path("site/")], path("out").as_ref(), &events).unwrap();
        runtime.block_on(Box::pin(async {
            let (local, own) =
                start_alone(&runtime, LONGEST_WAIT, &|it| receiver.install(it)).await.unwrap();
            for (source, file_name) in [("link", receiver.file_name.clone()), ("site/", None)] {
                let (options, events, sources) =
                    (Arc::clone(&options), Arc::clone(&events), vec![path(source)]);
                Sender {
                    options,
                    sources,
                    file_name,
                    events,
                    local: Some(Arc::default()),
                    retries: 0,
                }
                .run(local.node(), own)
                .await;
            }
            local.close().await;
        }));
        assert!(dir.path().join("out").is_symlink() && !dir.path().join("victim/page").exists());
        assert!(receiver.defect.lock().is_some());
    }
}
