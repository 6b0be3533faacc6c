//! A connection ends when a handshake would refuse its peer, unless the peer has renewed its
//! certificate.

use std::time::{Duration, UNIX_EPOCH};

use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transport::{
    ClusterAuthority, Connection, Endpoint, EndpointOptions, Identity, Limits, PeerRole,
    RevocationSubject, Rights, StreamKind,
};
use tokio::time::{sleep, timeout};

use crate::bind;
use crate::tcp::{echo, echoes};

/// Returns an expiry in a few seconds.
pub(crate) fn soon() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs() + 4
}

pub(crate) async fn ends(connection: &Connection) {
    timeout(DEADLINE, connection.closed()).await.expect("the connection stays open");
}

/// Opens a call, runs `renew`, and checks that the call outlives `unrenewed`, which depends on the
/// same old certificate.
pub(crate) async fn call_outlives(
    client: &Endpoint,
    server: &Endpoint,
    renew: impl FnOnce(),
    unrenewed: &Connection,
) {
    echo(server.acceptor(StreamKind::Rpc).unwrap());
    let old = client.connect(server.local_addr()).await.unwrap();
    let (mut send, mut recv) = old.open(StreamKind::Rpc).await.unwrap();
    renew();
    ends(unrenewed).await;
    // Each endpoint checks once a second.
    sleep(Duration::from_secs(2)).await;
    send.write_frame(b"late").await.unwrap();
    assert_eq!(recv.read_frame(4).await.unwrap().unwrap(), b"late"[..]);
    let new = client.connect(server.local_addr()).await.unwrap();
    assert_ne!(new.id(), old.id());
    assert!(echoes(&new, StreamKind::Rpc, 10).await);
}

fn client_until(authority: &ClusterAuthority, prefix: &str, end: u64) -> Identity {
    authority
        .issue_with(7, PeerRole::Client, &Rights::default().with_prefix(prefix).until(end))
        .unwrap()
}

#[simulated]
async fn replaced_authority_ends_only_the_connections_that_have_not_renewed() {
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let node = bind(&new.issue(1).unwrap());
    let identity = old.issue(2).unwrap().trusting(&new).unwrap();
    let (peer, thief) = (bind(&identity), bind(&identity));
    let stolen = thief.connect(node.local_addr()).await.unwrap();
    let alone = new.without_predecessors();
    let renew = || {
        peer.set_identity(&alone.issue(2).unwrap()).unwrap();
        node.set_identity(&alone.issue(1).unwrap()).unwrap();
    };
    call_outlives(&peer, &node, renew, &stolen).await;
}

#[simulated]
async fn call_of_a_renewed_client_outlives_its_first_certificate() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = bind(&authority.issue(1).unwrap());
    let first = client_until(&authority, "a/", soon());
    let (client, copy) = (bind(&first), bind(&first));
    let unrenewed = copy.connect(node.local_addr()).await.unwrap();
    let renew = || client.set_identity(&client_until(&authority, "a/", soon() + 3600)).unwrap();
    call_outlives(&client, &node, renew, &unrenewed).await;
}

#[simulated]
async fn older_connection_shows_the_end_of_the_renewed_certificate() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = bind(&authority.issue(1).unwrap());
    let _calls = node.acceptor(StreamKind::Rpc).unwrap();
    let client = bind(&client_until(&authority, "a/", soon() + 600));
    let old = client.connect(node.local_addr()).await.unwrap();
    let _call = old.open(StreamKind::Rpc).await.unwrap();
    let renewed = client_until(&authority, "a/", soon() + 3600);
    client.set_identity(&renewed).unwrap();
    timeout(DEADLINE, old.doubted()).await.unwrap();
    let ends: Vec<_> = node.connections().iter().map(|peer| peer.rights.expires()).collect();
    assert_eq!(ends, [renewed.rights().expires(); 2]);
}

#[simulated]
async fn proof_is_sent_again_when_the_connection_has_room() {
    let authority = ClusterAuthority::generate().unwrap();
    let limited = |id, limits| {
        crate::endpoint_with(
            &authority,
            id,
            EndpointOptions { limits, ..EndpointOptions::default() },
        )
    };
    let node = limited(1, Limits { streams_per_connection: 32, ..Limits::default() });
    let peer =
        limited(2, Limits { handshake_timeout: Duration::from_secs(1), ..Limits::default() });
    echo(node.acceptor(StreamKind::Raft).unwrap());
    let old = peer.connect(node.local_addr()).await.unwrap();
    let mut streams = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(200), old.open(StreamKind::Raft)).await {
        streams.push(stream.unwrap());
    }
    peer.set_identity(&authority.issue(2).unwrap()).unwrap();
    // The peer dials again after its first attempt.
    timeout(DEADLINE, old.doubted()).await.unwrap();
    let opened = || peer.connections().iter().map(|it| it.streams_total).max();
    let before = opened();
    for (mut send, _) in streams.drain(1..) {
        send.write_frame(b"end").await.unwrap();
    }
    eventually("a stream carries the proof", async || opened() != before).await;
}

#[simulated]
async fn renewal_with_other_rights_does_not_extend_the_old_ones() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = bind(&authority.issue(1).unwrap());
    let _calls = node.acceptor(StreamKind::Rpc).unwrap();
    let client = bind(&client_until(&authority, "a/", soon()));
    let old = client.connect(node.local_addr()).await.unwrap();
    let _call = old.open(StreamKind::Rpc).await.unwrap();
    client.set_identity(&client_until(&authority, "b/", soon() + 3600)).unwrap();
    ends(&old).await;
}

#[simulated]
async fn revocation_of_the_renewed_certificate_ends_the_older_connection() {
    let authority = ClusterAuthority::generate().unwrap();
    let (node, peer) = (bind(&authority.issue(1).unwrap()), bind(&authority.issue(2).unwrap()));
    let _calls = node.acceptor(StreamKind::Rpc).unwrap();
    let old = peer.connect(node.local_addr()).await.unwrap();
    let _call = old.open(StreamKind::Rpc).await.unwrap();
    let renewed = authority.issue(2).unwrap();
    peer.set_identity(&renewed).unwrap();
    // The peer dials again after the node has read its proof.
    timeout(DEADLINE, old.doubted()).await.unwrap();
    node.revoke(&authority.revoke(RevocationSubject::Certificate(renewed.hash()), 1).unwrap())
        .await
        .unwrap();
    ends(&old).await;
}

#[simulated]
async fn early_proof_counts_when_its_authority_is_trusted() {
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let node = bind(&old.issue(1).unwrap());
    echo(node.acceptor(StreamKind::Rpc).unwrap());
    let identity = old.issue(2).unwrap().trusting(&new).unwrap();
    let (peer, thief) = (bind(&identity), bind(&identity));
    let stolen = thief.connect(node.local_addr()).await.unwrap();
    let connection = peer.connect(node.local_addr()).await.unwrap();
    let _call = connection.open(StreamKind::Rpc).await.unwrap();
    peer.set_identity(&new.issue(2).unwrap()).unwrap();
    sleep(Duration::from_millis(500)).await;
    node.set_identity(&new.without_predecessors().issue(1).unwrap()).unwrap();
    ends(&stolen).await;
    sleep(Duration::from_secs(2)).await;
    assert!(echoes(&connection, StreamKind::Rpc, 10).await);
}
