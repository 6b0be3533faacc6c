//! Calls and files for callers without a certificate.
//!
//! A token's holder is a `Guest`. Its calls and files pass the handlers, policies and shares of the
//! node in the same process, under an identity of its own. A connection of the node to itself would
//! lend it the node's certificate.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use octopii_files::internal::{Download, SharedFile};
use octopii_macros::compile_once;
use octopii_rpc::internal::LocalCall;
use octopii_rpc::{Code, MethodInfo, ResponseStream, Status};
use octopii_transfer::{Digest, Offer, ReceivedChunk, Refusal, TransferId};
use octopii_transport::{NodeId, PeerIdentity, PeerRole};

use crate::OctopiiNode;
use crate::node::inbox::INBOX;

/// Prefix of the methods of the node itself.
const RESERVED: &str = "octopii.";

/// A caller that this process has authenticated, such as the holder of an HTTP token. Handlers,
/// receive policies and shares treat it like a peer. It never has the permissions of the node.
#[derive(Debug, Clone)]
pub struct Guest {
    pub(crate) node: OctopiiNode,
    pub(crate) peer: PeerIdentity,
    addr: SocketAddr,
}

impl OctopiiNode {
    /// Returns a guest at `addr` with the role `client` or `operator`. Its node id contains the
    /// lower 48 bits of `id`, is far above the usual ids of nodes, and fits into 53 bits.
    #[doc(hidden)]
    pub fn guest(&self, id: u64, is_operator: bool, addr: SocketAddr) -> Guest {
        let node_id: NodeId = (1 << 52) | (1 << 50) | (id & ((1 << 48) - 1));
        let role = if is_operator { PeerRole::Operator } else { PeerRole::Client };
        Guest {
            node: self.clone(),
            peer: PeerIdentity { node_id, role, cluster: self.identity().cluster() },
            addr,
        }
    }
}

impl Guest {
    /// Returns the methods of the application. Can take tens of milliseconds.
    pub fn methods(&self) -> Vec<MethodInfo> {
        let mut methods = self.node.server().methods();
        methods.retain(|method| Self::check_method(&method.name).is_ok());
        methods
    }

    /// Fails for the methods of the node itself, whose names begin with `octopii.`.
    pub fn check_method(name: &str) -> Result<(), Status> {
        match name.starts_with(RESERVED) {
            true => Err(Status::new(
                Code::PermissionDenied,
                "the `octopii.*` methods need a certificate instead of an HTTP token: use `octopii \
                 call`",
            )),
            false => Ok(()),
        }
    }

    /// Calls a method of the application in JSON, and returns its responses. Dropping the stream
    /// cancels the call.
    pub fn call(&self, call: LocalCall) -> Result<ResponseStream<Bytes>, Status> {
        Self::check_method(&call.method)?;
        Ok(self.node.server().call_local(self.peer, self.addr, call))
    }

    /// Offers a file to the policy of the inbox, and returns when it is durable. With a `size` or a
    /// `digest`, the node discards content that does not match. An error in `content` aborts the
    /// transfer, and leaves no file. If the inbox has this content under this name, the result is
    /// the existing file. With `must_be_new`, it refuses an existing name under every policy.
    ///
    /// If the future is dropped, the transfer continues until `content` ends.
    pub async fn upload(
        &self,
        must_be_new: bool,
        name: String,
        size: Option<u64>,
        digest: Option<Digest>,
        content: impl Stream<Item = Result<Bytes, Refusal>> + Send + 'static,
    ) -> Result<ReceivedChunk, Refusal> {
        let offer = Offer {
            id: TransferId::random(),
            purpose: INBOX.to_owned(),
            name: Some(name),
            size,
            meta: Bytes::new(),
            peer: self.peer,
            remote_addr: self.addr,
        };
        self.node
            .transfer_service()
            .receive_local(must_be_new, offer, digest, content.boxed())
            .await
    }

    /// Lists a shared directory page by page, or all shares for the empty path. Cancel-safe.
    #[compile_once]
    pub async fn list_shared(
        &self,
        path: String,
    ) -> Result<BoxStream<'static, Result<Vec<SharedFile>, Status>>, Status> {
        Ok(self.node.share_server().clone().list(self.peer, path).await?.boxed())
    }

    /// Opens a shared file. It counts as a fetch, so this can wait up to 20 s for a slot. Needs a
    /// tokio runtime. Cancel-safe.
    #[compile_once]
    pub async fn open_shared(&self, path: String) -> Result<Download, Status> {
        self.node.share_server().download(self.peer, path).await
    }
}
