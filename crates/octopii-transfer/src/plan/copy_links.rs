//! Selects the symbolic links that a sender replaces by their content.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// Which symbolic links inside a directory are sent as the files and directories that they lead to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyLinks {
    /// No link.
    #[default]
    Off,
    /// Those that [can lead out](is_unsafe_link) of the directory, as with rsync's
    /// `--copy-unsafe-links`.
    Unsafe,
    /// Every link, as with rsync's `-L`.
    All,
    /// No link, and the user has no option for it, as in a share. The sender does not even look at
    /// the targets.
    Forbidden,
}

impl CopyLinks {
    /// Returns whether any link can be followed.
    pub fn is_on(self) -> bool {
        matches!(self, Self::Unsafe | Self::All)
    }

    /// Returns whether the link at `path`, below the sent directory, is followed to its `target`.
    pub fn follows(self, target: &[u8], path: &Path) -> bool {
        self == Self::All || self == Self::Unsafe && is_unsafe_link(target, path)
    }
}

/// Returns whether the target of the link at `path` can lead out of the transfer, as
/// `--copy-unsafe-links` defines it.
pub fn is_unsafe_link(target: &[u8], path: &Path) -> bool {
    let names = || target.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    let climbs = names().take_while(|name| *name == b"..").count();
    matches!(target, [] | [b'/', ..])
        || climbs >= path.iter().count()
        || names().skip(climbs).any(|name| name == b"..")
}
