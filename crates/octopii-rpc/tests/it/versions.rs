//! Calls between two versions of a type.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_rpc::{Code, Context, Request, Status};
use octopii_testkit::simulated;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::SOON;
use crate::values::Link;

/// Sends requests to a method that takes `T`. Returns the outcome of the last one.
async fn request<T>(values: &[impl Serialize + Sync]) -> Result<String, Status>
where
    T: Debug + Serialize + DeserializeOwned + Send + 'static,
{
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("show", |_: Context, value: T| async move { Ok(format!("{value:?}")) })
            .with_reflection();
    });
    let (last, earlier) = values.split_last().unwrap();
    for value in earlier {
        client.call::<_, String>(to, "show", value, SOON).await.unwrap();
    }
    client.call(to, "show", last, SOON).await
}

/// Receives `value` as `T`, from a method that does not describe its response.
async fn response<T: DeserializeOwned>(
    value: impl Serialize + Clone + Send + Sync + 'static,
) -> Result<T, Status> {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("get", move |_: Context, (): ()| std::future::ready(Ok(value.clone())))
            .with_reflection();
    });
    client.call(to, "get", &(), SOON).await
}

fn assert_fails<T: Debug>(outcome: Result<T, Status>, code: Code, part: &str) {
    let status = outcome.expect_err("the types differ");
    assert!(status.code == code && status.message.contains(part), "{status}");
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Cents {
    cents: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Noted {
    cents: u32,
    note: Option<String>,
}

#[simulated]
async fn a_field_can_be_added_but_its_data_is_not_dropped() {
    assert_eq!(
        request::<Noted>(&[Cents { cents: 7 }]).await.unwrap(),
        "Noted { cents: 7, note: None }"
    );
    assert_eq!(response(Noted { cents: 7, note: None }).await, Ok(Cents { cents: 7 }));
    let noted = Noted { cents: 7, note: Some("rent".into()) };
    assert_fails(response::<Cents>(noted.clone()).await, Code::DataLoss, "no field \"note\"");
    assert_fails(request::<Cents>(&[noted]).await, Code::InvalidArgument, "no field \"note\"");
}

#[simulated]
async fn another_field_or_variant_at_the_same_position_is_an_error() {
    #[derive(Debug, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Euros {
        euros: u32,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct Renamed {
        #[serde(alias = "cents")]
        amount: u32,
    }
    #[derive(Debug, Clone, Serialize)]
    enum Before {
        Deposit(u32),
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum After {
        Withdraw(u32),
    }
    assert_fails(request::<Euros>(&[Cents { cents: 7 }]).await, Code::InvalidArgument, "cents");
    assert_fails(response::<Euros>(Cents { cents: 7 }).await, Code::DataLoss, "cents");
    assert_eq!(response(Cents { cents: 7 }).await, Ok(Renamed { amount: 7 }));
    assert_fails(request::<After>(&[Before::Deposit(7)]).await, Code::InvalidArgument, "Deposit");
    assert_fails(response::<After>(Before::Deposit(7)).await, Code::DataLoss, "Deposit");

    let Link { client, to, .. } = &Link::new(|router| {
        router.register("get", |_: Context, (): ()| async { Ok(Cents { cents: 7 }) });
        router.describe_response::<Cents>("get").with_reflection();
    });
    assert_fails(
        client.call::<_, Euros>(to, "get", &(), SOON).await,
        Code::InvalidArgument,
        "was not called",
    );
    assert_eq!(client.call(to, "get", &(), SOON).await, Ok(Renamed { amount: 7 }));
}

/// Reflection cannot tell the numbers of these variants.
#[simulated]
async fn variants_of_an_open_enum_are_matched_by_name() {
    #[derive(Serialize)]
    enum Before {
        Stop,
    }
    #[derive(Debug, Serialize, Deserialize)]
    enum After {
        Start,
        Stop,
        #[serde(other)]
        Other,
    }
    assert_eq!(request::<After>(&[Before::Stop]).await.unwrap(), "Stop");
}

/// bincode would turn 7 into 14, and -1 into 1.
#[simulated]
async fn numbers_keep_their_value_in_every_call() {
    assert_eq!(response(7i32).await, Ok(7u64));
    assert_fails(response::<u64>(-1i32).await, Code::DataLoss, "-1");
    assert_fails(request::<u64>(&[json!(1), json!(-1)]).await, Code::InvalidArgument, "i64");
    let mut long = vec![json!(1); 70_000];
    long.push(json!(-1));
    assert_fails(request::<Vec<u64>>(&[long]).await, Code::InvalidArgument, "i64");
    let pairs = vec![("a", -1)];
    assert_fails(
        request::<std::collections::BTreeMap<String, u64>>(&[pairs]).await,
        Code::InvalidArgument,
        "i32",
    );
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum Tagged<T> {
    Payment(T),
}

octopii_rpc::service! {
    mod older = "bank" {
        fn book(payment: Tagged<Cents>) -> Tagged<Cents>;
    }
}

octopii_rpc::service! {
    mod newer = "bank" {
        fn book(payment: Tagged<Noted>) -> Tagged<Noted>;
    }
}

struct Bank;

impl older::Service for Bank {
    async fn book(&self, _: Context, payment: Tagged<Cents>) -> Result<Tagged<Cents>, Status> {
        Ok(payment)
    }
}

impl newer::Service for Bank {
    async fn book(&self, _: Context, _: Tagged<Noted>) -> Result<Tagged<Noted>, Status> {
        Ok(Tagged::Payment(Noted { cents: 7, note: Some("booked".into()) }))
    }
}

#[simulated]
async fn a_service_does_not_drop_a_field_of_a_tagged_enum() {
    let Link { client, to, .. } = &Link::new(|router| {
        older::register(router, Bank);
        router.with_reflection();
    });
    let bank = newer::Client::new(client, to, SOON);
    let payment = |note| Tagged::Payment(Noted { cents: 7, note });
    assert_eq!(bank.book(payment(None)).await, Ok(payment(None)));
    assert_fails(bank.book(payment(Some("rent".into()))).await, Code::InvalidArgument, "`note`");

    let Link { client, to, .. } = &Link::new(|router| {
        newer::register(router, Bank);
        router.with_reflection();
    });
    let booked =
        older::Client::new(client, to, SOON).book(Tagged::Payment(Cents { cents: 7 })).await;
    assert_fails(booked, Code::DataLoss, "`note`");
}

#[simulated]
async fn a_call_fails_if_its_types_do_not_arrive() {
    for code in [Code::Unavailable, Code::Internal] {
        let broken = Arc::new(AtomicBool::new(true));
        let is_broken = Arc::clone(&broken);
        let Link { client, to, .. } = &Link::new(|router| {
            router.register("same", |_: Context, n: u64| async move { Ok(n) }).with_reflection();
            let is_broken = Arc::clone(&is_broken);
            router.layer(tower::layer::layer_fn(move |mut inner: octopii_rpc::HandlerService| {
                let is_broken = Arc::clone(&is_broken);
                tower::service_fn(move |request: Request| {
                    let fails = request.context.method != "same" && is_broken.load(Ordering::SeqCst);
                    let reply = tower::Service::call(&mut inner, request);
                    async move { if fails { Err(Status::new(code, "broken")) } else { reply.await } }
                })
            }));
        });
        assert_fails(
            client.call::<_, u64>(to, "same", &700, SOON).await,
            Code::Unavailable,
            "broken",
        );
        broken.store(false, Ordering::SeqCst);
        assert_fails(
            client.call::<_, u64>(to, "same", &700, SOON).await,
            Code::InvalidArgument,
            "i32",
        );
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Pence {
    pence: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Dated {
    cents: u32,
    day: u32,
}

octopii_rpc::service! { extensible mod served = "till" { fn total() -> Cents; } }
octopii_rpc::service! { extensible mod renamed = "till" { fn total() -> Pence; } }
octopii_rpc::service! { extensible mod dated = "till" { fn total() -> Dated; } }

impl served::Service for Bank {
    async fn total(&self, _: Context) -> Result<Cents, Status> {
        Ok(Cents { cents: 7 })
    }
}

#[simulated]
async fn an_extensible_service_refuses_a_renamed_field_and_a_missing_one_before_its_handler() {
    let Link { client, to, .. } = &Link::new(|router| {
        served::register(router, Bank);
        router.with_reflection();
    });
    assert_fails(
        renamed::Client::new(client, to, SOON).total().await,
        Code::InvalidArgument,
        "pence here and cents",
    );
    assert_fails(
        dated::Client::new(client, to, SOON).total().await,
        Code::InvalidArgument,
        "the field day",
    );
}

#[simulated]
async fn an_extensible_caller_skips_a_field_by_itself() {
    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("till.total", |_: Context, (): ()| async { Ok(Dated { cents: 7, day: 1 }) });
        router.describe_response::<Dated>("till.total").with_reflection();
    });
    assert_eq!(served::Client::new(client, to, SOON).total().await, Ok(Cents { cents: 7 }));
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Remarked {
    cents: u32,
    remark: Option<String>,
}

octopii_rpc::service! { extensible mod careless = "bank" { fn book(payment: Tagged<Cents>) -> Tagged<Cents>; } }
octopii_rpc::service! { extensible mod remarked = "bank" { fn book() -> Tagged<Remarked>; } }

#[simulated]
async fn an_extensible_caller_skips_neither_a_protected_field_nor_a_renamed_one() {
    let Link { client, to, .. } = &Link::new(|router| {
        newer::register(router, Bank);
        router.with_reflection();
    });
    let booked =
        careless::Client::new(client, to, SOON).book(Tagged::Payment(Cents { cents: 7 })).await;
    assert_fails(booked, Code::DataLoss, "`note`");

    let Link { client, to, .. } = &Link::new(|router| {
        router
            .register("bank.book", |_: Context, (): ()| async {
                Ok(Tagged::Payment(Noted { cents: 7, note: Some("rent".into()) }))
            })
            .with_reflection();
    });
    assert_fails(remarked::Client::new(client, to, SOON).book().await, Code::DataLoss, "`note`");
}

#[simulated]
async fn a_plain_router_checks_types_and_drops_no_field() {
    #[derive(Serialize, Deserialize)]
    struct Payment {
        from: u64,
        to: u64,
    }
    #[derive(Serialize)]
    struct Swapped {
        to: u64,
        from: u64,
    }
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Old {
        Delete { table: String },
    }
    #[derive(Serialize)]
    #[serde(tag = "type")]
    enum New {
        Delete { table: &'static str, only_before: u64 },
    }

    let Link { client, to, .. } = &Link::new(|router| {
        router.register("pay", async |_: Context, payment: Payment| Ok(payment.from));
        router.register("run", async |_: Context, Old::Delete { table }| Ok(table));
    });
    let payer = client.call::<_, u64>(to, "pay", &Swapped { from: 1, to: 2 }, SOON).await;
    assert_ne!(payer, Ok(2));
    let mut json = octopii_rpc::CallOptions::new(SOON);
    json.encoding = octopii_rpc::Encoding::Json;
    for (fee, is_accepted) in [(None, true), (Some(5), false)] {
        let request = serde_json::json!({ "from": 1, "to": 2, "fee": fee });
        let paid = client.call::<_, u64>(to, "pay", &request, json.clone()).await;
        assert_eq!(paid.is_ok(), is_accepted, "{paid:?}");
    }
    let request = New::Delete { table: "orders", only_before: 2020 };
    let deleted = client.call::<_, String>(to, "run", &request, SOON).await;
    assert_fails(deleted, Code::InvalidArgument, "only_before");
}
