//! Typed calls with other types than the method.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, stream};
use octopii_rpc::{
    Bincode, Client, Code, Codec, Context, Requests, Router, Server, ServerOptions, Status,
};
use octopii_testkit::simulated;
use octopii_transport::{Endpoint, StreamKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{SOON, pair, serve};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Payment {
    from: String,
    to: String,
    amount: u64,
    note: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Order {
    Start(u64),
    Stop(u64),
}

octopii_rpc::service! {
    mod bank = "bank" {
        fn book(payment: Payment) -> u64;
        fn order(order: Order) -> Order;
        fn add(numbers: stream u64) -> u64;
    }
}

struct Bank;

impl bank::Service for Bank {
    async fn book(&self, _: Context, payment: Payment) -> Result<u64, Status> {
        Ok(payment.amount)
    }

    async fn order(&self, _: Context, order: Order) -> Result<Order, Status> {
        Ok(order)
    }

    async fn add(&self, _: Context, numbers: Requests<u64>) -> Result<u64, Status> {
        Ok(numbers
            .filter_map(|n| async move { n.ok() })
            .fold(0, |sum, n| async move { sum + n })
            .await)
    }
}

/// Serves methods that return their request. Counts the calls of `same`.
fn serve_bank(endpoint: &Endpoint) -> (Server, Arc<AtomicU64>) {
    let calls = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&calls);
    let server = serve(endpoint, ServerOptions::default(), |router: &mut Router| {
        bank::register(router, Bank);
        router
            .register("same", move |_: Context, n: u64| {
                counted.fetch_add(1, Ordering::SeqCst);
                async move { Ok(n) }
            })
            .register("list", |_: Context, n: Vec<u64>| async move { Ok(n) })
            .register(
                "map",
                |_: Context, n: BTreeMap<String, u64>| async move { Ok(n.len() as u64) },
            )
            .register("bytes", |_: Context, bytes: Vec<u8>| async move { Ok(bytes.len() as u64) })
            .register("at", |_: Context, at: std::net::SocketAddr| async move { Ok(at) })
            .register_server_stream("count", |_: Context, n: u64| async move {
                Ok(stream::iter((0..n).map(Ok)))
            });
    });
    (server, calls)
}

fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, Status>, parts: &[&str]) {
    let status = outcome.expect_err("it has another type");
    assert_eq!(status.code, Code::InvalidArgument, "{status}");
    assert!(parts.iter().all(|part| status.message.contains(part)), "{parts:?}: {status}");
}

/// The literal is an `i32`. A `u64` with the same encoding is 1400.
#[simulated]
async fn a_wrong_request_type_is_an_error() {
    let (a, b) = pair();
    let (_server, calls) = serve_bank(&b);
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    for _ in 0..2 {
        let outcome = client.call::<_, u64>(to, "same", &700, SOON).await;
        assert_refused(outcome, &["\"same\"", "the request is i32 here and u64", "(u64) -> u64"]);
    }
    assert_eq!(calls.load(Ordering::SeqCst), 0);
    assert_eq!(client.call::<_, u64>(to, "same", &700u64, SOON).await.unwrap(), 700);
    // Decodes as the same number.
    assert_eq!(client.call::<_, u64>(to, "same", &700u32, SOON).await.unwrap(), 700);
    assert_refused(client.call::<_, u64>(to, "same", "text", SOON).await, &["string", "u64"]);
    assert_refused(client.server_stream::<_, u64>(to, "count", &2, SOON).await, &["i32", "u64"]);
}

/// An earlier request may not have shown its whole type, so later ones are checked too.
#[simulated]
async fn fields_and_elements_of_a_request_are_checked() {
    #[derive(Serialize)]
    struct Mine {
        from: &'static str,
        to: &'static str,
        amount: u64,
        note: Option<i64>,
    }
    #[derive(Serialize)]
    struct Swapped {
        to: String,
        from: String,
        amount: u64,
        note: Option<u64>,
    }
    let (a, b) = pair();
    let (_server, _) = serve_bank(&b);
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    let mine = |note| Mine { from: "a", to: "b", amount: 7, note };
    assert_eq!(client.call::<_, u64>(to, "bank.book", &mine(None), SOON).await.unwrap(), 7);
    assert_refused(
        client.call::<_, u64>(to, "bank.book", &mine(Some(1)), SOON).await,
        &["note", "i64", "u64"],
    );
    let swapped = Swapped { to: "b".into(), from: "a".into(), amount: 7, note: None };
    assert_refused(client.call::<_, u64>(to, "bank.book", &swapped, SOON).await, &["the field to"]);
    assert_refused(
        client.call::<_, u64>(to, "bank.book", &("a", "b", 7u64), SOON).await,
        &["3 values"],
    );

    let none: [i32; 0] = [];
    assert!(client.call::<_, Vec<u64>>(to, "list", &none[..], SOON).await.unwrap().is_empty());
    assert_refused(client.call::<_, Vec<u64>>(to, "list", &[7][..], SOON).await, &["i32", "u64"]);
    assert_refused(client.call::<_, Vec<u64>>(to, "list", &[7u64], SOON).await, &["u64", "a list"]);

    // Each request of a stream is checked.
    let mut numbers = client.client_stream::<i32, u64>(to, "bank.add", SOON).await.unwrap();
    assert_refused(numbers.send(&7).await, &["i32", "u64"]);
}

/// A newer release of the peer has inserted a variant at the beginning of the enum.
#[simulated]
async fn a_variant_with_another_number_travels_by_its_name() {
    mod older {
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        pub(super) enum Order {
            Stop(u64),
        }
    }
    let (a, b) = pair();
    let (_server, _) = serve_bank(&b);
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    let outcome = client.call::<_, Order>(to, "bank.order", &older::Order::Stop(1), SOON).await;
    assert_eq!(outcome, Ok(Order::Stop(1)));
    let outcome = client.call::<_, older::Order>(to, "bank.order", &Order::Stop(1), SOON).await;
    assert!(matches!(outcome, Ok(older::Order::Stop(1))), "{outcome:?}");
    assert_eq!(
        client.call::<_, Order>(to, "bank.order", &Order::Stop(1), SOON).await.unwrap(),
        Order::Stop(1)
    );
}

/// Without the check, the peer would execute the method, and the caller could not decode the
/// result.
#[simulated]
async fn a_wrong_response_type_is_an_error_before_the_call() {
    let (a, b) = pair();
    let (_server, _) = serve_bank(&b);
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    let payment = Payment { from: "a".into(), to: "b".into(), amount: 7, note: Some(1) };
    for outcome in [
        client.call::<_, i64>(to, "bank.book", &payment, SOON).await.map(drop),
        client.call::<_, Option<u64>>(to, "bank.book", &payment, SOON).await.map(drop),
        client.call::<_, ()>(to, "bank.book", &payment, SOON).await,
    ] {
        assert_refused(outcome, &["the response is", "u64"]);
    }
    assert_eq!(client.call::<_, u32>(to, "bank.book", &payment, SOON).await.unwrap(), 7);
}

/// Types with the same encoding are interchangeable. Raw bytes are not checked.
#[simulated]
async fn calls_with_the_same_encoding_pass() {
    let (a, b) = pair();
    let (_server, calls) = serve_bank(&b);
    let (client, to) = (Client::new(&a, StreamKind::Rpc), b.local_addr());
    #[derive(Serialize)]
    struct Wrapped<'a>(&'a u64);
    assert_eq!(client.call::<_, (u64,)>(to, "same", &Wrapped(&7), SOON).await.unwrap(), (7,));
    assert_eq!(client.call::<_, u64>(to, "bytes", "text", SOON).await.unwrap(), 4);
    assert_eq!(client.call::<_, u64>(to, "bytes", &b"text"[..], SOON).await.unwrap(), 4);
    assert_eq!(
        client.call::<_, u64>(to, "map", &[("a", 1u64), ("b", 2)][..], SOON).await.unwrap(),
        2
    );
    assert_eq!(
        client.call::<_, u64>(to, "map", &BTreeMap::from([("a", 1u64)]), SOON).await.unwrap(),
        1
    );
    // An enum in bincode, a string in JSON.
    assert_eq!(client.call::<_, std::net::SocketAddr>(to, "at", &to, SOON).await.unwrap(), to);
    let raw =
        client.call_raw(to, "same", Bincode::encode(&700).unwrap().into(), SOON).await.unwrap();
    assert_eq!(Bincode::decode::<u64>(&raw).unwrap(), 1400, "raw bytes are not checked");
    assert_eq!(calls.load(Ordering::SeqCst), 2);
}

/// The check compares `Serialize` of the caller with `Deserialize` of the peer.
#[simulated]
async fn every_type_matches_itself() {
    async fn echo<T>(value: T)
    where
        T: Serialize
            + DeserializeOwned
            + Send
            + Sync
            + Clone
            + PartialEq
            + std::fmt::Debug
            + 'static,
    {
        let (a, b) = pair();
        let _server = serve(&b, ServerOptions::default(), |router| {
            router.register("echo", |_: Context, value: T| async move { Ok(value) });
            router.describe_response::<T>("echo").with_reflection();
        });
        let client = Client::new(&a, StreamKind::Rpc);
        assert_eq!(client.call::<_, T>(b.local_addr(), "echo", &value, SOON).await, Ok(value));
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Unit;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Tree {
        #[serde(alias = "label", alias = "a_name")]
        name: String,
        children: Vec<Tree>,
        #[serde(skip)]
        _cached: u64,
        next: Option<Box<Tree>>,
        unit: Unit,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    enum Named {
        #[serde(alias = "zero", alias = "another")]
        Nothing,
        One(u8),
        Two(char, f32),
        Fields {
            #[serde(alias = "b", alias = "z")]
            a: i128,
            list: [u16; 3],
        },
    }

    /// Accepts none of the values that reflection supplies.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(try_from = "String", into = "String")]
    struct Year(String);

    impl From<Year> for String {
        fn from(year: Year) -> Self {
            year.0
        }
    }

    impl TryFrom<String> for Year {
        type Error = &'static str;

        fn try_from(year: String) -> Result<Self, Self::Error> {
            if year.len() == 4 { Ok(Self(year)) } else { Err("a year has four digits") }
        }
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Wine {
        #[serde(alias = "vintage")]
        year: Year,
        name: String,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Color {
        #[serde(alias = "crimson")]
        Red,
        White,
        #[serde(other)]
        Unknown,
    }

    let leaf =
        Tree { name: "leaf".into(), children: Vec::new(), _cached: 0, next: None, unit: Unit };
    let tree = Tree { children: vec![leaf.clone()], next: Some(Box::new(leaf.clone())), ..leaf };
    echo((tree, Unit, ((), (1u8, (-1i8,))))).await;
    for named in [
        Named::Nothing,
        Named::One(1),
        Named::Two('é', 0.5),
        Named::Fields { a: -1, list: [1, 2, 300] },
    ] {
        echo((named, 7u64)).await;
    }
    let wine = Wine { year: Year("1787".into()), name: "Lafite".into() };
    echo((Color::White, wine)).await;
    echo((
        std::time::Duration::from_millis(1500),
        std::time::SystemTime::UNIX_EPOCH,
        std::path::PathBuf::from("a"),
    ))
    .await;
    let addresses: Vec<std::net::IpAddr> =
        vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
    echo((
        addresses,
        std::ops::Bound::Included(7u64),
        Ok::<u8, String>(1),
        std::num::NonZeroU64::MIN,
    ))
    .await;
    echo((
        BTreeMap::from([((1u8, 'a'), vec![Some(true), None])]),
        bytes::Bytes::from_static(b"x").to_vec(),
    ))
    .await;
}
