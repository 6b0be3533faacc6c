//! The probes with which the command and its host test UDP. `docs/formats/ssh.md` describes them.

/// Number of times that the command asks a host to send first. A host sends no more than that.
pub(super) const MAX_KNOCKS: u32 = 3;

/// From the command. The host answers it.
pub(super) const HELLO: u8 = 1;

/// From the host, to the source of a [`HELLO`]. It proves that UDP works in both directions.
pub(super) const ANSWER: u8 = 2;

/// From the host, to the address of the login. It opens the host's firewall for the next [`HELLO`].
pub(super) const KNOCK: u8 = 3;
