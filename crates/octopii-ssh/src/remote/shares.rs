//! Lets the command read on a host. All functions block.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii_files::internal::SharedPath;
use octopii_transfer::internal::CopyLinks;
use octopii_transport::NodeId;

use crate::paths::advice::warn_of_followed_links;
use crate::paths::shell::expand_home;

/// Returns the share for `client` alone. The other hosts have certificates too.
pub(super) fn open(job: &[u8], client: NodeId, archive: bool, links: CopyLinks) -> SharedPath {
    let typed = job.split_inclusive(|byte| *byte == 0).filter_map(|path| path.strip_suffix(&[0]));
    let paths: Vec<_> =
        typed.filter_map(|path| expand_home(OsStr::from_bytes(path)).ok()).collect();
    if archive && links != CopyLinks::All {
        warn_of_followed_links(paths.iter());
    }

    let all_sources = paths.iter().filter_map(|path| directory_of(path)).map(|dir| (dir, false));
    let share = SharedPath::for_login(links, all_sources.collect());
    let share = share.permits(move |peer| peer.node_id == client);
    if archive { share.archive() } else { share }
}

/// Returns the real path of a source, or of the directory in which its wildcards match.
fn directory_of(path: &Path) -> Option<PathBuf> {
    let has_wildcards =
        |path: &Path| path.to_string_lossy().contains(crate::paths::shell::WILDCARDS);
    let fixed = path.ancestors().find(|path| !has_wildcards(path) || path.exists())?;
    Path::new(".").join(fixed).canonicalize().ok()
}
