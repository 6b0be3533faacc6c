//! Tests with an attacker that has a valid certificate and impersonates another node.

use octopii_raft::RaftConfig;
use octopii_rpc::{Client, Code, Status, StreamKind};
use octopii_testkit::{DEADLINE, SimDisk, loopback, simulated};
use octopii_transfer::{ChunkSource, Transfer, TransferOptions, TransferPlan};
use octopii_transport::{Endpoint, EndpointOptions};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, leader};

// Messages of the attacker, written from the documented format.

#[derive(Clone, Copy, Serialize)]
struct Address {
    to: u64,
    to_incarnation: u64,
    from_incarnation: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct LogId {
    term: u64,
    node: u64,
    index: u64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Vote {
    term: u64,
    node: u64,
    committed: bool,
}

#[derive(Serialize)]
struct VoteRequest {
    address: Address,
    vote: Vote,
    last: Option<LogId>,
    leadership_transfer: bool,
}

#[derive(Deserialize)]
struct VoteReply {
    _vote: Vote,
    granted: bool,
    _last: Option<LogId>,
}

#[derive(Serialize)]
struct AppendHead {
    address: Address,
    position: Option<u64>,
    vote: Vote,
    prev: Option<LogId>,
    commit: Option<LogId>,
}

impl AppendHead {
    fn encode(&self) -> bytes::Bytes {
        let head = <octopii_rpc::Bincode as octopii_rpc::Codec>::encode(self).unwrap();
        [&(head.len() as u32).to_le_bytes()[..], &head].concat().into()
    }
}

struct Attack {
    _cluster: Cluster,
    nodes: Vec<crate::cluster::Node>,
    leader: usize,
    incarnations: Vec<u64>,
}

async fn attack() -> (Attack, impl Fn(u64) -> (Endpoint, Client)) {
    let (cluster, nodes) = Cluster::of_three(RaftConfig::default()).await;
    nodes[0].put("k", "v").await.unwrap();
    let leader = leader(&nodes).await;
    let authority =
        octopii_transport::ClusterAuthority::from_pem(&cluster.authority.to_pem()).unwrap();
    let impostor = move |id| {
        let identity = authority.issue(id).unwrap();
        let endpoint = loopback::endpoint(&identity, EndpointOptions::default());
        let client = Client::new(&endpoint, StreamKind::Raft);
        (endpoint, client)
    };
    let incarnations = nodes.iter().map(|node| cluster.incarnation_of(node.id)).collect();
    (Attack { _cluster: cluster, nodes, leader, incarnations }, impostor)
}

impl Attack {
    fn victim(&self) -> usize {
        (self.leader + 1) % 3
    }

    fn third(&self) -> usize {
        (self.leader + 2) % 3
    }

    fn address(&self, from: Option<usize>) -> Address {
        Address {
            to: self.nodes[self.victim()].id,
            to_incarnation: self.incarnations[self.victim()],
            from_incarnation: from.map_or(1, |from| self.incarnations[from]),
        }
    }

    async fn vote(
        &self,
        client: &Client,
        address: Address,
        node: u64,
    ) -> Result<VoteReply, Status> {
        let vote = Vote { term: 1000, node, committed: false };
        let request = VoteRequest { address, vote, last: None, leadership_transfer: true };
        client.call(self.nodes[self.victim()].addr(), "raft.vote", &request, DEADLINE).await
    }

    async fn append(
        &self,
        client: &Client,
        address: Address,
        node: u64,
        committed: bool,
    ) -> Result<(), Status> {
        let vote = Vote { term: 1000, node, committed };
        let head = AppendHead { address, position: None, vote, prev: None, commit: None };
        client
            .call_raw(self.nodes[self.victim()].addr(), "raft.append", head.encode(), DEADLINE)
            .await
            .map(|_| ())
    }

    fn terms(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.consensus.status().term).collect()
    }
}

#[simulated]
async fn requests_in_the_name_of_another_node_are_refused() {
    let (attack, impostor) = attack().await;
    let before = attack.terms();
    let (third, leader) = (attack.third(), attack.leader);
    let (_endpoint, client) = impostor(attack.nodes[third].id);
    let (_other, other_client) = impostor(99);
    let leader_id = attack.nodes[leader].id;
    for (client, from) in [(&client, Some(third)), (&other_client, None)] {
        let address = attack.address(from);
        let refused = attack.append(client, address, leader_id, true).await.unwrap_err();
        assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
        let refused = attack.vote(client, address, leader_id).await.err().unwrap();
        assert_eq!(refused.code, Code::PermissionDenied, "{refused}");
    }
    let own = attack.nodes[third].id;
    let refused =
        attack.append(&client, attack.address(Some(third)), own, false).await.unwrap_err();
    assert_eq!(
        refused.code,
        Code::PermissionDenied,
        "the sender is not an elected leader: {refused}"
    );
    assert_eq!(attack.terms(), before, "the terms changed");
    for node in &attack.nodes {
        assert_eq!(node.get("k").await.as_deref(), Some("v"));
    }
}

#[simulated]
async fn requests_with_a_wrong_incarnation_are_refused() {
    let (attack, impostor) = attack().await;
    let before = attack.terms();
    let third = attack.third();
    let own = attack.nodes[third].id;
    let (_endpoint, client) = impostor(own);

    let mut address = attack.address(Some(third));
    address.from_incarnation ^= 1;
    let refused = attack.vote(&client, address, own).await.err().unwrap();
    assert_eq!(refused.code, Code::PermissionDenied, "wrong incarnation of the sender: {refused}");
    let refused = attack.append(&client, address, own, true).await.unwrap_err();
    assert_eq!(refused.code, Code::PermissionDenied, "{refused}");

    let mut address = attack.address(Some(third));
    address.to_incarnation ^= 1;
    let refused = attack.vote(&client, address, own).await.err().unwrap();
    assert_eq!(
        refused.code,
        Code::FailedPrecondition,
        "wrong incarnation of the receiver: {refused}"
    );
    assert_eq!(attack.terms(), before);

    // The same request is accepted with the right incarnations. So the wrong incarnations caused
    // the refusals.
    let reply = attack.vote(&client, attack.address(Some(third)), own).await.unwrap();
    assert!(!reply.granted, "the log of the sender is shorter");
}

#[simulated]
async fn malformed_requests_are_refused() {
    let (attack, impostor) = attack().await;
    let (_endpoint, client) = impostor(99);
    let addr = attack.nodes[attack.victim()].addr();
    for method in [
        "append",
        "vote",
        "pre_vote",
        "transfer_leader",
        "leader_gone",
        "install_snapshot",
        "propose_batch",
        "read_position",
        "current_vote",
        "change",
        "hello",
    ] {
        for garbage in [&[][..], &[0xff; 3], &[0xff; 64], &[0; 200]] {
            let body = bytes::Bytes::copy_from_slice(garbage);
            let status =
                client.call_raw(addr, &format!("raft.{method}"), body, DEADLINE).await.unwrap_err();
            assert_ne!(status.code, Code::Unimplemented, "{method}");
        }
    }
    attack.nodes[attack.victim()].put("k", "w").await.unwrap();
}

/// A leader of an earlier version does not verify its snapshot before it sends it.
#[simulated]
async fn damaged_snapshots_are_refused() {
    let (attack, impostor) = attack().await;
    let third = attack.third();
    let own = attack.nodes[third].id;
    let (endpoint, client) = impostor(own);
    let transfer =
        Transfer::start(&endpoint, SimDisk::new(0).vfs(), TransferOptions::default()).unwrap();
    let victim = &attack.nodes[attack.victim()];
    let chunk = ChunkSource::Memory(bytes::Bytes::from_static(b"OCTOSNAP and no content"));
    let receipt = send_snapshot(&transfer, victim.addr(), &chunk).await.unwrap();

    let vote = Vote { term: 1000, node: own, committed: true };
    let last = Some(LogId { term: 1, node: own, index: 5000 });
    let no_members = (Vec::<u64>::new(), Vec::<u64>::new());
    let meta = (last, None::<LogId>, no_members);
    let only_segment = ([0_u64; 4], true);
    let mut request = (attack.address(Some(third)), (vote, meta, receipt.digest.0, only_segment));
    let refused =
        client.call::<_, Vote>(victim.addr(), "raft.install_snapshot", &request, DEADLINE).await;
    let refused = refused.err().unwrap();
    assert!(
        refused.message.contains("too short") && refused.code == Code::Unavailable,
        "{refused}"
    );

    // The file of a replaced leader is not even read.
    send_snapshot(&transfer, victim.addr(), &chunk).await.unwrap();
    let (_, (vote, ..)) = &mut request;
    vote.term = 0;
    let newer =
        client.call::<_, Vote>(victim.addr(), "raft.install_snapshot", &request, DEADLINE).await;
    assert!(newer.unwrap().term > 0);
    victim.put("k", "w").await.unwrap();
}

#[derive(Debug, Deserialize)]
enum ReadReply {
    Position(u64),
    _Changed,
    NotLeader,
    _Refused,
    Failed(String),
}

/// The follower may have elected another leader, which has committed more.
#[simulated]
async fn follower_with_another_vote_does_not_confirm_its_read() {
    let (mut attack, impostor) = attack().await;
    let (own, from_incarnation) =
        (attack.nodes[attack.third()].id, attack.incarnations[attack.third()]);
    let ((_endpoint, client), leader) = (impostor(own), attack.nodes.remove(attack.leader));
    let address = Address {
        to: leader.id,
        to_incarnation: attack.incarnations[attack.leader],
        from_incarnation,
    };
    let read = async |term| {
        let request = (address, Some(Vote { term, node: leader.id, committed: true }));
        client.call(leader.addr(), "raft.read_position", &request, DEADLINE).await.unwrap()
    };
    assert!(matches!(read(leader.consensus.status().term).await, ReadReply::Position(1..)));
    for follower in attack.nodes.drain(..) {
        follower.stop().await;
    }
    match read(1000).await {
        ReadReply::Failed(causes) => assert!(causes.contains(&format!("node {own}")), "{causes}"),
        other => assert!(matches!(other, ReadReply::NotLeader), "{other:?}"),
    }
}

/// Another instance of the node can open the log and change the vote.
#[simulated]
async fn stopped_node_does_not_report_its_vote() {
    let (attack, impostor) = attack().await;
    let ((_endpoint, client), victim) =
        (impostor(attack.nodes[attack.third()].id), &attack.nodes[attack.victim()]);
    let address = attack.address(Some(attack.third()));
    let ask =
        || client.call::<_, Option<Vote>>(victim.addr(), "raft.current_vote", &address, DEADLINE);
    assert!(ask().await.unwrap().is_some());
    victim.consensus.shutdown().await;
    assert!(ask().await.is_err());
}

async fn send_snapshot(
    transfer: &Transfer,
    to: std::net::SocketAddr,
    chunk: &ChunkSource,
) -> Result<octopii_transfer::Receipt, octopii_transfer::TransferError> {
    let mut plan = TransferPlan::push();
    plan.set_purpose("raft-snapshot".to_owned());
    transfer.execute(chunk.into(), vec![to], plan).await.remove(0)
}
