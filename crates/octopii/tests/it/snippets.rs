//! Runs the lines of code that the README and other documents show.
#![expect(
    unused_must_use,
    reason = "the documented lines have no error handling; the test checks their effects"
)]

use std::time::Duration;

use octopii::{ChunkSource, OctopiiNode, OctopiiRuntime};
use tempfile::tempdir;

use crate::config;

#[test]
fn documented_lines_run() {
    let home = tempdir().unwrap();
    let path = home.path().join("bigfile.dat");
    std::fs::write(&path, vec![3; 1_200_000]).unwrap();

    let runtime = OctopiiRuntime::new(4); // 4 worker threads
    runtime.block_on(async { /* all operations run in the isolated pool */ });

    let node = runtime.block_on(OctopiiNode::start(config(home.path(), "a"), &runtime)).unwrap();
    let other = runtime.block_on(OctopiiNode::start(config(home.path(), "b"), &runtime)).unwrap();
    let (peers, timeout, rpc_message) = (vec![other.local_addr()], Duration::from_secs(30), "ping");
    let (inbox, receiver) = (other.inbox_dir(), other.clone());
    let taking = runtime.spawn(async move { receiver.recv().await.1 });
    runtime.block_on(async {
        let peer = node.connect(other.local_addr()).await.unwrap();

        let chunk = ChunkSource::File(path.clone());
        let results = node.transfer_chunk_to_peers(chunk, peers, timeout).await; // peers: Vec<SocketAddr>, concurrently
        assert!(
            results.iter().all(|result| result.success && result.checksum_verified),
            "{results:?}"
        );

        let chunk = ChunkSource::File(path.clone());
        peer.send(rpc_message).await; // fast
        peer.send_chunk_verified(&chunk).await; // concurrent, on the same connection
    });
    assert_eq!(runtime.block_on(taking).unwrap(), "ping");
    assert_eq!(std::fs::read(inbox.join("bigfile.dat")).unwrap(), vec![3; 1_200_000]);
    assert!(!inbox.join("bigfile (1).dat").exists(), "the receiver already had the content");
}
