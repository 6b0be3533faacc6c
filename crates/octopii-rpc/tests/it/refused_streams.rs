//! Streams that fail before their first response: what the balancer, retries and layers see.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii_rpc::middleware::{CallService, OutgoingCall, Service, layer_fn};
use octopii_rpc::{
    CallOptions, Client, Code, Context, Requests, ResponseStream, Responses, Router, Servers,
    Status,
};
use octopii_testkit::simulated;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use crate::balance::Fleet;
use crate::{SOON, soon};

/// When a broken handler fails.
#[derive(Debug, Clone, Copy)]
enum Failure {
    AtOnce,
    AfterWaiting,
    AsFirstItem,
}

const FAILURES: [Failure; 3] = [Failure::AtOnce, Failure::AfterWaiting, Failure::AsFirstItem];

async fn fail(when: Failure, code: Code) -> Result<ResponseStream<usize>, Status> {
    let status = Status::new(code, "the volume is gone");
    let late = async {
        sleep(Duration::from_millis(2)).await;
        Err(status)
    };
    match when {
        Failure::AtOnce => Err(Status::new(code, "the volume is gone")),
        Failure::AfterWaiting => late.await.map(|_| stream::empty().boxed()),
        Failure::AsFirstItem => Ok(stream::once(late).boxed()),
    }
}

/// Registers `watch`, which fails in its first `failures` runs. Its request needs names.
fn watch(router: &mut Router, when: Failure, code: Code, failures: usize) -> Arc<AtomicUsize> {
    let runs = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&runs);
    router.register_server_stream("watch", move |_: Context, topic: serde_json::Value| {
        let run = counted.fetch_add(1, SeqCst);
        async move {
            assert_eq!(topic, "news");
            if run < failures {
                return fail(when, code).await;
            }
            Ok(stream::iter([Ok(run)]).chain(stream::pending()).boxed())
        }
    });
    runs
}

/// Returns the first response, and the open stream.
async fn subscribe(
    client: &Client,
    servers: impl Into<Servers>,
    options: impl Into<CallOptions>,
) -> (Result<usize, Status>, Responses<usize>) {
    let topic = serde_json::json!("news");
    let mut responses = client.server_stream(servers, "watch", &topic, options).await.unwrap();
    (responses.next().await.unwrap(), responses)
}

async fn with_a_broken_server(when: Failure, code: Code) -> Fleet {
    Fleet::start(|at, router| drop(watch(router, when, code, if at == 0 { usize::MAX } else { 0 })))
        .await
}

/// Returns a client with a layer that makes two attempts, and reports the outcome of each.
fn observed(client: &Client) -> (Client, mpsc::UnboundedReceiver<Option<Code>>) {
    let (report, reports) = mpsc::unbounded_channel();
    let layer = layer_fn(|inner: CallService| {
        let report = report.clone();
        tower::service_fn(move |call: OutgoingCall| {
            let (mut inner, report) = (inner.clone(), report.clone());
            async move {
                let mut attempt = async || {
                    let outcome = inner.call(call.clone()).await;
                    report.send(outcome.as_ref().err().map(|status| status.code)).unwrap();
                    outcome
                };
                if attempt().await.is_ok() { Ok(()) } else { attempt().await }
            }
        })
    });
    (client.layer(layer), reports)
}

#[simulated]
async fn a_server_whose_streams_fail_gets_no_more_than_its_share() {
    for when in FAILURES {
        let fleet = with_a_broken_server(when, Code::Internal).await;
        let mut open = Vec::new();
        for _ in 0..60 {
            open.push(subscribe(&fleet.client, &fleet.servers, SOON).await);
        }
        let failures = open.iter().filter(|(first, _)| first.is_err()).count();
        assert!((1..=20).contains(&failures), "{when:?}: {failures} of 60");
    }
}

#[simulated]
async fn an_idempotent_stream_moves_until_its_first_response() {
    for when in FAILURES {
        let fleet = with_a_broken_server(when, Code::Unavailable).await;
        // With its even share of these, the broken server would use up the retry budget.
        for _ in 0..300 {
            let options = CallOptions::new(SOON).idempotent();
            subscribe(&fleet.client, &fleet.servers, options).await.0.unwrap();
        }
    }
}

#[simulated]
async fn only_an_idempotent_stream_is_retried_at_one_server() {
    for when in FAILURES {
        let fleet = Fleet::start(|_, router| drop(watch(router, when, Code::Unavailable, 3))).await;
        let to = fleet.endpoints[0].local_addr();
        let (first, mut rest) = subscribe(&fleet.client, to, SOON).await;
        assert!(first.is_err() && rest.next().await.is_none(), "{when:?}");
        let options = CallOptions::new(SOON).idempotent();
        assert_eq!(subscribe(&fleet.client, to, options).await.0, Ok(3), "{when:?}");
    }
}

#[simulated]
async fn a_stream_is_not_retried_after_a_response() {
    let fleet = Fleet::start(|_, router| {
        router.register_server_stream("watch", |_: Context, _: serde_json::Value| {
            ready(Ok(stream::iter([Ok(7usize), Err(Status::new(Code::Unavailable, "gone"))])))
        });
    })
    .await;
    let options = CallOptions::new(SOON).idempotent();
    let (first, rest) = subscribe(&fleet.client, &fleet.servers, options).await;
    assert_eq!(first, Ok(7));
    assert!(matches!(rest.collect::<Vec<_>>().await[..], [Err(_)]));
}

#[simulated]
async fn a_layer_sees_a_refusal_and_can_repeat_the_call() {
    for when in [Failure::AtOnce, Failure::AfterWaiting] {
        let denied = Code::PermissionDenied;
        let fleet = Fleet::start(|_, router| drop(watch(router, when, denied, 3))).await;
        let (client, mut reports) = observed(&fleet.client);
        let [one, other, _] = fleet.endpoints.each_ref().map(|endpoint| endpoint.local_addr());
        for servers in [one.into(), Servers::new([other])] {
            let (first, mut rest) = subscribe(&client, &servers, SOON).await;
            assert_eq!(first.unwrap_err().code, denied);
            assert!(rest.next().await.is_none());
            assert_eq!(subscribe(&client, &servers, SOON).await.0, Ok(3));

            let seen = Vec::from_iter(std::iter::from_fn(|| reports.try_recv().ok()));
            assert_eq!(seen, [Some(denied), Some(denied), Some(denied), None], "{when:?}");
        }
    }
}

#[simulated]
async fn layers_end_when_a_quiet_stream_is_accepted() {
    let gate = Arc::new(Semaphore::new(0));
    let fleet = Fleet::start(|_, router| {
        let gate = Arc::clone(&gate);
        router.register_server_stream("quiet", move |_: Context, (): ()| {
            let gate = Arc::clone(&gate);
            async move {
                gate.acquire().await.unwrap().forget();
                Ok(stream::pending::<Result<(), _>>())
            }
        });
        router.register_client_stream("count", |_: Context, items: Requests<u8>| async {
            Ok(items.count().await)
        });
    })
    .await;
    let (client, mut reports) = observed(&fleet.client);
    let one = Servers::from(fleet.endpoints[0].local_addr());
    for servers in [&one, &fleet.servers] {
        for options in [CallOptions::new(SOON), CallOptions::new(SOON).idempotent()] {
            let opening = client.server_stream::<_, ()>(servers, "quiet", &(), options.clone());
            let unread = opening.await.unwrap();
            sleep(Duration::from_millis(20)).await;
            assert!(reports.try_recv().is_err(), "the handler has not accepted the stream yet");
            gate.add_permits(1);
            assert_eq!(timeout(SOON, reports.recv()).await.unwrap(), Some(None));
            drop(unread);

            let upload =
                client.client_stream::<u8, usize>(servers, "count", options).await.unwrap();
            assert_eq!(timeout(SOON, reports.recv()).await.unwrap(), Some(None));
            assert_eq!(upload.finish().await, Ok(0));
        }
    }
    soon("no call is active", || fleet.running.iter().all(|server| server.active_calls() == 0))
        .await;
}

#[simulated]
async fn a_stream_of_requests_is_never_repeated() {
    let runs = Arc::new(AtomicUsize::new(0));
    let fleet = Fleet::start(|_, router| {
        let runs = Arc::clone(&runs);
        router.register_client_stream("store", move |_: Context, _: Requests<u8>| {
            runs.fetch_add(1, SeqCst);
            ready(Err::<(), _>(Status::new(Code::Unavailable, "warming up")))
        });
    })
    .await;
    let (client, mut reports) = observed(&fleet.client);
    for servers in [&fleet.endpoints[0].local_addr().into(), &fleet.servers] {
        let options = CallOptions::new(SOON).idempotent();
        let upload = client.client_stream::<u8, ()>(servers, "store", options).await.unwrap();
        assert_eq!(upload.finish().await.unwrap_err().message, "warming up");
        assert_eq!(reports.recv().await, Some(Some(Code::Unavailable)));
        assert_eq!(runs.swap(0, SeqCst), 1);
        reports.recv().await;
    }
}

#[simulated]
async fn a_handler_learns_that_its_server_shuts_down() {
    let fleet = Fleet::start(|at, router| {
        router.register_server_stream("watch", move |context: Context, _: serde_json::Value| {
            let events = stream::iter([Ok(at)]).chain(stream::pending());
            ready(Ok(events.take_until(context.shutting_down())))
        });
    })
    .await;
    let mut open = BTreeMap::new();
    for _ in 0..3 {
        let (at, responses) = subscribe(&fleet.client, &fleet.servers, 10 * SOON).await;
        open.insert(at.unwrap(), responses);
    }
    assert_eq!(fleet.running[1].drain(SOON).await, 0);
    assert!(open.get_mut(&1).unwrap().next().await.is_none());
    assert_eq!(fleet.running[0].active_calls(), 1);
}
