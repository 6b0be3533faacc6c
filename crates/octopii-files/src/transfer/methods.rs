//! Methods of a node that send, fetch and list. Those of `OctopiiNode` with the same names have the
//! documentation.

use std::path::PathBuf;

use octopii_transfer::{Digest, Source};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Address, ConnectError};

use super::options::{All, One, Transfer};
use crate::fetch::caller::FetchingNode;
use crate::fetch::error::FetchError;
use crate::fetch::list::SharedFiles;
use crate::fetch::message::Requested;
use crate::fetch::request::Fetch;
use crate::node::FileNode;

impl FileNode {
    /// Sends a file, a directory or memory to a peer.
    pub fn transfer(
        &self,
        source: impl Into<Source>,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
    ) -> Transfer<One> {
        Transfer::new(self.clone(), source.into(), One(peer.try_into().map_err(Into::into)))
    }

    /// Sends a file, a directory or memory to several peers, which relay it to each other.
    pub fn transfer_to_all<P>(
        &self,
        source: impl Into<Source>,
        peers: impl IntoIterator<Item = P>,
    ) -> Transfer<All<P>>
    where
        P: Clone + TryInto<Address, Error: Into<ConnectError>>,
    {
        let peers: Vec<P> = peers.into_iter().collect();
        let addresses =
            peers.iter().map(|peer| peer.clone().try_into().map_err(Into::into)).collect();
        Transfer::new(self.clone(), source.into(), All { peers, addresses })
    }

    /// Fetches a file or directory that a peer shares.
    pub fn fetch(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
        destination: impl Into<PathBuf>,
    ) -> Fetch {
        let peers = vec![peer.try_into().map_err(Into::into)];
        Fetch::new(self.caller(), peers, Requested::Path(path.into()), destination.into())
    }

    /// Fetches the file with this SHA-256 from the first peer that shares it.
    pub fn fetch_digest<P>(
        &self,
        digest: Digest,
        peers: impl IntoIterator<Item = P>,
        destination: impl Into<PathBuf>,
    ) -> Fetch
    where
        P: TryInto<Address, Error: Into<ConnectError>>,
    {
        let peers = peers.into_iter().map(|peer| peer.try_into().map_err(Into::into)).collect();
        Fetch::new(self.caller(), peers, Requested::Digest(digest.0), destination.into())
    }

    /// Lists a directory that a peer shares, or its shares for an empty path. Cancel-safe.
    pub async fn list_shared(
        &self,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
        path: impl Into<String>,
    ) -> Result<SharedFiles, FetchError> {
        SharedFiles::request(self.caller(), peer.try_into().map_err(Into::into), path.into()).await
    }

    fn caller(&self) -> FetchingNode {
        FetchingNode {
            endpoint: self.endpoint().clone(),
            executor: self.executor().for_class(WorkClass::Fetch),
            rpc: self.rpc().clone(),
            transfer: self.transfer_service().clone(),
            receiver: self.0.services().fetch_receiver.clone(),
            _node: self.0.clone(),
        }
    }
}
