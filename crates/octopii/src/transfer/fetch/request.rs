//! Options and result of a fetch.

use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii_transfer::{
    Digest, EntryOutcome, Exclude, Existing, Pipe, Progress, ProgressFn, SendOptions, TreeReport, decode_name,
};
use octopii_transport::{Address, ConnectError};

use crate::OctopiiNode;
use crate::sharing::{Requested, Selected, Target};

/// A fetch of shared content. It starts when it is awaited.
///
/// After `Ok`, the content is verified with SHA-256 and durable. An interrupted fetch continues when it is
/// repeated, after a lost connection or a restart of either node. Dropping the future cancels the fetch.
///
/// The options are those of a [`Transfer`](crate::transfer::Transfer). Options for directories have no effect on
/// a file. A peer of version 0.1.0 refuses the options that it lacks.
///
/// The peer can write only the destination. It can remove nothing there without [`delete`](Self::delete).
#[must_use = "a fetch starts when it is awaited"]
pub struct Fetch {
    pub(super) node: OctopiiNode,
    /// Peers in the order in which they are asked.
    pub(super) peers: Vec<Result<Address, ConnectError>>,
    pub(super) content: Requested,
    pub(super) to: Target,
    pub(super) progress: Option<ProgressFn>,
    pub(super) timeout: Option<Duration>,
    pub(super) retries: u32,
    pub(super) compress: Option<i32>,
    pub(super) rate_limit: Option<u64>,
}

/// Fetched content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// Path of the file or directory. It has a number if the name existed. Empty for a writer.
    pub path: PathBuf,
    /// Address of the peer that has sent the content, or its last part.
    pub peer: SocketAddr,
    /// SHA-256 of the file, computed by this node. For a directory, the SHA-256 of its manifest.
    pub digest: Digest,
    /// Size of the file in bytes. For a directory, the total size of the files that were transferred.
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
        node: OctopiiNode,
        peers: Vec<Result<Address, ConnectError>>,
        content: Requested,
        destination: PathBuf,
    ) -> Self {
        let name = match &content {
            Requested::Path(path) => last_name(path),
            Requested::Digest(digest) => Digest(*digest).to_string(),
        };
        let mut to = Target { path: destination, name: decode_name(&name), ..Target::default() };
        to.terms.refuses_empty_source = true;
        Self {
            node,
            peers,
            content,
            to,
            progress: None,
            timeout: None,
            retries: 0,
            compress: None,
            rate_limit: None,
        }
    }

    pub(super) fn into_pipe(mut self, pipe: Pipe) -> Self {
        self.to.pipe = Some(pipe);
        self
    }

    /// Name of the new file or directory. The destination is then always the directory that contains it.
    pub fn name(mut self, name: impl Into<OsString>) -> Self {
        (self.to.name, self.to.is_named) = (name.into(), true);
        self
    }

    /// Treatment of an existing file or directory with the name of the new one. Default: keeps both. In any case,
    /// a file that this node already has under the name is not sent.
    pub fn existing(mut self, existing: Existing) -> Self {
        self.to.existing = existing;
        self
    }

    /// Callback for the progress, as the peer reports it. It runs on the task that awaits the fetch.
    pub fn on_progress(mut self, callback: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.progress = Some(Arc::new(callback));
        self
    }

    /// Time limit of the whole fetch. Default: none. A fetch from an unresponsive peer fails after 30 s.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.timeout = Some(limit);
        self
    }

    /// Maximum number of consecutive retries at each peer after an interruption. New content resets the count.
    /// Default: 0.
    pub fn retries(mut self, retries: u32) -> Self {
        self.retries = retries;
        self
    }

    /// Level of zstd compression, from 1 (fastest) to 19, or `None`. Default: no compression.
    pub fn compress(mut self, level: impl Into<Option<i32>>) -> Self {
        self.compress = level.into();
        self
    }

    /// Lets the peer compress while the link or the rate limit is the bottleneck and the content shrinks. Replaces
    /// [`compress`](Self::compress). A peer of version 0.1.0 does not compress then.
    pub fn compress_auto(self) -> Self {
        self.compress(SendOptions::COMPRESS_AUTO)
    }

    /// Maximum rate in bytes per second, as sent. 0 is no limit, and the default.
    pub fn rate_limit(mut self, bytes_per_second: u64) -> Self {
        self.rate_limit = Some(bytes_per_second).filter(|rate| *rate > 0);
        self
    }

    /// Fetches an interrupted file from its beginning. Default: resumes it.
    pub fn no_resume(mut self) -> Self {
        self.to.options.no_resume = true;
        self
    }

    /// Removes everything from the local directory that the shared one does not have. Files are removed last.
    ///
    /// If the shared directory is empty, the fetch removes nothing and fails. See [`force`](Self::force).
    pub fn delete(mut self) -> Self {
        self.to.options.delete = true;
        self
    }

    /// Lets [`delete`](Self::delete) remove everything if the shared directory is empty. The mount point of a
    /// missing disk is empty too.
    pub fn force(mut self) -> Self {
        self.to.terms.refuses_empty_source = false;
        self
    }

    /// Maximum number of files, links and directories that [`delete`](Self::delete) removes. If there are more,
    /// the fetch stores the new files, removes nothing, and fails. Default: no limit.
    pub fn max_delete(mut self, entries: u64) -> Self {
        self.to.terms.max_delete = Some(entries);
        self
    }

    /// Leaves files and directories out that match these patterns, one per line, in the syntax of `.gitignore`.
    /// They are neither written nor removed.
    pub fn exclude(mut self, patterns: impl AsRef<str>) -> Self {
        self.to.terms.exclude.add(patterns.as_ref());
        self.to.terms.exclude.as_text().clone_into(&mut self.to.options.exclude);
        self
    }

    /// Like [`exclude`](Self::exclude), but replaces all patterns. `exclude` can also contain a
    /// [list of paths](Exclude::select), of about 60,000 at most. The fetch fails if the peer lacks one of them.
    pub fn filter(mut self, exclude: Exclude) -> Self {
        (self.to.options.exclude, self.to.options.selected) =
            (exclude.as_text().into(), Selected::of(&exclude));
        self.to.terms.exclude = exclude;
        self
    }

    /// Compares files by their SHA-256 instead of their size and modification time.
    pub fn checksum(mut self) -> Self {
        self.to.options.checksum = true;
        self
    }

    /// Reports the files that a fetch would store and remove now, but changes nothing.
    ///
    /// For a single file, the peer computes the digest. [`Fetched::resumed`] is its size if this node has it.
    pub fn dry_run(mut self) -> Self {
        self.to.options.dry_run = true;
        self
    }

    /// Whether to create the symbolic links that cannot lead out of the directory. Default: yes.
    pub fn links(mut self, links: bool) -> Self {
        self.to.options.no_links = !links;
        self
    }

    /// Keeps all links, hard links, owners, special bits and extended attributes, as far as this process may. The
    /// peer must [allow it](crate::transfer::SharedPath::archive).
    ///
    /// The peer can then create set-id programs and links to any path in the destination.
    pub fn archive(mut self) -> Self {
        self.to.options.archive = true;
        self
    }

    /// Fails at the first entry that the peer cannot read.
    pub fn strict(mut self) -> Self {
        self.to.options.strict = true;
        self
    }

    /// Callback for the outcome of every entry of a directory. It runs on a blocking thread of Octopii, and the
    /// fetch waits for it.
    pub fn on_entry(mut self, callback: impl Fn(&Path, &EntryOutcome) + Send + Sync + 'static) -> Self {
        self.to.on_entry = Some(Arc::new(callback));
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
