//! Sources on this machine: that of `send`, an ssh host of `get`, or the source host of `--from`.
//! All functions block.

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures_util::FutureExt;
use futures_util::stream::iter;
use octopii_files::internal::SharedKind;
use octopii_rpc::{Code, Context, Router, Status};
use octopii_ssh::internal::Error;
use octopii_ssh::internal::paths::{LinkPolicy, expand_home};
use octopii_transfer::display_path;
use octopii_transfer::internal::WORTH_A_CHUNK;
use octopii_transport::{Executor, NodeId};

use super::{DirectoryEntries, Found, FoundKind, MAX_READ, Part, SourceTree, expand};

/// Method of an ssh host that returns what typed paths stand for, as pages of [`FoundPage`].
pub(super) const FIND: &str = "octopii.find";

/// Matches, each after the position of its typed path.
pub(super) type FoundPage = Vec<(usize, Found)>;

const PAGE: usize = 512;

/// A directory with this many entries is not small. Neither is a directory with
/// `WORTH_A_CHUNK` bytes (512 KiB) or more.
const MANY_ENTRIES: usize = 256;

struct LocalTree(LinkPolicy);

/// Lets the node `client` ask an ssh host what typed paths stand for.
pub fn serve_sources(client: NodeId, links: LinkPolicy, executor: &Executor) -> Router {
    let executor = executor.clone();
    let mut router = Router::new();
    router.register_server_stream(FIND, move |context: Context, typed: Vec<OsString>| {
        let executor = executor.clone();
        async move {
            // The other hosts have certificates too.
            if context.peer.node_id != client {
                return Err(Status::new(Code::PermissionDenied, "only the command can search"));
            }
            let found = executor.blocking(move || find_all(&typed, links)).await;
            let numbered = found.into_iter().enumerate();
            let all: FoundPage = numbered
                .flat_map(|(at, found)| found.into_iter().map(move |it| (at, it)))
                .collect();
            Ok(iter(Vec::from_iter(all.chunks(PAGE).map(|page| Ok(page.to_vec())))))
        }
    });
    router
}

/// Returns for each typed path what it stands for. A wildcard can have no match.
pub fn find_all(typed: &[OsString], links: LinkPolicy) -> Vec<Vec<Found>> {
    let tree = LocalTree(links);
    let find = |typed: &OsString| {
        let matches = expand(&tree, typed.as_ref()).now_or_never().expect("local files never wait");
        matches.unwrap_or_else(|| vec![tree.inspect(typed.as_ref())])
    };
    typed.iter().map(find).collect()
}

/// Returns what an exact `path` leads to.
pub fn inspect(path: &Path, links: LinkPolicy) -> Found {
    let own = path.symlink_metadata();
    let (kind, size) = match classify(path, links, &own) {
        Ok(usable) => usable,
        Err(kind) => (kind, None),
    };
    let listed = own.ok().map(|own| {
        let kind = match own.file_type() {
            kind if kind.is_file() => SharedKind::File,
            kind if kind.is_dir() => SharedKind::Directory,
            kind if kind.is_symlink() => SharedKind::Link,
            _ => SharedKind::Special,
        };
        (kind, own.len(), own.mtime())
    });
    Found { path: path.into(), kind, size, listed }
}

fn classify(
    path: &Path,
    links: LinkPolicy,
    own: &io::Result<std::fs::Metadata>,
) -> Result<(FoundKind, Option<u64>), FoundKind> {
    links.check(path).map_err(FoundKind::Refused)?;
    let found = match own {
        Ok(own) if own.is_symlink() => path.metadata().map_err(|e| {
            let advice = "to keep it as a symlink, copy its directory with -a";
            FoundKind::Unusable(Error::at(
                path,
                format!("cannot follow this symlink: {e}; {advice}"),
            ))
        })?,
        Ok(own) => own.clone(),
        Err(e) if is_absent(e) => return Err(FoundKind::Missing(Error::at(path, e))),
        Err(e) => return Err(FoundKind::Unusable(Error::at(path, e))),
    };

    let unusable = |why: String| FoundKind::Unusable(Error::failed(why));
    if !found.is_dir() && !found.is_file() {
        return Err(unusable(format!("{} is neither a file nor a directory", display_path(path))));
    }
    rustix::fs::accessat(
        rustix::fs::CWD,
        path,
        rustix::fs::Access::READ_OK,
        rustix::fs::AtFlags::EACCESS,
    )
    .map_err(|e| unusable(format!("cannot read {}: {}", display_path(path), io::Error::from(e))))?;
    if found.is_file() {
        return Ok((FoundKind::File, Some(found.len())));
    }
    let real = path.canonicalize().unwrap_or_default();
    Ok((FoundKind::Directory(real.into()), size_if_small(path)))
}

/// Returns the size of the files in a directory, unless it has enough content that peers could
/// relay it. Reads few entries.
fn size_if_small(dir: &Path) -> Option<u64> {
    let mut dirs = vec![dir.to_owned()];
    let mut entries = 0;
    let mut bytes = 0;
    while let Some(dir) = dirs.pop() {
        // The transfer reports what cannot be read.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let Ok(found) = entry.path().metadata() else { continue };
            if found.is_dir() {
                dirs.push(entry.path());
            } else {
                bytes += found.len();
            }
            entries += 1;
            if entries >= MANY_ENTRIES || bytes >= WORTH_A_CHUNK {
                return None;
            }
        }
    }
    Some(bytes)
}

/// Returns the first entries of a directory on this machine.
pub fn local_entries(dir: &Path) -> DirectoryEntries {
    let entries = dir.read_dir().into_iter().flatten().flatten().take(MAX_READ);
    entries
        .map(|entry| (entry.file_name(), entry.file_type().is_ok_and(|kind| kind.is_dir())))
        .collect()
}

/// Returns whether an error shows that nothing has the path. Behind a directory that cannot be
/// searched, a match can exist.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

impl LocalTree {
    /// Like [`inspect`], for a path that can begin with `~`.
    fn inspect(&self, typed: &Path) -> Found {
        match expand_home(typed.as_os_str()) {
            Ok(path) => Found { path: typed.into(), ..inspect(&path, self.0) },
            Err(error) => Found::new(typed, FoundKind::Missing(error)),
        }
    }

    fn matches_in(&self, dir: &Path, part: &Part<'_>) -> Result<Vec<Found>, Error> {
        let paths = names_in(dir, part)?.into_iter().map(|name| part.path_in(dir, &name));
        if !part.is_last {
            // The next part finds nothing in what is no directory.
            return Ok(paths.map(|path| Found::new(path, FoundKind::Unknown)).collect());
        }
        let found = paths.map(|path| self.inspect(&path));
        Ok(found.filter(|found| !matches!(found.kind, FoundKind::Missing(_))).collect())
    }
}

impl SourceTree for LocalTree {
    async fn exists(&self, path: &Path) -> bool {
        expand_home(path.as_os_str()).is_ok_and(|path| path.symlink_metadata().is_ok())
    }

    async fn matches(&self, dirs: &[PathBuf], part: &Part<'_>) -> Vec<Result<Vec<Found>, Error>> {
        dirs.iter().map(|dir| self.matches_in(dir, part)).collect()
    }
}

/// Returns the names that a part can stand for in `dir`, in order. Fails if the directory is
/// unreadable, because the copy would silently lack its matches.
fn names_in(dir: &Path, part: &Part<'_>) -> Result<Vec<OsString>, Error> {
    if part.pattern.is_none() {
        return Ok(vec![part.text.to_owned()]);
    }
    let dir = expand_home(dir.as_os_str())?;
    let unreadable = |e| Error::failed(format!("cannot read {}: {e}", display_path(&dir)));
    let entries = match dir.read_dir() {
        Err(e) if is_absent(&e) => return Ok(Vec::new()),
        entries => entries.map_err(unreadable)?,
    };

    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(unreadable)?.file_name();
        if part.matches(&name) {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}
