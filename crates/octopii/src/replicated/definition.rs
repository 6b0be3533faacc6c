//! The trait that applications implement.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// State that every member of a cluster holds. All members apply the same commands in the same order.
///
/// The result of [`apply`](Self::apply) must depend only on the state and the command. It must not depend on
/// a clock, on randomness, on the iteration order of a hash map, on files or on the network. `apply` must not
/// panic, because the same command would stop every member.
///
/// The types can use serde's attributes. They can gain variants, and fields with a default, while the
/// members are upgraded one by one. Any other change needs a new [`VERSION`](Self::VERSION) and a
/// [`Migration`](crate::raft::Migration). Without them, the node refuses to start and names the difference.
///
/// The state is in memory. While a snapshot is written, the first command copies the state once. For state
/// that is too large to copy, implement [`StateMachine`](crate::raft::StateMachine) instead.
///
/// ```
/// use std::collections::BTreeMap;
/// use octopii::Replicated;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct Counters(BTreeMap<String, u64>);
///
/// impl Replicated for Counters {
///     type Command = String;
///     type Reply = u64;
///
///     fn apply(&mut self, name: String) -> u64 {
///         let count = self.0.entry(name).or_default();
///         *count += 1;
///         *count
///     }
/// }
/// ```
pub trait Replicated: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state. Propose it with [`Replica::propose`](crate::Replica::propose).
    type Command: Serialize + DeserializeOwned;
    /// Result of a command, returned to its proposer. Use a `Result` for commands that can fail.
    type Reply: Serialize + DeserializeOwned;

    /// Version of the three types and their meaning. Raise it together with a
    /// [`Migration`](crate::raft::Migration). Default: 0.
    const VERSION: u32 = 0;

    /// Applies a committed command.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;
}
