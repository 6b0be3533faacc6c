//! What the command and its source host say about the job. `octopii-ssh/formats/ssh.md` describes
//! it. A change needs a new protocol number.

use std::ffi::OsString;
use std::path::PathBuf;

use octopii::transfer::{Digest, Exclude};
use octopii_ssh::internal::PortableExclude;
use serde::{Deserialize, Serialize};

use crate::command::send::summary::ItemResult;
use crate::exit::{Failure, FailureKind};
use crate::output::progress::mirror::BarState;
use crate::output::relay::{RelayedLine, UserScreen};
use crate::plan::{SendItem, SendItemKind};

/// From the command.
#[derive(Serialize, Deserialize)]
pub(super) enum SourceHostInstruction {
    /// Asks what these typed paths stand for.
    Find(Vec<OsString>),
    /// Asks for the entries of a directory.
    List(OsString),
    /// Starts the transfers. Only [`SourceHostReport`]s follow.
    Send(SendRequest),
}

#[derive(Serialize, Deserialize)]
pub(super) struct SendRequest {
    /// The source host, as the user has typed it.
    pub(super) host: String,
    pub(super) options: Vec<OsString>,
    pub(super) sources: Vec<WireItem>,
    /// The results of the first sources, from earlier logins.
    pub(super) finished: Vec<WireItemResult>,
    /// The destinations that have been offered all of those.
    pub(super) served: Vec<String>,
    pub(super) screen: UserScreen,
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireItem {
    path: OsString,
    kind: WireItemKind,
    exclude: PortableExclude,
}

#[derive(Serialize, Deserialize)]
enum WireItemKind {
    File,
    Directory,
    Unusable(String),
}

/// From the source host.
#[derive(Serialize, Deserialize)]
pub(super) enum SourceHostReport {
    Printed(RelayedLine),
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
    Finished(WireItemResult),
    /// The last report, with the failure of the command.
    Done(Option<WireFailure>),
}

/// An [`ItemResult`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct WireItemResult {
    digest: Option<[u8; 32]>,
    is_skipped: bool,
    is_unchanged: bool,
    is_refused: bool,
    fault: Option<WireFailure>,
}

/// A [`Failure`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct WireFailure {
    code: u8,
    message: String,
}

impl From<&SendItem> for WireItem {
    fn from(item: &SendItem) -> Self {
        let kind = match &item.kind {
            SendItemKind::Directory => WireItemKind::Directory,
            SendItemKind::Unusable(why) => WireItemKind::Unusable(why.clone()),
            SendItemKind::File | SendItemKind::Stream(_) => WireItemKind::File,
        };
        Self { path: item.path.clone().into(), kind, exclude: item.options.exclude().into() }
    }
}

impl From<WireItem> for (PathBuf, SendItemKind, Exclude) {
    fn from(source: WireItem) -> Self {
        let kind = match source.kind {
            WireItemKind::File => SendItemKind::File,
            WireItemKind::Directory => SendItemKind::Directory,
            WireItemKind::Unusable(why) => SendItemKind::Unusable(why),
        };
        (source.path.into(), kind, source.exclude.into())
    }
}

impl From<&ItemResult> for WireItemResult {
    fn from(result: &ItemResult) -> Self {
        Self {
            digest: result.digest.map(|digest| digest.0),
            is_skipped: result.is_skipped,
            is_unchanged: result.is_unchanged,
            is_refused: result.is_refused,
            fault: result.failure.as_ref().map(WireFailure::from),
        }
    }
}

impl From<WireItemResult> for ItemResult {
    fn from(finished: WireItemResult) -> Self {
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

impl From<&Failure> for WireFailure {
    fn from(failure: &Failure) -> Self {
        Self { code: failure.code, message: failure.to_string() }
    }
}

impl From<WireFailure> for Failure {
    fn from(fault: WireFailure) -> Self {
        let kinds = [FailureKind::Unknown, FailureKind::Unreachable];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == fault.code);
        Self::new(kind.unwrap_or(FailureKind::Failed), fault.message)
    }
}
