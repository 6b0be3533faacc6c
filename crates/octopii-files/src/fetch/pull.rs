//! Messages of a fetch with options, and of a watched directory.
//!
//! The functions that convert a received message also check its limits.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_rpc::{Code, Status};
use octopii_transfer::{Depth, Exclude, TransferId, TransferPlan};
use octopii_vfs::internal::ChangedDirs;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::message::{FetchProgress, FetchRequest, PURPOSE, Requested};
use super::summary::{MAX_PATH, Summary};

/// Method that sends content to its caller, with the options of a transfer.
pub(crate) const PULL: &str = "octopii.pull";
/// The same, with [`TransferPlan::allow_changing`].
pub(crate) const PULL_CHANGING: &str = "octopii.pull_changing";

/// Method that reports changes in a shared directory.
pub(crate) const WATCH: &str = "octopii.watch_shared";

/// Maximum size of [`Changes`], in bytes. Each path counts with [`PER_PATH`] bytes more.
const MAX_CHANGES: usize = 256 << 10;
const PER_PATH: usize = 64;
/// Maximum size of a [`Selected`] list, counted in the same way. Deep paths count several times.
const MAX_SELECTED: usize = 8 << 20;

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
