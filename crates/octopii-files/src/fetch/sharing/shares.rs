//! Files and directories that a node shares.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_rpc::{Code, Status};
use octopii_transfer::internal::{BrokenLink, Bundle, CopyLinks, SharedDir};
use octopii_transfer::{
    ChunkSource, Digest, Source, SourceError, TransferPlan, decode_name, encode_name,
};
use octopii_transport::PeerIdentity;
use octopii_vfs::{EntryKind, FileKind, Vfs};

use crate::user_dirs::replace_tilde;

/// Maximum level of compression. The caller requests a level, but this node needs its processor for
/// others too. An automatic level is exempt: it rises only while the compression is idle for half
/// of the time.
pub(super) const MAX_LEVEL: i32 = 3;

/// A file or directory for `NodeBuilder::share_path`, with its
/// options.
///
/// Peers can read this path and nothing outside it. If the path itself is a symbolic link, they get
/// its target. Symlinks below it are never followed.
///
/// ```no_run
/// # use octopii_files::internal::SharedPath;
/// # fn example(builder: octopii_files::internal::FileNodeBuilder) -> octopii_files::internal::FileNodeBuilder {
/// builder.share_path(SharedPath::new("/").name("root").archive().permits(|peer| peer.node_id == 7))
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct SharedPath {
    path: PathBuf,
    name: Option<String>,
    permits: Arc<dyn Fn(&PeerIdentity) -> bool + Send + Sync>,
    allows_archive: bool,
    copy_links: CopyLinks,
    is_login: bool,
    all_sources: Arc<[(PathBuf, bool)]>,
}

impl SharedPath {
    /// Shares `path` with all peers that have a certificate of the cluster.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            name: None,
            permits: Arc::new(|_| true),
            allows_archive: false,
            copy_links: CopyLinks::Forbidden,
            is_login: false,
            all_sources: Arc::default(),
        }
    }

    /// Name under which peers fetch and list the path. It cannot contain a slash. Default: the last
    /// component of the path. `/` needs a name.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Shares the path only with the peers for which `permits` returns true.
    pub fn permits(
        mut self,
        permits: impl Fn(&PeerIdentity) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.permits = Arc::new(permits);
        self
    }

    /// Allows [`Fetch::archive`](crate::internal::Fetch::archive). Peers can then also read owners,
    /// special bits, extended attributes, and the targets of all symlinks. Default: such fetches
    /// are refused.
    pub fn archive(mut self) -> Self {
        self.allows_archive = true;
        self
    }

    /// Shares everything that this process can read, with a peer that has logged in as its user.
    /// The peer requests paths as it would type them, and each one acts as a share of its own.
    ///
    /// Each fetch of a directory follows the `copy_links`, and has these
    /// [`all_sources`](octopii_transfer::TransferPlan::all_sources).
    #[doc(hidden)]
    pub fn for_login(copy_links: CopyLinks, all_sources: Arc<[(PathBuf, bool)]>) -> Self {
        Self { copy_links, all_sources, is_login: true, ..Self::new("/").name("login") }
    }
}

impl fmt::Debug for SharedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedPath").field("path", &self.path).finish_non_exhaustive()
    }
}

/// A shared path with its name.
#[derive(Debug, Clone)]
pub(super) struct Share {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) allows_archive: bool,
    pub(super) copy_links: CopyLinks,
    pub(super) max_level: i32,
    pub(super) all_sources: Arc<[(PathBuf, bool)]>,
}

/// Content of a [`Share`] at the time of a request.
#[derive(Debug, Clone)]
pub(crate) enum OpenedShare {
    /// A directory, and the requested path below it.
    Directory(SharedDir, PathBuf),
    /// A single file, without links in its path. Its directory stays closed.
    File(PathBuf),
}

impl OpenedShare {
    /// Fails if a selected path does not exist in the `requested` directory. Blocks.
    pub(super) fn check_selected(
        &self,
        plan: &TransferPlan,
        requested: &str,
    ) -> Result<(), Status> {
        let Self::Directory(dir, below) = self else { return Ok(()) };
        let Some(selected) = plan.exclude().selected() else { return Ok(()) };
        let is_directory =
            dir.attributes(below).is_ok_and(|found| found.kind == EntryKind::Directory);
        let mut sent = None;
        if is_directory {
            let view = dir.as_sent(below, plan.copy_links());
            sent = Some(view.map_err(|e| source_status(&e, requested))?);
        }

        for (path, _) in selected {
            let found = match &sent {
                Some(sent) => sent.attributes(path),
                None => dir.attributes(&below.join(path)),
            };
            // The transfer reports a link without content, and sends the rest.
            if let Err(error) = found
                && BrokenLink::of(&error).is_none()
            {
                return Err(io_status(&error, &Path::new(requested).join(path).to_string_lossy()));
            }
        }
        Ok(())
    }

    /// Returns size and SHA-256 of the content, or `None` if it is not a regular file. Fails if
    /// `is_needed` returns false. Blocks.
    pub(crate) fn hash(
        &self,
        vfs: &Arc<dyn Vfs>,
        is_needed: &dyn Fn() -> bool,
    ) -> std::io::Result<Option<(u64, Digest)>> {
        let (dir, path) = match self {
            Self::Directory(dir, path) => (dir.clone(), path.as_path()),
            Self::File(path) => {
                let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
                    return Ok(None);
                };
                (SharedDir::open(vfs, parent).map_err(std::io::Error::other)?, Path::new(name))
            }
        };

        let found = dir.attributes(path)?;
        if found.kind != EntryKind::File {
            return Ok(None);
        }
        let digest = dir.digest(path, found.len, is_needed)?;
        Ok(Some((found.len, digest)))
    }
}

impl Share {
    /// Opens the share for a request of the path `below`. Blocks.
    pub(super) fn open(
        &self,
        vfs: &Arc<dyn Vfs>,
        below: PathBuf,
    ) -> Result<OpenedShare, SourceError> {
        if let Ok(real) = vfs.canonicalize(&self.path)
            && vfs.metadata(&real).is_ok_and(|found| found.kind == FileKind::File)
            && below.as_os_str().is_empty()
        {
            return Ok(OpenedShare::File(real));
        }
        Ok(OpenedShare::Directory(SharedDir::open(vfs, &self.path)?, below))
    }
}

impl From<OpenedShare> for Source {
    fn from(opened: OpenedShare) -> Self {
        match opened {
            OpenedShare::Directory(dir, path) => Self::shared(dir, path),
            OpenedShare::File(path) => ChunkSource::File(path).into(),
        }
    }
}

/// Everything that a node shares.
#[derive(Debug, Default)]
pub struct Shares(Vec<(Share, SharedPath)>);

impl Shares {
    /// Checks the paths. Returns the first one that cannot be shared, with the reason. Blocks.
    pub fn open(vfs: &Arc<dyn Vfs>, shared: Vec<SharedPath>) -> Result<Self, (PathBuf, String)> {
        let mut shares = Self::default();
        for shared in shared {
            let share =
                shares.check(vfs, &shared).map_err(|reason| (shared.path.clone(), reason))?;
            shares.0.push((share, shared));
        }
        Ok(shares)
    }

    /// Fails if the path cannot be opened, or if its name is not unique. Blocks.
    fn check(&self, vfs: &Arc<dyn Vfs>, shared: &SharedPath) -> Result<Share, String> {
        let mut share = Share {
            name: String::new(),
            path: shared.path.clone(),
            allows_archive: shared.allows_archive,
            copy_links: shared.copy_links,
            max_level: if shared.is_login { i32::MAX } else { MAX_LEVEL },
            all_sources: Arc::clone(&shared.all_sources),
        };
        if shared.is_login {
            return Ok(share);
        }
        share.open(vfs, PathBuf::new()).map_err(|e| match e {
            SourceError::NotADirectory(_) => {
                "it is neither a regular file nor a directory".to_owned()
            }
            e => e.to_string(),
        })?;

        if share.path.file_name().is_none() {
            // Such as `.`, whose name is in its canonical form.
            share.path = vfs.canonicalize(&share.path).map_err(|e| e.to_string())?;
        }
        share.name = match &shared.name {
            Some(name) if Path::new(name).file_name() == Some(name.as_ref()) => name.clone(),
            Some(name) => {
                return Err(format!(
                    "{name:?} is not a valid name for a share: choose a plain file name"
                ));
            }
            None => {
                let name = share.path.file_name().ok_or(
                    "a shared directory needs a name, and a path such as / has none: share one of \
                     its subdirectories",
                )?;
                encode_name(name)
            }
        };

        match self.0.iter().find(|(other, _)| other.name == share.name) {
            Some((other, _)) => Err(format!(
                "{} is already shared under the same name: share one of the two through a symlink \
                 with a different name",
                other.path.display()
            )),
            None => Ok(share),
        }
    }

    /// Returns the shares that a peer can read.
    pub(super) fn permitted(&self, peer: &PeerIdentity) -> Vec<Share> {
        self.0
            .iter()
            // A search by digest must not read a whole machine.
            .filter(|(_, shared)| (shared.permits)(peer) && !shared.is_login)
            .map(|(share, _)| share.clone())
            .collect()
    }

    /// Returns whether the node shares everything with the user of a login.
    pub(super) fn is_login(&self) -> bool {
        self.0.iter().any(|(_, shared)| shared.is_login)
    }

    /// Returns the files at `paths` that the peer can read, and their maximum level of compression.
    /// The fetch of any other path reports its error. Blocks.
    pub(super) fn bundle(
        &self,
        vfs: &Arc<dyn Vfs>,
        peer: &PeerIdentity,
        paths: &[String],
        is_archive: bool,
    ) -> Result<(Bundle, i32), Status> {
        let mut opened = BTreeMap::new();
        let mut files = Vec::new();
        let mut max_level = i32::MAX;
        for path in paths.iter().take(Bundle::MAX_FILES) {
            let (parent, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
            let Ok((share, below)) = self.find(peer, parent) else { continue };
            let has_room =
                opened.len() < Bundle::MAX_DIRECTORIES || opened.contains_key(&share.path);
            if !has_room || (is_archive && !share.allows_archive) {
                continue;
            }

            max_level = max_level.min(share.max_level);
            let dir = opened.entry(share.path).or_insert_with_key(|dir| SharedDir::open(vfs, dir));
            if let Ok(dir) = dir {
                files.push((dir.clone(), below.join(decode_name(name))));
            }
        }
        let bundle =
            Bundle::of_shared(files).ok_or_else(|| missing(paths.first().map_or("", |it| it)))?;
        Ok((bundle, max_level))
    }

    /// Returns the share that `path` begins with, and the rest of the path.
    pub(super) fn find(&self, peer: &PeerIdentity, path: &str) -> Result<(Share, PathBuf), Status> {
        if let Some((share, shared)) = self.0.iter().find(|(_, shared)| shared.is_login) {
            if !(shared.permits)(peer) {
                return Err(nothing_shared(peer));
            }
            let typed = PathBuf::from(decode_name(if path.is_empty() { "." } else { path }));
            let name = typed.file_name().map(encode_name).unwrap_or_default();
            let path = replace_tilde(&typed).ok_or_else(|| missing(path))?;
            return Ok((Share { name, path, ..share.clone() }, PathBuf::new()));
        }

        let path = path.trim_matches('/');
        let (name, rest) = path.split_once('/').unwrap_or((path, ""));
        let Some((share, shared)) = self.0.iter().find(|(share, _)| share.name == name) else {
            let has_none = self.permitted(peer).is_empty();
            return Err(if has_none { nothing_shared(peer) } else { missing(path) });
        };

        if !(shared.permits)(peer) {
            let message = format!("node {} is not permitted to read {name}", peer.node_id);
            return Err(Status::new(Code::PermissionDenied, message));
        }
        Ok((share.clone(), decode_name(rest).into()))
    }
}

pub(super) fn nothing_shared(peer: &PeerIdentity) -> Status {
    let message = format!(
        "nothing is shared with you (node {}): run `octopii share DIR` on the machine that has the \
         files",
        peer.node_id
    );
    Status::new(Code::FailedPrecondition, message)
}

pub(super) fn missing(path: &str) -> Status {
    Status::new(
        Code::NotFound,
        format!("there is no {path:?}: `octopii ls` lists the shared files"),
    )
}

/// Converts an error without the paths of this node.
pub(super) fn source_status(error: &SourceError, path: &str) -> Status {
    match error {
        SourceError::NotFound(_) | SourceError::NotADirectory(_) => missing(path),
        SourceError::Unreadable { error, .. } => io_status(error, path),
        SourceError::NotAFile(_) => {
            let message = format!(
                "{path:?} is a symlink or a special file: fetch its parent directory, or the \
                 symlink's target"
            );
            Status::new(Code::FailedPrecondition, message)
        }
        _ => Status::new(
            Code::Aborted,
            format!("{path:?} was replaced while it was being sent: fetch it again"),
        ),
    }
}

pub(super) fn io_status(error: &std::io::Error, path: &str) -> Status {
    if let Some(link) = BrokenLink::of(error) {
        return Status::new(
            Code::FailedPrecondition,
            format!("{:?}: {link}", Path::new(path).join(&link.path)),
        );
    }
    match error.kind() {
        std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => missing(path),
        std::io::ErrorKind::PermissionDenied => {
            let message = format!(
                "the sharing node is not permitted to read {path:?}: change the file permissions \
                 on that machine"
            );
            Status::new(Code::PermissionDenied, message)
        }
        kind => {
            Status::new(Code::Internal, format!("the sharing node cannot read {path:?}: {kind}"))
        }
    }
}
