//! Commands of the store as the log contains them.
//!
//! [`KvCommand`] cannot get variants, so a later command becomes a variant of [`StoreCommand`]. Its encoding begins with
//! a tag that [`KvCommand`] does not use: [`LATER`] plus the cluster version that introduces it. Every program rejects
//! such a command alike until the cluster has that version, and a program without the version has stopped by then.

use crate::kv::message::KvCommand;
use crate::state_machine::Rejected;

/// First tag of the later commands. The tags end at 250, where bincode's longer integers begin.
const LATER: u8 = 128;

pub(super) enum StoreCommand {
    Public(KvCommand),
}

impl StoreCommand {
    /// Decodes a command, if a cluster with this version can apply it.
    pub(super) fn decode(bytes: &[u8], cluster_version: u32) -> Result<Self, Rejected> {
        match bytes.first() {
            Some(tag @ LATER..=250) if u32::from(tag - LATER) > cluster_version => {
                Err(Rejected::new(format_args!(
                    "the command needs cluster version {}, which is newer than {cluster_version}: upgrade every member",
                    tag - LATER
                )))
            }
            _ => KvCommand::decode(bytes).map(Self::Public).map_err(Rejected::new),
        }
    }
}
