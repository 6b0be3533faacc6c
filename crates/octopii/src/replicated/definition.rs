//! The trait that applications implement.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// State that every member of a cluster holds. All members apply the same commands in the same
/// order.
///
/// The result of [`apply`](Self::apply) must depend only on the state and the command. It must not
/// depend on a clock, on randomness, on the iteration order of a hash map, on files or on the
/// network. `apply` must not panic, because the same command would stop every member.
///
/// The types can use serde's attributes. They can gain variants, and fields with a default, while
/// the members are upgraded one by one. Any other change needs a new [`VERSION`](Self::VERSION) and
/// a [`Migration`](crate::raft::Migration). Without them, the node refuses to start and names the
/// difference.
///
/// The state is in memory. A snapshot needs memory for one more copy, and for its encoding. For
/// state that is too large to copy, implement [`StateMachine`](crate::raft::StateMachine) instead.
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
///
/// # Upgrade the members one by one
///
/// This program adds a field and a command while the cluster runs:
///
/// ```
/// use octopii::{OctopiiNode, OctopiiRuntime, Replicated, testing};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct Old { balance: i64 }
/// #[derive(Serialize, Deserialize)]
/// enum OldCommand { Deposit(i64) }
///
/// impl Replicated for Old {
///     type Command = OldCommand;
///     type Reply = ();
///     fn apply(&mut self, OldCommand::Deposit(amount): OldCommand) { self.balance += amount }
/// }
///
/// #[derive(Default, Clone, Serialize, Deserialize)]
/// struct New { balance: i64, #[serde(default)] is_frozen: bool }
/// #[derive(Serialize, Deserialize)]
/// enum NewCommand { Deposit(i64), Freeze }
///
/// impl Replicated for New {
///     type Command = NewCommand;
///     type Reply = ();
///     fn apply(&mut self, command: NewCommand) {
///         match command {
///             NewCommand::Deposit(amount) if !self.is_frozen => self.balance += amount,
///             NewCommand::Deposit(_) => {}
///             NewCommand::Freeze => self.is_frozen = true,
///         }
///     }
/// }
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(3));
///     runtime.block_on(async {
///         let (mut old, mut new) = (Vec::new(), Vec::new());
///         for config in configs.iter() {
///             old.push(OctopiiNode::builder(config.clone()).replicate(Old::default()).start(&runtime).await?);
///         }
///         old[0].propose(OldCommand::Deposit(100)).await?;
///         for (node, config) in old.iter().zip(configs.iter()) {
///             node.shutdown().await;
///             new.push(OctopiiNode::builder(config.clone()).replicate(New::default()).start(&runtime).await?);
///             new[0].propose(NewCommand::Deposit(1)).await?;
///             if new.len() < 3 {
///                 assert!(new[0].propose(NewCommand::Freeze).await.is_err()); // a member lacks this command
///             }
///         }
///         while let Err(obstacle) = new[0].upgrade().await {
///             println!("not yet: {obstacle}");
///         }
///         new[0].propose(NewCommand::Freeze).await?;
///         assert_eq!(new[2].read(|account| (account.balance, account.is_frozen)).await?, (103, true));
///         Ok(())
///     })
/// }
/// ```
///
/// # Serde attributes
///
/// Commands, replies and snapshots contain the names of their fields and variants, so serde's
/// attributes work. A command is rejected if it does not decode as it was encoded, as with an
/// ambiguous untagged enum or an omitted field of a tuple. Such a state gets no snapshot: the log
/// keeps its commands, and the node logs a warning.
///
/// A [`Client`](crate::Client) sends and receives bincode, which has no names. The leader accepts
/// bincode while [`VERSION`](Self::VERSION) is 0, and commands and replies have only gained
/// variants at their end. For other changes, let clients call a method that proposes the command.
///
/// Octopii cannot see changes inside `flatten`, tagged and untagged enums, and `serde_json::Value`,
/// so use a migration for them. Without one, the leader asks the running members about each such
/// command. A member that was down stops at a command that it cannot read, until it gets the new
/// types. A start fails if the types would drop stored data.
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
