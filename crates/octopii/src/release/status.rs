//! What the cluster knows about a release. The types serialize as the JSON of the command and of HTTP.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use octopii_raft::internal::releases::{Record, Report};
use octopii_transfer::Digest;
use octopii_transport::NodeId;
use serde::Serialize;

/// Declares a struct with a getter for each field. One that borrows names its conversion and its result.
macro_rules! readable {
    (@first $first:ty $(, $rest:ty)?) => { $first };
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident($($borrow:ident -> $out:ty)?): $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
        pub struct $name {
            $(pub(super) $field: $type,)*
        }

        impl $name {
            $($(#[$about])* pub fn $field(&self) -> readable!(@first $($out,)? $type) {
                self.$field $(.$borrow())?
            })*
        }
    };
}
pub(super) use readable;

readable! {
    /// A name with its versions.
    Release {
        /// Returns the name.
        name(as_str -> &str): String,
        /// Returns the version for the followers.
        current(): Option<u64>,
        /// Returns the version to which [`undo`](super::Releases::undo) leads.
        previous(): Option<u64>,
        /// Returns the version that followers fetch and check, without a switch.
        staged(): Option<u64>,
        /// Returns the number of the newest versions that stay.
        keep(): u16,
        /// Returns the versions, the oldest first.
        versions(as_slice -> &[Version]): Vec<Version>,
        /// Returns the running followers that have reported within 30 s. [`list`](super::Releases::list) leaves them out.
        followers(as_slice -> &[Follower]): Vec<Follower>,
    }
}

readable! {
    /// One version of a release. Its content never changes.
    Version {
        /// Returns the number. Numbers grow, with gaps, and are never used twice.
        version(): u64,
        /// Returns whether it is published. Otherwise, its publisher is still at work.
        committed(): bool,
        /// Returns the SHA-256 of its paths, modes, link targets and file contents, in hexadecimal digits.
        digest(as_str -> &str): String,
        /// Returns the number of its files and links.
        files(): u64,
        /// Returns the total size of its files.
        bytes(): u64,
        /// Returns the time of its publisher, in seconds since 1970.
        created(): u64,
        /// Returns the members with a verified and durable copy.
        holders(as_slice -> &[NodeId]): Vec<NodeId>,
        /// Returns the members that cannot get a copy, with the reason.
        errors(borrow -> &BTreeMap<NodeId, String>): BTreeMap<NodeId, String>,
    }
}

readable! {
    /// A machine that follows a release.
    Follower {
        /// Returns its [label](super::Follow::label).
        label(as_str -> &str): String,
        /// Returns the node id in its certificate.
        node(): NodeId,
        /// Returns the version of its link.
        current(): Option<u64>,
        /// Returns whether the hook after its switch has succeeded.
        ready(): bool,
        /// Returns the staged version, if it has passed the check there.
        staged(): Option<u64>,
        /// Returns the reason why it has not reached a version.
        error(as_deref -> Option<&str>): Option<String>,
    }
}

impl Release {
    pub(crate) fn new(record: Record, followers: Vec<Report>) -> Self {
        let Record { name, head: current, previous, staged, keep, versions, .. } = record;
        let versions = versions.into_iter().map(|(version, known)| {
            let mut holders: Vec<_> = known.holders.iter().map(|(node, _)| *node).collect();
            holders.sort_unstable();
            let content = known.content;
            let created = known.created;
            let committed = known.is_committed;
            let errors = known.troubles;
            let digest = Digest(content.digest).to_string();
            Version {
                version,
                committed,
                digest,
                files: content.files,
                bytes: content.bytes,
                created,
                holders,
                errors,
            }
        });
        let follower = |Report { label, node, current, is_announced: ready, staged, error, .. }| Follower {
            label,
            node,
            current,
            ready,
            staged,
            error,
        };
        let mut followers: Vec<_> = followers.into_iter().map(follower).collect();
        followers.sort_by(|a, b| a.label.cmp(&b.label));
        Self { name, current, previous, staged, keep, versions: versions.collect(), followers }
    }
}
