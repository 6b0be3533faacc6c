//! What the command and its source host say about the job. `octopii-ssh/formats/ssh.md` describes
//! it.

use std::ffi::OsString;
use std::path::PathBuf;

use octopii_ssh::internal::{Error, ErrorKind, PortableExclude};
use octopii_transfer::{Digest, Exclude};
use serde::{Deserialize, Serialize};

use crate::outcome::summary::ItemResult;
use crate::plan::{SendItem, SendItemKind};

/// From the command.
#[derive(Serialize, Deserialize)]
pub enum SourceHostInstruction {
    /// Asks what these typed paths stand for.
    Find(Vec<OsString>),
    /// Asks for the entries of a directory.
    List(OsString),
    /// Starts the transfers. Only [`SourceHostReport`]s follow.
    Send(SendRequest),
}

/// The plan for a source host.
#[derive(Serialize, Deserialize)]
pub struct SendRequest {
    /// The source host, as the user has typed it.
    pub host: String,
    /// The options of `send`, as the user has typed them.
    pub options: Vec<OsString>,
    /// The items of the plan.
    pub sources: Vec<WireItem>,
    /// The results of the first sources, from earlier logins.
    pub(crate) finished: Vec<WireItemResult>,
    /// The destinations that have each of those which any destination has.
    pub(crate) served: Vec<String>,
    /// Where the output goes.
    pub screen: UserScreen,
}

/// A [`SendItem`].
#[derive(Serialize, Deserialize)]
pub struct WireItem {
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
pub enum SourceHostReport {
    /// A line of its output.
    Printed(RelayedLine),
    /// The destinations that the next result covers, and the number of earlier results that stay.
    /// It precedes the first result of a remote side, and each change of those destinations.
    Begun {
        /// The names of the destinations.
        served: Vec<String>,
        /// The number of results.
        kept: usize,
    },
    /// The number of sources that a destination has passed, ahead of the results.
    Ahead(usize),
    /// What the progress bars show from now on.
    Bars(Vec<BarState>),
    /// The result of the next source.
    Finished(WireItemResult),
    /// The last report, with the failure of the command.
    Done(Option<WireFailure>),
}

/// A line for the user.
#[derive(Serialize, Deserialize)]
pub enum RelayedLine {
    /// For standard output, as text or JSON.
    Result(String),
    /// Names one of several failures on standard error.
    Failure(String),
}

/// What the streams of the user's command lead to.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct UserScreen {
    /// Whether standard error is a terminal.
    pub is_terminal: bool,
    /// Whether both streams are the same terminal, pipe or file.
    pub is_one_stream: bool,
}

/// What one progress bar shows.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct BarState {
    /// The name of the destination.
    pub label: String,
    /// The filled part of the bar.
    pub position: u64,
    /// The length of the bar.
    pub total: u64,
    /// The rate, or what the transfer waits for.
    pub status: String,
    /// The files and bytes so far.
    pub counts: String,
    /// The file in transfer.
    pub current: String,
}

/// An [`ItemResult`].
#[derive(Clone, Serialize, Deserialize)]
pub struct WireItemResult {
    digest: Option<[u8; 32]>,
    is_skipped: bool,
    is_unchanged: bool,
    is_partial: bool,
    is_refused: bool,
    fault: Option<WireFailure>,
}

/// An [`Error`] of the source host. The command trusts neither its code nor its text.
#[derive(Clone, Serialize, Deserialize)]
pub struct WireFailure {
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
            is_partial: result.is_partial,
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
            is_partial: !is_good && finished.is_partial,
            digest: finished.digest.map(Digest),
            is_skipped: finished.is_skipped && is_good,
            is_unchanged: finished.is_unchanged && is_good && !finished.is_skipped,
            is_refused: finished.is_refused,
            failure: finished.fault.map(Error::from),
        }
    }
}

impl From<&Error> for WireFailure {
    fn from(failure: &Error) -> Self {
        Self { code: failure.exit_code(), message: failure.to_string() }
    }
}

impl From<WireFailure> for Error {
    fn from(fault: WireFailure) -> Self {
        let kinds = [ErrorKind::Usage, ErrorKind::Unknown, ErrorKind::Unreachable];
        let kind = kinds.into_iter().find(|kind| kind.exit_code() == fault.code);
        Self::new(kind.unwrap_or(ErrorKind::Failed), fault.message)
    }
}
