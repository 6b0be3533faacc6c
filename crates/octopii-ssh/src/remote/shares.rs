//! What the command can read on a host. All functions block.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_files::internal::{FileNodeBuilder, SharedPath};
use octopii_transfer::internal::CopyLinks;
use octopii_transfer::{display_path, encode_name};
use octopii_transport::NodeId;

use crate::error::Error;
use crate::paths::foreign_links::LinkPolicy;
use crate::paths::shell::{WILDCARDS, expand_home};

/// The shared paths of one login.
#[derive(Default)]
pub(super) struct SharedPaths {
    by_name: BTreeMap<String, PathBuf>,
    /// How the command fetches each of the typed paths, as far as they are shared.
    pub(super) fetched: Vec<String>,
}

impl SharedPaths {
    /// Shares at least the first of the `typed` paths. Ends before a further one that cannot be
    /// shared, which the command then asks for with another login.
    pub(super) fn find<'a>(
        typed: impl Iterator<Item = &'a OsString>,
        links: LinkPolicy,
    ) -> Result<Self, Error> {
        let mut shares = Self::default();
        for typed in typed {
            let (path, pattern) = split_pattern(typed)?;
            let name = shared_name(&path);

            let is_first = shares.fetched.is_empty();
            let is_taken = shares.by_name.get(&name).is_some_and(|other| *other != path);
            if !is_first && (is_taken || !can_share(&path, links)) {
                break;
            }

            path.metadata().map_err(|e| Error::failed(format!("{}: {e}", display_path(&path))))?;
            shares.fetched.push(format!("{name}{pattern}"));
            shares.by_name.insert(name, path);
        }
        Ok(shares)
    }

    /// Lets `client` alone read the paths. The other hosts have certificates too.
    pub(super) fn install(
        &self,
        mut builder: FileNodeBuilder,
        client: NodeId,
        archive: bool,
        links: CopyLinks,
    ) -> FileNodeBuilder {
        let real = self.by_name.values().filter_map(|path| path.canonicalize().ok());
        let all: Arc<[_]> = real.map(|path| (path, false)).collect();

        for (name, path) in &self.by_name {
            let share = SharedPath::new(path)
                .name(name)
                .permits(move |peer| peer.node_id == client)
                .among(Arc::clone(&all))
                .follow_requested_links()
                .copy_links(links);
            builder = builder.share_path(if archive { share.archive() } else { share });
        }
        builder
    }
}

/// Returns the path to share, and the pattern that the command matches below it.
///
/// Of an absent path with wildcards, the part that exists is shared. Any other path has an empty
/// pattern.
fn split_pattern(typed: &OsStr) -> Result<(PathBuf, String), Error> {
    let path = expand_home(typed)?;
    let existing =
        path.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new(""));
    let rest = encode_name(path.strip_prefix(existing).unwrap_or(&path));
    if !rest.contains(WILDCARDS) {
        return Ok((path, String::new()));
    }

    let slash = if typed.as_encoded_bytes().ends_with(b"/") { "/" } else { "" };
    Ok((Path::new(".").join(existing), format!("/{rest}{slash}")))
}

fn can_share(path: &Path, links: LinkPolicy) -> bool {
    links.check(path).is_ok() && (path.is_file() || path.read_dir().is_ok())
}

/// Returns the name under which `path` is shared.
fn shared_name(path: &Path) -> String {
    let real = path.canonicalize().unwrap_or_default();
    path.file_name().or(real.file_name()).map_or("root".into(), encode_name)
}
