//! Connections use the jumbo frames of their route.

use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, StreamKind};

use crate::endpoint_with;

const INSIDE: &str = "OCTOPII_TEST_IN_NAMESPACE";

/// Runs a test again, in a network with jumbo frames. The route to 127.0.0.2 has ordinary ones.
fn repeat_in_namespace(test: &str) {
    let script = r#"ip link set lo mtu 9000 up &&
        ip route add local 127.0.0.2 dev lo table local mtu 1500 && exec "$@""#;
    let status = Command::new("unshare")
        .args(["--net", "sh", "-c", script, "sh"])
        .arg(std::env::current_exe().unwrap())
        .args(["--ignored", test])
        .env(INSIDE, "1")
        .status();
    assert!(status.unwrap().success());
}

/// Sends 4 MiB from `one` to `other`. Returns the size of the datagrams at both sides.
async fn sizes(one: &Endpoint, other: &Endpoint, ip: &str) -> [u16; 2] {
    let mut acceptor = other.acceptor(StreamKind::Rpc).unwrap();
    let to = SocketAddr::new(ip.parse().unwrap(), other.local_addr().port());
    let connection = one.connect(to).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;

    let content = vec![7; 4 << 20];
    let (mut send, _recv) = connection.open(StreamKind::Rpc).await.unwrap();
    let receiving = async {
        let mut accepted = acceptor.accept().await.unwrap();
        let mut arrived = vec![0; content.len()];
        accepted.recv.read_exact(&mut arrived).await.unwrap();
        assert!(arrived == content);
        accepted.connection
    };
    let (sent, accepted) = tokio::join!(send.write_all(&content), receiving);
    sent.unwrap();
    [connection.stats().mtu, accepted.stats().mtu]
}

#[tokio::test]
#[ignore = "needs namespaces: just system-tests"]
async fn each_connection_takes_the_size_of_its_route() {
    if std::env::var_os(INSIDE).is_none() {
        return repeat_in_namespace("each_connection_takes_the_size_of_its_route");
    }
    let authority = ClusterAuthority::generate().unwrap();
    let bind = |node, ip: &str, mtu| {
        let bind = SocketAddr::new(ip.parse::<IpAddr>().unwrap(), 0);
        endpoint_with(&authority, node, EndpointOptions { bind, mtu, ..EndpointOptions::default() })
    };

    let one = bind(1, "0.0.0.0", None);
    assert_eq!(sizes(&one, &bind(2, "0.0.0.0", None), "127.0.0.1").await, [8_952; 2]);
    assert_eq!(sizes(&one, &bind(3, "127.0.0.2", None), "127.0.0.2").await[0], 1_452);
    assert_eq!(sizes(&one, &bind(4, "0.0.0.0", Some(1_400)), "127.0.0.1").await, [1_400; 2]);

    if std::net::UdpSocket::bind("[::1]:0").is_ok() {
        let both = bind(5, "::", None);
        assert_eq!(sizes(&both, &bind(6, "::", None), "::1").await, [8_952; 2]);
        assert_eq!(sizes(&both, &bind(7, "::", None), "127.0.0.1").await, [8_952; 2]);
    }
}
