//! Fetches and chunks beside each other, and with peers that are gone.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_fetch_by_digest_needs_no_peer_for_a_file_that_it_has() {
    let (nodes, dirs, _configs) = sharing(2).await;
    std::fs::write(dirs[0].join("file"), "content").unwrap();
    let fetch = || nodes[1].fetch_digest(Digest::of(b"content"), [nodes[0].local_addr()], &dirs[1]);
    let first = fetch().await.unwrap();
    std::fs::remove_file(dirs[0].join("file")).unwrap();
    assert_eq!(
        fetch().await.map(|again| again.path).map_err(|error| error.to_string()),
        Ok(first.path)
    );
}

#[simulated]
async fn large_chunks_wait_for_a_busy_receiver() {
    let configs = testing::configs(3);
    let mut nodes = Vec::new();
    for config in configs.iter() {
        let mut config = alone(config);
        config.transfer.max_incoming = 1;
        nodes.push(fixture::start(config).await.unwrap());
    }
    let peers = Vec::from_iter(nodes[1..].iter().map(OctopiiNode::local_addr));
    // Smaller chunks are not relayed.
    let chunks = Vec::from_iter((0..2).map(|n| ChunkSource::Memory(noise(8 << 20, n).into())));
    let results = join_all(
        chunks
            .into_iter()
            .map(|chunk| nodes[0].transfer_chunk_to_peers(chunk, peers.clone(), 2 * SOON)),
    )
    .await;
    assert!(nodes[1].metrics().await.limit_hits.values().sum::<u64>() > 0, "no receiver was busy");
    let errors = Vec::from_iter(
        results.concat().into_iter().filter_map(|result| Some(result.error?.to_string())),
    );
    assert!(errors.is_empty(), "{errors:?}");
}

#[simulated]
async fn stopped_peers_do_not_delay_a_fetch_by_digest() {
    let (nodes, dirs, _configs) = sharing(2).await;
    std::fs::write(dirs[0].join("file"), "content").unwrap();
    let stopped = Vec::from_iter((0..20).map(|_| fixture::silent_socket()));
    let peers =
        stopped.iter().map(|socket| socket.local_addr().unwrap()).chain([nodes[0].local_addr()]);
    let fetched =
        soon("twenty timeouts", nodes[1].fetch_digest(Digest::of(b"content"), peers, &dirs[1]))
            .await;
    assert_eq!(fetched.unwrap().peer, nodes[0].local_addr());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_the_name_of_a_digest_proves_nothing() {
    let (nodes, dirs, _configs) = sharing(2).await;
    let digest = Digest::of(b"content");
    std::fs::write(dirs[1].join(digest.to_string()), "damaged").unwrap();
    assert!(nodes[1].fetch_digest(digest, [nodes[0].local_addr()], &dirs[1]).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_can_fetch_the_same_file_at_once() {
    let (nodes, dirs, _configs) = sharing(2).await;
    // Only files above 4 MiB are resumable, and could take over each other's partial file.
    let file = noise(5 << 20, 1);
    std::fs::write(dirs[0].join("model"), &file).unwrap();
    let from = nodes[0].local_addr();
    let by_digest = |to| nodes[1].fetch_digest(Digest::of(&file), [from], dirs[1].join(to));
    let by_path = |to| nodes[1].fetch(from, "blobs/model", dirs[1].join(to));
    let fetches = [
        by_digest(""),
        by_digest(""),
        by_digest("a"),
        by_digest("b/"),
        by_path(""),
        by_path(""),
        by_path("c/"),
    ];
    for fetched in join_all(fetches.map(|fetch| fetch.rate_limit(10 << 20).into_future())).await {
        assert!(std::fs::read(fetched.unwrap().path).unwrap() == file);
    }
}
