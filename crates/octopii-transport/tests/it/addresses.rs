//! One address that leads to several nodes, and nodes that only another member can reach.

use std::time::Duration;

use octopii_testkit::DEADLINE;
use octopii_transport::{
    ClusterAuthority, ConnectError, Endpoint, EndpointOptions, Limits, PeerRole, StreamKind,
    Transport,
};
use tokio::time::timeout;

use crate::balancer::Balancer;
use crate::tcp::{echoes, listening};
use crate::{bind_with, endpoint};

fn with_one_port(authority: &ClusterAuthority, role: PeerRole) -> Endpoint {
    // A dial tries a new port after a tenth of this time.
    let connect_timeout = Duration::from_secs(30);
    let options = EndpointOptions { connect_timeout, ..EndpointOptions::default() };
    bind_with(&authority.issue_as(100, role).unwrap(), options)
}

fn client(authority: &ClusterAuthority, role: PeerRole) -> Endpoint {
    let client = with_one_port(authority, role);
    client.allow_temporary_ports();
    client
}

fn members(authority: &ClusterAuthority) -> [Endpoint; 2] {
    [1, 2].map(|id| listening(authority, id, Limits::default()))
}

#[tokio::test]
async fn client_leaves_a_silent_node_behind_a_balancer() {
    let authority = ClusterAuthority::generate().unwrap();
    let nodes = members(&authority);
    let balancer = Balancer::start(nodes.iter().map(Endpoint::local_addr).collect()).await;
    // After a slow handshake, a second port would lead to the second node.
    let client = with_one_port(&authority, PeerRole::Client);
    let first = client.connect(balancer.addr).await.unwrap();
    client.allow_temporary_ports();
    assert_eq!(first.peer().node_id, 1);
    balancer.silence_first();
    timeout(DEADLINE, first.closed()).await.unwrap();
    let second =
        client.cached_connection(&balancer.addr.into()).expect("the replacement comes first");
    assert_eq!((second.peer().node_id, second.remote_addr()), (2, balancer.addr));
    assert!(echoes(&second, StreamKind::Rpc, 1 << 20).await);

    let source = nodes[1].connections()[0].remote;
    let accepted = nodes[1].connect(source).await.unwrap();
    assert_eq!(nodes[1].dialable_addr(&accepted), None);
}

#[tokio::test]
async fn dial_tries_new_ports_if_its_own_leads_to_a_silent_node() {
    let authority = ClusterAuthority::generate().unwrap();
    let nodes = members(&authority);
    let balancer = Balancer::start(nodes.iter().map(Endpoint::local_addr).collect()).await;
    balancer.silence_first();
    let client = client(&authority, PeerRole::Client);
    assert_eq!(client.connect(balancer.addr).await.unwrap().peer().node_id, 2);
}

#[tokio::test]
async fn search_finds_another_node_only_behind_a_balancer() {
    let authority = ClusterAuthority::generate().unwrap();
    let nodes = members(&authority);
    let balancer = Balancer::start(nodes.iter().map(Endpoint::local_addr).collect()).await;
    let client = client(&authority, PeerRole::Client);
    let first = client.connect(balancer.addr).await.unwrap();
    assert!(client.find_other(&first).await);
    assert_ne!(client.connect(balancer.addr).await.unwrap().peer(), first.peer());
    assert!(!client.find_other(&client.connect(nodes[0].local_addr()).await.unwrap()).await);
}

#[tokio::test]
#[ignore = "needs IPv6: just system-tests"]
async fn client_reaches_an_address_that_its_own_socket_cannot() {
    let authority = ClusterAuthority::generate().unwrap();
    let options =
        EndpointOptions { bind: "[::1]:0".parse().unwrap(), ..EndpointOptions::default() };
    let node = crate::endpoint_with(&authority, 1, options);
    let client = client(&authority, PeerRole::Client);
    assert_eq!(client.connect(node.local_addr()).await.unwrap().remote_addr(), node.local_addr());
}

#[tokio::test]
async fn member_forwards_only_for_an_administrator_and_only_to_a_member() {
    let authority = ClusterAuthority::generate().unwrap();
    let [first, second] = members(&authority);
    let target = second.local_addr().into();
    let operator = client(&authority, PeerRole::Operator);
    let via = first.local_addr().into();
    let forwarded = operator.connect_through(&via, 2, &target).await.unwrap();
    assert!(echoes(&forwarded, StreamKind::Rpc, 1 << 20).await);
    // The second member has verified the operator itself.
    assert!(second.connections().iter().any(|peer| peer.peer.role == PeerRole::Operator));
    let wrong = operator.connect_through(&via, 3, &target).await.unwrap_err();
    assert!(wrong.to_string().contains("member 2 answers at"), "{wrong}");

    let other = client(&authority, PeerRole::Client);
    let to_client =
        operator.connect_through(&via, 100, &other.local_addr().into()).await.unwrap_err();
    assert!(to_client.to_string().contains("client 100 answers at"), "{to_client}");
    assert!(matches!(
        other.connect_through(&via, 2, &target).await,
        Err(ConnectError::Refused { .. })
    ));
    forwarded.close("the next dial takes another way");
    let through_client = operator.connect_through(&other.local_addr().into(), 2, &target).await;
    assert!(matches!(through_client, Err(ConnectError::Refused { .. })));
}

#[tokio::test]
async fn source_port_of_tcp_is_no_address_to_dial() {
    let authority = ClusterAuthority::generate().unwrap();
    let holder = endpoint(&authority, 9);
    holder.listen_on_tcp().unwrap();
    let mut calls = holder.acceptor(StreamKind::Rpc).unwrap();
    let member = listening(&authority, 1, Limits::default());
    let follower = client(&authority, PeerRole::Client);
    for (peer, expected) in [(&member, Some(member.local_addr())), (&follower, None)] {
        peer.set_transport(Transport::Tcp);
        let _call =
            peer.connect(holder.local_addr()).await.unwrap().open(StreamKind::Rpc).await.unwrap();
        assert_eq!(holder.dialable_addr(&calls.accept().await.unwrap().connection), expected);
    }
}

/// As with `ssh -L` on a machine that runs a node of its own.
#[tokio::test]
async fn refusal_over_udp_does_not_end_the_dial_over_tcp() {
    let authority = ClusterAuthority::generate().unwrap();
    let node = listening(&authority, 1, Limits::default());
    // Another test can have the same port number for TCP.
    let forwarded_port = tokio::net::TcpSocket::new_v4().unwrap();
    let mut strangers = (0..100).map(|_| endpoint(&ClusterAuthority::generate().unwrap(), 1));
    let stranger = strangers.find(|it| forwarded_port.bind(it.local_addr()).is_ok()).unwrap();
    let addr = stranger.local_addr();
    let client = client(&authority, PeerRole::Client);
    assert!(matches!(client.reconnect(addr).await, Err(ConnectError::NotTrusted { .. })));

    let forwarded_port = forwarded_port.listen(8).unwrap();
    let to = node.local_addr();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = forwarded_port.accept().await {
            let mut far = tokio::net::TcpStream::connect(to).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    assert!(client.reconnect(addr).await.unwrap().is_tcp());
}

#[tokio::test]
async fn member_out_of_reach_is_dialled_through_another_one_again_and_again() {
    let authority = ClusterAuthority::generate().unwrap();
    let [first, second] = members(&authority);
    let via = first.local_addr().into();
    let operator = with_one_port(&authority, PeerRole::Operator);
    operator.set_transport(Transport::Udp);
    operator.block(second.local_addr());
    let forwarded =
        operator.connect_either_way(&via, 2, &second.local_addr().into()).await.unwrap();
    assert_ne!(forwarded.remote_addr(), second.local_addr());
    forwarded.close("lost");
    let again = operator.connect(forwarded.remote_addr()).await.unwrap();
    assert_eq!(again.peer().node_id, 2);
    assert!(echoes(&again, StreamKind::Rpc, 10).await);

    // The forwarding member needs no address for itself.
    let itself = operator.connect_through(&via, 1, &second.local_addr().into()).await.unwrap();
    assert_eq!(itself.peer().node_id, 1);
}
