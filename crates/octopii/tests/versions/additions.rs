//! Changes beyond the fields of a value: further arguments, a variant for a catch-all, and a field
//! in the keys of a set. A released library runs `old`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use octopii::rpc::{Context, RpcClient};
use octopii::{Code, Status};
use serde::{Deserialize, Serialize};

const PATIENCE: Duration = Duration::from_secs(60);

octopii::service! {
    pub(crate) mod old = "additions" {
        fn count() -> u8;
        fn greet(name: String) -> String;
        fn add(one: u8, other: u8) -> u8;
        fn event() -> OldEvent;
        fn stock(stores: Vec<u8>) -> BTreeSet<OldKey>;
    }
}

octopii::service! {
    pub(crate) extensible mod new = "additions" {
        fn count(step: Option<u8>) -> u8;
        fn greet(name: String, title: Option<String>) -> String;
        fn add(one: u8, other: u8, third: Option<u8>) -> u8;
        fn event() -> NewEvent;
        fn stock(stores: Vec<u8>) -> BTreeSet<NewKey>;
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum OldEvent {
    Created,
    #[serde(other)]
    Other,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum NewEvent {
    Created,
    Archived { by: String },
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct OldKey {
    item: u8,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct NewKey {
    item: u8,
    #[serde(default)]
    store: u8,
}

impl old::Service for () {
    async fn count(&self, _: Context) -> Result<u8, Status> {
        Ok(1)
    }

    async fn greet(&self, _: Context, name: String) -> Result<String, Status> {
        Ok(name)
    }

    async fn add(&self, _: Context, one: u8, other: u8) -> Result<u8, Status> {
        Ok(one + other)
    }

    async fn event(&self, _: Context) -> Result<OldEvent, Status> {
        Ok(OldEvent::Created)
    }

    async fn stock(&self, _: Context, _: Vec<u8>) -> Result<BTreeSet<OldKey>, Status> {
        Ok([OldKey { item: 1 }].into())
    }
}

impl new::Service for () {
    async fn count(&self, _: Context, step: Option<u8>) -> Result<u8, Status> {
        Ok(step.unwrap_or(1))
    }

    async fn greet(
        &self,
        _: Context,
        name: String,
        title: Option<String>,
    ) -> Result<String, Status> {
        Ok(title.unwrap_or_default() + &name)
    }

    async fn add(&self, _: Context, one: u8, other: u8, third: Option<u8>) -> Result<u8, Status> {
        Ok(one + other + third.unwrap_or(0))
    }

    async fn event(&self, _: Context) -> Result<NewEvent, Status> {
        Ok(NewEvent::Archived { by: "ann".into() })
    }

    async fn stock(&self, _: Context, stores: Vec<u8>) -> Result<BTreeSet<NewKey>, Status> {
        Ok(stores.into_iter().map(|store| NewKey { item: 1, store }).collect())
    }
}

pub(crate) async fn call_new_server(rpc: &RpcClient, to: SocketAddr) {
    let client = old::Client::new(rpc, to, PATIENCE);
    let count = client.count().await;
    let greeting = client.greet("ann".into()).await;
    let sum = client.add(1, 2).await;
    assert_eq!(count.unwrap(), 1);
    assert_eq!(greeting.unwrap(), "ann");
    assert_eq!(sum.unwrap(), 3);

    assert_eq!(client.event().await.unwrap(), OldEvent::Other);

    assert_eq!(client.stock(vec![0]).await.unwrap(), [OldKey { item: 1 }].into());
    assert_eq!(client.stock(vec![1, 2]).await.unwrap_err().code, Code::DataLoss);
}

pub(crate) async fn call_old_server(rpc: &RpcClient, to: SocketAddr) {
    let client = new::Client::new(rpc, to, PATIENCE);
    assert_eq!(client.count(None).await.unwrap(), 1);
    assert_eq!(client.greet("ann".into(), None).await.unwrap(), "ann");
    assert_eq!(client.add(1, 2, None).await.unwrap(), 3);

    let refused = client.greet("ann".into(), Some("Dr".into())).await.unwrap_err();
    assert!(refused.message.contains("`title`"), "{refused}");

    assert_eq!(client.event().await.unwrap(), NewEvent::Created);
    assert_eq!(client.stock(Vec::new()).await.unwrap(), [NewKey { item: 1, store: 0 }].into());
}
