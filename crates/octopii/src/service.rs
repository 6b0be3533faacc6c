//! RPC methods of every node: access to the replicated state machine, and status and membership of
//! the cluster.

pub(crate) mod builtins;
pub(crate) mod commands;
pub(crate) mod health;
pub(crate) mod renewals;
pub(crate) mod streams;

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
pub(crate) use octopii_files::internal::STATUS;
use octopii_raft::internal::StoreCaller;
use octopii_raft::internal::watch::WatchPublisher;
use octopii_raft::internal::{MembershipChange as LeaderChange, StateLoss, no_quorum};
use octopii_raft::{Consensus, ConsensusError, Role};
use octopii_rpc::internal::dial_status;
use octopii_rpc::{
    Advice, Bincode, Client as RpcClient, ClientOptions, Code, Codec, Context, Status, StreamKind,
};
use octopii_transport::internal::WorkClass;
use octopii_transport::{
    Address, ConnectError, Connection, Endpoint, NodeId, PeerIdentity, PeerRole, Right,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::builtins::BuiltinRouter;

/// Proposes a command that a client has numbered. The client may send it to several nodes.
pub(crate) const PROPOSE_NUMBERED: &str = "octopii.propose_numbered";
pub(crate) const QUERY: &str = "octopii.query";
/// Returns nothing, as soon as a quorum has confirmed that the state of the node is current.
pub(crate) const QUORUM: &str = "octopii.quorum";
/// Returns nothing if the state machine is the key-value store, and fails otherwise. Needs no
/// quorum.
pub(crate) const CHECK_STORE: &str = "octopii.check_store";
/// Returns the [`Formation`] of the node's cluster. Needs no quorum.
pub(crate) const FORMATION: &str = "octopii.formation";
pub(crate) const MEMBER: &str = "octopii.member";
/// Removes a member, and gives its vote to an optional successor, even if only diverged voters
/// remain.
pub(crate) const FORCE_REMOVAL: &str = "octopii.force_removal";
pub(crate) const INCARNATIONS: &str = "octopii.incarnations";
pub(crate) const CHECK_COMMIT: &str = "octopii.check_commit";
/// Lets the members probe each other, and returns the [`Survey`]. Needs no quorum.
pub(crate) const SURVEY: &str = "octopii.cluster_survey";

/// Time for a joining node to name its port.
const CALLER_TIMEOUT: Duration = Duration::from_secs(2);

/// State of a node and its view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Id of the node.
    pub node_id: NodeId,
    /// Address that the node listens on.
    pub addr: SocketAddr,
    /// Version of Octopii that the node runs.
    pub version: String,
    /// Role in consensus: `leader`, `follower`, `candidate`, `learner`, `no member`, `removed` or
    /// `stopped`. `none` without consensus.
    pub role: String,
    /// Current term of the node.
    pub term: u64,
    /// Current leader, if any.
    pub leader: Option<NodeId>,
    /// Last entry in the log.
    pub last_log: Option<u64>,
    /// Last entry known to be committed.
    pub committed: Option<u64>,
    /// Last entry that the state machine has applied.
    pub applied: Option<u64>,
    /// Last entry in the newest snapshot.
    pub snapshot: Option<u64>,
    /// Last entry that was purged from the log.
    pub purged: Option<u64>,
    /// All members of the cluster.
    pub members: Vec<Member>,
}

impl NodeStatus {
    /// Returns whether the node takes part in a cluster.
    #[doc(hidden)]
    pub fn is_active(&self) -> bool {
        ["leader", "follower", "candidate", "learner"].contains(&self.role.as_str())
    }

    /// Says what the node lacks, if it does not count as a working member although it answers.
    #[doc(hidden)]
    pub fn describe_lack(&self) -> String {
        let id = self.node_id;
        match self.role.as_str() {
            "stopped" => format!("consensus has stopped on node {id}"),
            "none" => format!("node {id} runs without consensus"),
            _ if self.members.is_empty() => format!("node {id} runs without its data"),
            _ if self.is_active() => format!("node {id} runs, but other members do not reach it"),
            role => format!("node {id} has the role \"{role}\""),
        }
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Node id.
    pub id: NodeId,
    /// Address, as written when the member was added. It can be a host name.
    pub addr: Address,
    /// Whether the member is a voter. Otherwise it is a learner.
    pub voter: bool,
    /// Last entry that is known to be durable on the member. Only the leader reports it.
    pub matched: Option<u64>,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds an empty node as a learner.
    Add {
        /// Node id.
        id: NodeId,
        /// IP address or host name, with a port.
        addr: Address,
    },
    /// Makes a learner a voter.
    Promote {
        /// Node id.
        id: NodeId,
    },
    /// Removes a member.
    Remove {
        /// Node id.
        id: NodeId,
    },
    /// Transfers the leadership to a voter.
    TransferLeader {
        /// Node id.
        to: NodeId,
    },
    /// Makes a learner a voter in place of a member, and removes that member.
    Replace {
        /// Id of the member. It need not run.
        old: NodeId,
        /// Id of the learner.
        new: NodeId,
    },
    /// Changes the address of a member.
    Move {
        /// Node id.
        id: NodeId,
        /// Address at which the member runs now.
        addr: Address,
    },
    /// Adds the calling node as a learner, with the IP address that it calls from, and its port.
    /// Does nothing for a member.
    AddCaller,
}

impl MembershipChange {
    /// Returns whether this is a step with which the node `caller` joins. It need not be a member
    /// for that.
    fn admits(&self, caller: &PeerIdentity) -> bool {
        let is_own = match *self {
            Self::AddCaller => true,
            Self::Add { id, .. }
            | Self::Promote { id }
            | Self::Move { id, .. }
            | Self::Replace { new: id, .. } => id == caller.node_id,
            Self::Remove { .. } | Self::TransferLeader { .. } => false,
        };
        is_own && caller.role == PeerRole::Member
    }
}

type RawHandler = fn(&StoreCaller, Bytes) -> BoxFuture<'_, Result<Bytes, Status>>;

pub(crate) fn register(
    router: &mut BuiltinRouter,
    endpoint: &Endpoint,
    publisher: Option<&WatchPublisher>,
) {
    let consensus = publisher.map(WatchPublisher::consensus);
    let node_id = endpoint.node_id();
    let addr = endpoint.local_addr();
    let for_status = consensus.cloned();
    router
        .require(STATUS, Right::Connect)
        .register(STATUS, move |_: Context, (): ()| {
            let status = status(node_id, addr, for_status.as_ref());
            async move { Ok(status) }
        })
        .describe(
            STATUS,
            "() -> NodeStatus",
            "Returns the state of this node and its view of the cluster.",
            true,
        )
        .describe_response::<NodeStatus>(STATUS);
    let Some((consensus, publisher)) = consensus.cloned().zip(publisher) else { return };
    commands::register(router, &consensus);
    renewals::register(router, &consensus);
    streams::register(router, publisher, endpoint.monitor());
    register_requests(router, &consensus);
    register_membership(router, endpoint, &consensus);
}

/// Registers the methods for proposals and queries.
fn register_requests(router: &mut BuiltinRouter, consensus: &Consensus) {
    let mut register_raw = |method, right, handler: RawHandler| {
        let consensus = consensus.clone();
        router.require(method, right).register_raw(method, move |context: Context, body: Bytes| {
            let caller = StoreCaller::new(consensus.clone(), &context);
            async move {
                handler(&caller, body).await.map_err(|status| explain(&caller.consensus, status))
            }
        });
    };
    register_raw(PROPOSE_NUMBERED, Right::Write, |caller, command| {
        Box::pin(async move {
            let reply = caller.consensus.propose_numbered(caller.numbered(command)?).await;
            caller.reply(reply.map_err(change_status)?)
        })
    });
    register_raw(QUORUM, Right::Connect, |caller, _| {
        caller.consensus.current_revision().map_ok(|_| Bytes::new()).map_err(query_status).boxed()
    });
    register_raw(CHECK_STORE, Right::Connect, |caller, _| {
        caller.consensus.check_store().map_ok(|()| Bytes::new()).map_err(query_status).boxed()
    });
    register_raw(QUERY, Right::Connect, |caller, query| {
        Box::pin(async move {
            caller.check_query(&query)?;
            caller.consensus.query(&query).await.map_err(query_status)
        })
    });
}

/// Registers the methods that describe and change the cluster.
fn register_membership(router: &mut BuiltinRouter, endpoint: &Endpoint, consensus: &Consensus) {
    router.add(INCARNATIONS, Right::Connect, consensus, async |consensus, _, (): ()| {
        Ok(consensus.incarnations())
    });
    router.add(FORMATION, Right::Connect, consensus, async |consensus, _, (): ()| {
        Ok(consensus.formation())
    });
    router.add(CHECK_COMMIT, Right::Connect, consensus, async |consensus, context, (): ()| {
        // A reader must not make the log grow.
        match context.rights.check(Right::Write) {
            Ok(()) => consensus.check_commit().await.map_err(query_status),
            Err(_) => consensus.current_revision().await.map(drop).map_err(query_status),
        }
    });
    router.add(SURVEY, Right::Connect, consensus, async |consensus, _, (): ()| {
        consensus.survey().await.map_err(query_status)
    });
    let state = (consensus.clone(), endpoint.clone());
    router.add(
        MEMBER,
        Right::Unlimited,
        &state,
        async |(consensus, endpoint), context, change: MembershipChange| {
            if !change.admits(&context.peer) {
                require_administrator(&context, Some(&consensus))?;
            }
            let change = match change {
                MembershipChange::Add { id, addr } => LeaderChange::AddLearner { id, addr },
                MembershipChange::Promote { id } => LeaderChange::Promote { id },
                MembershipChange::Remove { id } => LeaderChange::Remove { id },
                MembershipChange::TransferLeader { to } => LeaderChange::TransferLeader { to },
                MembershipChange::Replace { old, new } => LeaderChange::Replace { old, new },
                MembershipChange::Move { id, addr } => LeaderChange::Move { id, addr },
                MembershipChange::AddCaller => {
                    let id = context.peer.node_id;
                    if consensus.status().members.iter().any(|member| member.id == id) {
                        return Ok(());
                    }
                    return add_caller(&consensus, &endpoint, &context).await;
                }
            };
            consensus.change_for_client(change, StateLoss::Refused).await.map_err(change_status)
        },
    );
    router.add(
        FORCE_REMOVAL,
        Right::Unlimited,
        consensus,
        async |consensus, context, (id, successor): (NodeId, Option<NodeId>)| {
            require_administrator(&context, Some(&consensus))?;
            let change = match successor {
                Some(new) => LeaderChange::Replace { old: id, new },
                None => LeaderChange::Remove { id },
            };
            consensus.change_for_client(change, StateLoss::Accepted).await.map_err(change_status)
        },
    );
}

/// Adds the calling node as a learner, with the IP address that it calls from, and the port that it
/// listens on.
async fn add_caller(
    consensus: &Consensus,
    endpoint: &Endpoint,
    context: &Context,
) -> Result<(), Status> {
    let mut addr = endpoint.listening_addr(context.remote_addr);
    // Address translation gives a call a temporary source port, so only the caller knows its own.
    let options = ClientOptions::default();
    let rpc = RpcClient::with_classes(endpoint, StreamKind::Rpc, options, |_| WorkClass::Control);
    match rpc.call::<_, NodeStatus>(context.remote_addr, STATUS, &(), CALLER_TIMEOUT).await {
        Ok(caller) => addr.set_port(caller.addr.port()),
        Err(status) => {
            tracing::debug!("cannot ask a joining node which port it listens on: {status}");
        }
    }
    let change = LeaderChange::AddLearner { id: context.peer.node_id, addr: addr.into() };
    consensus.change_for_client(change, StateLoss::Refused).await.map_err(|error| {
        let mut status = change_status(error);
        if addr != context.remote_addr {
            status.message += &format!(
                "; if the members cannot reach this node at {addr}, start it with --advertise"
            );
        }
        status
    })
}

/// Permits only operators, and the members of the cluster of this node. The role `member` alone
/// does not suffice, because every receiver of files has it.
pub(crate) fn require_administrator(
    context: &Context,
    consensus: Option<&Consensus>,
) -> Result<(), Status> {
    let who = match context.peer.role {
        PeerRole::Operator => return Ok(()),
        PeerRole::Member if consensus.is_some_and(|it| it.has_member(context.peer.node_id)) => {
            return Ok(());
        }
        PeerRole::Member => format!("node {} is not a member of the cluster", context.peer.node_id),
        role => format!("this identity has the role {role}"),
    };
    let message = format!(
        "{who}, but administration requires the role operator (`octopii cluster issue --role \
         operator`)"
    );
    Err(Status::new(Code::PermissionDenied, message))
}

/// Permits only operators. This applies to every request that the authority's key signs: otherwise
/// an attacker on one member could revoke all others, or become an operator.
pub(crate) fn require_operator(context: &Context) -> Result<(), Status> {
    if context.peer.role == PeerRole::Operator {
        return Ok(());
    }
    let message = format!(
        "this identity has the role {}, but this request needs the authority's signature: use an \
         identity with the role operator (`octopii cluster issue --role operator`), or sign with \
         the authority's file",
        context.peer.role
    );
    Err(Status::new(Code::PermissionDenied, message))
}

/// Why a node has given no connection.
pub(crate) struct DialError {
    pub(crate) status: Status,
    /// Whether the node has called this side revoked.
    pub(crate) claims_revocation: bool,
    /// Whether one side has rejected the certificate of the other.
    pub(crate) is_untrusted: bool,
}

impl From<Status> for DialError {
    fn from(status: Status) -> Self {
        Self { status, claims_revocation: false, is_untrusted: false }
    }
}

impl From<DialError> for Status {
    fn from(error: DialError) -> Self {
        error.status
    }
}

/// Connects to the member at `addr`. Fails if the peer there has another role: a client also has a
/// certificate, but must not answer for the cluster. An error is `Unavailable`, because no request
/// was sent, unless the own certificate has expired.
pub(crate) async fn connect_to_member(
    endpoint: &Endpoint,
    addr: impl Into<Address>,
) -> Result<Connection, DialError> {
    let addr = addr.into();
    expect_member(endpoint, &addr, endpoint.connect(&addr).await)
}

/// Fails unless the dial of `addr` has led to a member.
pub(crate) fn expect_member(
    endpoint: &Endpoint,
    addr: &Address,
    connected: Result<Connection, ConnectError>,
) -> Result<Connection, DialError> {
    let unavailable = |reason: String| Status::new(Code::Unavailable, reason).nested();
    let connection = connected.map_err(|error| {
        let status = dial_status(endpoint, &error).nested();
        let is_claimed = matches!(error, ConnectError::NotTrusted { claims_revocation: true, .. });
        DialError {
            claims_revocation: status.code == Code::Unavailable && is_claimed,
            is_untrusted: matches!(error, ConnectError::NotTrusted { .. }),
            status,
        }
    })?;
    let peer = connection.peer();
    if peer.role != PeerRole::Member {
        return Err(unavailable(format!(
            "{} {} answers at {addr} instead of a member of the cluster: correct the address",
            peer.role, peer.node_id
        ))
        .into());
    }
    Ok(connection)
}

/// Sends a request to one member after the other, until one of them carries it out. Returns the
/// last error.
pub(crate) async fn ask_any_member<R: DeserializeOwned>(
    endpoint: &Endpoint,
    rpc: &RpcClient,
    members: &[Address],
    method: &str,
    request: &(impl Serialize + Sync),
    timeout: Duration,
) -> Result<R, Status> {
    let request = Bytes::from(Bincode::encode(request)?);
    let mut result = Err(Status::new(
        Code::InvalidArgument,
        "specify the address of at least one member of the cluster",
    ));
    for member in members {
        let asking = async {
            rpc.call_on(
                &connect_to_member(endpoint, member).await?,
                method,
                request.clone(),
                timeout,
            )
            .await
        };
        result = asking.await;
        if result.is_ok() {
            break;
        }
    }
    if let Err(status) = &mut result
        && status.code == Code::Unavailable
    {
        status.message = naming_all(members, std::mem::take(&mut status.message));
    }
    decode_response(&result?)
}

/// Decodes the response of a built-in method.
pub(crate) fn decode_response<R: DeserializeOwned>(body: &[u8]) -> Result<R, Status> {
    Bincode::decode(body).map_err(|e| Status::new(Code::DataLoss, e.to_string()))
}

/// Adds the other `nodes` to the `error` of one, so that its reader does not examine only that one.
pub(crate) fn naming_all(nodes: &[Address], error: String) -> String {
    if nodes.len() < 2 {
        return error;
    }
    let nodes: Vec<_> = nodes.iter().map(Address::to_string).collect();
    format!("no node is available (tried {}): {error}", nodes.join(", "))
}

pub(crate) fn status(
    node_id: NodeId,
    addr: SocketAddr,
    consensus: Option<&Consensus>,
) -> NodeStatus {
    let status = consensus.map(Consensus::status);
    let progress = consensus.map(Consensus::peer_progress).unwrap_or_default();
    let status = status.as_ref();
    let members = status.map_or(&[][..], |status| &status.members);
    let matched = |id| progress.iter().find(|p| p.id == id).and_then(|p| p.matched);
    let role = match status.map(|status| &status.role) {
        None => "none",
        Some(Role::Leader) => "leader",
        Some(Role::Follower) => "follower",
        Some(Role::Candidate) => "candidate",
        Some(Role::Learner) if !members.iter().any(|member| member.id == node_id) => "no member",
        Some(Role::Learner) => "learner",
        Some(Role::Removed) => "removed",
        Some(_) => "stopped",
    };
    let members = members.iter().map(|m| Member {
        id: m.id,
        addr: m.addr.clone(),
        voter: m.voter,
        matched: matched(m.id),
    });
    NodeStatus {
        node_id,
        addr,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        role: role.to_owned(),
        term: status.map_or(0, |status| status.term),
        leader: status.and_then(|status| status.leader),
        last_log: status.and_then(|status| status.last_log),
        committed: status.and_then(|status| status.committed),
        applied: status.and_then(|status| status.applied),
        snapshot: status.and_then(|status| status.snapshot),
        purged: status.and_then(|status| status.purged),
        members: members.collect(),
    }
}

/// Names the cause if a request has found no leader because the node has no cluster.
pub(crate) fn explain(consensus: &Consensus, mut error: Status) -> Status {
    let status = consensus.status();
    if error.code == Code::Unavailable && status.members.is_empty() && status.stopped.is_none() {
        let remedy =
            "set `members` and start all the listed nodes, or let this node join a cluster";
        let cause = consensus
            .bootstrap_obstacle()
            .map_or_else(|| remedy.to_owned(), |cause| cause.to_string());
        error.message =
            format!("node {} belongs to no cluster, so it has no leader: {cause}", status.node_id);
    }
    error
}

/// Converts the error of a change, for a handler that does nothing else. Clients ask the next node
/// after `Unavailable`, so the code must reach them. The advice would be false for their other
/// nodes.
pub(crate) fn change_status(e: impl Into<Status>) -> Status {
    e.into().into_own().with_advice(Advice::Default)
}

/// Converts the error of a read, for a handler that does nothing else.
pub(crate) fn query_status(e: ConsensusError) -> Status {
    nested_query_status(e).into_own().with_advice(Advice::Default)
}

/// Converts the error of a read, for the application. A read changes nothing, so another attempt is
/// always safe.
pub(crate) fn nested_query_status(e: ConsensusError) -> Status {
    let code = match &e {
        ConsensusError::Rejected(_) => Code::FailedPrecondition,
        _ => Code::Unavailable,
    };
    let advice = match e {
        ConsensusError::Stopped(_) | ConsensusError::Removed { .. } => Advice::Elsewhere,
        _ => Advice::Default,
    };
    let message = match &e {
        ConsensusError::NoQuorum { waited, last } => no_quorum(*waited, last),
        _ => e.to_string(),
    };
    Status { cause: e.cause_of_status(), advice, ..Status::new(code, message) }.nested()
}
