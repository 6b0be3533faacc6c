//! Signs that the process of a peer has ended put its connection in doubt.

use std::time::Duration;

use octopii_testkit::DEADLINE;
use octopii_transport::ClusterAuthority;
use tokio::time::timeout;

use crate::endpoint;

#[tokio::test]
async fn closed_connection_is_in_doubt() {
    let authority = ClusterAuthority::generate().unwrap();
    let (own, peer) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let connection = own.connect(peer.local_addr()).await.unwrap();
    assert!(!connection.is_in_doubt());
    peer.close(Duration::ZERO).await;
    timeout(DEADLINE, connection.doubted()).await.unwrap();
}

#[tokio::test]
async fn replaced_connection_is_in_doubt() {
    let authority = ClusterAuthority::generate().unwrap();
    let (own, peer) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let older = own.connect(peer.local_addr()).await.unwrap();
    let newer = own.reconnect(peer.local_addr()).await.unwrap();
    assert!(older.is_in_doubt() && !newer.is_in_doubt());
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn closed_port_puts_only_its_connection_in_doubt_and_leaves_it_open() {
    let authority = ClusterAuthority::generate().unwrap();
    let [own, killed, alive] = [1, 2, 3].map(|id| endpoint(&authority, id));
    let addr = killed.local_addr();
    let (doubted, other) =
        (own.connect(addr).await.unwrap(), own.connect(alive.local_addr()).await.unwrap());
    // The port closes without a last packet, like that of a killed process.
    killed.block(own.local_addr());
    killed.close(Duration::ZERO).await;
    let _stream = doubted.open(octopii_transport::StreamKind::Rpc).await.unwrap();
    timeout(DEADLINE, async { tokio::join!(own.port_closed(addr), doubted.doubted()) })
        .await
        .unwrap();
    assert!(!doubted.is_closed() && !other.is_in_doubt());
}
