//! What the cluster knows about a release. The types serialize as the JSON of the command and of
//! HTTP.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use octopii_raft::internal::releases::{
    self, ReleaseLedger, ReleaseRecord, RolloutState, StoredReleases, VersionOrigin,
};
use octopii_transfer::Digest;
use octopii_transport::NodeId;
use serde::Serialize;

use super::delay::Delay;

/// Declares a struct with a getter for each field. One that borrows names its conversion and its
/// result.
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
        /// Returns the current version, which the followers should serve.
        current(): Option<u64>,
        /// Returns the version to which [`undo`](super::Releases::undo) rolls back.
        previous(): Option<u64>,
        /// Returns the version that followers fetch and check, without a switch.
        staged(): Option<u64>,
        /// Returns the latest current version for which the hook of a follower has succeeded. The
        /// cluster keeps it.
        last_good(): Option<u64>,
        /// Returns the retention: how many of the newest versions the cluster keeps.
        keep(): u16,
        /// Returns the latest rollout, until a switch without batches follows it.
        rollout(as_ref -> Option<&Rollout>): Option<Rollout>,
        /// Returns the state of the latest rollout's rollback, while it is open.
        rollback(): Option<RollbackState>,
        /// Returns the versions, the oldest first.
        versions(as_slice -> &[Version]): Vec<Version>,
        /// Returns the running followers that have reported within 30 s.
        /// [`list`](super::Releases::list) leaves them out.
        followers(as_slice -> &[Follower]): Vec<Follower>,
        /// Returns the bytes that abandoned copies and the remains of old versions take, for each
        /// member that has some.
        leftovers(borrow -> &BTreeMap<NodeId, u64>): BTreeMap<NodeId, u64>,
    }
}

readable! {
    /// One version of a release. Its content never changes.
    Version {
        /// Returns the number. Numbers grow, with gaps, and are never used twice.
        version(): u64,
        /// Returns whether the version is published. Otherwise, its publisher is still at work.
        committed(): bool,
        /// Returns the SHA-256 of its paths, modes, link targets and file contents, in hexadecimal
        /// digits.
        digest(as_str -> &str): String,
        /// Returns the number of its files and links.
        files(): u64,
        /// Returns the total size of its files.
        bytes(): u64,
        /// Returns the creation time according to the publisher's clock, in seconds since 1970.
        created(): u64,
        /// Returns the [name](super::Put::publisher) that its publisher has given itself.
        publisher(as_deref -> Option<&str>): Option<String>,
        /// Returns the node id in the certificate of its publisher. Versions that were published
        /// below cluster version 5 have none.
        publisher_node(): Option<NodeId>,
        /// Returns its [note](super::Put::note).
        note(as_deref -> Option<&str>): Option<String>,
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
        /// Returns the version that the follower's symlink points to.
        current(): Option<u64>,
        /// Returns whether the hook after its switch has succeeded.
        ready(): bool,
        /// Returns the staged version, if it has passed the check there.
        staged(): Option<u64>,
        /// Returns the reason why it has not reached a version.
        error(as_deref -> Option<&str>): Option<String>,
        /// Returns whether it takes part in the batches of a rollout. Always true.
        takes_turns(): bool,
        /// Returns whether the follower is in the latest batch of an open rollout or of a rollback,
        /// and has not confirmed.
        has_turn(): bool,
        /// Returns why a running rollout or a rollback is waiting for this follower, if it is.
        delay(): Option<Delay>,
        /// Returns the bytes that abandoned copies and the remains of old versions take on its
        /// disk.
        leftovers(): u64,
    }
}

readable! {
    /// The latest rollout: a switch of the followers in batches.
    Rollout {
        /// Returns its version.
        version(): u64,
        /// Returns its state.
        state(): RolloutState,
        /// Returns the number of followers in a batch.
        batch(): u32,
        /// Returns whether a failure rolls back the followers that have already switched.
        undo_on_failure(): bool,
        /// Returns the follower and the failure that have halted the rollout or caused its
        /// rollback.
        reason(as_deref -> Option<&str>): Option<String>,
    }
}

/// The state of an open rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum RollbackState {
    /// The followers roll back in batches.
    Running,
    /// Most followers are out of contact. The rollback continues when they reconnect.
    Paused,
}

impl RollbackState {
    /// A rollback that gives no turns stays open only for the followers that are out of contact.
    pub(super) fn of(rollback: &releases::RolloutRecord) -> Self {
        if rollback.turns.is_empty() { Self::Paused } else { Self::Running }
    }

    /// Returns why the rollback of the release `name` is paused, and the way out.
    #[doc(hidden)]
    pub fn explain_pause(name: &str) -> String {
        format!(
            "paused, because most followers of the release are out of contact. The rollback \
             continues when they reconnect. To roll the remaining followers back all at once, run \
             `octopii release undo {name}`"
        )
    }
}

impl Release {
    /// Takes the origins and the followers from `stored`.
    pub(crate) fn new(
        record: ReleaseRecord,
        ledger: ReleaseLedger,
        stored: &StoredReleases,
    ) -> Self {
        let ReleaseRecord { name, head: current, previous, staged, keep, versions, .. } = record;
        let origin = |version: u64| stored.origins.get(&name)?.get(&version);
        let versions =
            versions.into_iter().map(|(number, known)| Version::new(number, known, origin(number)));
        let versions = versions.collect();
        let mut followers: Vec<_> =
            stored.followers.iter().map(|it| Follower::new(it, &ledger)).collect();
        followers.sort_by(|a, b| a.label.cmp(&b.label));
        let rollback = ledger.tracking.rollback.as_ref().map(RollbackState::of);
        let rollout = ledger.rollout.map(Rollout::new);
        let last_good = ledger.good;
        let leftovers = ledger.leftovers;
        Self {
            name,
            current,
            previous,
            staged,
            last_good,
            keep,
            rollout,
            rollback,
            versions,
            followers,
            leftovers,
        }
    }
}

impl Version {
    fn new(version: u64, known: releases::VersionRecord, origin: Option<&VersionOrigin>) -> Self {
        let mut holders: Vec<_> = known.holders.iter().map(|(node, _)| *node).collect();
        holders.sort_unstable();
        Self {
            version,
            committed: known.is_committed,
            digest: Digest(known.content.digest).to_string(),
            files: known.content.files,
            bytes: known.content.bytes,
            created: known.created,
            publisher: origin.and_then(|origin| origin.publisher.clone()),
            publisher_node: origin.map(|origin| origin.node),
            note: origin.and_then(|origin| origin.note.clone()),
            holders,
            errors: known.troubles,
        }
    }
}

impl Follower {
    fn new(follower: &releases::FollowerRecord, ledger: &ReleaseLedger) -> Self {
        let releases::FollowerRecord { report, progress, .. } = follower;
        let rollout = ledger.giving_turns();
        let running = rollout.filter(|rollout| rollout.state == RolloutState::Running);
        Self {
            label: report.label.clone(),
            node: report.node,
            current: report.current,
            ready: report.is_announced,
            staged: report.staged,
            error: report.error.clone(),
            takes_turns: true,
            has_turn: rollout.is_some_and(|rollout| rollout.turns.contains(&report.key())),
            delay: running.and_then(|rollout| Delay::of(follower, rollout)),
            leftovers: progress.map_or(0, |progress| progress.leftovers),
        }
    }
}

impl Rollout {
    pub(super) fn new(rollout: releases::RolloutRecord) -> Self {
        Self {
            version: rollout.version,
            state: rollout.state,
            batch: rollout.places,
            undo_on_failure: rollout.undoes_on_failure,
            reason: rollout.reason,
        }
    }

    /// Returns whether the rollout is running or halted. Followers then switch only in their turn.
    pub fn is_open(&self) -> bool {
        matches!(self.state, RolloutState::Running | RolloutState::Halted)
    }

    /// Returns the command that orders this rollout of the release `name` again, with its options.
    #[doc(hidden)]
    pub fn command(&self, name: &str) -> String {
        let undo = if self.undo_on_failure { " --undo-on-failure" } else { "" };
        format!("octopii release use {name} {} --batch {}{undo}", self.version, self.batch)
    }

    /// Returns the two ways out of a halt.
    #[doc(hidden)]
    pub fn advice(&self, name: &str) -> String {
        format!(
            "`octopii release undo {name} --batch {}` rolls the switched followers back, and `{}` \
             continues the rollout",
            self.batch,
            self.command(name)
        )
    }
}
