//! Values on the streams between the command and its source host. `formats/ssh.md` describes
//! them.

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::paths::address::HostPath;
use crate::paths::foreign_links::LinkPolicy;
use crate::protocol::message::Started;
use crate::protocol::probe::ProbeTokens;
use crate::protocol::transport::Transport;

/// First value on the stream of the job.
// No `Debug`: it contains a private key.
#[derive(Serialize, Deserialize)]
pub(super) struct SourceHostConfig {
    /// Certificate and key of the source host, in PEM.
    pub(super) identity: String,
    pub(super) destinations: Vec<PortableHostPath>,
    /// Maximum number of destinations that are logged in at the same time.
    pub(super) hosts_at_once: usize,
    pub(super) transport: Transport,
    /// The UDP ports of the destinations and of the source host, or 0 for free ones.
    pub(super) data_port: u16,
    pub(super) source_port: u16,
    pub(super) retries: u32,
    pub(super) is_watch: bool,
    pub(super) links: LinkPolicy,
}

/// A [`HostPath`] for serde, which refuses a `PathBuf` that is not UTF-8.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PortableHostPath {
    user: Option<String>,
    host: String,
    path: OsString,
}

/// First value on a further stream: the source host asks for a login.
#[derive(Serialize, Deserialize)]
pub(super) struct LoginRequest {
    /// Position of the destination.
    pub(super) index: usize,
    /// Whether this remote side of the source host has not reached the destination yet.
    pub(super) is_first: bool,
    pub(super) probe: Option<ProbeTokens>,
    /// The address at which the source host has accepted its own login.
    pub(super) ip: Option<IpAddr>,
}

/// The answer to a [`LoginRequest`], unless it is an error. The frames of the destination follow.
#[derive(Serialize, Deserialize)]
pub(super) struct GrantedLogin {
    pub(super) started: Started,
    /// The name that ssh has connected to.
    pub(super) host_name: Option<String>,
    pub(super) answer_time: Duration,
}

impl From<HostPath> for PortableHostPath {
    fn from(HostPath { user, host, path }: HostPath) -> Self {
        Self { user, host, path: path.into() }
    }
}

impl From<PortableHostPath> for HostPath {
    fn from(PortableHostPath { user, host, path }: PortableHostPath) -> Self {
        Self { user, host, path: path.into() }
    }
}
