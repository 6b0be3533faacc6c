//! Types with the attributes of serde, and random values of them.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr};

use rand::RngExt;
use rand::rngs::StdRng;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) trait Sample:
    Debug + Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    fn random(rng: &mut StdRng) -> Self;
}

fn any<T: Sample>(rng: &mut StdRng) -> T {
    T::random(rng)
}

macro_rules! samples {
    ($rng:ident; $($type:ty => [$($value:expr),* $(,)?];)*) => {
        $(impl Sample for $type {
            fn random($rng: &mut StdRng) -> Self {
                let choices: &[fn(&mut StdRng) -> Self] = &[$(|$rng| { let _ = &$rng; $value }),*];
                choices[$rng.random_range(0..choices.len())]($rng)
            }
        })*
    };
}

impl<T: Sample> Sample for Option<T> {
    fn random(rng: &mut StdRng) -> Self {
        rng.random_bool(0.6).then(|| any(rng))
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn random(rng: &mut StdRng) -> Self {
        (0..rng.random_range(0..4)).map(|_| any(rng)).collect()
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Order {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) discount: Option<u32>,
    pub(crate) quantity: u32,
    pub(crate) articles: Vec<u32>,
}

/// With bincode, it would be read as `{Some(3), 40, [9]}`.
pub(crate) fn order_without_discount() -> Order {
    Order { discount: None, quantity: 1, articles: vec![40, 1, 9] }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Flat {
    id: u32,
    #[serde(flatten)]
    order: Order,
    #[serde(flatten)]
    rest: BTreeMap<String, Option<Option<IpAddr>>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum Internal {
    Empty,
    Order(Order),
    Host { at: IpAddr, flag: Option<()>, ports: BTreeMap<u32, External> },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
pub(crate) enum Adjacent {
    Empty,
    One(u32),
    Two(i64, String),
    Named { at: IpAddr },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Untagged {
    Number(i64),
    Host(IpAddr),
    Order(Order),
    List(Vec<u32>),
}

/// The skipped variant counts for the numbers of `Serialize`, but not for those of `Deserialize`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum External {
    Empty,
    #[serde(skip)]
    #[expect(dead_code, reason = "only its position matters")]
    Local,
    Deposit(u32),
    Withdraw(u32),
    Note {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u32>,
        text: String,
    },
}

/// serde does not report the omitted field of a tuple.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Pair(
    pub(crate) u32,
    #[serde(default, skip_serializing_if = "Option::is_none")] pub(crate) Option<u32>,
);

/// Each direction has two fields, but not the same two.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct OneWay {
    #[serde(default, skip_serializing)]
    read: Option<u32>,
    #[serde(skip_deserializing)]
    written: Option<u32>,
    both: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "UPPERCASE")]
pub(crate) struct Labelled {
    #[serde(alias = "number")]
    count: u32,
}

/// Values that JSON would change or refuse.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Exotic {
    nested: Option<Option<()>>,
    wide: (u128, i128),
    keys: BTreeMap<(u32, char), f32>,
    bytes: std::ffi::CString,
}

samples! { rng;
    () => [()];
    u32 => [0, 1, rng.random_range(0..4), rng.random_range(200..400), rng.random()];
    i64 => [rng.random_range(-2..3), i64::MIN, rng.random()];
    String => [String::new(), "é\0".to_owned(), rng.random::<u8>().to_string()];
    IpAddr => [Ipv4Addr::from_bits(rng.random()).into(), rng.random::<[u8; 16]>().into()];
    Value => [
        Value::Null, json!(any::<u32>(rng)), json!(any::<i64>(rng)), json!(rng.random::<f64>()), json!(true),
        json!(any::<String>(rng)), json!(any::<Vec<Value>>(rng)), json!({ "a": any::<Value>(rng), "b": {} }),
    ];
    Order => [order_without_discount(), Order { discount: any(rng), quantity: any(rng), articles: any(rng) }];
    Flat => [Flat { id: any(rng), order: any(rng), rest: [(any(rng), any(rng))].into() }];
    Internal => [
        Internal::Empty,
        Internal::Order(any(rng)),
        Internal::Host { at: any(rng), flag: any(rng), ports: [(any(rng), any(rng))].into() },
    ];
    Adjacent => [
        Adjacent::Empty, Adjacent::One(any(rng)), Adjacent::Two(any(rng), any(rng)), Adjacent::Named { at: any(rng) },
    ];
    Untagged => [Untagged::Number(any(rng)), Untagged::Host(any(rng)), Untagged::Order(any(rng)), Untagged::List(Vec::new())];
    External => [
        External::Empty, External::Deposit(any(rng)), External::Withdraw(any(rng)),
        External::Note { tags: any(rng), text: any(rng) },
    ];
    Pair => [Pair(any(rng), any(rng))];
    OneWay => [OneWay { read: None, written: None, both: any(rng) }];
    Labelled => [Labelled { count: any(rng) }];
    Exotic => [Exotic {
        nested: any(rng),
        wide: (u128::MAX >> rng.random_range(0..128), i128::MIN >> rng.random_range(0..128)),
        keys: [((any(rng), rng.random()), f32::INFINITY)].into(),
        bytes: c"\xff".into(),
    }];
}

/// Calls a macro with each type that calls can carry.
macro_rules! for_each_sample {
    ($check:ident) => {{
        use $crate::samples::*;
        $check!(Order);
        $check!(Flat);
        $check!(Internal);
        $check!(Adjacent);
        $check!(Untagged);
        $check!(External);
        $check!(OneWay);
        $check!(Labelled);
        $check!(Exotic);
        $check!(Option<serde_json::Value>);
    }};
}
pub(crate) use for_each_sample;
