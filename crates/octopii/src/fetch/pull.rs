//! Messages of a fetch with options, and of a watched directory.
//!
//! The functions that convert a received message also check its limits.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::num::NonZeroU64;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use octopii_rpc::{Code, Status};
use octopii_transfer::internal::{MIXED, is_mixed_warning, is_sender_warning};
use octopii_transfer::{
    Depth, EntryError, Exclude, FailedEntry, FailureReason, Receipt, TransferId, TransferPlan,
    TreeReport,
};
use octopii_vfs::ChangedDirs;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::message::{FetchProgress, FetchRequest, PURPOSE, Requested};

/// Method that sends content to its caller, with the options of a transfer.
pub(crate) const PULL: &str = "octopii.pull";
/// The same, with [`TransferPlan::allow_changing`].
pub(crate) const PULL_CHANGING: &str = "octopii.pull_changing";

/// Method that reports changes in a shared directory.
pub(crate) const WATCH: &str = "octopii.watch_shared";

/// Maximum length of a path in a message, in bytes.
const MAX_PATH: usize = 4096;
/// Maximum size of [`Changes`], in bytes. Each path counts with [`PER_PATH`] bytes more.
const MAX_CHANGES: usize = 256 << 10;
const PER_PATH: usize = 64;
/// Maximum size of a [`Selected`] list, counted in the same way. Deep paths count several times.
const MAX_SELECTED: usize = 8 << 20;
/// Maximum number of failed entries in a [`Summary`], and of characters in the message of one.
const MAX_FAILURES: usize = 128;
const MAX_MESSAGE: usize = 160;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PullRequest {
    pub(crate) fetch: FetchRequest,
    pub(crate) options: PullOptions,
}

/// The options of a plan that the sharing node acts on.
///
/// The encoding is released. A further option needs a method of its own, so that no release ignores
/// it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PullOptions {
    pub(crate) no_resume: bool,
    pub(crate) checksum: bool,
    pub(crate) delete: bool,
    pub(crate) dry_run: bool,
    pub(crate) no_links: bool,
    pub(crate) strict: bool,
    pub(crate) archive: bool,
    /// Patterns, one per line.
    pub(crate) exclude: String,
    /// The only paths to send, or `None` for all.
    pub(crate) selected: Option<Selected>,
    /// The only directories to read, or `None` for all.
    pub(crate) changed: Option<Changes>,
}

impl PullRequest {
    pub(super) fn new(id: TransferId, content: Requested, plan: &TransferPlan) -> Self {
        let compress = plan.compress();
        let rate_limit = plan.rate_limit().map(NonZeroU64::get);
        let options = PullOptions {
            no_resume: !plan.resume(),
            checksum: plan.checksum(),
            delete: plan.delete(),
            dry_run: plan.dry_run(),
            no_links: !plan.links(),
            strict: plan.strict(),
            archive: plan.archive(),
            exclude: plan.exclude().as_text().to_owned(),
            selected: Selected::of(plan.exclude()),
            changed: plan.changed().as_ref().map(Changes::of),
        };
        Self {
            fetch: FetchRequest { transfer: id.0.to_le_bytes(), content, compress, rate_limit },
            options,
        }
    }

    /// Returns the plan of the transfer that answers the request.
    pub(super) fn to_plan(&self) -> Result<TransferPlan, Status> {
        let Self { fetch, options } = self;
        let mut plan = TransferPlan::push();
        let mut exclude = parse_patterns(&options.exclude)?;
        if let Some(selected) = &options.selected {
            exclude.select(selected.to_paths()?);
        }
        exclude.check().map_err(|e| Status::new(Code::InvalidArgument, e.to_string()))?;
        plan.set_purpose(PURPOSE.to_owned())
            .set_id(Some(TransferId(u128::from_le_bytes(fetch.transfer))));
        plan.set_compress(fetch.compress)
            .set_rate_limit(fetch.rate_limit.and_then(NonZeroU64::new));
        plan.set_resume(!options.no_resume)
            .set_archive(options.archive)
            .set_dry_run(options.dry_run);
        plan.set_checksum(options.checksum).set_delete(options.delete).set_strict(options.strict);
        plan.set_links(!options.no_links).set_exclude(exclude);
        plan.set_changed(options.changed.as_ref().map(Changes::to_dirs).transpose()?);
        Ok(plan)
    }
}

/// Parses the patterns of a caller.
pub(super) fn parse_patterns(text: &str) -> Result<Exclude, Status> {
    if text.len() > Exclude::MAX_LEN {
        return Err(Status::new(
            Code::InvalidArgument,
            "the patterns are too long in total: use fewer patterns",
        ));
    }
    let mut exclude = Exclude::default();
    exclude.add(text);
    exclude.check().map_err(|e| Status::new(Code::InvalidArgument, e.to_string()))?;
    Ok(exclude)
}

/// Listed paths with their depths. Each one follows the directory that contains it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Selected(Vec<(ByteBuf, u8)>);

impl Selected {
    const DEPTHS: [Depth; 3] = [Depth::Entry, Depth::Children, Depth::All];

    pub(crate) fn of(exclude: &Exclude) -> Option<Self> {
        let encode = |(path, depth): (&Path, Depth)| {
            let depth = Self::DEPTHS.iter().take_while(|known| **known != depth).count();
            (ByteBuf::from(path.as_os_str().as_bytes()), depth as u8)
        };
        Some(Self(exclude.selected()?.map(encode).collect()))
    }

    pub(crate) fn fits(&self) -> bool {
        let cost = |path: &[u8]| {
            path.len() * path.split(|byte| *byte == b'/').count().div_ceil(8) + PER_PATH
        };
        self.0.iter().all(|(path, _)| path.len() <= MAX_PATH)
            && self.0.iter().map(|(path, _)| cost(path)).sum::<usize>() <= MAX_SELECTED
    }

    fn to_paths(&self) -> Result<Vec<(PathBuf, Depth)>, Status> {
        let invalid =
            || Status::new(Code::InvalidArgument, "the list of paths is invalid or too long");
        if !self.fits() {
            return Err(invalid());
        }
        // The directories above a path take memory too, so they must count towards the limit.
        let mut seen = BTreeSet::new();
        let paths = self.0.iter().map(|(path, depth)| {
            let path = Path::new(OsStr::from_bytes(path));
            let is_in_order =
                path.parent().is_none_or(|parent| seen.contains(parent)) && seen.insert(path);
            if !is_in_order {
                return Err(invalid());
            }
            let depth = Self::DEPTHS.get(usize::from(*depth));
            Ok((path.to_owned(), *depth.ok_or_else(invalid)?))
        });
        paths.collect()
    }
}

/// Response of [`PULL`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PullEvent {
    Progress(FetchProgress),
    /// Last response of a successful call.
    Sent(Summary),
    /// Last response of a dry run for a file, with its size and SHA-256. No transfer takes place.
    WouldSend(u64, [u8; 32]),
}

/// The part of a result that only the sender knows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    sent_bytes: u64,
    resumed_bytes: u64,
    failed: u64,
    omitted: u64,
    /// Path, reason and message of the first failed entries.
    failures: Vec<(ByteBuf, u16, String)>,
}

impl Summary {
    pub(super) fn of(receipt: &Receipt) -> Self {
        let (failed, omitted) =
            receipt.tree.as_ref().map_or((0, 0), |tree| (tree.failed, tree.omitted));
        // A watch needs the vanished entries, so links must not take their room.
        let is_minor = |entry: &&FailedEntry| {
            matches!(entry.error.reason, FailureReason::Link | FailureReason::UnsupportedType)
        };
        let (omissions, others): (Vec<_>, Vec<_>) = receipt.failures().iter().partition(is_minor);
        let failures = others.into_iter().chain(omissions).take(MAX_FAILURES).map(|entry| {
            let path = entry.path.as_os_str().as_bytes();
            let path = ByteBuf::from(&path[..path.len().min(MAX_PATH)]);
            (
                path,
                entry.error.reason.to_u16(),
                entry.error.message.chars().take(MAX_MESSAGE).collect(),
            )
        });
        let sent_bytes = receipt.sent_bytes;
        let resumed_bytes = receipt.resumed;
        Self { sent_bytes, resumed_bytes, failed, omitted, failures: failures.collect() }
    }

    /// Adds the warning about a single file that has changed while it was read.
    pub(super) fn set_mixed(&mut self) {
        self.failures.push((ByteBuf::new(), FailureReason::Attributes.to_u16(), MIXED.to_owned()));
    }

    pub(super) fn is_mixed(&self) -> bool {
        self.failures.iter().any(|(.., message)| is_mixed_warning(message))
    }

    /// Returns whether further warnings can have been cut off. Omitted links come last.
    pub(super) fn is_full(&self) -> bool {
        self.failures.get(MAX_FAILURES - 1).is_some_and(|(_, reason, _)| {
            !matches!(
                FailureReason::from_u16(*reason),
                FailureReason::Link | FailureReason::UnsupportedType
            )
        })
    }

    /// Completes the report of the receiver. Without a summary, it has only the entries of the
    /// manifest, and all stored bytes count as sent.
    pub(crate) fn complete(summary: Option<Self>, report: &mut TreeReport, wants_links: bool) {
        report.sent_bytes = report.stored_bytes;
        report.omitted = report.failed;
        if let Some(summary) = summary {
            Self::add_to(summary, report);
        }

        // A share before version 0.2.0 has one reason for all links, and counts them as omitted.
        for entry in &mut report.failures {
            if entry.error.reason == FailureReason::Link && !wants_links {
                entry.error.reason = FailureReason::UnsupportedType;
            }
        }
        let errors = report.errors().filter(|entry| !entry.error.reason.is_omission()).count();
        report.omitted = report.omitted.min(report.failed.saturating_sub(errors as u64));
    }

    fn add_to(summary: Self, report: &mut TreeReport) {
        report.sent_bytes = summary.sent_bytes;
        report.resumed_bytes = summary.resumed_bytes.min(report.stored_bytes);
        // Some failures have no entry in the manifest.
        let mut unlisted = summary.failed.saturating_sub(report.failed);
        report.failed += unlisted;
        report.omitted = summary.omitted.min(report.failed);
        let failures = summary.failures.into_iter().take(MAX_FAILURES);
        for (path, reason, message) in failures.filter(|(path, ..)| path.len() <= MAX_PATH) {
            let path = PathBuf::from(OsString::from_vec(path.into_vec()));
            // Applications can print the message on a terminal.
            let message: String =
                message.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE).collect();
            let error = EntryError::new(FailureReason::from_u16(reason), message);
            let listed = &mut report.failures;
            if let Some(own) =
                listed.iter_mut().find(|own| own.error.reason == error.reason && own.path == path)
            {
                own.error = error;
            } else if is_sender_warning(&error.message) {
                listed.push(FailedEntry { path, error });
            } else if unlisted > 0 && listed.len() < TreeReport::MAX_LISTED {
                unlisted -= 1;
                let at = listed.iter().take_while(|own| own.path < path).count();
                listed.insert(at, FailedEntry { path, error });
            }
        }
    }
}

/// Request of [`WATCH`]. Its responses are [`Changes`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WatchRequest {
    pub(crate) path: String,
    /// Patterns, one per line. Changes of matching entries are not reported.
    pub(crate) exclude: String,
}

/// Changed paths, each with the kind of its change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Changes(Vec<(ByteBuf, u8)>);

/// Kinds of changes: the entries of a directory, everything below it, and content with the same
/// size and time.
const ENTRIES: u8 = 0;
const ALL_BELOW: u8 = 1;
const REPLACED: u8 = 2;

impl Changes {
    /// Encodes the directories. If they exceed the limits, everything counts as changed.
    pub(crate) fn of(dirs: &ChangedDirs) -> Self {
        let changed = dirs.iter().map(|(path, all)| (path, if all { ALL_BELOW } else { ENTRIES }));
        let changed = changed.chain(dirs.replaced().map(|path| (path, REPLACED)));
        let changes = Self(
            changed
                .map(|(path, kind)| (ByteBuf::from(path.as_os_str().as_bytes()), kind))
                .collect(),
        );
        if changes.fits() {
            return changes;
        }
        let kinds = [ALL_BELOW].into_iter().chain(dirs.has_replaced().then_some(REPLACED));
        Self(kinds.map(|kind| (ByteBuf::new(), kind)).collect())
    }

    pub(crate) fn to_dirs(&self) -> Result<ChangedDirs, Status> {
        if !self.fits() {
            return Err(Status::new(
                Code::InvalidArgument,
                "the list of changed directories is too long",
            ));
        }
        let mut dirs = ChangedDirs::default();
        for (path, kind) in &self.0 {
            let path = Path::new(OsStr::from_bytes(path));
            match *kind {
                ENTRIES => dirs.add(path),
                ALL_BELOW => dirs.add_all_below(path),
                REPLACED => dirs.add_replaced(path),
                _ => {
                    return Err(Status::new(Code::InvalidArgument, "a change has an unknown kind"));
                }
            }
        }
        Ok(dirs)
    }

    fn fits(&self) -> bool {
        let lengths = self.0.iter().map(|(path, _)| path.len());
        lengths.clone().all(|len| len <= MAX_PATH)
            && lengths.map(|len| len + PER_PATH).sum::<usize>() <= MAX_CHANGES
    }
}
