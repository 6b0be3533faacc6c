//! The step from one version of a replicated type to the next.

use std::fmt;

use super::definition::Replicated;

/// Converts a cluster from the type `Old` to the type `New`, which has a higher
/// [`VERSION`](Replicated::VERSION). Pass it to
/// [`ReplicaBuilder::migration`](crate::raft::ReplicaBuilder::migration).
///
/// An upgraded member goes on applying the commands of `Old`. When every member has `New`, all of
/// them convert their state at the same position of the log. Until then, each read on an upgraded
/// member converts a copy of the state.
///
/// Keep the migration in your program as long as you may restore a backup from before the
/// conversion.
///
/// ```
/// use octopii::raft::{Migration, ReplicaBuilder};
/// use octopii::{NodeBuilder, Replicated};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct Euros(i64);
///
/// impl Replicated for Euros {
///     type Command = i64;
///     type Reply = i64;
///     fn apply(&mut self, euros: i64) -> i64 { self.0 += euros; self.0 }
/// }
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct Cents(i64);
///
/// impl Replicated for Cents {
///     const VERSION: u32 = 1;
///     type Command = i64;
///     type Reply = i64;
///     fn apply(&mut self, cents: i64) -> i64 { self.0 += cents; self.0 }
/// }
///
/// fn in_cents(node: NodeBuilder) -> ReplicaBuilder<Cents> {
///     let migration = Migration::new(Euros::default(), |old| Cents(100 * old.0))
///         .with_commands(|cents| (cents % 100 == 0).then_some(cents / 100), |euros| 100 * euros); // optional
///     node.replicate(Cents::default()).migration(migration)
/// }
/// ```
#[non_exhaustive]
pub struct Migration<Old: Replicated, New: Replicated> {
    pub(super) initial: Old,
    pub(super) migrate: fn(Old) -> New,
    pub(super) commands: Option<CommandConversions<Old, New>>,
}

/// Conversions of a command to the older version, and of its reply to the newer one.
pub(super) type CommandConversions<Old, New> = (
    fn(<New as Replicated>::Command) -> Option<<Old as Replicated>::Command>,
    fn(<Old as Replicated>::Reply) -> <New as Replicated>::Reply,
);

impl<Old: Replicated, New: Replicated> Migration<Old, New> {
    /// `initial` is the initial state that the previous program had. Like a command, `migrate` must
    /// have the same result on every member, and must not panic.
    pub fn new(initial: Old, migrate: fn(Old) -> New) -> Self {
        const {
            assert!(
                Old::VERSION < New::VERSION,
                "the new type needs a higher Replicated::VERSION than the old one"
            );
        };
        Self { initial, migrate, commands: None }
    }

    /// Lets an upgraded member propose commands while the cluster still uses `Old`. Without this,
    /// or if `command` returns `None`, the member rejects the command until every member is
    /// upgraded.
    #[must_use]
    pub fn with_commands(
        self,
        command: fn(New::Command) -> Option<Old::Command>,
        reply: fn(Old::Reply) -> New::Reply,
    ) -> Self {
        Self { commands: Some((command, reply)), ..self }
    }
}

impl<Old: Replicated, New: Replicated> fmt::Debug for Migration<Old, New> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Migration")
            .field("from", &Old::VERSION)
            .field("to", &New::VERSION)
            .finish_non_exhaustive()
    }
}
