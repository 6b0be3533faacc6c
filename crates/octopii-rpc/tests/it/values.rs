//! A value arrives as it was sent, or fails before it has an effect.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use octopii_rpc::{
    Bincode, Body, Client, Code, Codec, Context, Request, Requests, Router, Server, ServerOptions,
    Status,
};
use octopii_testkit::{DEADLINE, simulated};
use octopii_transport::{Address, Endpoint, StreamKind};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::codecs::{Filter, filter};
use crate::samples::{External, Internal, Order, Sample, for_each_sample, order_without_discount};
use crate::{SOON, pair, serve};

/// A server and a client of it.
pub(crate) struct Link {
    pub(crate) client: Client,
    pub(crate) to: Address,
    _running: (Server, Endpoint),
}

impl Link {
    pub(crate) fn new(build: impl FnOnce(&mut Router)) -> Self {
        let (a, b) = pair();
        let server = serve(&b, ServerOptions::default(), build);
        Self {
            client: Client::new(&a, StreamKind::Rpc),
            to: b.local_addr().into(),
            _running: (server, b),
        }
    }
}

/// Registers methods that return their requests. Returns the requests that they have received.
fn echo<T: Sample>(router: &mut Router) -> Arc<Mutex<Vec<T>>> {
    let seen = Arc::<Mutex<Vec<T>>>::default();
    let log = Arc::clone(&seen);
    let record = move |value: T| {
        log.lock().unwrap().push(value.clone());
        value
    };
    let (once, twice, each) = (record.clone(), record.clone(), record);
    router
        .register("once", move |_: Context, value: T| std::future::ready(Ok(once(value))))
        .register_server_stream("twice", move |_: Context, value: T| {
            std::future::ready(Ok(stream::repeat(Ok(twice(value))).take(2)))
        })
        .register_bidirectional("each", move |_: Context, values: Requests<T>| {
            let each = each.clone();
            std::future::ready(Ok(values.map(move |value| value.map(&each))))
        })
        .describe_response::<T>("twice");
    seen
}

async fn random_values_arrive<T: Sample>() {
    let mut seen = Arc::default();
    let Link { client, to, .. } = &Link::new(|router| {
        seen = echo::<T>(router);
        router.with_reflection();
    });
    let (mut requests, mut responses) =
        client.bidirectional::<T, T>(to, "each", SOON * 5).await.unwrap();
    for seed in 0..30 {
        let value = T::random(&mut StdRng::seed_from_u64(seed));
        let expected = Ok(value.clone());
        assert_eq!(client.call(to, "once", &value, SOON).await, expected, "seed {seed}");
        let twice = client.server_stream(to, "twice", &value, SOON).await.unwrap();
        assert_eq!(
            twice.collect::<Vec<_>>().await,
            [expected.clone(), expected.clone()],
            "seed {seed}"
        );
        requests.send(&value).await.unwrap();
        assert_eq!(responses.next().await, Some(expected), "seed {seed}");
        assert_eq!(std::mem::take(&mut *seen.lock().unwrap()), vec![value; 3], "seed {seed}");
    }
}

#[simulated]
async fn random_values_arrive_in_calls_of_every_shape() {
    macro_rules! check {
        ($type:ty) => {
            Box::pin(random_values_arrive::<$type>()).await
        };
    }
    for_each_sample!(check);
}

#[simulated]
async fn a_server_without_the_exchange_of_types_gets_no_typed_call() {
    let mut seen = Arc::default();
    let Link { client, to, .. } = &Link::new(|router| {
        seen = echo::<External>(router);
        router.with_reflection().register_raw("octopii.types", |_, _| async {
            Err(Status::new(Code::Unimplemented, "there is no such method"))
        });
    });
    let status = client.call::<_, External>(to, "once", &External::Deposit(7), SOON).await;
    let status = status.unwrap_err();
    assert_eq!(status.code, Code::Unimplemented);
    assert!(status.message.contains("upgrade it, to 0.1.6 first"), "{status}");
    assert_eq!(*seen.lock().unwrap(), []);
}

#[simulated]
async fn types_are_checked_although_their_description_exceeds_the_limit_of_requests() {
    let (a, b) = pair();
    let options = ServerOptions { max_request: 32, ..ServerOptions::default() };
    let _server = serve(&b, options, |router| {
        router.register("get", |_: Context, _: u64| async { Ok(order_without_discount()) });
    });
    let client = Client::new(&a, StreamKind::Rpc);
    let to = b.local_addr();
    assert_eq!(client.call(to, "get", &7u64, SOON).await, Ok(order_without_discount()));
    let status = client.call::<_, Order>(to, "get", &7i32, SOON).await.unwrap_err();
    assert_eq!(status.code, Code::InvalidArgument, "{status}");
}

#[simulated]
async fn a_response_that_needs_names_prevents_a_call_of_a_raw_handler() {
    let Link { client, to, .. } = &Link::new(|router| {
        router.register_raw("get", |_, body| async { Ok(body) });
    });
    let status = client.call::<_, (u8, Value)>(to, "get", &(), SOON).await.unwrap_err();
    assert!(
        status.message.contains("was not called") && status.message.contains("Json"),
        "{status}"
    );
}

#[simulated]
async fn a_caller_with_only_bincode_receives_no_changed_response() {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("order", |_: Context, (): ()| async { Ok(order_without_discount()) })
            .register("deposit", |_: Context, (): ()| async { Ok(External::Deposit(7)) })
            .describe_response::<External>("deposit")
            .with_reflection();
    });
    for method in ["order", "deposit"] {
        let status = client.call_raw(to, method, Bytes::new(), SOON).await.unwrap_err();
        assert_eq!(status.code, Code::Internal, "{status}");
        assert!(status.message.contains("has run") && status.message.contains("Json"), "{status}");
    }
}

#[simulated]
async fn middleware_and_raw_handlers_receive_bincode() {
    let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
    let log = Arc::clone(&bodies);
    let Link { client, to, .. } = &Link::new(|router| {
        echo::<Order>(router);
        router.register_raw("raw", |_, body| async { Ok(body) });
        router.layer(tower::util::MapRequestLayer::new(move |request: Request| {
            if let Body::Whole(body) = &request.body {
                log.lock().unwrap().push(body.clone());
            }
            request
        }));
        router.layer(tower::util::MapResponseLayer::new(|reply| {
            assert!(
                matches!(&reply, octopii_rpc::Reply::Whole(body) if Bincode::decode::<Order>(body).is_ok())
            );
            reply
        }));
        router.with_reflection();
    });
    let order = Order { discount: Some(5), ..order_without_discount() };
    for method in ["once", "raw"] {
        assert_eq!(client.call(to, method, &order, SOON).await.as_ref(), Ok(&order));
    }
    let status =
        client.call::<_, Order>(to, "raw", &order_without_discount(), SOON).await.unwrap_err();
    assert!(
        status.message.contains("`discount`") && status.message.contains("typed method"),
        "{status}"
    );
    assert_eq!(*bodies.lock().unwrap(), vec![Bincode::encode(&order).unwrap(); 2]);
}

#[simulated]
async fn bincode_that_begins_like_a_self_describing_body_is_not_taken_for_one() {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("echo", |_: Context, bytes: [u8; 9]| async move { Ok(bytes) })
            .with_reflection();
    });
    let bytes = b"\xffnamed\xfe\x01\x07";
    assert_eq!(client.call(to, "echo", bytes, SOON).await, Ok(*bytes));
    assert_eq!(
        client.call_raw(to, "echo", Bytes::from_static(bytes), SOON).await.unwrap(),
        bytes[..]
    );
    // Nodes of different releases exchange this mark.
    let Link { client, to, .. } = &Link::new(|router| {
        router.register("get", |_: Context, (): ()| async { Ok(0u8) });
        router.layer(tower::util::MapResponseLayer::new(|_| {
            octopii_rpc::Reply::Whole(Bytes::from_static(b"\xffnamed\xfe\x01\xe0\x00"))
        }));
    });
    assert_eq!(client.call(to, "get", &(), SOON).await, Ok(224u8));
}

#[simulated]
async fn a_tuple_with_an_omitted_field_is_not_shifted() {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    struct Limits(
        #[serde(default, skip_serializing_if = "Option::is_none")] Option<u32>,
        #[serde(default)] u32,
    );
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("echo", |_: Context, _: Limits| async { Ok(Limits(None, 5)) })
            .with_reflection();
    });
    let call = async |limits| {
        client.call::<Limits, Limits>(to, "echo", &limits, SOON).await.unwrap_err().code
    };
    assert_eq!(call(Limits(None, 5)).await, Code::InvalidArgument);
    assert_eq!(call(Limits(Some(1), 5)).await, Code::DataLoss);
}

/// Needs the stack of an ordinary thread. The stack of a simulation is larger.
#[tokio::test]
async fn a_deeply_nested_request_fails_and_the_server_goes_on() {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("search", |_: Context, filter: Filter| async { Ok(filter) })
            .with_reflection();
    });
    let nested = [vec![1; 100_000], vec![0]].concat();
    for status in [
        client.call_raw(to, "search", nested.into(), DEADLINE).await.err(),
        client.call::<_, Filter>(to, "search", &filter(1025), DEADLINE).await.err(),
    ] {
        let status = status.expect("an error");
        assert!(
            status.code == Code::InvalidArgument && status.message.contains("1024 levels"),
            "{status}"
        );
    }
    assert!(client.call::<_, Filter>(to, "search", &filter(1024), DEADLINE).await.is_ok());
}

#[simulated]
async fn nine_million_small_numbers_arrive() {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("counts", |_: Context, (): ()| async { Ok(vec![1u64; 9_000_000]) })
            .with_reflection();
    });
    let counts: Vec<u64> = client.call(to, "counts", &(), SOON * 10).await.unwrap();
    assert!(counts == vec![1; 9_000_000]);
}

/// Such a request is too long for a lane.
#[simulated]
async fn a_long_value_with_names_follows_a_short_one() {
    let Link { client, to, .. } = &Link::new(|router| {
        echo::<Internal>(router);
        router.with_reflection();
    });
    for len in [1, 100_000, 1] {
        let value = Internal::Order(Order { articles: vec![7; len], ..order_without_discount() });
        assert!(client.call(to, "once", &value, SOON).await == Ok(value));
    }
}
