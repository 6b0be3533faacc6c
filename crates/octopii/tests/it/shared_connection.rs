//! Test of transfers and calls on one connection.

use octopii::ChunkSource;
use octopii::rpc::Router;
use octopii_testkit::{loopback, simulated};
use tempfile::tempdir;

use crate::{config, fixture};

/// Regression: transfers and calls took each other's streams. The transfer failed, and calls
/// stalled for 5 s.
#[simulated]
async fn calls_and_a_transfer_share_a_connection() {
    let home = tempdir().unwrap();
    let mut router = Router::new();
    router.register("double", |_: octopii::rpc::Context, n: u64| async move { Ok(n * 2) });
    let a = fixture::start(config(home.path(), "a")).await.unwrap();
    let b = fixture::builder(config(home.path(), "b"))
        .router(router)
        .start(&fixture::runtime())
        .await
        .unwrap();
    loopback::set_link(a.local_addr(), loopback::Link { rate: 2 << 20, ..Default::default() });
    let peer = a.connect(b.local_addr()).await.unwrap();
    let file = home.path().join("bulk.bin");
    std::fs::write(&file, vec![5; 2 << 20]).unwrap();
    let bulk = peer.clone();
    let transfer =
        tokio::spawn(async move { bulk.send_chunk_verified(&ChunkSource::File(file)).await });
    let mut calls = 0u64;
    while !transfer.is_finished() {
        let doubled: u64 = peer.call("double", &calls, crate::SOON).await.unwrap();
        assert_eq!(doubled, calls * 2);
        calls += 1;
    }
    let receipt = transfer.await.unwrap().unwrap();
    assert_eq!(receipt.bytes, 2 << 20);
    assert!(calls >= 5, "only {calls} calls were answered during the transfer");
}
