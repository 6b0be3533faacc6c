//! The methods of a host, and their messages.

use octopii_transfer::internal::Content;
use serde::{Deserialize, Serialize};

/// [`Content`] → [`Found`]. Begins a deployment, so it creates the directory.
pub(super) const LOOK: &str = "release.look";
/// A version and its content → the steps of its upload.
pub(super) const RECEIVE: &str = "release.receive";
/// [`SwitchOrder`] → steps.
pub(super) const SWITCH: &str = "release.switch";
/// Whether to lock the directory → [`HostState`].
pub(super) const STATE: &str = "release.state";
/// [`Content`] → an intact version with that content, if there is one, or else its damage.
pub(super) const FIND: &str = "release.find";

/// The name of every release without a cluster. No release of a cluster can have it.
pub(super) const NAME: &str = "send --release";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Found {
    pub(super) highest: u64,
    /// An intact version with the content.
    pub(super) equal: Option<u64>,
}

/// A version on one host. Another host can have its content under another number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVersion {
    /// Its number on that host.
    pub version: u64,
    /// What its manifest lists.
    pub content: Content,
}

/// Tells a host to switch, and to run its command.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SwitchOrder {
    /// The version that becomes current.
    pub target: HostVersion,
    /// Why it does.
    pub kind: SwitchKind,
    /// Whether the user has given a command.
    pub has_hook: bool,
}

/// The reason for a switch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwitchKind {
    /// The user has sent the version.
    Deploy,
    /// Likewise, but the command runs even if it has succeeded before.
    Force {
        /// Random. The command runs only once for each number, so the order can be repeated after a
        /// lost connection.
        run: u64,
    },
    /// The version that the host leaves is withdrawn.
    Rollback,
}

/// The versions that a host has, and has run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HostState {
    /// The versions with a readable manifest, in the order of their numbers.
    pub versions: Vec<HostVersion>,
    /// The version of its link, whether or not its command has succeeded.
    pub linked: Option<u64>,
    /// Whether the command for `linked` has succeeded.
    pub is_ready: bool,
    /// Its last good version and the one with other content before it, as far as it has them.
    pub last_good: Vec<HostVersion>,
    /// The version that the latest deployment has brought, if the host has not switched to it.
    pub waiting: Option<u64>,
    /// The target of the latest switch, if that was a rollback. It differs from `linked` if the
    /// rollback has failed early.
    pub rollback_target: Option<u64>,
    /// The versions that rollbacks have left, and that have not been current since.
    pub withdrawn: Vec<u64>,
    /// Whether a switch has ever come with a command.
    pub has_used_hook: bool,
}

impl HostState {
    /// Returns the version with this number.
    pub fn get(&self, version: u64) -> Option<HostVersion> {
        self.versions.iter().copied().find(|kept| kept.version == version)
    }

    /// Returns the version of the link, unless its manifest is unreadable.
    pub fn current(&self) -> Option<HostVersion> {
        self.get(self.linked?)
    }

    /// Returns the last good version other than `version`.
    pub fn way_back_from(&self, version: u64) -> Option<HostVersion> {
        self.last_good.iter().copied().find(|good| good.version != version)
    }
}
