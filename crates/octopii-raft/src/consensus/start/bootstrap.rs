//! Forms a new cluster from its initial members.
//!
//! Every initial member asks all others for their identity and state. When all have answered, and
//! none has ever voted or stored an entry, the member with the lowest id writes the first
//! membership. It contains the incarnation of each member. The other members receive it as their
//! first log entry.
//!
//! A node that lost its log has another incarnation, so the cluster recognizes and refuses it. If
//! the node is the only initial member, it has nobody to ask: `earlier_cluster` covers this case.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_transport::{Address, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::consensus::request::leader_operations::{AttemptResult, HelloError, LeaderOperations};
use crate::core::muted;
use crate::error::{BootstrapError, SHUT_DOWN, UnreachableMember};
use crate::log::store::LogStore;
use crate::network::message::{HELLO_TIMEOUT, HelloReply};
use crate::protocol::member::Member;

/// Pause between two rounds of requests to the other members.
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn bootstrap(
    node: &LeaderOperations,
    log: &LogStore,
    members: &BTreeMap<NodeId, Address>,
    obstacle: &Mutex<Option<BootstrapError>>,
) -> Result<(), BootstrapError> {
    let me = node.local.node_id;
    let start = Instant::now();
    let deadline = start + node.config.bootstrap_timeout;
    if !members.contains_key(&me) {
        return Err(BootstrapError::NotAMember { node: me });
    }
    loop {
        if node.local.second_cluster().is_some() {
            return Err(BootstrapError::DataLost { node: me });
        }
        if is_member(node)? {
            return Ok(());
        }
        // Only the answers of this round count: a node may have voted or stored entries since the
        // last one.
        let (answers, missing) = send_hellos(node, members).await?;
        for hello in answers.values().filter(|hello| hello.has_membership) {
            match hello.is_same_sender {
                None => return Err(BootstrapError::NotInCluster { node: me }),
                Some(false) => return Err(BootstrapError::DataLost { node: me }),
                Some(true) => {}
            }
        }
        // The members can have removed this node since their call, and have added it again.
        let is_added = answers.values().any(|hello| hello.has_membership);
        if node.local.has_lost_its_log() && !is_added {
            return Err(BootstrapError::DataLost { node: me });
        }
        if missing.is_empty() && !is_added && !node.local.may_form() {
            return Err(BootstrapError::FormedBefore { node: me });
        }
        *obstacle.lock() = (!missing.is_empty()).then(|| BootstrapError::Unreachable {
            waited: start.elapsed(),
            missing: missing.clone(),
        });
        if missing.is_empty() && log.is_blank() && answers.values().all(|hello| hello.is_blank) {
            initialize(node, members, &answers).await?;
        }
        if Instant::now() >= deadline {
            let waited = start.elapsed();
            return Err(match missing.is_empty() {
                true => BootstrapError::NotFormed { waited },
                false => BootstrapError::Unreachable { waited, missing },
            });
        }
        let mut metrics = node.local.role_changes();
        let pause = deadline.min(Instant::now() + PAUSE);
        if let Ok(Err(_)) = timeout_at(pause, metrics.changed()).await {
            return Err(BootstrapError::Stopped(SHUT_DOWN.to_owned()));
        }
    }
}

/// Returns whether this node has a membership. Fails if the membership lacks this node or contains
/// it with another incarnation.
fn is_member(node: &LeaderOperations) -> Result<bool, BootstrapError> {
    let membership = node.local.membership();
    if membership.nodes().next().is_none() {
        return Ok(false);
    }
    match membership.get_node(&node.local.node_id) {
        None => Err(BootstrapError::NotInCluster { node: node.local.node_id }),
        Some(member) if member.incarnation != node.local.incarnation => {
            Err(BootstrapError::DataLost { node: node.local.node_id })
        }
        Some(_) => Ok(true),
    }
}

async fn send_hellos(
    node: &LeaderOperations,
    members: &BTreeMap<NodeId, Address>,
) -> Result<(BTreeMap<NodeId, HelloReply>, Vec<UnreachableMember>), BootstrapError> {
    let others = members.iter().filter(|(id, _)| **id != node.local.node_id);
    let hellos =
        join_all(others.map(|(id, addr)| async move {
            (*id, addr, node.hello(*id, addr, HELLO_TIMEOUT).await)
        }));
    let mut answers = BTreeMap::new();
    let mut missing = Vec::new();
    let mut add_missing = |id: NodeId, addr: &Address, reason: String| {
        tracing::debug!(node = id, %addr, reason, "an initial member has not answered yet");
        missing.push(UnreachableMember { id, addr: addr.clone(), reason });
    };
    for (expected, addr, answer) in hellos.await {
        match answer {
            Ok(hello) => {
                let member = Member { addr: addr.clone(), incarnation: hello.incarnation };
                match node.check_kind(expected, &member).await {
                    AttemptResult::Refused(reason) => {
                        return Err(BootstrapError::OtherMachine(reason));
                    }
                    AttemptResult::Failed(reason) if !hello.has_membership => {
                        add_missing(expected, addr, reason);
                    }
                    _ => _ = answers.insert(expected, hello),
                }
            }
            // A host name may still resolve to an address that now belongs to another node. The
            // next round resolves it again.
            Err(HelloError::OtherNode(found)) if addr.host().is_some() => {
                add_missing(expected, addr, format!("node {found} answers at this address"));
            }
            Err(HelloError::OtherNode(found)) => {
                return Err(BootstrapError::WrongNode { addr: addr.clone(), expected, found });
            }
            Err(HelloError::NoAnswer(reason) | HelloError::Unusable(reason)) => {
                add_missing(expected, addr, reason);
            }
        }
    }
    Ok((answers, missing))
}

/// Compares the types of the members. The member with the lowest id then writes the first
/// membership.
async fn initialize(
    node: &LeaderOperations,
    members: &BTreeMap<NodeId, Address>,
    answers: &BTreeMap<NodeId, HelloReply>,
) -> Result<(), BootstrapError> {
    let incarnation =
        |id: &NodeId| answers.get(id).map_or(node.local.incarnation, |hello| hello.incarnation);
    let members: BTreeMap<NodeId, Member> = members
        .iter()
        .map(|(id, addr)| (*id, Member { addr: addr.clone(), incarnation: incarnation(id) }))
        .collect();
    match node.check_common_types(&members).await {
        AttemptResult::Refused(reason) => return Err(BootstrapError::OtherMachine(reason)),
        AttemptResult::Done(()) if members.keys().next() == Some(&node.local.node_id) => {}
        // The next round asks a silent member again.
        _ => return Ok(()),
    }
    match muted(node.local.raft.initialize(members)).await {
        // `NotAllowed`: this node has already received the first membership from another member.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(BootstrapError::Stopped(error.to_string())),
    }
}
