//! What the command and its source host say about the job. `docs/formats/ssh.md` describes it. A
//! change needs a new protocol number.

use std::ffi::OsString;
use std::path::PathBuf;

use octopii::transfer::{Digest, Exclude};
use octopii_ssh::internal::PortableExclude;
use serde::{Deserialize, Serialize};

use crate::command::send::summary::ItemResult;
use crate::exit::{Failure, FailureKind};
use crate::output::progress::mirror::BarState;
use crate::output::relay::{Printed, UserScreen};
use crate::plan::{SendItem, SendItemKind};

/// From the command.
#[derive(Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Asks what these typed paths stand for.
    Find(Vec<OsString>),
    /// Asks for the entries of a directory.
    List(OsString),
    /// Starts the transfers. Only [`Report`]s follow.
    Send(Order),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    /// The source host, as the user has typed it.
    pub(super) host: String,
    pub(super) options: Vec<OsString>,
    pub(super) sources: Vec<Source>,
    /// The results of the first sources, from earlier logins.
    pub(super) finished: Vec<Finished>,
    /// The destinations that have been offered all of those.
    pub(super) served: Vec<String>,
    pub(super) screen: UserScreen,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Source {
    path: OsString,
    kind: SourceKind,
    exclude: PortableExclude,
}

#[derive(Serialize, Deserialize)]
enum SourceKind {
    File,
    Directory,
    Unusable(String),
}

/// From the source host.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    Printed(Printed),
    /// The destinations that the next result covers, and the number of earlier results that stay.
    /// It precedes the first result of a remote side, and each change of those destinations.
    ///
    /// It is repeated with a higher number when a destination gets ahead of the results, because
    /// version 0.1.4 would refuse a further kind of report.
    Begun {
        served: Vec<String>,
        kept: usize,
    },
    /// What the progress bars show from now on.
    Bars(Vec<BarState>),
    /// The result of the next source.
    Finished(Finished),
    /// The last report, with the failure of the command.
    Done(Option<Fault>),
}

/// An [`ItemResult`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Finished {
    digest: Option<[u8; 32]>,
    is_skipped: bool,
    is_unchanged: bool,
    is_refused: bool,
    fault: Option<Fault>,
}

/// A [`Failure`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Fault {
    code: u8,
    message: String,
}

impl From<&SendItem> for Source {
    fn from(item: &SendItem) -> Self {
        let kind = match &item.kind {
            SendItemKind::Directory => SourceKind::Directory,
            SendItemKind::Unusable(why) => SourceKind::Unusable(why.clone()),
            SendItemKind::File | SendItemKind::Stream(_) => SourceKind::File,
        };
        Self { path: item.path.clone().into(), kind, exclude: item.options.exclude().into() }
    }
}

impl From<Source> for (PathBuf, SendItemKind, Exclude) {
    fn from(source: Source) -> Self {
        let kind = match source.kind {
            SourceKind::File => SendItemKind::File,
            SourceKind::Directory => SendItemKind::Directory,
            SourceKind::Unusable(why) => SendItemKind::Unusable(why),
        };
        (source.path.into(), kind, source.exclude.into())
    }
}

impl From<&ItemResult> for Finished {
    fn from(result: &ItemResult) -> Self {
        Self {
            digest: result.digest.map(|digest| digest.0),
            is_skipped: result.is_skipped,
            is_unchanged: result.is_unchanged,
            is_refused: result.is_refused,
            fault: result.failure.as_ref().map(Fault::from),
        }
    }
}

impl From<Finished> for ItemResult {
    fn from(finished: Finished) -> Self {
        // The summary counts each source once.
        let is_good = finished.fault.is_none();
        Self {
            directory_transfer: None,
            digest: finished.digest.map(Digest),
            is_skipped: finished.is_skipped && is_good,
            is_unchanged: finished.is_unchanged && is_good && !finished.is_skipped,
            is_refused: finished.is_refused,
            failure: finished.fault.map(Failure::from),
        }
    }
}

impl From<&Failure> for Fault {
    fn from(failure: &Failure) -> Self {
        Self { code: failure.code, message: failure.to_string() }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let kinds = [FailureKind::Unknown, FailureKind::Unreachable];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == fault.code);
        Self::new(kind.unwrap_or(FailureKind::Failed), fault.message)
    }
}
