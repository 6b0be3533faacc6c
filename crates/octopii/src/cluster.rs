//! A node in its cluster: consensus, backups, certificates and changes of the members.

// rustdoc lists the methods of a node in this order.
mod consensus;
pub(crate) mod leader;
pub(crate) mod membership;

pub(crate) mod backup;
pub(crate) mod backup_file;
mod identity;
pub(crate) mod recovery;
pub(crate) mod restore;
