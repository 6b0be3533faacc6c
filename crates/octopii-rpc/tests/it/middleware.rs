//! What layers set on both sides of a call, and its spans.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, stream};
use octopii_rpc::middleware::{CallService, OutgoingCall, Service, layer_fn};
use octopii_rpc::{Code, Context, Router, Status, TraceContext};
use octopii_testkit::{DEADLINE, eventually, simulated};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::format::FmtSpan;

use crate::SOON;
use crate::values::Link;

struct User(&'static str);

/// The id of the trace, the seconds until the deadline, and the metadata `user`.
type Seen = (Option<[u8; 16]>, u64, Option<String>);

/// Returns a server whose methods `one` and `many` report what a nested call sees.
fn edge(wrap: impl FnOnce(&mut Router)) -> Link {
    let inner = Arc::new(Link::new(|router| {
        router.register("inner", |context: Context, (): ()| async move {
            let user = context.metadata.get_str("user").map(str::to_owned);
            Ok((context.trace.map(|trace| trace.trace_id()), context.time_left().as_secs(), user))
        });
    }));
    let nested = move || {
        let inner = Arc::clone(&inner);
        let client = inner.client.intercept(|call| {
            let user = call.extensions().get::<User>().map_or("nobody", |user| user.0);
            Ok(call.options_mut().metadata.set("user", user)?)
        });
        async move { client.call::<_, Seen>(&inner.to, "inner", &(), 100 * SOON).await }
    };
    Link::new(|router| {
        let again = nested.clone();
        router.register("one", move |_: Context, (): ()| nested());
        router.register_server_stream("many", move |_: Context, (): ()| {
            std::future::ready(Ok(again().into_stream()))
        });
        wrap(router);
    })
}

#[simulated]
async fn what_a_layer_sets_reaches_nested_calls() {
    let trace = TraceContext::begin(true);
    let Link { client, to, .. } = &edge(|router| {
        router.intercept(move |context| {
            context.trace = Some(trace);
            context.deadline = Instant::now() + SOON;
            context.extensions.insert(User("ann"));
            Ok(())
        });
    });
    let one: Seen = client.call(to, "one", &(), 10 * SOON).await.unwrap();
    let many: Seen = client
        .server_stream(to, "many", &(), 10 * SOON)
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap();
    for (id, seconds, user) in [one, many] {
        assert_eq!((id, user.as_deref()), (Some(trace.trace_id()), Some("ann")));
        assert!(seconds <= SOON.as_secs());
    }
}

#[simulated]
async fn the_deadline_of_a_layer_ends_the_handler() {
    let Link { client, to, .. } = &Link::new(|router| {
        router.register("one", |_: Context, (): ()| pending::<Result<(), _>>());
        router.register_server_stream("many", |_: Context, (): ()| async {
            Ok(stream::pending::<Result<(), _>>())
        });
        router.intercept(|context| {
            context.deadline = Instant::now() + Duration::from_millis(20);
            Ok(())
        });
    });
    let calling = async {
        let one = client.call::<_, ()>(to, "one", &(), 10 * SOON).await;
        [one, client.server_stream(to, "many", &(), 10 * SOON).await.unwrap().next().await.unwrap()]
    };
    let outcomes = tokio::time::timeout(SOON, calling).await.unwrap();
    assert_eq!(outcomes.map(|outcome| outcome.unwrap_err().code), [Code::DeadlineExceeded; 2]);
}

#[simulated]
async fn a_layer_of_a_client_can_repeat_a_call_but_not_deny_that_it_has_run() {
    let Link { client, to, .. } = &Link::new(|router| {
        router.register("token", |context: Context, (): ()| async move {
            context
                .metadata
                .get_str("token")
                .filter(|token| *token == "new")
                .map(str::to_owned)
                .ok_or(Status::new(Code::PermissionDenied, "expired"))
        });
    });
    let renewing = client.layer(layer_fn(|inner: CallService| {
        tower::service_fn(move |mut call: OutgoingCall| {
            let mut inner = inner.clone();
            async move {
                call.options_mut().metadata.set("token", "old")?;
                assert!(inner.call(call.clone()).await.is_err());
                call.options_mut().metadata.set("token", "new")?;
                inner.call(call).await
            }
        })
    }));
    assert_eq!(renewing.call(to, "token", &(), SOON).await, Ok("new".to_owned()));

    let refuse = || Err::<(), _>(Status::new(Code::Unavailable, "no"));
    let late = renewing.layer(tower::util::MapResultLayer::new(move |_| refuse()));
    assert_eq!(
        late.call::<_, String>(to, "token", &(), SOON).await.unwrap_err().code,
        Code::Unknown
    );
    let early = renewing.intercept(move |_| refuse());
    assert_eq!(
        early.call::<_, String>(to, "token", &(), SOON).await.unwrap_err().code,
        Code::Unavailable
    );
}

struct Log(Arc<Mutex<String>>);

impl std::io::Write for Log {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        if !text.contains("octopii.types") {
            self.0.lock().push_str(&text);
        }
        Ok(line.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Runs on the real clock, because a simulated caller has no span.
#[tokio::test]
async fn spans_of_both_sides_and_of_nested_calls_have_one_trace() {
    let log = Arc::<Mutex<String>>::default();
    let written = Arc::clone(&log);
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter("octopii::call=debug")
        .with_span_events(FmtSpan::CLOSE);
    // With a single subscriber, `tracing` would ask only the thread that first reaches a span,
    // which can be another test's.
    let _other = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _default = tracing::subscriber::set_default(
        subscriber.with_writer(move || Log(Arc::clone(&written))).finish(),
    );
    let Link { client, to, .. } = &edge(|_| ());
    let (id, ..): Seen = client.call(to, "one", &(), DEADLINE).await.unwrap();
    let trace = format!("trace_id={:032x}", u128::from_be_bytes(id.unwrap()));
    eventually("all four spans are closed", async || {
        log.lock().lines().filter(|line| line.contains(&trace)).count() == 4
    })
    .await;
    let log = log.lock();
    assert!(log.contains(&format!("server={to}")), "{log}");
    let (_, rest) = log.split_once("parent_id=").unwrap();
    assert!(
        log.contains(&format!("call{{method=\"one\" {trace} span_id={}", &rest[..16])),
        "{log}"
    );
}

#[simulated]
async fn a_call_that_a_layer_has_refused_never_starts_later() {
    let (queue, mut queued) = tokio::sync::mpsc::unbounded_channel();
    let Link { client, to, .. } = &Link::new(|router| {
        router.register("book", |_: Context, (): ()| async { Ok(()) });
        let queue = queue.clone();
        router.layer(layer_fn(move |inner: octopii_rpc::HandlerService| {
            let queue = queue.clone();
            tower::service_fn(move |request| {
                queue.send((inner.clone(), request)).unwrap();
                async { Err(Status::new(Code::Unavailable, "the queue is long")) }
            })
        }));
    });
    assert_eq!(
        client.call::<_, ()>(to, "book", &(), SOON).await.unwrap_err().code,
        Code::Unavailable
    );
    let (mut inner, request) = queued.recv().await.unwrap();
    assert_eq!(inner.call(request).await.unwrap_err().code, Code::Cancelled);
}

#[simulated]
async fn a_check_covers_the_handlers_after_it() {
    let Link { client, to, .. } = &Link::new(|router| {
        router.intercept(|context| match &*context.method {
            "log_in" => Ok(()),
            _ => Err(Status::new(Code::PermissionDenied, "log in first")),
        });
        for method in ["log_in", "salary"] {
            router.register(method, |_: Context, (): ()| async { Ok(1u64) });
        }
    });
    assert_eq!(client.call::<_, u64>(to, "log_in", &(), SOON).await, Ok(1));
    let refused = client.call::<_, u64>(to, "salary", &(), SOON).await;
    assert_eq!(refused.unwrap_err().code, Code::PermissionDenied);
}
