//! The interface between consensus and a state machine with types that can change.

use std::io::{self, Read};

use bytes::Bytes;
use octopii_transport::NodeId;

/// A state machine that lets the members agree on its types. It is the base of
/// `octopii::Replicated`, and not a part of the API.
///
/// Consensus treats descriptions as bytes. `types` describes one version of the types, and is empty
/// before the first agreement. `supported` describes all versions of one program. Errors are
/// sentences for the operator.
pub trait TypedMachine: Send + Sync {
    /// Returns the versions of this program.
    fn supported(&self) -> &[u8];

    /// Returns the newest version of this program.
    fn newest(&self) -> &[u8];

    /// Checks that the program with `supported` can read all data of `types`.
    fn reads(&self, supported: &[u8], types: &[u8]) -> Result<(), String>;

    /// Checks that this program decodes unmarked data like the program with `supported`.
    fn is_unchanged(&self, supported: &[u8]) -> Result<(), String>;

    /// Returns the newest types that can follow `types` on all these members. They can be `types`
    /// again.
    fn select(&self, types: &[u8], members: &[(NodeId, Vec<u8>)]) -> Result<Vec<u8>, String>;

    /// Returns whether a member with fitting descriptions can still lack a command.
    fn has_hidden_commands(&self) -> bool;

    /// Returns a command as the log stores it for the agreed `types`. Fails if it does not fit
    /// them.
    fn prepare(&self, types: &[u8], command: &Bytes, is_typed: bool) -> Result<Bytes, String>;

    /// Converts the typed command of a client, whose types can be newer, to the agreed types. Fails
    /// if a part would be lost.
    fn admit(&self, _command: &[u8]) -> Result<Bytes, String> {
        Err("this state machine does not accept typed commands from clients".to_owned())
    }

    /// Checks that this program reads a command without loss.
    fn check(&self, command: &[u8], is_typed: bool) -> Result<(), String>;

    /// Returns whether a start may reject the unmarked commands that do not decode.
    fn rejects_undecodable(&self) -> bool;

    /// Announces the revision that the next command or snapshot gives the state, if it succeeds.
    fn announce_revision(&self, revision: u64);

    /// Applies a typed command. After an error, the node stops.
    fn apply(&self, command: &[u8]) -> Result<Bytes, String>;

    /// Continues with `types`. `is_blank` means that there were neither commands nor other types
    /// before.
    fn switch(&self, types: &[u8], is_blank: bool) -> Result<(), String>;

    /// Begins with the initial states that are `recorded` for the versions of this program. Returns
    /// the versions without a record, with their states. A state is empty if it cannot be encoded.
    fn keep_initial(&self, _recorded: &dyn Fn(u32) -> Option<Bytes>) -> Vec<(u32, Vec<u8>)> {
        Vec::new()
    }

    /// Returns the numbers of the versions of this program.
    fn version_numbers(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Replaces the state by a snapshot in `types`. The inner error means that it does not fit this
    /// program.
    fn restore(&self, types: &[u8], snapshot: &mut dyn Read) -> io::Result<Result<(), String>>;
}

/// Why this program cannot read the data of a cluster's types.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnreadableTypes {
    /// Contains the reason from [`TypedMachine::reads`].
    #[error(
        "{0}. Run a build of your program with the Rust types that the cluster uses, or with a \
         migration from those types"
    )]
    Different(String),
    #[error(
        "this cluster runs a custom state machine: start this node with the same program as the \
         other members"
    )]
    NoTypedMachine,
}

/// Checks that this program can read all data of `types`.
pub(crate) fn check_types(
    typed: Option<&dyn TypedMachine>,
    types: &[u8],
) -> Result<(), UnreadableTypes> {
    match typed {
        _ if types.is_empty() => Ok(()),
        Some(typed) => typed.reads(typed.supported(), types).map_err(UnreadableTypes::Different),
        None => Err(UnreadableTypes::NoTypedMachine),
    }
}
