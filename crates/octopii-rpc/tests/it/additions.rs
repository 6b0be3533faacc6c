//! A service gains arguments, variants for a catch-all, and fields in keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::{StreamExt, stream};
use octopii_rpc::{CallOptions, Code, Context, Encoding, ResponseStream, Router, Status};
use octopii_testkit::simulated;
use serde::{Deserialize, Serialize};

use crate::SOON;
use crate::values::Link;

/// Returns the link to a server, and the number of inquiries about its responses.
fn link(register: impl FnOnce(&mut Router, ())) -> (Link, Arc<AtomicUsize>) {
    let inquiries = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&inquiries);
    let link = Link::new(|router| {
        register(router, ());
        router.with_reflection().intercept(move |context| {
            counted.fetch_add(usize::from(context.method == "octopii.keeps"), SeqCst);
            Ok(())
        });
    });
    (link, inquiries)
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

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct StrictKey {
    item: u8,
    store: u8,
}

/// Declares a service. Each method returns its arguments as text.
macro_rules! echoing {
    ($module:ident { $($method:ident($($name:ident: $type:ty),*);)* }) => {
        octopii_rpc::service! { mod $module = "echo" { $(fn $method($($name: $type),*) -> String;)* } }

        impl $module::Service for () {
            $(async fn $method(&self, _: Context $(, $name: $type)*) -> Result<String, Status> {
                let all: &[String] = &[$(format!("{:?}", $name)),*];
                Ok(all.join(" "))
            })*
        }
    };
}

echoing!(before {
    none();
    one(name: String);
    two(key: OldKey, count: Option<u8>);
    moved(name: String, last: Option<u8>);
    required(name: String);
    spread(first: (u8, Option<u8>));
});

echoing!(after {
    none(first: Option<u8>);
    one(name: String, language: Option<String>, loud: Option<bool>);
    two(key: NewKey, count: Option<u8>, limit: Option<u8>);
    moved(name: String, middle: Option<u8>, last: Option<u8>);
    required(name: String, count: u8);
    spread(first: u8, second: Option<u8>);
});

#[simulated]
async fn a_newer_server_gets_none_for_its_further_arguments() {
    let (Link { client, to, .. }, _) = &link(after::register);
    for encoding in [Encoding::Native, Encoding::Json] {
        let mut options = CallOptions::new(SOON);
        options.encoding = encoding;
        let old = before::Client::new(client, to, options);
        assert_eq!(old.none().await.unwrap(), "None");
        assert_eq!(old.one("ann".into()).await.unwrap(), "\"ann\" None None");
        let two = old.two(OldKey { item: 1 }, Some(2)).await;
        assert_eq!(two.unwrap(), "NewKey { item: 1, store: 0 } Some(2) None");
        assert_eq!(old.spread((1, Some(2))).await.unwrap(), "1 Some(2)");
        assert_eq!(old.required("ann".into()).await.unwrap_err().code, Code::InvalidArgument);
    }
    let moved = before::Client::new(client, to, SOON).moved("ann".into(), Some(1)).await;
    assert_eq!(moved.unwrap_err().code, Code::InvalidArgument);
}

#[simulated]
async fn an_older_server_takes_further_arguments_while_they_are_none() {
    let (Link { client, to, .. }, _) = &link(before::register);
    for encoding in [Encoding::Native, Encoding::Json] {
        let mut options = CallOptions::new(SOON);
        options.encoding = encoding;
        let new = after::Client::new(client, to, options);
        assert_eq!(new.none(None).await.unwrap(), "");
        assert_eq!(new.one("ann".into(), None, None).await.unwrap(), "\"ann\"");
        let two = new.two(NewKey { item: 1, store: 0 }, None, None).await;
        match encoding {
            // The server cannot know that 0 is the default of the further field.
            Encoding::Json => assert!(two.unwrap_err().message.contains("no field \"store\"")),
            _ => assert_eq!(two.unwrap(), "OldKey { item: 1 } None"),
        }
        assert_eq!(new.spread(1, Some(2)).await.unwrap(), "(1, Some(2))");
        for refused in [new.none(Some(0)).await, new.required("ann".into(), 0).await] {
            assert_eq!(refused.unwrap_err().code, Code::InvalidArgument);
        }
    }

    let new = after::Client::new(client, to, SOON);
    for (refused, name) in [
        (new.one("ann".into(), None, Some(false)).await, "`loud`"),
        (new.two(NewKey { item: 1, store: 1 }, None, None).await, "store"),
    ] {
        let status = refused.unwrap_err();
        assert!(status.code == Code::InvalidArgument && status.message.contains(name), "{status}");
    }
}

/// Returns what a caller with the type `$old` gets from a server that answers `$value`, and the
/// number of its inquiries.
macro_rules! to_old_caller {
    ($($word:ident)?; $old:ty, $new:ty, $value:expr) => {{
        octopii_rpc::service! { mod old = "shop" { fn one() -> $old; fn many() -> stream $old; } }
        octopii_rpc::service! { $($word)? mod new = "shop" { fn one() -> $new; fn many() -> stream $new; } }

        impl new::Service for () {
            async fn one(&self, _: Context) -> Result<$new, Status> {
                Ok($value)
            }
            async fn many(&self, _: Context) -> Result<ResponseStream<$new>, Status> {
                Ok(stream::iter([Ok($value)]).boxed())
            }
        }

        let (Link { client, to, .. }, inquiries) = &link(new::register);
        let old = old::Client::new(client, to, SOON);
        let one = old.one().await.map_err(|status| status.code);
        let first = old.many().await.unwrap().next().await.unwrap();
        assert_eq!(first.map_err(|status| status.code), one);
        (one, inquiries.load(SeqCst))
    }};
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum OldEvent {
    Created {
        text: String,
    },
    #[serde(other)]
    Other,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum NewEvent {
    Created { text: String, tries: u32 },
    Archived { by: String },
}

fn events() -> Vec<NewEvent> {
    vec![NewEvent::Archived { by: "ann".into() }, NewEvent::Created { text: "a".into(), tries: 1 }]
}

#[simulated]
async fn an_extensible_service_needs_no_inquiry_about_a_tagged_enum() {
    let expected = vec![OldEvent::Other, OldEvent::Created { text: "a".into() }];
    let outcome = to_old_caller!(extensible; Vec<OldEvent>, Vec<NewEvent>, events());
    assert_eq!(outcome, (Ok(expected), 0));
    let outcome = to_old_caller!(; Vec<OldEvent>, Vec<NewEvent>, events());
    assert_eq!(outcome, (Err(Code::DataLoss), 2));
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum Hidden<T> {
    Stock { all: T },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OldStock {
    keys: BTreeSet<OldKey>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NewStock {
    keys: BTreeSet<NewKey>,
    #[serde(default)]
    history: Vec<Vec<u8>>,
}

#[simulated]
async fn twins_in_a_skipped_field_hide_no_merged_keys() {
    fn stock() -> NewStock {
        NewStock { keys: twins().into(), history: vec![Vec::new(); 2] }
    }
    assert_eq!(to_old_caller!(extensible; OldStock, NewStock, stock()).0, Err(Code::DataLoss));
}

fn twins() -> [NewKey; 2] {
    [1, 2].map(|store| NewKey { item: 1, store })
}

fn strict_twins() -> [StrictKey; 2] {
    [1, 2].map(|store| StrictKey { item: 1, store })
}

#[simulated]
async fn a_skipped_field_merges_no_keys() {
    type Map<K> = BTreeMap<K, u8>;
    fn map<K: Ord>(keys: [K; 2]) -> Map<K> {
        keys.map(|key| (key, 7)).into()
    }

    let codes = [
        to_old_caller!(extensible; BTreeMap<OldKey, u8>, BTreeMap<NewKey, u8>, map(twins())).0.err(),
        to_old_caller!(extensible; BTreeMap<OldKey, u8>, BTreeMap<StrictKey, u8>, map(strict_twins())).0.err(),
        to_old_caller!(extensible; BTreeSet<OldKey>, BTreeSet<NewKey>, twins().into()).0.err(),
        to_old_caller!(extensible; Hidden<BTreeSet<OldKey>>, Hidden<BTreeSet<NewKey>>, Hidden::Stock { all: twins().into() }).0.err(),
        to_old_caller!(extensible; Hidden<BTreeMap<OldKey, u8>>, Hidden<BTreeMap<NewKey, u8>>, Hidden::Stock { all: map(twins()) }).0.err(),
    ];
    assert_eq!(codes, [Some(Code::DataLoss); 5]);

    let both = || (Ok(vec![OldKey { item: 1 }, OldKey { item: 1 }]), 0);
    assert_eq!(to_old_caller!(extensible; Vec<OldKey>, Vec<NewKey>, twins().into()), both());
    assert_eq!(
        to_old_caller!(extensible; Vec<OldKey>, Vec<StrictKey>, strict_twins().into()),
        both()
    );
}
