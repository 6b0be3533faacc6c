//! The output of the source host of `send --from`. It renders its results as any command does, and
//! passes them to the user's machine.

use std::sync::OnceLock;

use octopii_copy::internal::{RelayedLine, UserScreen};

static RELAY: OnceLock<OutputRelay> = OnceLock::new();

/// Replaces standard output and the terminal.
pub(crate) struct OutputRelay {
    /// The name of this host, as the user has typed it.
    pub(crate) host: String,
    pub(crate) screen: UserScreen,
    pub(crate) sink: Box<dyn RelaySink>,
}

/// The way to the user's machine.
pub(crate) trait RelaySink: Send + Sync {
    /// Blocks while the user's machine is behind, as a write to standard output does.
    fn print(&self, printed: RelayedLine);

    /// Returns whether a line can be printed without a wait.
    fn has_room(&self) -> bool;
}

/// Passes all further results of this process to the `relay`.
pub(crate) fn install(relay: OutputRelay) {
    RELAY.get_or_init(|| relay);
}

pub(super) fn get() -> Option<&'static OutputRelay> {
    RELAY.get()
}
