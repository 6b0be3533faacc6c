//! A fetch that waits for its start, and its result. `transfer/setters.rs` has its options.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_transfer::{Digest, Pipe, TransferPlan, TreeReport, decode_name};
use octopii_transport::{Address, ConnectError};
use tokio::io::AsyncWrite;

use super::caller::FetchingNode;
use super::destination::FetchDestination;
use super::message::Requested;

/// A fetch of shared content. It starts when it is awaited.
///
/// After `Ok`, the content is verified with SHA-256 and durable. An interrupted fetch continues
/// when it is repeated, after a lost connection or a restart of either node. Dropping the future
/// cancels the fetch.
///
/// The options are those of a [`Transfer`](crate::internal::Transfer). Options for directories have
/// no effect on a file.
///
/// The peer can write only the destination. It can remove nothing there without
/// [`delete`](Self::delete).
#[must_use = "a fetch starts when it is awaited"]
pub struct Fetch {
    pub(super) node: FetchingNode,
    /// Peers in the order in which they are asked.
    pub(super) peers: Vec<Result<Address, ConnectError>>,
    pub(super) content: Requested,
    pub(super) to: FetchDestination,
    pub(crate) plan: TransferPlan,
    /// Whether the retries begin only after a peer has been reached.
    pub(super) dials_once: bool,
}

/// Fetched content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// Path of the file or directory. If its name in a destination directory already existed, it
    /// can have a numeric suffix. Empty for a fetch into a writer.
    pub path: PathBuf,
    /// Address of the peer that has sent the content, or its last part. If this node already had
    /// the content with the requested digest, this is its own address.
    pub peer: SocketAddr,
    /// SHA-256 of the file, computed by this node. For a directory, the SHA-256 of its manifest.
    pub digest: Digest,
    /// Size of the file in bytes. For a directory, the total size of the files that were
    /// transferred.
    pub bytes: u64,
    /// Bytes of the file that this node had from earlier attempts.
    pub resumed: u64,
    /// Duration of the last attempt.
    pub duration: Duration,
    /// Counts and failed entries of a directory. `None` for a file.
    pub tree: Option<Box<TreeReport>>,
}

impl Fetch {
    pub(crate) fn new(
        node: FetchingNode,
        peers: Vec<Result<Address, ConnectError>>,
        content: Requested,
        destination: PathBuf,
    ) -> Self {
        let name = match &content {
            Requested::Path(path) => last_name(path),
            Requested::Digest(digest) => Digest(*digest).to_string(),
        };
        let to = FetchDestination {
            path: destination,
            name: decode_name(&name),
            pipe: None,
            stored_files: None,
            bundle: None,
        };
        Self { node, peers, content, to, plan: TransferPlan::fetch(), dials_once: false }
    }

    /// For the command, which has retries by default, and reports a wrong address at once.
    #[doc(hidden)]
    pub fn dial_once(mut self) -> Self {
        self.dials_once = true;
        self
    }

    /// Replaces the destination with a writer.
    #[doc(hidden)]
    pub fn into_writer(mut self, writer: impl AsyncWrite + Send + 'static) -> Self {
        self.to.pipe = Some(Pipe::new(writer));
        self
    }
}

/// Returns the last name in a path of shared files.
fn last_name(path: &str) -> String {
    let name = Path::new(path).file_name().map(|name| name.to_string_lossy().into_owned());
    name.unwrap_or_else(|| "fetched".to_owned())
}

impl fmt::Debug for Fetch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetch")
            .field("peers", &self.peers)
            .field("content", &self.content)
            .field("destination", &self.to.path)
            .finish_non_exhaustive()
    }
}
