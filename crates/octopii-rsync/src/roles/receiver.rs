//! The receiving end, which chooses the destination of a run.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use octopii_files::internal::FileNodeBuilder;
use octopii_transfer::internal::rules::{RootKind, RuleSet};
use octopii_transfer::{
    INBOX, ReceivedTree, Refusal, TransferError, TreeDestination, TreeOffer, TreePolicy, TreeTerms,
};
use parking_lot::Mutex;

use super::{Event, EventCallback, LONGEST_WAIT, LocalCopy, ONE_DIRECTORY, ONE_FILE, changes};
use crate::destination::{Destination, FIRST_PASS};
use crate::error::{Error, ExitCode};
use crate::options::Options;
use crate::selection::lists::RuleFiles;
use crate::selection::scope::TransferScope;

const NO_PARENT: &str = "the destination's parent directory is missing: create it, or add --mkpath";

/// The receiving end. Only the sender knows whether the run has one file, so there is a destination
/// for each case.
#[derive(Clone)]
pub(crate) struct ReceivingEnd {
    directory: Arc<Destination>,
    parent: Option<Arc<Destination>>,
    has_existed: bool,
    /// Whether the first offer was for one file. A later one for the directory could follow the
    /// link that it has left.
    is_one_file: Arc<OnceLock<bool>>,
    /// What the latest transfer lacks. A host that reports no error does not have the last word.
    pub(crate) defect: Arc<Mutex<Option<Error>>>,
    /// The name that a single file gets, unless the destination is a directory.
    pub(crate) file_name: Option<OsString>,
    pub(crate) local: Option<Arc<LocalCopy>>,
    /// On a host, gets the last event after a copy without failures. No further transfer follows
    /// such a copy.
    pub(crate) ending: Option<EventCallback>,
}

impl ReceivingEnd {
    /// Changes nothing yet.
    pub(crate) fn new(
        options: &Options,
        sources: &[OsString],
        path: &Path,
        events: &EventCallback,
    ) -> Result<Self, Error> {
        let file_name = name_of_file(path);
        let parent_dir = Path::new(".").join(path.with_file_name(""));
        let takes_file = file_name.is_some() && (options.mkpath || parent_dir.exists());

        let directory = destination(options, sources, path.to_owned(), None, events)?;
        let mut parent = None;
        if takes_file {
            parent = Some(destination(options, sources, parent_dir, file_name, events)?);
        }

        Ok(Self {
            ending: None,
            directory,
            parent,
            has_existed: path.exists(),
            is_one_file: Arc::default(),
            defect: Arc::default(),
            local: None,
            file_name: file_name.map(Into::into),
        })
    }

    pub(crate) fn install(&self, builder: FileNodeBuilder) -> FileNodeBuilder {
        [INBOX, ONE_FILE, ONE_DIRECTORY]
            .into_iter()
            .fold(builder, |all, it| all.receive_trees(it, self.clone()))
    }

    fn chosen(&self) -> &Arc<Destination> {
        match &self.parent {
            Some(parent) if self.is_one_file.get() == Some(&true) => parent,
            _ => &self.directory,
        }
    }
}

impl TreePolicy for ReceivingEnd {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        let is_one_file =
            offer.purpose == ONE_FILE || (offer.purpose == ONE_DIRECTORY && !self.has_existed);
        *self.defect.lock() = Some(Error::new(
            ExitCode::PROTOCOL,
            "the host did not complete the transfer: repeat the command",
        ));

        if *self.is_one_file.get_or_init(|| is_one_file) != is_one_file {
            return Err(Refusal::rejected(
                "a source changed from a file to a directory, or the reverse, during the transfer: \
                 repeat the command",
            ));
        }
        if is_one_file && self.parent.is_none() {
            return Err(Refusal::rejected(NO_PARENT));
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
        if let Some(local) = &self.local {
            terms.local_source = local.source.get().cloned();
            terms.hash_cache = local.hash_cache.clone();
        }
        terms
    }

    fn received(&self, tree: ReceivedTree) {
        let is_copy = tree.offer.meta != FIRST_PASS;
        let failed = tree.report.failed;
        if is_copy {
            *self.defect.lock() = (failed > 0).then(|| {
                Error::new(ExitCode::PARTIAL, format!("{failed} entries were not copied"))
            });
        }
        self.chosen().end(true);

        if let Some(events) = &self.ending
            && is_copy
            && failed == 0
        {
            events(Event::End(0));
        }
    }

    fn failed(&self, _: &TreeOffer, _: &TransferError) {
        self.chosen().end(false);
    }

    fn is_privileged(&self, _: &TreeOffer) -> bool {
        true
    }
}

/// Returns the name that a single file gets, if `path` can be a file. A slash or a dot at its end
/// asks for a directory.
fn name_of_file(path: &Path) -> Option<&OsStr> {
    let can_be_file = match path.metadata() {
        Ok(found) => !found.is_dir(),
        Err(e) => e.kind() == io::ErrorKind::NotFound,
    };
    let name = path.file_name()?;
    let last = path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').next()?;
    (can_be_file && last == name.as_bytes()).then_some(name)
}

/// Prepares `dir` as a destination. With `rename`, it takes only one file, under that name.
fn destination(
    options: &Options,
    sources: &[OsString],
    dir: PathBuf,
    rename: Option<&OsStr>,
    events: &EventCallback,
) -> Result<Arc<Destination>, Error> {
    let mut scope = TransferScope::new(options, sources, rename)?;
    scope.rule_files = RuleFiles::new(options, changes(events));
    Destination::new(options, dir, scope, changes(events)).map(Arc::new)
}
