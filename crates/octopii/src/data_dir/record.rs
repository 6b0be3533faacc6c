//! `node.toml`: the node that owns the directory, its log and the settings of its last start.

use std::net::SocketAddr;
use std::path::Path;

use octopii_transport::{Address, Identity, NodeId};
use octopii_vfs::Vfs;
use octopii_vfs::internal::write_file_durable;
use serde::{Deserialize, Serialize};

use crate::Config;
use crate::config::ANY_ADDRESS;
use crate::data_dir::identity_files::read_text;
use crate::data_dir::versioned::parse_versioned;
use crate::error::{DataDirError, io_error};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeRecord {
    format: u32,
    pub(crate) node_id: NodeId,
    pub(crate) cluster: String,
    /// Incarnation of the node's log. `None` until the node takes part in consensus.
    #[serde(default, with = "hexadecimal")]
    pub(crate) incarnation: Option<u64>,
    /// Whether the log contains the incarnation. Format 1 stored it only in this file.
    #[serde(default)]
    pub(crate) in_log: bool,
    /// Settings of the last start. The next start uses them in place of missing ones.
    pub(crate) last_start: Option<LastStart>,
}

/// Settings of a start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LastStart {
    /// Configured address.
    bind: SocketAddr,
    /// Port that the node listened on.
    port: u16,
    /// Configured initial members.
    members: Vec<(NodeId, Address)>,
}

impl LastStart {
    pub(crate) fn new(config: &Config, port: u16) -> Self {
        Self { bind: config.bind, port, members: config.members.clone().into_iter().collect() }
    }

    /// Replaces default values of the address and the members in `config`.
    pub(crate) fn complete(&self, config: &mut Config) {
        if config.bind == ANY_ADDRESS {
            config.bind = self.bind;
        }
        if config.members.is_empty() {
            config.members = self.members.iter().cloned().collect();
        }
    }

    /// Returns the port to try first. If `bind` is unchanged, this is the last port, because the
    /// peers may still use it.
    pub(crate) fn port_for(&self, bind: SocketAddr) -> u16 {
        if self.bind == bind { self.port } else { bind.port() }
    }
}

const FORMAT: u32 = 2;
const FILE: &str = "node.toml";

impl NodeRecord {
    pub(crate) fn new(identity: &Identity) -> Self {
        Self {
            format: FORMAT,
            node_id: identity.node_id(),
            cluster: identity.cluster().to_string(),
            incarnation: None,
            in_log: false,
            last_start: None,
        }
    }

    pub(crate) fn read(vfs: &dyn Vfs, dir: &Path) -> Result<Option<Self>, DataDirError> {
        let path = dir.join(FILE);
        let Some(text) = read_text(vfs, &path)? else { return Ok(None) };
        Ok(Some(Self { format: FORMAT, ..parse_versioned(&path, &text, FORMAT)? }))
    }

    /// Writes the record, which is durable on return.
    pub(crate) fn write(&self, vfs: &dyn Vfs, dir: &Path) -> Result<(), DataDirError> {
        let path = dir.join(FILE);
        let text = toml::to_string(self).expect("plain fields always encode");
        write_file_durable(vfs, &path, text.as_bytes()).map_err(|source| io_error(&path, source))
    }
}

/// Stores numbers as hexadecimal text, because integers in TOML are signed.
mod hexadecimal {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
        number.map(|number| format!("{number:016x}")).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| u64::from_str_radix(&text, 16).map_err(D::Error::custom)).transpose()
    }
}
