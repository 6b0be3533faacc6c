//! A status says "not executed" only if that is true for the call that receives it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii_rpc::{
    Advice, CallOptions, Client, ClientOptions, Code, Context, HandlerService, Messenger,
    MessengerOptions, Reply, Request, Requests, ServerOptions, Status,
};
use octopii_testkit::{eventually, simulated};
use octopii_transport::{Limits, StreamKind};
use tower::layer::layer_fn;
use tower::{Service, service_fn};

use crate::{SOON, endpoints, pair, serve, soon};

fn closed() -> Status {
    Status::new(Code::Unavailable, "closed today").with_advice(Advice::Elsewhere)
}

#[simulated]
async fn a_nested_refusal_becomes_an_unknown_outcome() {
    let [caller, middle, last] = endpoints([(); 3].map(|()| Limits::default()));
    let _last = serve(&last, ServerOptions::default(), |router| {
        router.register("closed", |_: Context, (): ()| async { Err::<(), _>(closed()) });
        router.register("full", |_: Context, (): ()| async {
            Err::<(), _>(Status::new(Code::ResourceExhausted, "full").with_details("quota".into()))
        });
        router.register("missing", |_: Context, (): ()| async {
            Err::<(), _>(Status::new(Code::NotFound, "no"))
        });
        router.register_server_stream("stream", |_: Context, (): ()| async {
            Ok(stream::iter([Err::<(), _>(closed())]))
        });
    });
    let (client, to) = (Client::new(&middle, StreamKind::Rpc), last.local_addr());
    let messenger = Messenger::start(&middle, MessengerOptions::default()).unwrap();
    let nested = move |how: String| {
        let (client, messenger) = (client.clone(), messenger.clone());
        async move {
            let call = move |client: Client, method: String| async move {
                client.call(to, &method, &(), SOON).await
            };
            match how.as_str() {
                "spawned" => tokio::spawn(call(client, "closed".into())).await.unwrap(),
                "edited" => call(client, "closed".into()).await.map_err(|status: Status| {
                    Status { message: "mail".into(), ..status.clone() }.with_details("more".into())
                }),
                "stream" => {
                    client.server_stream(to, "stream", &(), SOON).await?.next().await.unwrap()
                }
                "message" => messenger.send(to, Bytes::new(), SOON).await,
                "proxy" => call(client, "closed".into()).await.map_err(Status::into_own),
                "own" => call(client, "closed".into()).await.map_err(|_| closed()),
                _ => call(client, how).await,
            }
        }
    };
    assert_eq!(
        nested("closed".into()).await,
        Err(closed()),
        "the handler itself gets the same status as ever"
    );
    let _middle = serve(&middle, ServerOptions::default(), |router| {
        let [unary, opening, item, upload] = [(); 4].map(|()| nested.clone());
        router.register("unary", move |_: Context, how: String| unary(how));
        router.register_server_stream("opening", move |_: Context, how: String| {
            let nested = opening(how);
            async move { nested.await.map(|()| stream::empty::<Result<(), Status>>()) }
        });
        router.register_server_stream("item", move |_: Context, how: String| {
            std::future::ready(Ok(stream::iter([Ok(())]).chain(stream::once(item(how)))))
        });
        router.register_client_stream(
            "upload",
            move |_: Context, mut requests: Requests<String>| {
                let upload = upload.clone();
                async move { upload(requests.next().await.unwrap()?).await }
            },
        );
    });
    let (addr, client) = (middle.local_addr(), Client::new(&caller, StreamKind::Rpc));
    let no_lanes = ClientOptions { lanes: false, ..ClientOptions::default() };
    let no_lanes = Client::with_options(&caller, StreamKind::Rpc, no_lanes);
    for how in
        ["closed", "full", "spawned", "edited", "stream", "message", "missing", "proxy", "own"]
    {
        let mut statuses = Vec::new();
        for client in [&client, &no_lanes] {
            statuses.push(client.call::<_, ()>(addr, "unary", how, SOON).await.unwrap_err());
        }
        for method in ["opening", "item"] {
            let responses = client.server_stream::<_, ()>(addr, method, how, SOON).await.unwrap();
            statuses.push(responses.collect::<Vec<_>>().await.pop().unwrap().unwrap_err());
        }
        let mut upload = client.client_stream::<String, ()>(addr, "upload", SOON).await.unwrap();
        upload.send(&how.to_owned()).await.unwrap();
        statuses.push(upload.finish().await.unwrap_err());
        for status in statuses {
            match how {
                "proxy" | "own" => assert_eq!(status, closed()),
                "missing" => assert_eq!(status, Status::new(Code::NotFound, "no")),
                _ => assert_eq!(
                    (status.code, status.advice),
                    (Code::Unknown, Advice::Default),
                    "{how}: {status}"
                ),
            }
            if how == "full" {
                assert!(
                    status.details == "quota"
                        && status.message.contains("resource exhausted: full")
                );
            }
        }
    }
}

#[simulated]
async fn middleware_can_refuse_a_call_only_before_its_handler_has_run() {
    let (a, b) = pair();
    let _server = serve(&b, ServerOptions::default(), |router| {
        for method in ["before", "nested before", "after"] {
            router.register(method, |_: Context, (): ()| async { Ok(()) });
        }
        router.register("own", |_: Context, (): ()| async { Err::<(), _>(closed()) });
        router.register("nested", |_: Context, (): ()| async { Err::<(), _>(closed().nested()) });
        router.register_server_stream("stream after", |_: Context, (): ()| async {
            Ok(stream::iter([Ok(())]))
        });
        router.register_server_stream("stream own", |_: Context, (): ()| async {
            Ok(stream::iter([Err::<(), _>(closed())]))
        });
        router.layer(layer_fn(|inner: HandlerService| {
            service_fn(move |request: Request| {
                let mut inner = inner.clone();
                async move {
                    match request.context.method.as_str() {
                        "before" => return Err(closed()),
                        "nested before" => return Err(closed().nested()),
                        _ => {}
                    }
                    match inner.call(request).await {
                        Ok(Reply::Stream(items)) => {
                            Ok(Reply::Stream(items.map(|_| Err(closed())).boxed()))
                        }
                        _ => Err(closed()),
                    }
                }
            })
        }));
        // An outer layer changes nothing.
        router.layer(tower::timeout::TimeoutLayer::new(SOON));
    });
    let client = Client::new(&a, StreamKind::Rpc);
    for (method, code) in [
        ("before", Code::Unavailable),
        ("nested before", Code::Unavailable),
        ("own", Code::Unavailable),
        ("after", Code::Unknown),
        ("nested", Code::Unknown),
    ] {
        assert_eq!(
            client.call::<_, ()>(b.local_addr(), method, &(), SOON).await.unwrap_err().code,
            code,
            "{method}"
        );
    }
    for (method, code) in [("stream own", Code::Unavailable), ("stream after", Code::Unknown)] {
        let mut responses =
            client.server_stream::<_, ()>(b.local_addr(), method, &(), SOON).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap_err().code, code, "{method}");
    }
}

#[simulated]
async fn a_long_response_and_a_shutdown_leave_the_outcome_unknown() {
    for lanes in [true, false] {
        let (a, b) = pair();
        let server = serve(&b, ServerOptions::default(), |router| {
            router.register_raw("long", |_, _| async { Ok(vec![7; 200_000].into()) });
            router.register_raw("slow", |_, _| std::future::pending());
            router.register_server_stream("quiet", |_: Context, (): ()| async {
                Ok(stream::pending::<Result<(), Status>>())
            });
        });
        let options = ClientOptions { lanes, max_response: 100, ..ClientOptions::default() };
        let (addr, client) = (b.local_addr(), Client::with_options(&a, StreamKind::Rpc, options));
        let long = client.call_raw(addr, "long", Bytes::new(), SOON).await.unwrap_err();
        soon("no call is active", || server.active_calls() == 0).await;
        let mut quiet = client.server_stream::<_, ()>(addr, "quiet", &(), SOON).await.unwrap();
        let stopping = async {
            eventually("both calls run", async || server.active_calls() == 2).await;
            assert_eq!(server.drain(Duration::from_millis(20)).await, 2);
            b.close(SOON).await;
        };
        let (slow, ()) = tokio::join!(
            client.call_raw(addr, "slow", Bytes::new(), CallOptions::new(SOON)),
            stopping
        );
        for status in [long, slow.unwrap_err(), quiet.next().await.unwrap().unwrap_err()] {
            assert!(status.code.is_outcome_unknown(), "{status}");
        }
    }
}
