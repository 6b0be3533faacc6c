//! Client of a cluster. It is not a member and stores nothing.

mod certificates;
pub(crate) mod commands;
pub(crate) mod failover;
mod feed;
mod long_reads;
pub(crate) mod member_connections;
mod membership;
mod other_members;
mod pinned_cluster;
mod requests;
mod store;

use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use octopii_files::internal::client_bind_address;
use octopii_files::internal::releases::ReleaseTransfers;
use octopii_macros::compile_once;
use octopii_raft::internal::Proposer;
use octopii_raft::internal::watch::Feed;
use octopii_rpc::{Client as RpcClient, Code, Metadata, Status};
use octopii_transport::{
    Address, BindError, Endpoint, EndpointOptions, Executor, Identity, IdentityError, Rights,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::commands::CommandKind;
use self::failover::RetryRule;
pub use self::member_connections::deny_if_revoked;
use crate::service::QUERY;
use crate::service::renewals::LeaseRenewalBatcher;
use crate::{Config, OctopiiRuntime, method_classes};

/// Longest delay of [`Client::close`] by waiters that leave the queue of a lock.
const CLOSE_DELAY: Duration = Duration::from_secs(1);

/// Client of a cluster, with a certificate from the cluster's authority. Cloning is cheap.
///
/// The client sends each request to the node that answered last, and its first request to the first
/// node that you give it. If a node does not accept a connection within 100 ms, the client also
/// dials the next one. If a node has received a request and does not answer, the next step depends
/// on the request:
///
/// - Read: after 500 ms, the client also asks the next node.
/// - Command: if the node is gone or has lost its quorum, the client sends the command to the next
///   node after 750 ms. The cluster applies it once.
/// - Any other change: the call fails, and the error says whether the change may have been made.
///
/// On Linux, the client does not wait for these times if the node's machine reports that its port
/// is closed.
///
/// One address is enough, and it can be the address of a load balancer. If the node behind it goes
/// silent or has no quorum, the client dials the address again from a new port. A request for the
/// issuing node reaches it through any member.
///
/// Only members answer for the cluster. The client skips other certificate holders at the given
/// addresses. Each address of a host name counts as a node, up to eight. The client waits for a
/// node that is starting.
///
/// A client belongs to the first cluster that it accepts, even after a restore or a recovery. It
/// skips the nodes of other clusters. If the cluster is re-created from scratch, calls fail with
/// [`Code::FailedPrecondition`], watches stop, and leases and locks are lost. In that case, create
/// a new client. Once a client has reached a restored or recovered cluster, it skips the members
/// that still run the old cluster.
///
/// The client tells clusters apart by a random *formation id*, which a cluster gets from its first
/// leader:
///
/// - The client concludes that its cluster was re-created when more than half of its nodes answer
///   with another id. With fewer such nodes, it reports an outage.
/// - A new cluster of a single node can be a first node that has lost its data. Before a new client
///   accepts it, the client gives its other nodes up to 2 s to answer, and prefers an established
///   cluster.
/// - A backup from before 0.1.2 has no id. The client therefore follows a cluster with another id
///   if that cluster was restored after the client had started, and no member of its own cluster
///   answers.
/// - The client accepts nodes without an id. [`query_at`](Self::query_at) and
///   [`status_of`](Self::status_of) ask the node that you name, even if it belongs to another
///   cluster.
///
/// # Cancel safety
///
/// Every future can be dropped. A read then has no effect. A command, including a write through
/// [`kv`](Self::kv), is either applied before all later commands of this client and its clones, or
/// not at all. The same is true for a command that returned an error. Any other change may still be
/// made. After a dropped [`close`](Self::close), call it again.
///
/// # Example
///
/// ```no_run
/// use std::path::Path;
/// use std::time::Duration;
/// use octopii::{Address, Client, OctopiiRuntime, identity::read_identity, vfs::RealVfs};
///
/// # async fn example(runtime: OctopiiRuntime) -> Result<(), Box<dyn std::error::Error>> {
/// // From `octopii cluster issue --role client`.
/// let identity = read_identity(&RealVfs, Path::new("client.pem"))?.ok_or("client.pem does not exist")?;
/// let nodes: [Address; 2] = ["10.0.0.1:4701".parse()?, "10.0.0.2:4701".parse()?];
/// let client = Client::new(&runtime, &identity, nodes, Duration::from_secs(5))?;
/// client.kv().put("limits/api", "100").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) endpoint: Endpoint,
    pub(crate) rpc: RpcClient,
    pub(crate) nodes: Vec<Address>,
    pub(crate) timeout: Duration,
    answered: Arc<Mutex<Option<Address>>>,
    /// Nodes that have broken off a list or a backup, with the time until which the next ones ask
    /// them last.
    avoided: Arc<Mutex<Vec<(Address, Instant)>>>,
    /// Time before which the client does not look for another node behind its only address. A
    /// search holds the lock.
    next_search: Arc<tokio::sync::Mutex<Option<Instant>>>,
    pinned_cluster: Arc<Mutex<pinned_cluster::PinnedCluster>>,
    proposer: Arc<Proposer>,
    position: Arc<Mutex<Option<commands::CommittedPosition>>>,
    has_store: Arc<AtomicBool>,
    pub(crate) renewals: Arc<LeaseRenewalBatcher>,
    /// Each receiver delays [`close`](Self::close).
    closing: watch::Sender<()>,
    is_closed: watch::Sender<bool>,
    feed: Arc<Feed>,
    pub(crate) transfers: Arc<OnceLock<ReleaseTransfers>>,
    /// Time for which a node holds back its answer on purpose. The next node is asked that much
    /// later.
    pub(crate) hold: Duration,
    /// Is sent with each request. A node ignores the entries that it does not know.
    pub(crate) metadata: Metadata,
    /// Whether a node uses this client to ask itself.
    pub(crate) is_own_node: bool,
    /// `None` in the simulator. Dropped last, because the other fields use it.
    _runtime: Option<OctopiiRuntime>,
}

impl Client {
    /// Creates a client for the cluster with the given nodes. Each operation takes at most
    /// `timeout`. The client keeps `runtime` alive.
    pub fn new(
        runtime: &OctopiiRuntime,
        identity: &Identity,
        nodes: impl IntoIterator<Item = impl Into<Address>>,
        timeout: Duration,
    ) -> Result<Self, BindError> {
        Self::with_config(runtime, identity, nodes, timeout, &Config::default())
    }

    /// Creates a client like [`new`](Self::new), with [`Config::client`], [`Config::endpoint`]
    /// and [`Config::watches`].
    pub fn with_config(
        runtime: &OctopiiRuntime,
        identity: &Identity,
        nodes: impl IntoIterator<Item = impl Into<Address>>,
        timeout: Duration,
        config: &Config,
    ) -> Result<Self, BindError> {
        identity.check_as_client()?;
        let nodes: Vec<Address> = nodes.into_iter().map(Into::into).collect();
        let options =
            EndpointOptions { bind: client_bind_address(&nodes), ..EndpointOptions::default() };
        let options = config.endpoint.apply(options).map_err(|error| error.into_bind_error())?;
        let endpoint = Endpoint::bind(runtime.executor(), identity, options)?;
        config.endpoint.select_paths(&endpoint);
        endpoint.allow_temporary_ports();
        let client = Self::on_endpoint(endpoint, nodes, timeout, config);
        client.rpc.keep_alive(runtime.clone());
        Ok(Self { _runtime: Some(runtime.clone()), ..client })
    }

    /// Creates a client on an endpoint of the simulator.
    #[doc(hidden)]
    pub fn on_endpoint(
        endpoint: Endpoint,
        nodes: Vec<Address>,
        timeout: Duration,
        config: &Config,
    ) -> Self {
        let rpc = method_classes::rpc_client(&endpoint, &config.client);
        let proposer = Proposer::new(rand::random());
        Self {
            endpoint,
            rpc,
            nodes,
            timeout,
            answered: Arc::default(),
            avoided: Arc::default(),
            next_search: Arc::default(),
            pinned_cluster: Arc::default(),
            proposer,
            position: Arc::default(),
            has_store: Arc::default(),
            renewals: Arc::default(),
            closing: watch::Sender::new(()),
            is_closed: watch::Sender::new(false),
            feed: Arc::new(Feed::new(config.watches.buffer)),
            transfers: Arc::default(),
            hold: Duration::ZERO,
            metadata: Metadata::new(),
            is_own_node: false,
            _runtime: None,
        }
    }

    /// Proposes a command to the replicated state machine and returns its reply.
    ///
    /// [`Code::Unavailable`] means that the command was not applied. [`Code::Unknown`] and
    /// [`Code::DeadlineExceeded`] mean that it may have been applied, or may still be.
    ///
    /// If a command has no reply after 250 ms, the client asks its node to confirm a quorum.
    /// Without a confirmation in 500 ms, it also sends the command to the next node. Lists, backups
    /// and membership changes start with this quorum check.
    ///
    /// Before its first command, and after 10 s without a reply, the client needs one more round
    /// trip: it asks for a position in the log, which the members use to recognize delayed
    /// duplicates of a command.
    ///
    /// After a command was dropped or has failed, a later command waits for the commands that began
    /// before the abandoned command. It waits at most 2 s or half of the timeout, and the earlier
    /// commands can then fail with [`Code::Unknown`].
    #[compile_once]
    pub async fn propose(&self, command: Bytes) -> Result<Bytes, Status> {
        self.propose_as(CommandKind::Bytes, self.executor().deadline(self.timeout), command).await
    }

    /// Queries the replicated state machine, linearizably.
    #[compile_once]
    pub async fn query(&self, query: Bytes) -> Result<Bytes, Status> {
        self.query_until(self.executor().deadline(self.timeout), query).await
    }

    async fn query_until(&self, end: Instant, query: Bytes) -> Result<Bytes, Status> {
        self.ask_until(end, QUERY, query, RetryRule::ReadOnly).await
    }

    /// Like [`query`](Self::query), but asks only this node. The node answers linearizably from its
    /// own state.
    pub async fn query_at(&self, node: impl Into<Address>, query: Bytes) -> Result<Bytes, Status> {
        self.ask_one(&node.into(), QUERY, query).await
    }

    /// Returns the RPC client, for the application's own methods. Its clones keep working after
    /// this client is dropped.
    pub fn rpc(&self) -> &RpcClient {
        &self.rpc
    }

    /// Uses another certificate of the same node id. Open calls continue.
    #[doc(hidden)]
    pub fn set_identity(&self, identity: &Identity) -> Result<(), IdentityError> {
        identity.check_as_client()?;
        self.endpoint.check_not_revoked(identity)?;
        self.endpoint.set_identity(identity)
    }

    /// Returns the identity that new connections use.
    #[doc(hidden)]
    pub fn identity(&self) -> Identity {
        self.endpoint.identity()
    }

    /// Returns the rights in the certificate of this client.
    #[doc(hidden)]
    pub fn rights(&self) -> Rights {
        self.endpoint.identity().rights().clone()
    }

    /// Returns the addresses of the nodes, in the order given to [`new`](Self::new).
    pub fn nodes(&self) -> &[Address] {
        &self.nodes
    }

    /// Closes the connections of this client, and cancels its calls, watches and renewals.
    /// Idempotent. The client first waits up to a second for the revocations in the background,
    /// as after a dropped wait for a lock, or a lock that is [released on
    /// drop](crate::kv::Lock::release_on_drop).
    #[compile_once]
    pub async fn close(&self) {
        self.executor().timeout(CLOSE_DELAY, self.closing.closed()).await;
        self.is_closed.send_replace(true);
        self.endpoint.close(Duration::ZERO).await;
    }

    /// Delays [`close`](Self::close) until the result is dropped.
    pub(crate) fn delay_close(&self) -> watch::Receiver<()> {
        self.closing.subscribe()
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    pub(crate) async fn closed(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await;
    }

    pub(crate) fn executor(&self) -> &Executor {
        self.endpoint.executor()
    }

    /// Returns the nodes, beginning with the one that answered last.
    fn in_order(&self) -> VecDeque<Address> {
        let mut nodes: VecDeque<Address> = self.nodes.iter().cloned().collect();
        let answered = self.answered.lock().clone();
        // An address of a host name is valid as long as its connection. After that, the name is
        // looked up again.
        let is_connected =
            |node| self.endpoint.cached_connection(node).is_some_and(|open| !open.is_closed());
        if let Some(answered) =
            answered.as_ref().filter(|node| self.nodes.contains(node) || is_connected(node))
        {
            nodes.retain(|node| node != answered);
            nodes.push_front(answered.clone());
        }
        nodes
    }

    fn prefer(&self, node: Address) {
        *self.answered.lock() = Some(node);
    }
}

pub(crate) fn no_answer(node: &Address) -> Status {
    let port = node.port();
    let message = format!(
        "no answer from {node}: check that a node runs there and is not overloaded, and that its \
         firewall permits UDP port {port}. If the node runs with --tcp, the firewall can permit \
         TCP instead"
    );
    Status::new(Code::Unavailable, message).nested()
}

#[cfg(test)]
mod tests {
    use octopii_transport::{ClusterAuthority, PeerRole, RevocationSubject};

    use super::*;

    #[tokio::test]
    async fn client_keeps_its_identity_if_the_next_one_is_revoked() {
        let authority = ClusterAuthority::generate().unwrap();
        let [own, next] = [(); 2].map(|()| authority.issue_as(2, PeerRole::Client).unwrap());
        let executor = Executor::new(tokio::runtime::Handle::current());
        let endpoint = Endpoint::bind(&executor, &own, Default::default()).unwrap();
        let revocation = authority.revoke(RevocationSubject::Certificate(next.hash()), 1).unwrap();
        endpoint.revoke(&revocation).await.unwrap();

        let client = Client::on_endpoint(endpoint, Vec::new(), Duration::ZERO, &Config::default());
        let error = client.set_identity(&next).unwrap_err().to_string();
        assert!(error.contains("revoked"), "{error}");
        assert_eq!(client.identity().hash(), own.hash());
    }
}
