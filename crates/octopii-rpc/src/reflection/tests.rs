//! Tests that descriptions of types match the behaviour of their deserializers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserializer;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::*;
use crate::{Context, Encoding, Router};

/// Returns the description of a method that takes `Req` and returns `Resp`.
fn described<Req: DeserializeOwned, Resp: DeserializeOwned>() -> MethodInfo {
    let mut info = MethodInfo {
        name: "m".to_owned(),
        streams_requests: false,
        streams_responses: false,
        signature: String::new(),
        doc: String::new(),
        idempotent: false,
        json: true,
        arguments: Vec::new(),
        types: Vec::new(),
        request: None,
        response: None,
    };
    TypeProbes { request: Some(explore::<Req>), response: Some(explore::<Resp>) }.describe(
        &mut info,
        true,
        &mut DescriptionBudget::default(),
    );
    info
}

/// Returns the text form of a type, and the definitions of the named types in it.
fn shape<T: DeserializeOwned>() -> (String, Vec<String>) {
    let description = described::<(), T>();
    let signature = description.json_signature();
    (signature.strip_prefix("m() -> ").expect("no request").to_owned(), description.json_types())
}

fn is<T: DeserializeOwned>(expected: &str) {
    assert_eq!(shape::<T>(), (expected.to_owned(), Vec::new()));
}

fn is_named<T: DeserializeOwned>(expected: &str, types: &[&str]) {
    assert_eq!(
        shape::<T>(),
        (expected.to_owned(), types.iter().map(|t| (*t).to_owned()).collect())
    );
}

#[test]
fn type_names_have_no_paths() {
    assert_eq!(brief_type_name(std::any::type_name::<u64>()), "u64");
    assert_eq!(brief_type_name(std::any::type_name::<()>()), "()");
    assert_eq!(
        brief_type_name(std::any::type_name::<(Option<String>, [u8; 4])>()),
        "(Option<String>, [u8; 4])"
    );
    assert_eq!(
        brief_type_name(std::any::type_name::<BTreeMap<String, Vec<Shape>>>()),
        "BTreeMap<String, Vec<Shape>>"
    );
}

#[test]
fn types_of_the_standard_library_are_described() {
    is::<u64>("u64");
    is::<i8>("i8");
    is::<f32>("f32");
    is::<u128>("u128");
    is::<bool>("bool");
    is::<char>("char");
    is::<String>("string");
    is::<()>("null");
    is::<Option<u8>>("u8 | null");
    is::<Vec<Option<u8>>>("(u8 | null)[]");
    is::<BTreeSet<String>>("string[]");
    is::<(u8, String, Vec<bool>)>("[u8, string, bool[]]");
    is::<[u8; 32]>("[u8; 32]");
    is::<BTreeMap<u64, Vec<String>>>("{[u64]: string[]}");
    is::<SocketAddr>("string<socket address>");
    // Types that follow one that accepts only certain strings.
    is::<(SocketAddr, IpAddr, NonZeroU16, u8)>(
        "[string<socket address>, string<IP address>, u16, u8]",
    );
    is::<PathBuf>("string<path string>");
    is::<Box<u8>>("u8");
    is_named::<Duration>("Duration", &["Duration = {secs: u64, nanos: u32}"]);
    is_named::<Result<u8, String>>("Result", &[r#"Result = {"Ok": u8} | {"Err": string}"#]);
    is::<Value>("<any valid JSON value>");
    is::<IgnoredAny>("<anything at all>");
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(dead_code, reason = "only its description is used")]
struct Entry {
    full_name: String,
    #[serde(alias = "alternative", alias = "zebra")]
    other: u8,
    maybe: Option<Vec<Entry>>,
    #[serde(default)]
    retries: u32,
    at: SocketAddr,
    #[serde(skip)]
    hidden: u8,
    kind: Kind,
    id: Id,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
enum Kind {
    Plain,
    Wrapped(Box<Entry>),
    Pair(u8, String),
    #[serde(rename = "with parts")]
    Parts {
        a: u8,
        b: Option<Kind2>,
    },
}

type Kind2 = Box<Kind>;

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Id(u64);

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Page<T> {
    items: Vec<T>,
    next: Option<u64>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Chain(Vec<Chain>);

#[test]
fn recursive_types_are_described() {
    is_named::<Entry>(
        "Entry",
        &[
            "Entry = {fullName: string, other: u8, maybe?: Entry[], retries?: u32, at: string<socket address>, kind: Kind, id: Id}",
            r#"Kind = "Plain" | {"Wrapped": Entry} | {"Pair": [u8, string]} | {"with parts": {a: u8, b?: Kind}}"#,
            "Id = u64",
        ],
    );
    is_named::<Chain>("Chain", &["Chain = Chain[]"]);
    // Different types with the same name.
    is_named::<(Page<u8>, Page<String>, Page<u8>)>(
        "[Page, Page#2, Page]",
        &["Page = {items: u8[], next?: u64}", "Page#2 = {items: string[], next?: u64}"],
    );
    // A type with many variants, some of which contain further types.
    let (_, types) = shape::<Vec<TypeInfo>>();
    assert_eq!(types.len(), 4, "{types:?}");
}

/// The description of each field must match the behaviour of the type with JSON.
#[test]
fn required_fields_match_json_decoding() {
    let whole = json!({
        "fullName": "x", "other": 1, "maybe": null, "retries": 1, "at": "1.2.3.4:5", "kind": "Plain", "id": 7
    });
    let info = described::<Entry, ()>();
    let Some(TypeInfo::Struct { fields, .. }) = info.types.get(info.request.unwrap() as usize)
    else {
        panic!("{info:?}")
    };
    let decodes =
        |value: &Value| Encoding::Json.decode::<Entry>(value.to_string().as_bytes()).is_ok();
    assert!(decodes(&whole));
    assert_eq!(fields.len(), whole.as_object().unwrap().len());
    assert_eq!(fields[1].aliases, ["alternative", "zebra"]);
    for field in fields {
        let mut less = whole.clone();
        less.as_object_mut().unwrap().remove(&field.name).expect("the field exists");
        assert_eq!(field.required, Some(!decodes(&less)), "{}", field.name);
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
#[expect(dead_code, reason = "only its description is used")]
enum Untagged {
    Number(u8),
    Text(String),
}

#[derive(Deserialize)]
#[serde(tag = "type")]
#[expect(dead_code, reason = "only its description is used")]
enum Internal {
    A { x: u8 },
    B { y: String },
}

#[derive(Deserialize)]
#[serde(tag = "t", content = "c")]
#[expect(dead_code, reason = "only its description is used")]
enum Adjacent {
    Nothing,
    Something(u8),
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Flat {
    a: u8,
    #[serde(flatten)]
    rest: BTreeMap<String, u64>,
}

/// Rejects every value.
struct Picky;

impl<'de> Deserialize<'de> for Picky {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Err(serde::de::Error::custom(text))
    }
}

struct Panicking;

impl<'de> Deserialize<'de> for Panicking {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<u8>::deserialize(deserializer);
        panic!("a type that panics, for a test: {:?}", text.is_ok());
    }
}

/// Accepts only certain strings. The first attempt does not supply one of them.
struct Host;

impl<'de> Deserialize<'de> for Host {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl serde::de::Visitor<'_> for Text {
            type Value = Host;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a host and a port")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Host, E> {
                if text.contains(':') { Ok(Host) } else { Err(E::custom("no port")) }
            }
        }
        deserializer.deserialize_str(Text)
    }
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Listening {
    at: Host,
    name: Option<String>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Hard {
    picky: Picky,
    after: u8,
    maybe: Option<u8>,
}

#[test]
fn unknown_types_are_opaque() {
    is::<Untagged>("<any value>");
    is::<Internal>("<internally tagged enum Internal>");
    is::<Flat>("<struct Flat>");
    is::<Panicking>("<unknown>");
    is::<Option<Panicking>>("<unknown> | null");
    // The tag is always required, the content only for some variants.
    is_named::<Adjacent>(
        "Adjacent",
        &["Adjacent = {t: Adjacent#2, c: <any value>}", r#"Adjacent#2 = "Nothing" | "Something""#],
    );
    is_named::<Listening>(
        "Listening",
        &["Listening = {at: string<a host and a port>, name?: string}"],
    );
    // The first field accepts no value, so it is unknown which of the other fields are required.
    // Their types are still known.
    is_named::<Hard>("Hard", &["Hard = {picky: string, after: u8, maybe: u8 | null}"]);
    let info = described::<Hard, Adjacent>();
    let required: Vec<_> = info
        .types
        .iter()
        .filter_map(|t| match t {
            TypeInfo::Struct { fields, .. } => Some(fields.iter().map(|f| f.required)),
            _ => None,
        })
        .flatten()
        .collect();
    assert_eq!(required, [Some(true), None, None, Some(true), None]);
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Inner {
    id: u64,
    #[serde(flatten)]
    rest: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "only its description is used")]
struct Outer {
    #[serde(default)]
    id: u64,
    inner: Inner,
}

#[derive(Deserialize)]
enum Level {
    Low,
    #[serde(other)]
    Else,
}

/// A field of an inner struct is independent of an outer one with the same name. An enum can also
/// accept names that none of its variants has.
#[test]
fn nested_fields_do_not_affect_outer_ones() {
    let info = described::<Outer, Level>();
    let Some(TypeInfo::Struct { fields, .. }) = info.types.first() else { panic!("{info:?}") };
    assert_ne!(fields[0].required, Some(true), "{info:?}");
    assert_eq!(info.json_types()[1], r#"Level = "Low" | "Else" | <any other name>"#);
    let mut raw = described::<(), ()>();
    (raw.request, raw.signature) = (None, format!("({}) -> bytes", "bytes, ".repeat(100)));
    assert_eq!(raw.json_signature(), format!("m{}", raw.signature), "the whole signature");
}

/// The first request for the list must be fast, even with many methods.
#[test]
fn the_descriptions_of_all_methods_are_limited() {
    type Deep = Wide<Wide<Wide<Wide<Wide<Wide<Wide<Wide<u8>>>>>>>>;
    let mut router = Router::new();
    for n in 0..200 {
        router.register(format!("m{n}"), |_: Context, _: Deep| async move { Ok(()) });
    }
    let infos = router.infos();
    assert!(infos.len() == 200 && infos.iter().filter(|info| info.request.is_some()).count() < 100);
    assert!(
        infos[199].json_signature().starts_with("m99(Wide<"),
        "{}",
        infos[199].json_signature()
    );
}

#[derive(Serialize, Deserialize)]
struct Wide<T> {
    a: Box<T>,
    b: Box<T>,
    c: Box<T>,
    d: Box<T>,
}

#[test]
fn the_description_of_a_type_is_limited() {
    let (description, types) = shape::<Wide<Wide<Wide<Wide<u8>>>>>();
    assert_eq!((description.as_str(), types.len()), ("Wide", 4), "{types:?}");
    assert_eq!(types[3], "Wide#4 = {a: u8, b: u8, c: u8, d: u8}");
    // A value of this type has more than a million parts.
    let (description, types) =
        shape::<Wide<Wide<Wide<Wide<Wide<Wide<Wide<Wide<Wide<Wide<u8>>>>>>>>>>>();
    assert!(description == "Wide" && !types.is_empty(), "{types:?}");
    type Four<T> = (T, T, T, T);
    let info = described_request::<Four<Four<Four<Four<Four<Four<u8>>>>>>>();
    assert!(info.types.len() <= 1100, "{}", info.types.len());
    assert!(info.types.contains(&TypeInfo::Opaque("too large to describe".into())));
    type Five<T> = Vec<Vec<Vec<Vec<Vec<T>>>>>;
    let info = described_request::<Five<Five<Five<Five<Five<Five<u8>>>>>>>();
    assert!(info.types.contains(&TypeInfo::Opaque("nested too deeply to describe".into())));
}

fn described_request<T: DeserializeOwned>() -> MethodInfo {
    described::<T, ()>()
}

/// A hostile peer can send any description.
#[test]
fn hostile_descriptions_render_safely() {
    let evil = "x\u{1b}[2J\u{9b}\n";
    let mut info = described::<(), ()>();
    info.name = evil.repeat(100);
    info.arguments = vec![evil.to_owned()];
    (info.request, info.response) = (Some(0), Some(u32::MAX));
    let field = |name: &str, holds| FieldInfo {
        name: name.to_owned(),
        aliases: Vec::new(),
        type_index: holds,
        required: Some(false),
    };
    let all = |number: u32| {
        vec![
            TypeInfo::Struct { name: evil.to_owned(), fields: vec![field(evil, 1), field("", 2)] },
            TypeInfo::Tuple(vec![2, 1, number]),
            TypeInfo::Map { key: 2, value: 1 },
            TypeInfo::Text(evil.repeat(1000)),
            TypeInfo::Opaque(evil.to_owned()),
            TypeInfo::Optional(number),
            TypeInfo::Sequence(number),
            TypeInfo::Newtype { name: String::new(), inner: number },
            TypeInfo::Enum {
                name: evil.to_owned(),
                open: true,
                variants: (0..9)
                    .map(|n| VariantInfo {
                        name: evil.to_owned(),
                        content: VariantContent::Newtype(n),
                    })
                    .collect(),
            },
            TypeInfo::Tuple(vec![1; 100_000]),
        ]
    };
    // Each type refers to itself or to the others, and some indices lie beyond the end of the list.
    for number in 0..12 {
        info.types = all(number);
        for request in 0..12 {
            info.request = Some(request);
            let lines = [vec![info.json_signature()], info.json_types()].concat();
            assert!(
                lines.iter().map(String::len).sum::<usize>() < 2 * (64 << 10),
                "{number} {request}"
            );
            assert!(!lines.iter().any(|line| line.chars().any(char::is_control)), "{lines:?}");
        }
    }
}
