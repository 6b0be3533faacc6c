//! What one node knows about the health of its cluster. `metrics/verdict.rs` judges these reports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use octopii_raft::Consensus;
use octopii_raft::internal::{HistoryFaults, MemberFaults, WriteObstacles};
use octopii_transport::internal::{Expiry, Traffic, WorkClass, expiry_of};
use octopii_transport::{Endpoint, NodeId, PeerRole, Revocation, RevocationSubject, Right};
use octopii_vfs::Vfs;
use serde::{Deserialize, Serialize};

use super::builtins::BuiltinRouter;

pub(crate) const HEALTH: &str = "octopii.health";
pub(crate) const FAULTS: &str = "octopii.faults";
pub(crate) const MEMBER_FAULTS: &str = "octopii.member_faults";
pub(crate) const HISTORY_FAULTS: &str = "octopii.history_faults";

/// Time for which a report waits for the disk.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// A token expires soon if it has at most this many seconds left.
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
    pub(crate) troubles: WriteObstacles,
    pub(crate) revoked: BTreeSet<NodeId>,
    /// Seconds left, id and name of the HTTP tokens that expire soon, the earliest first.
    pub(crate) expiring: Vec<(u64, Option<(u64, String)>)>,
    /// Seconds left for the certificates that expire soon, of this node and of its limited peers.
    pub(crate) expiring_certificates: BTreeMap<NodeId, u64>,
    /// Sent by the method [`FAULTS`].
    #[serde(skip)]
    pub(crate) faults: Faults,
    /// Sent by the method [`MEMBER_FAULTS`].
    #[serde(skip)]
    pub(crate) member_faults: MemberFaults,
    /// Sent by the method [`HISTORY_FAULTS`], which nodes before 0.2.0 lack.
    #[serde(skip)]
    pub(crate) history: HistoryFaults,
}

/// The second part of a [`Report`]. Further fields need a new method here too.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Faults {
    /// Milliseconds for which writes to the log have waited without any sync ending.
    pub(crate) disk_stall: u64,
    /// Members that the node cannot connect to because a certificate is refused, with the reason.
    pub(crate) refusals: BTreeMap<NodeId, String>,
    /// Seconds left for the certificate of its HTTP port, if that expires soon.
    pub(crate) https_certificate: Option<u64>,
}

impl Faults {
    fn new(endpoint: &Endpoint, consensus: Option<&Consensus>) -> Self {
        let disk_stall = consensus.map(Consensus::disk_stall).unwrap_or_default();
        let https_expiry = endpoint.monitor().https_expiry();
        Self {
            disk_stall: disk_stall.as_millis() as u64,
            refusals: consensus.map(Consensus::refusals).unwrap_or_default(),
            https_certificate: https_expiry.and_then(|it| it.left_if_soon(now())),
        }
    }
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
        let now = now();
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
            faults: Faults::new(endpoint, consensus),
            member_faults: consensus.map(Consensus::member_faults).unwrap_or_default(),
            history: consensus.map(Consensus::history_faults).unwrap_or_default(),
        }
    }

    /// Returns how long writes to the node's log have waited without any sync ending.
    pub fn disk_stall(&self) -> Duration {
        Duration::from_millis(self.faults.disk_stall)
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

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn expiring_certificates(endpoint: &Endpoint, now: u64) -> BTreeMap<NodeId, u64> {
    let mut expiries = vec![(endpoint.node_id(), expiry_of(&endpoint.identity()))];
    for connection in endpoint.connections() {
        let lifetime = connection.rights.lifetime();
        let expiry = connection.rights.expires().map(|at| Expiry { at, lifetime });
        expiries.extend(expiry.map(|expiry| (connection.peer.node_id, expiry)));
    }
    let soon = expiries.into_iter().filter_map(|(id, it)| Some((id, it.left_if_soon(now)?)));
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
    router: &mut BuiltinRouter,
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
                let executor = endpoint.executor().for_class(WorkClass::Control);
                executor.blocking(move || disk.0.free_space(&disk.1).ok()).await
            };
            let free = endpoint.executor().timeout(DISK_TIMEOUT, measuring).await.flatten();
            Ok(Report::new(&endpoint, consensus.as_ref(), free)
                .await
                .for_reader(context.peer.role == PeerRole::Operator))
        },
    );

    let state = (endpoint.clone(), consensus.cloned());
    router.add(FAULTS, Right::Connect, &state, async |(endpoint, consensus), _, (): ()| {
        Ok(Faults::new(&endpoint, consensus.as_ref()))
    });

    router.add(MEMBER_FAULTS, Right::Connect, &consensus.cloned(), async |consensus, _, (): ()| {
        Ok(consensus.as_ref().map(Consensus::member_faults).unwrap_or_default())
    });

    router.add(
        HISTORY_FAULTS,
        Right::Connect,
        &consensus.cloned(),
        async |consensus, _, (): ()| {
            Ok(consensus.as_ref().map(Consensus::history_faults).unwrap_or_default())
        },
    );
}
