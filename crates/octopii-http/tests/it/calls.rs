//! Methods of the application.

use bytes::Bytes;
use futures_util::stream;
use octopii::rpc::{Context, Requests, Router};
use octopii::{Code, Status};
use serde_json::{Value, json};

use crate::support::Cluster;

pub(crate) async fn cluster() -> Cluster {
    let mut router = Router::new();
    router.register("who", async |context: Context, (): ()| {
        Ok((context.peer.role.to_string(), context.peer.node_id >> 52 == 1))
    });
    router.register("next", async |_: Context, n: u64| {
        if n == 13 {
            return Err(Status::new(Code::InvalidArgument, "the command has an unlucky number"));
        }
        n.checked_add(1).ok_or_else(|| Status::new(Code::Aborted, "too large"))
    });
    router.register("any", async |_: Context, value: Value| Ok(value));
    router.register("hang", |_: Context, (): ()| std::future::pending::<Result<(), Status>>());
    router.register_server_stream("count", async |_: Context, to: u64| {
        Ok(stream::iter(
            (0..to)
                .map(|n| if n < 2 { Ok(n) } else { Err(Status::new(Code::NotFound, "no more")) }),
        ))
    });
    router.register_client_stream("sum", async |_: Context, mut numbers: Requests<u64>| {
        let mut sum = 0;
        while let Some(number) = numbers.next().await {
            sum += number?;
        }
        Ok(sum)
    });
    Cluster::configured(
        1,
        |config| config.rpc.max_request = 1 << 20,
        |builder| builder.router(router.clone()),
    )
    .await
}

#[tokio::test]
async fn methods_of_every_shape_take_json() {
    let cluster = cluster().await;
    let user = cluster.user().await;
    assert_eq!(user.ask("POST /v1/call/next", u64::MAX - 1).await.ok(), u64::MAX);
    user.ask("POST /v1/call/next", u64::MAX).await.fails(409, "aborted");
    // The handler refuses 13 in words that resemble the refusal of a large command.
    for wrong in ["\"text\"", "1 2", "{", "13"] {
        user.ask("POST /v1/call/next", wrong).await.fails(400, "invalid_argument");
    }
    user.ask("POST /v1/call/missing", "").await.fails(404, "not_found");
    user.ask("POST /v1/call/hang?timeout_ms=20", "").await.fails(504, "outcome_unknown");
    assert_eq!(user.ask("POST /v1/call/sum", "1\n2\n3\n").await.ok(), 6);
    for wrong in ["\"text\"", "1 2"] {
        user.ask("POST /v1/call/count", wrong).await.fails(400, "invalid_argument");
    }
    user.ask("POST /v1/call/count", format!("{:?}", "x".repeat(1 << 20)))
        .await
        .fails(413, "too_large");
    for (request, last) in [("2", "end"), ("3", "error")] {
        let mut events = user.events("POST /v1/call/count", &[], request).await;
        assert_eq!([events.expect("message").await, events.expect("message").await], [0, 1]);
        events.expect(last).await;
        assert_eq!(events.next().await, None);
    }
}

#[tokio::test]
async fn call_has_the_role_of_its_token_and_not_the_rights_of_the_node() {
    let cluster = cluster().await;
    let (user, operator) =
        (cluster.user().await, cluster.user_with(|token| token.is_operator = true).await);
    assert_eq!(user.ask("POST /v1/call/who", "").await.ok(), json!(["client", true]));
    assert_eq!(operator.ask("POST /v1/call/who", "").await.ok(), json!(["operator", true]));
    for method in ["octopii.status", "octopii%2Elist_http_tokens", "octopii.member"] {
        operator.ask(&format!("POST /v1/call/{method}"), "").await.is_denied();
    }
    let methods = operator.ask("GET /v1/methods", "").await.ok();
    let names: Vec<_> =
        methods["methods"].as_array().unwrap().iter().map(|method| &method["name"]).collect();
    assert_eq!(names, ["any", "count", "hang", "next", "sum", "who"]);
}

#[tokio::test]
async fn response_without_memory_admits_that_the_handler_has_run() {
    fn text(len: usize) -> String {
        "x".repeat(len)
    }
    let mut router = Router::new();
    router.register("whole", async |_: Context, len: usize| Ok(text(len)));
    router.register_server_stream("streamed", async |_: Context, len: usize| {
        Ok(stream::iter([Ok(text(len))]))
    });
    // Each call keeps its request, and so its memory, while the handler waits.
    router.register_bidirectional("keep", async |_: Context, unread: Requests<String>| {
        std::future::pending::<()>().await;
        drop(unread);
        Ok(stream::empty::<Result<(), Status>>())
    });
    let cluster = Cluster::with(1, |builder| builder.router(router.clone())).await;
    let (user, mut kept) = (cluster.user().await, Vec::new());
    // Eight of these leave 128 KiB.
    let request = Bytes::from(format!("{:?}\n", text((512 << 10) - 3)).repeat(16));
    for _ in 0..8 {
        kept.push(user.open("POST /v1/call/keep?timeout_ms=600000", &[], request.clone()).await);
    }
    user.ask("POST /v1/call/whole", 200_000).await.fails(504, "outcome_unknown");
    let mut events = user.events("POST /v1/call/streamed", &[], "200000").await;
    assert_eq!(events.expect("error").await["code"], "outcome_unknown");
}
