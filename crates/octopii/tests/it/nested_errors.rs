//! Errors of consensus and of the store, which a handler passes on with `?`.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use octopii::rpc::{Context, Router};
use octopii::{Client, Code, OctopiiNode, Status, testing};
use octopii_testkit::simulated;

use crate::fixture;

const SOON: Duration = Duration::from_secs(60);

const OPERATIONS: [&str; 7] = ["propose", "put", "get", "list", "watch", "lock", "backup"];

async fn operate(
    node: Option<&OctopiiNode>,
    client: &Client,
    operation: &str,
) -> Result<(), Status> {
    let kv = node.map_or_else(|| client.kv(), OctopiiNode::kv);
    let command = octopii::raft::KvCommand::Delete { key: "key".into() }.encode();
    match (operation, node) {
        ("propose", Some(node)) => drop(node.propose(command).await?),
        ("propose", None) => drop(client.propose(command).await?),
        ("put", _) => drop(kv.put("key", "value").await?),
        ("get", _) => drop(kv.get("key").await?),
        ("list", _) => drop(kv.list("").await?),
        ("watch", _) => drop(kv.watch("").from(1).await?.next().await.transpose()?),
        ("lock", _) => drop(kv.lock("name").await?),
        (_, Some(node)) => drop(node.backup().await?),
        (_, None) => drop(client.backup().await?),
    }
    Ok(())
}

/// The node is the only running member of three, so it has no leader.
#[simulated]
async fn only_the_operation_itself_was_not_executed() {
    let configs = testing::configs(3);
    let mut config = configs[0].clone();
    config.raft.request_timeout = Duration::from_millis(50);
    let started = Arc::new(OnceLock::<(OctopiiNode, Client)>::new());
    let (mut router, handles) = (Router::new(), Arc::clone(&started));
    router.register("pay", move |_: Context, (is_local, operation): (bool, String)| {
        let (node, client) = handles.get().unwrap().clone();
        async move { Box::pin(operate(is_local.then_some(&node), &client, &operation)).await }
    });
    let node = fixture::builder(config).router(router).start(&fixture::runtime()).await.unwrap();
    let client = fixture::client(&node.identity(), [node.local_addr()], SOON);
    started.set((node.clone(), client.clone())).unwrap();
    for request in
        OPERATIONS.into_iter().flat_map(|operation| [(true, operation), (false, operation)])
    {
        // A client asks the next node only after this code, so the node's own handlers must
        // keep it.
        let direct =
            Box::pin(operate(request.0.then_some(&node), &client, request.1)).await.unwrap_err();
        assert_eq!(direct.code, Code::Unavailable, "{request:?}: {direct}");
        let passed =
            client.rpc().call::<_, ()>(node.local_addr(), "pay", &request, SOON).await.unwrap_err();
        assert_eq!(passed.code, Code::Unknown, "{request:?}: {passed}");
    }
    node.shutdown().await;
}
