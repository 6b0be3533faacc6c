//! Records outside the data directory that an identity has been a member of a cluster.
//!
//! A node that has lost its data directory, or is started with the wrong one, would otherwise form
//! a second, empty cluster. All methods block.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use octopii_transport::Identity;
use octopii_vfs::Vfs;
use octopii_vfs::internal::{create_dir_all_durable, write_file_durable};

use crate::data_dir::local_authority::state_dir;

/// An empty file in the user's state directory.
#[derive(Debug, Clone)]
pub(crate) struct MembershipRecord {
    vfs: Arc<dyn Vfs>,
    path: PathBuf,
}

impl MembershipRecord {
    /// Returns `None` if the user has no state directory.
    pub(crate) fn of(vfs: &Arc<dyn Vfs>, identity: &Identity) -> Option<Self> {
        let name = format!("{}-{}", identity.cluster(), identity.node_id());
        Some(Self { vfs: Arc::clone(vfs), path: state_dir().ok()?.join("members").join(name) })
    }

    pub(crate) fn exists(&self) -> bool {
        self.vfs.metadata(&self.path).is_ok()
    }

    pub(crate) fn write(&self) -> io::Result<()> {
        if self.exists() {
            return Ok(());
        }
        create_dir_all_durable(&*self.vfs, &self.path.with_file_name(""))?;
        write_file_durable(&*self.vfs, &self.path, &[])
    }
}
