//! The certificates of one command, and the requests that carry them to its hosts.
//!
//! Only the certificates for ssh ignore the clock. They are valid from 1970 to 9999, so the
//! standard verifier accepts them.

use crate::protocol::message::encode_paths;
use octopii_sha256::internal::sha256;
use octopii_transport::{ClusterAuthority, Identity, NodeId, PeerRole};

use super::SessionPlan;
use crate::error::Error;
use crate::protocol::message::Request;
use crate::protocol::transport::Transport;

/// Its key never leaves the memory of the command.
pub(crate) struct SessionAuthority(ClusterAuthority);

impl SessionAuthority {
    pub(crate) fn generate() -> Result<Self, Error> {
        // ssh has verified the host and carries the keys, so a wrong clock on either side need not
        // stop the command.
        Ok(Self(ClusterAuthority::generate().map_err(Error::failed)?.ignoring_clocks()))
    }

    pub(crate) fn issue(&self, id: NodeId) -> Result<Identity, Error> {
        self.0.issue_as(id, PeerRole::Client).map_err(Error::failed)
    }
}

impl SessionPlan {
    /// Returns the id of the remote side for the path at `index`.
    pub(crate) fn node_id(&self, index: usize) -> NodeId {
        // A command can name a host several times, with different directories.
        let login = self.paths[index].login();
        let earlier = self.paths[..index].iter().filter(|other| other.login() == login).count();
        node_id("host", format!("{login} {earlier}").as_bytes())
    }

    /// Returns the request for each path, with a new certificate. Only `client` gets the task.
    pub(crate) fn requests(
        &self,
        authority: &SessionAuthority,
        client: NodeId,
    ) -> Result<Vec<Request>, Error> {
        let request = |index| {
            let identity = authority.issue(self.node_id(index))?;
            Ok(self.request(index, identity.to_pem(), client))
        };
        (0..self.paths.len()).map(request).collect()
    }

    /// Returns the request to the remote side for the path at `index`.
    pub(crate) fn request(&self, index: usize, identity: String, client: NodeId) -> Request {
        let target = &self.paths[index];
        // Only one remote side on a host can have the port, and a tunnel needs none.
        let is_first = self.paths[..index].iter().all(|other| other.host != target.host);
        let has_port = is_first && self.transport != Transport::Ssh;

        Request {
            identity,
            client,
            port: if has_port { self.data_port } else { 0 },
            path: target.path.clone().into(),
            task: self.task,
            file: self.file.clone(),
            links: self.links,
            suspects: self.suspects.clone(),
            tcp: self.transport == Transport::Tcp,
            bulk: self.transport == Transport::Auto,
            encrypted: false,
            silence: self.silence,
            items: self.items,
            probe: None,
            proxied: false,
            login: 0,
            source: None,
            job: self
                .shared
                .get(index)
                .map_or_else(|| self.job.clone(), |typed| encode_paths(typed)),
        }
    }
}

/// Returns an id that is the same when the command is repeated, so that interrupted transfers
/// resume. It fits into 53 bits, for readers of JSON.
pub(crate) fn node_id(role: &str, name: &[u8]) -> NodeId {
    let digest = sha256(&[role.as_bytes(), name].concat());
    NodeId::from_le_bytes(*digest.first_chunk().expect("8 of 32 bytes")) >> 11
}
