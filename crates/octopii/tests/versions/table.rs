//! Two versions of a service, with each kind of change. `just compat` also compiles this file with
//! released libraries.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii::Status;
use octopii::rpc::{Context, Requests, ResponseStream, RpcClient};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Declares a service for a type, and `carry`, which moves a value in one of the four ways.
macro_rules! version {
    ($module:ident, $type:ty $(, $word:ident)?) => {
        octopii::service! {
            pub(crate) $($word)? mod $module = "versions" {
                fn take(value: $type) -> String;
                fn take_stream(values: stream $type) -> String;
                fn give(json: String) -> $type;
                fn give_stream(json: String) -> stream $type;
            }
        }

        impl $module::Service for () {
            async fn take(&self, _: Context, value: $type) -> Result<String, Status> {
                Ok(json!(value).to_string())
            }
            async fn take_stream(&self, _: Context, mut values: Requests<$type>) -> Result<String, Status> {
                Ok(json!(values.next().await.unwrap()?).to_string())
            }
            async fn give(&self, _: Context, json: String) -> Result<$type, Status> {
                Ok(serde_json::from_str(&json).unwrap())
            }
            async fn give_stream(&self, _: Context, json: String) -> Result<ResponseStream<$type>, Status> {
                Ok(stream::iter([Ok(serde_json::from_str(&json).unwrap())]).boxed())
            }
        }

        impl $module::Client {
            pub(crate) async fn carry(rpc: &RpcClient, to: SocketAddr, way: Way, value: &Value) -> Result<Value, Status> {
                let client = Self::new(rpc, to, Duration::from_secs(60));
                let typed = || serde_json::from_str(&value.to_string()).unwrap();
                Ok(match way {
                    Way::Request => client.take(typed()).await?.parse().unwrap(),
                    Way::Requests => {
                        let mut upload = client.take_stream().await?;
                        upload.send(&typed()).await?;
                        upload.finish().await?.parse().unwrap()
                    }
                    Way::Response => json!(client.give(value.to_string()).await?),
                    Way::Responses => json!(client.give_stream(value.to_string()).await?.next().await.unwrap()?),
                })
            }
        }
    };
}

version!(old, Old);
version!(new, New);
#[cfg(test)]
version!(extensible, New, extensible);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Way {
    Request,
    Requests,
    Response,
    Responses,
}

pub(crate) const REQUESTS: [Way; 2] = [Way::Request, Way::Requests];
pub(crate) const RESPONSES: [Way; 2] = [Way::Response, Way::Responses];

pub(crate) type Old = Nesting<OldJob, OldState>;
pub(crate) type New = Nesting<NewJob, NewState>;

#[derive(Serialize, Deserialize)]
pub(crate) enum Nesting<J, S> {
    Plain(J),
    Deep(Vec<BTreeMap<String, (u8, Option<J>)>>),
    Tagged(Tagged<J>),
    Flat(Flat<J>),
    State(S),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum Tagged<J> {
    Job(J),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Flat<J> {
    #[serde(flatten)]
    job: J,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct OldJob {
    id: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NewJob {
    #[serde(default)]
    priority: u32,
    id: u32,
    note: Option<String>,
    #[serde(default = "three")]
    retries: u8,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
}

fn three() -> u8 {
    3
}

#[derive(Serialize, Deserialize)]
pub(crate) enum OldState {
    Queued,
    Done { code: u8 },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum NewState {
    Queued,
    Paused,
    Done {
        code: u8,
        #[serde(default)]
        seconds: u8,
    },
}

pub(crate) struct Case {
    pub(crate) value: Value,
    /// The part of the value that only the new version has.
    pub(crate) addition: Option<&'static str>,
    /// Whether the changed type lies where reflection cannot see it.
    pub(crate) is_hidden: bool,
}

pub(crate) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (job, addition) in [
        (json!({"id": 7}), None),
        (json!({"id": 7, "priority": 1}), Some("priority")),
        (json!({"id": 7, "note": ""}), Some("note")),
        (json!({"id": 7, "retries": 0}), Some("retries")),
        (json!({"id": 7, "tags": ["a"]}), Some("tags")),
    ] {
        let mut tagged = job.clone();
        tagged["type"] = json!("Job");
        let visible = [json!({"Plain": job}), json!({"Deep": [{"a": [1, job], "b": [2, null]}]})];
        cases.extend(visible.map(|value| Case { value, addition, is_hidden: false }));
        let hidden = [json!({"Tagged": tagged}), json!({"Flat": job})];
        cases.extend(hidden.map(|value| Case { value, addition, is_hidden: true }));
    }
    for (state, addition) in [
        (json!("Queued"), None),
        (json!("Paused"), Some("Paused")),
        (json!({"Done": {"code": 1}}), None),
        (json!({"Done": {"code": 1, "seconds": 2}}), Some("seconds")),
    ] {
        cases.push(Case { value: json!({"State": state}), addition, is_hidden: false });
    }
    cases
}

impl Case {
    /// Returns the value as `T` reads it.
    pub(crate) fn read_as<T: Serialize + serde::de::DeserializeOwned>(&self) -> Option<Value> {
        serde_json::from_str::<T>(&self.value.to_string()).ok().map(|value| json!(value))
    }

    /// Checks that the value has arrived whole in a `T`, or that the error names its addition.
    pub(crate) fn check<T: Serialize + serde::de::DeserializeOwned>(
        &self,
        way: Way,
        outcome: Result<Value, Status>,
    ) {
        match (self.addition, outcome) {
            (None, Ok(arrived)) => assert_eq!(Some(arrived), self.read_as::<T>(), "{way:?}"),
            (Some(addition), Err(status)) if status.message.contains(addition) => {}
            (_, outcome) => panic!("{way:?} of {}: {outcome:?}", self.value),
        }
    }
}
