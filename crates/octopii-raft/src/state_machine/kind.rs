//! The kind of a state machine. Members with different kinds would skip or misread each other's
//! commands.

/// Name of a kind. Data directories, backups and messages contain it, so it never changes.
pub(crate) type MachineKind = &'static str;

pub(crate) const STORE: MachineKind = "key-value store";
pub(crate) const ON_DISK: MachineKind = "state machine on disk";
pub(crate) const IN_MEMORY: MachineKind = "state machine in memory";
pub(crate) const REPLICATED: MachineKind = "replicated type";

pub(crate) fn parse(name: &[u8]) -> Option<MachineKind> {
    [STORE, ON_DISK, IN_MEMORY, REPLICATED].into_iter().find(|kind| kind.as_bytes() == name)
}

/// Returns whether a program can convert the state of the `earlier` kind: by an import, or with the
/// same bincode.
pub(crate) fn is_convertible(earlier: MachineKind, later: MachineKind) -> bool {
    matches!((earlier, later), (IN_MEMORY | REPLICATED, ON_DISK) | (IN_MEMORY, REPLICATED))
}
