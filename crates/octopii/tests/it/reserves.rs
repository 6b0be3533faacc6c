//! The streams of an application do not stop consensus between two members.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii::internal::ECHO;
use octopii::network::Profile;
use octopii::rpc::{Context, Router};
use octopii::testing::{self, Configs};
use octopii::{Bytes, Code, OctopiiNode};
use octopii_testkit::{eventually, simulated};

use crate::fixture;

const SOON: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Starts two members, so every write needs their connection.
async fn members(configs: &Configs, router: &Router) -> Vec<OctopiiNode> {
    let mut nodes = Vec::new();
    for config in configs.iter() {
        let mut config = config.clone();
        config.raft.request_timeout = SOON;
        config.limits.stream_window = 1 << 20;
        config.limits.connection_window = 16 << 20;
        config.profile = Some(Profile::Wan);
        nodes.push(
            fixture::builder(config)
                .router(router.clone())
                .start(&fixture::runtime())
                .await
                .unwrap(),
        );
    }
    nodes[0].kv().put("before", "1").await.unwrap();
    nodes
}

async fn assert_both_work(nodes: &[OctopiiNode]) {
    for (node, other) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        for len in [1, 100_000] {
            node.kv().put("after", vec![7; len]).await.unwrap();
            node.rpc()
                .call_raw(other.local_addr(), ECHO, Bytes::from(vec![7; len]), SOON)
                .await
                .unwrap();
        }
    }
}

#[simulated]
async fn unread_downloads_stop_neither_calls_nor_consensus() {
    let configs = testing::configs(2);
    let (pages, mut router) = (Arc::new(AtomicUsize::new(0)), Router::new());
    let counted = Arc::clone(&pages);
    router.register_server_stream("export", move |_: Context, (): ()| {
        let counted = Arc::clone(&counted);
        std::future::ready(Ok(stream::repeat_with(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Ok("x".repeat(64 << 10))
        })))
    });
    let nodes = members(&configs, &router).await;
    let mut unread = Vec::new();
    for _ in 0..20 {
        let opening =
            nodes[0].rpc().server_stream::<_, String>(nodes[1].local_addr(), "export", &(), DAY);
        unread.push(opening.await.unwrap());
    }
    eventually("the downloads stall", async || {
        let before = pages.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(500)).await;
        before > 0 && pages.load(Ordering::Relaxed) == before
    })
    .await;
    assert_both_work(&nodes).await;
}

#[simulated]
async fn subscriptions_fail_at_their_limit_and_leave_room_for_calls_and_consensus() {
    let configs = testing::configs(2);
    let mut router = Router::new();
    router.register_server_stream("subscribe", |_: Context, (): ()| async {
        Ok(stream::iter([Ok(())]).chain(stream::pending()))
    });
    let nodes = members(&configs, &router).await;
    let mut open = Vec::new();
    for (node, other) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
        let subscribe = async || {
            let mut events = node
                .rpc()
                .server_stream::<_, ()>(other.local_addr(), "subscribe", &(), DAY)
                .await?;
            events.next().await.unwrap().map(|()| events)
        };
        let status = loop {
            match tokio::time::timeout(SOON, subscribe()).await.expect("a subscription never waits")
            {
                Ok(events) => open.push(events),
                Err(status) => break status,
            }
        };
        assert_eq!(status.code, Code::ResourceExhausted, "{status}");
    }
    assert_eq!(open.len(), 2 * 1040);
    assert_both_work(&nodes).await;
}
