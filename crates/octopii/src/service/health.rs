//! What one node knows about the health of its cluster. `metrics/verdict.rs` judges these reports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use octopii_raft::Consensus;
use octopii_raft::internal::Troubles;
use octopii_transport::internal::Traffic;
use octopii_transport::{Endpoint, NodeId, PeerRole, Revocation, RevocationSubject, Right};
use octopii_vfs::Vfs;
use serde::{Deserialize, Serialize};

use super::builtins::Builtins;

pub(crate) const HEALTH: &str = "octopii.health";

/// Time for which a report waits for the disk.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// A token or a certificate expires soon if it has at most this many seconds left.
const SOON: u64 = 7 * 24 * 3600;

/// Report of one node. Nodes exchange it in bincode, so further fields need a new method.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// Id of the node.
    pub node_id: NodeId,
    /// Hash of its current certificate.
    pub certificate: String,
    /// Formation id of its cluster, which clients compare.
    pub formation: Option<u64>,
    /// Free bytes on the file system of its data directory, if the disk has answered.
    pub disk_free: Option<u64>,
    /// Its traffic since the start.
    pub traffic: Traffic,
    /// For each member that the node has a connection to, whether TCP carries its calls there.
    pub over_tcp: BTreeMap<NodeId, bool>,
    pub(crate) troubles: Troubles,
    pub(crate) revoked: BTreeSet<NodeId>,
    /// Seconds left, id and name of the HTTP tokens that expire soon, the earliest first.
    pub(crate) expiring: Vec<(u64, Option<(u64, String)>)>,
    /// Seconds left for the certificates that expire soon, of this node and of its limited peers.
    pub(crate) expiring_certificates: BTreeMap<NodeId, u64>,
}

impl Report {
    /// Sends no requests. Reads the tokens only if the disk has answered, because each read
    /// occupies a thread.
    pub(crate) async fn new(
        endpoint: &Endpoint,
        consensus: Option<&Consensus>,
        disk_free: Option<u64>,
    ) -> Self {
        let node_id = endpoint.node_id();
        let certificate = endpoint.identity().hash().to_string();
        let troubles = consensus.map(Consensus::troubles).unwrap_or_default();
        let mut expiring = Vec::new();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let subjects: Vec<_> = endpoint.revocations().iter().map(Revocation::subject).collect();
        // The revocation of a certificate names no node. The leader finds out when it dials the
        // silent member.
        let is_revoked = |id: &NodeId| {
            subjects.contains(&RevocationSubject::Node(*id))
                || (troubles.silent.contains(id) && endpoint.has_refused(*id))
        };
        let revoked = consensus
            .map(Consensus::incarnations)
            .unwrap_or_default()
            .into_keys()
            .filter(is_revoked)
            .collect();
        // The read fails if the state machine is not the store, or if consensus has stopped, which
        // the status shows.
        if let Some(consensus) = consensus
            && disk_free.is_some()
            && let Some(Ok(tokens)) =
                endpoint.executor().timeout(DISK_TIMEOUT, consensus.stored_http_tokens()).await
        {
            let left = tokens
                .into_iter()
                .map(|it| (it.expires.saturating_sub(now), Some((it.id(), it.name))));
            expiring.extend(left.filter(|(left, _)| (1..=SOON).contains(left)));
            expiring.sort();
        }
        let traffic = endpoint.monitor().traffic.load();
        let formation = consensus.and_then(|consensus| consensus.formation().id);
        let members = consensus.map(|consensus| consensus.status().members).unwrap_or_default();
        let links = members.iter().filter_map(|member| endpoint.cached_connection(&member.addr));
        let over_tcp = links
            .map(|link| (link.peer().node_id, link.is_tcp()))
            .filter(|(id, _)| *id != node_id)
            .collect();
        let expiring_certificates = expiring_certificates(endpoint, now);
        Self {
            node_id,
            certificate,
            formation,
            disk_free,
            traffic,
            over_tcp,
            troubles,
            revoked,
            expiring,
            expiring_certificates,
        }
    }

    /// Returns the report for a reader. Only operators learn the ids and names of tokens.
    pub fn for_reader(mut self, is_operator: bool) -> Self {
        if !is_operator {
            for (_, name) in &mut self.expiring {
                *name = None;
            }
        }
        self
    }
}

fn expiring_certificates(endpoint: &Endpoint, now: u64) -> BTreeMap<NodeId, u64> {
    let identity = endpoint.identity();
    let (begin, end) = identity.validity().into_inner();
    let own = (identity.node_id(), end, identity.rights().lifetime().or(end.checked_sub(begin)));
    let peers = endpoint.connections().into_iter();
    let peers =
        peers.filter_map(|it| Some((it.peer.node_id, it.rights.expires()?, it.rights.lifetime())));
    // A certificate can last for a day, and is usually replaced after two thirds of it.
    let soon = peers.chain([own]).filter_map(|(id, end, lifetime)| {
        let left = end.saturating_sub(now);
        (left <= SOON && lifetime.is_none_or(|lifetime| left <= lifetime / 4)).then_some((id, left))
    });
    earliest(soon).into_iter().collect()
}

/// Returns each node once, with the fewest seconds that it has left. The most urgent node comes
/// first.
pub(crate) fn earliest(left: impl Iterator<Item = (NodeId, u64)>) -> Vec<(NodeId, u64)> {
    let mut left = Vec::from_iter(left);
    let mut seen = BTreeSet::new();
    left.sort_by_key(|(id, left)| (*left, *id));
    left.retain(|(id, _)| seen.insert(*id));
    left
}

pub(crate) fn register(
    router: &mut Builtins,
    endpoint: &Endpoint,
    consensus: Option<&Consensus>,
    vfs: &Arc<dyn Vfs>,
    dir: &Path,
) {
    let disk = Arc::new(tokio::sync::Mutex::new((Arc::clone(vfs), dir.to_owned())));
    let state = (endpoint.clone(), consensus.cloned(), disk);
    router.add(
        HEALTH,
        Right::Connect,
        &state,
        async |(endpoint, consensus, disk), context, (): ()| {
            let measuring = async {
                // A disk that hangs occupies one thread, not one for each call.
                let disk = disk.lock_owned().await;
                endpoint.executor().blocking(move || disk.0.free_space(&disk.1).ok()).await
            };
            let free = endpoint.executor().timeout(DISK_TIMEOUT, measuring).await.flatten();
            Ok(Report::new(&endpoint, consensus.as_ref(), free)
                .await
                .for_reader(context.peer.role == PeerRole::Operator))
        },
    );
    router.describe_response::<Report>(HEALTH);
}
