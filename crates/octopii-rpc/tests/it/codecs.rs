//! The codecs: their bytes, their limits, and the search for lost data.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;

use octopii_rpc::internal::describe;
use octopii_rpc::{Bincode, Codec, CodecError, Json, SelfDescribing, TypeInfo};
use octopii_testkit::seeds;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use crate::samples::{Flat, Order, Pair, Sample, for_each_sample, order_without_discount};

fn assert_fails<T>(result: Result<T, CodecError>, part: &str) {
    let error = result.err().expect("an error").to_string();
    assert!(error.contains(part), "{error}");
}

#[test]
fn bincode_refuses_values_that_it_would_change() {
    #[derive(Serialize)]
    enum Event {
        Note {
            #[serde(skip_serializing_if = "String::is_empty")]
            text: String,
        },
    }
    struct Miscounted;
    impl Serialize for Miscounted {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serde::ser::SerializeSeq::end(serializer.serialize_seq(Some(1))?)
        }
    }
    assert_fails(
        Bincode::encode(&[Some(order_without_discount())]),
        "`discount`: remove `skip_serializing_if`",
    );
    assert_fails(Bincode::encode(&Event::Note { text: String::new() }), "`text`");
    assert_fails(Bincode::encode(&Flat::random(&mut StdRng::seed_from_u64(0))), "`flatten`");
    assert_fails(Bincode::encode(&Miscounted), "a different length");
    assert_fails(Bincode::decode::<Value>(&[0]), "`SelfDescribing`");
    let order = Order { discount: Some(5), ..order_without_discount() };
    assert_eq!(Bincode::encode(&order).unwrap(), [1, 5, 1, 3, 40, 1, 9]);
}

/// Files contain these bytes. formats/values.md describes them.
#[test]
fn self_describing_bytes_are_frozen() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Shape {
        Dot,
        Id(u8),
        Line(u8, u8),
        Box { w: u8 },
    }
    fn golden<T: Debug + PartialEq + Serialize + DeserializeOwned>(value: T, bytes: &[u8]) {
        assert_eq!(SelfDescribing::encode(&value).unwrap(), bytes, "{value:?}");
        assert_eq!(SelfDescribing::decode(bytes), Ok(value));
        for cut in 0..bytes.len() {
            assert!(SelfDescribing::decode::<T>(&bytes[..cut]).is_err());
        }
        assert_eq!(
            SelfDescribing::decode::<T>(&[bytes, &[0]].concat()),
            Err(CodecError::Trailing(1))
        );
    }
    golden(
        (223u8, 224u16, 1000i32, -1i8, -129i64),
        b"\xec\xdf\xe0\x00\xe0\x88\x06\xe1\x00\xe1\x80\x01\xff",
    );
    golden(i128::MIN, &[&[0xe1][..], &[0xff; 18], &[1]].concat());
    golden((1f32, -2f64), b"\xec\xe2\0\0\x80\x3f\xe3\0\0\0\0\0\0\0\xc0\xff");
    golden((false, true, (), None::<u8>, Some(None::<u8>)), b"\xec\xe4\xe5\xe6\xe7\xe8\xe7\xff");
    golden(
        ('é', "é".to_owned(), c"a".to_owned()),
        b"\xec\xe9\xe9\x01\xea\x02\xc3\xa9\xeb\x01a\xff",
    );
    golden(BTreeMap::from([(1u8, vec![2u8])]), b"\xed\x01\xec\x02\xff\xff");
    golden(std::net::Ipv4Addr::LOCALHOST, b"\xea\x09127.0.0.1");
    golden(Shape::Id(7), b"\xf0\x01\x02Id\x07");
    golden(Shape::Line(1, 2), b"\xf0\x01\x04Line\xec\x01\x02\xff");
    golden(
        [Shape::Dot, Shape::Box { w: 7 }, Shape::Box { w: 8 }],
        b"\xec\xef\x01\x03Dot\xf0\x01\x03Box\xee\x01\x01w\x07\x00\xf0\x03\xee\x04\x08\x00\xff",
    );
}

#[test]
fn self_describing_keeps_every_value_and_survives_damage() {
    fn check<T: Sample>() {
        assert_eq!(describe::<T>(), describe::<T>());
        for seed in 0..200 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let value = T::random(rng);
            let bytes = SelfDescribing::encode(&value).unwrap();
            assert_eq!(SelfDescribing::decode(&bytes).as_ref(), Ok(&value), "seed {seed}");
            let mut damaged = bytes.clone();
            damaged[rng.random_range(0..bytes.len())] = rng.random();
            let loss = SelfDescribing::find_loss(&bytes, &damaged);
            if SelfDescribing::decode::<T>(&damaged).is_ok() {
                assert!(loss.is_ok(), "seed {seed}: {loss:?}");
            }
        }
    }
    macro_rules! check {
        ($type:ty) => {
            check::<$type>()
        };
    }
    for_each_sample!(check);
    let short = SelfDescribing::encode(&Pair(1, None)).unwrap();
    assert_fails(SelfDescribing::decode::<Pair>(&short), "a field of a tuple is missing");
    let nan = f64::from_bits(0x7ff8_0000_0000_0007);
    let back: f64 = SelfDescribing::decode(&SelfDescribing::encode(&nan).unwrap()).unwrap();
    assert_eq!(back.to_bits(), nan.to_bits());
}

#[test]
fn self_describing_converts_numbers_only_if_they_stay_the_same() {
    fn convert<T: DeserializeOwned>(value: impl Serialize) -> Option<T> {
        SelfDescribing::decode(&SelfDescribing::encode(&value).unwrap()).ok()
    }
    assert_eq!(
        (convert(7i8), convert(7u8), convert(0.5f64)),
        (Some(7u64), Some(Some(7.0f64)), Some(0.5f32))
    );
    assert_eq!((convert::<u8>(256), convert::<u64>(-1)), (None, None));
    assert_eq!((convert::<f32>(0.1f64), convert::<f64>(u64::MAX)), (None, None));
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Filter {
    All,
    Not(Box<Filter>),
}

pub(crate) fn filter(depth: usize) -> Filter {
    (0..depth).fold(Filter::All, |inner, _| Filter::Not(Box::new(inner)))
}

fn on_stack(kib: usize, test: impl FnOnce() + Send + 'static) {
    std::thread::Builder::new().stack_size(kib << 10).spawn(test).unwrap().join().unwrap();
}

#[test]
fn the_limit_of_depth_is_the_same_in_both_directions_and_on_every_stack() {
    for kib in [256, 2048] {
        on_stack(kib, || {
            let (deepest, deeper) = (filter(1024), filter(1025));
            assert!(Bincode::decode::<Filter>(&Bincode::encode(&deepest).unwrap()).is_ok());
            assert!(
                SelfDescribing::decode::<Filter>(&SelfDescribing::encode(&deepest).unwrap())
                    .is_ok()
            );
            for encoded in
                [Bincode::encode(&deeper), SelfDescribing::encode(&deeper), Json::encode(&deeper)]
            {
                assert_fails(encoded, "1024 levels");
            }
            assert_fails(
                Bincode::decode::<Filter>(&Bincode::encode_deep(&deeper).unwrap()),
                "1024 levels",
            );
            let named = SelfDescribing::encode_deep(&deeper).unwrap();
            assert_fails(SelfDescribing::decode::<Filter>(&named), "1024 levels");
            assert_fails(Bincode::decode_verified::<Filter>(&[1; 100_000]), "16384 levels");
            assert_fails(
                SelfDescribing::decode::<serde::de::IgnoredAny>(&[0xec; 100_000]),
                "1024 levels",
            );
            assert_fails(SelfDescribing::find_loss(&[0xec; 100_000], &[0]), "16384 levels");
        });
    }
}

/// serde decodes such a type from a buffer of its own, where the codec cannot measure the stack.
#[test]
fn a_deep_tagged_enum_does_not_overflow_the_stack() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "op")]
    enum Tagged {
        All,
        Not { inner: Box<Tagged> },
    }
    on_stack(512, || {
        for depth in [8, 30, 100, 1023] {
            let value =
                (0..depth).fold(Tagged::All, |inner, _| Tagged::Not { inner: Box::new(inner) });
            assert!(
                SelfDescribing::decode::<Tagged>(&SelfDescribing::encode(&value).unwrap()).is_ok()
            );
        }
    });
}

#[test]
fn a_stored_list_of_thousands_of_nodes_opens() {
    #[derive(Serialize, Deserialize)]
    struct Node(u8, Option<Box<Node>>);
    let bytes = [[7, 1].repeat(5000), vec![7, 0]].concat();
    let list: Node = Bincode::decode_verified(&bytes).unwrap();
    assert_eq!(Bincode::encode_deep(&list).unwrap(), bytes);
    let named = SelfDescribing::encode_deep(&list).unwrap();
    assert!(SelfDescribing::decode_verified::<Node>(&named).is_ok());
}

#[test]
fn few_bytes_cannot_claim_much_memory() {
    type Large = Option<[[u64; 32]; 32]>;
    let empty = vec![None::<u8>; 40_000];
    let bytes = Bincode::encode(&empty).unwrap();
    assert_fails(Bincode::decode::<Vec<Large>>(&bytes), "256 MiB");
    assert_fails(Bincode::decode::<Vec<Box<Large>>>(&bytes), "256 MiB");
    assert_fails(
        SelfDescribing::decode::<Vec<Large>>(&SelfDescribing::encode(&empty).unwrap()),
        "256 MiB",
    );
    assert_fails(Json::decode::<Vec<Large>>(&Json::encode(&empty).unwrap()), "256 MiB");
    let maps = Bincode::encode(&vec![[(0u8, None::<u8>)].as_slice(); 4000]).unwrap();
    assert_fails(Bincode::decode::<Vec<BTreeMap<u8, Large>>>(&maps), "256 MiB");

    let endless = Bincode::encode(&(u64::MAX >> 1)).unwrap();
    // This takes 16 million steps. A unit test has the same case with a smaller limit.
    if seeds::is_soak() {
        assert_fails(Bincode::decode::<Vec<()>>(&endless), "256 MiB");
    }
    assert!(Bincode::decode_verified::<String>(&endless).is_err());
    assert!(Bincode::decode_verified::<std::ffi::CString>(&endless).is_err());
}

fn loss(before: &impl Serialize, after: &impl Serialize) -> Option<String> {
    let (before, after) =
        (SelfDescribing::encode(before).unwrap(), SelfDescribing::encode(after).unwrap());
    SelfDescribing::find_loss(&before, &after).unwrap()
}

#[test]
fn a_loss_is_named_by_its_path() {
    let bank = |ann: Value| json!({ "accounts": { "ann": ann, "bob": { "note": "y" } } });
    let before = bank(json!({ "note": "x", "log": [1, { "n": 2 }, 1] }));
    for (ann, path) in [
        (json!({ "log": [1, { "n": 2 }, 1] }), Some("accounts.ann.note")),
        (json!({ "note": "z", "log": [1, { "n": 2 }, 1] }), Some("accounts.ann.note")),
        (json!({ "note": "x", "log": [1, { "n": 3 }, 1] }), Some("accounts.ann.log.1.n")),
        (json!({ "note": "x", "log": [1, { "n": 2 }] }), Some("accounts.ann.log.2")),
        (json!({ "note": "x", "log": [1, { "n": 2, "m": 0 }, 1], "limit": 0 }), None),
    ] {
        assert_eq!(loss(&before, &bank(ann)).as_deref(), path);
    }
    assert_eq!(loss(&Some(None::<u8>), &None::<u8>).as_deref(), Some("the value"));
    assert_eq!(loss(&Ok::<u8, u8>(1), &Err::<u8, u8>(1)).as_deref(), Some("Ok"));
    assert_eq!(loss(&(7u8, 0.5f32), &(Some(7i64), 0.5f64)), None);
}

#[test]
fn another_order_and_added_fields_are_no_loss() {
    #[derive(PartialEq, Eq, Hash, Serialize)]
    struct Old {
        id: u32,
        note: Option<u32>,
    }
    #[derive(PartialEq, Eq, Hash, Serialize)]
    struct New {
        added: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<u32>,
        id: u32,
    }
    let old = |id| Old { id, note: (id % 2 == 0).then_some(id) };
    let new = |id| New { id, note: old(id).note, added: 7 };
    let before: (HashSet<_>, HashMap<_, _>) =
        ((0..5000).map(old).collect(), (0..5000).map(|id| (old(id), old(id))).collect());
    let mut after: (HashSet<_>, HashMap<_, _>) =
        ((0..5000).map(new).collect(), (0..5000).map(|id| (new(id), new(id))).collect());
    assert_eq!(loss(&before, &after), None);
    after.1.insert(new(2), New { note: None, ..new(2) });
    assert!(loss(&before, &after).unwrap().ends_with(".note"));
    after.0.remove(&new(3));
    assert!(loss(&before, &after).unwrap().starts_with("0."));
}

#[test]
fn a_stored_type_is_described_beyond_the_limits_of_a_method() {
    type Four<T> = Vec<Option<Vec<Option<T>>>>;
    let (types, root) = describe::<Four<Four<Four<Four<Four<Four<Four<std::net::IpAddr>>>>>>>>();
    assert!(matches!(types[root as usize], TypeInfo::Sequence(_)));
    assert_eq!(types.last(), Some(&TypeInfo::Text("IP address".to_owned())));
}

#[test]
fn narrowing_leaves_the_bytes_of_the_older_type() {
    #[derive(Serialize, Deserialize)]
    enum Old {
        Pair(u8, Option<Inner<()>>),
        Named { all: BTreeMap<String, Vec<Inner<()>>>, hidden: Value },
    }
    #[derive(Serialize)]
    enum New {
        Pair(u8, Option<Inner<Order>>),
        Named { quantity: Order, all: BTreeMap<String, Vec<Inner<Order>>>, hidden: Value },
        Added,
    }
    /// Only the newer type has the first field. Its content has the name of the second one.
    #[derive(Serialize, Deserialize)]
    struct Inner<T> {
        #[serde(
            skip_deserializing,
            skip_serializing_if = "Option::is_none",
            default = "Option::default"
        )]
        added: Option<T>,
        quantity: u8,
    }
    let (types, root) = describe::<Vec<Old>>();
    let narrow = |new: &[New]| {
        SelfDescribing::narrow(&SelfDescribing::encode(&new).unwrap(), &types, root).unwrap()
    };
    let (old, new) = (
        || Inner { added: None, quantity: 7 },
        || Inner { added: Some(order_without_discount()), quantity: 7 },
    );
    let hidden = json!({ "added": [1] });
    let older = [
        Old::Pair(1, Some(old())),
        Old::Named { all: [("a".into(), vec![old()])].into(), hidden: hidden.clone() },
    ];
    let newer = [
        New::Pair(1, Some(new())),
        New::Named {
            quantity: order_without_discount(),
            all: [("a".into(), vec![new()])].into(),
            hidden,
        },
    ];
    assert_eq!(narrow(&newer), (SelfDescribing::encode(&older).unwrap(), None));
    assert_eq!(narrow(&[New::Added]).1.as_deref(), Some("Added"));
}
