//! Streams, followers and calls end, with a true code.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn responses_can_be_asked_again_after_their_end() {
    let (caller, server, _configs) = pair(counting()).await;
    let responses =
        caller.rpc().server_stream::<_, u64>(server.local_addr(), "count", &2u64, SOON).await;
    let mut responses = responses.unwrap();
    while responses.next().await.is_some() {}
    assert!(responses.next().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_can_take_its_requests_in_batches() {
    let mut router = Router::new();
    router.register_client_stream("import", |_: Context, mut rows: Requests<u64>| async move {
        let mut stored = 0;
        loop {
            match rows.by_ref().take(10).count().await {
                0 => return Ok(stored as u64),
                batch => stored += batch,
            }
        }
    });
    let (caller, server, _configs) = pair(router).await;
    let mut upload =
        caller.rpc().client_stream::<u64, u64>(server.local_addr(), "import", SOON).await.unwrap();
    for row in 0..25 {
        upload.send(&row).await.unwrap();
    }
    assert_eq!(upload.finish().await, Ok(25));
}

#[simulated]
async fn a_slow_reader_learns_of_the_deadline() {
    let mut router = Router::new();
    router.register_server_stream("rows", |_: Context, (): ()| async {
        Ok(stream::repeat(Ok("x".repeat(100_000))))
    });
    let (caller, server, _configs) = pair(router).await;
    let rows = caller
        .rpc()
        .server_stream::<_, String>(server.local_addr(), "rows", &(), Duration::from_secs(2))
        .await;
    let mut rows = rows.unwrap();
    let status = loop {
        match rows.next().await.unwrap() {
            Ok(_) => sleep(ms(100)).await,
            Err(status) => break status,
        }
    };
    assert_eq!(status.code, Code::DeadlineExceeded, "{status}");
}

#[simulated]
async fn an_expired_certificate_is_not_worth_a_retry() {
    let configs = testing::configs(1);
    let node = fixture::builder(configs[0].clone())
        .router(counting())
        .start(&fixture::runtime())
        .await
        .unwrap();
    node.wait_for_leader(SOON).await.unwrap();
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let client = client(&configs, 9, &Rights::default().until(now + 4));
    let call = async || {
        client
            .rpc()
            .call::<_, u64>(node.local_addr(), "double", &1u64, Duration::from_secs(5))
            .await
    };
    assert_eq!(call().await, Ok(2));
    sleep(Duration::from_secs(8)).await;
    let called = call().await.unwrap_err();
    let read = client.kv().get("a").await.unwrap_err();
    assert_eq!([called.code, read.code], [Code::PermissionDenied; 2], "{called}; {read}");
}

#[simulated]
async fn a_follower_of_a_removed_member_ends_or_goes_on() {
    let nodes = fixture::cluster(3).await;
    let first = site("1");
    let second = site("22");
    let dir = tempfile::tempdir().unwrap();
    nodes[0].releases().put("site", first.path()).await.unwrap();
    let follower = nodes[2].releases().follow("site", dir.path());
    let follower = tokio::spawn(follower.into_future());
    eventually("the first version", async || dir.path().join("current").exists()).await;
    nodes[0].remove_member(3).await.unwrap();
    nodes[0].releases().put("site", second.path()).await.unwrap();
    let page = || std::fs::read_to_string(dir.path().join("current/index.html")).unwrap();
    eventually("the second version, or an error", async || {
        follower.is_finished() || page() == "22"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn releases_of_a_node_without_consensus_name_the_cause() {
    let configs = testing::configs(1);
    let node = serve(&configs[0], Router::new()).await;
    let status = node.releases().list().await.unwrap_err();
    assert!(!status.message.contains("upgrade"), "{status}");
}

#[simulated]
async fn a_follower_and_a_wait_end_with_their_node() {
    let nodes = fixture::cluster(1).await;
    let releases = nodes[0].releases();
    let source = site("1");
    let dir = tempfile::tempdir().unwrap();
    releases.put("site", source.path()).await.unwrap();
    let unfollowed = releases.put("other", source.path()).await.unwrap().version();
    let page = "index.html".to_owned();
    let check = async move |new: octopii::release::Installed| {
        new.path().join(&page).metadata().map(drop).map_err(|e| e.to_string())
    };
    let follower =
        tokio::spawn(releases.follow("site", dir.path()).check_with(check).into_future());
    let waiter = tokio::spawn(async move { releases.wait("other", unfollowed, 10 * SOON).await });
    eventually("the first version", async || dir.path().join("current").exists()).await;
    nodes[0].shutdown().await;
    assert_eq!(
        soon("the follower", follower).await.unwrap().unwrap_err().code,
        Code::FailedPrecondition
    );
    assert_eq!(soon("the wait", waiter).await.unwrap().unwrap_err().code, Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_for_calls_keeps_its_runtime_and_names_a_dropped_node() {
    let (caller, server, configs) = pair(counting()).await;
    let rpc = client(&configs[1..], 9, &Rights::default()).rpc().clone();
    assert_eq!(rpc.call(server.local_addr(), "double", &2u64, SOON).await, Ok(4u64));
    let rpc = caller.rpc().clone();
    drop(caller);
    let status = rpc.call::<_, u64>(server.local_addr(), "double", &2u64, SOON).await.unwrap_err();
    assert!(status.message.contains("dropped") && !status.is_retryable_here(), "{status}");
}
