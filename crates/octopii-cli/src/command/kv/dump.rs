//! Reads the files of `octopii kv import`: the lines of an export, and the JSON of `etcdctl get`
//! and `consul kv export`.
//!
//! etcd writes all keys into one line, so the parser streams objects, not lines. It keeps one key
//! in memory.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use octopii::internal::text_reader;
use octopii::raft::KvStore;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// No cluster accepts a longer value.
pub(super) const MAX_VALUE: usize = 8 << 20;

/// Limit for the text of one key and its value. JSON needs up to six characters for a byte.
const MAX_TEXT: usize = 7 * MAX_VALUE;

/// The fields of `kv export`, `kv list --json`, etcd and Consul. Any other field indicates a format
/// that we would misread.
const FIELDS: &str = "key value key_hex value_hex lease revision created modified \
                      create_revision mod_revision version header kvs count more flags namespace partition";

/// The fields of the HTTP API of Consul, whose values are base64 too.
const CONSUL_API: [&str; 7] =
    ["Key", "Value", "Flags", "LockIndex", "CreateIndex", "ModifyIndex", "Session"];

/// The fields with which Consul keeps equal keys apart.
const CONSUL_SCOPE: [&str; 2] = ["namespace", "partition"];

/// Why the input is no complete export.
#[derive(Debug, thiserror::Error)]
pub(super) enum DumpError {
    #[error(transparent)]
    Read(io::Error),
    #[error("the input is empty, which means that the export failed: export the keys again")]
    Empty,
    #[error("line {line} is cut off: export the keys again")]
    CutOff { line: usize },
    #[error(
        "{0}: the input must be the output of `octopii kv export`, `consul kv export` or `etcdctl \
         get -w json`, in UTF-8 or with a byte order mark"
    )]
    Syntax(serde_json::Error),
    /// The parser has stopped at an unacceptable object, or at text that it cannot read.
    #[error(transparent)]
    Content(serde_json::Error),
    #[error(
        "no key has a value: run etcdctl without --keys-only, or add \"value\":\"\" to one key"
    )]
    NoValues,
}

/// Receives a key and its value. Its error is text, to which the JSON parser adds the position.
type KeyValueSink<'a> = &'a mut dyn FnMut(Vec<u8>, Vec<u8>) -> Result<(), String>;

/// Passes each key without a lease to `sink`, and returns the number of the others. After an error,
/// use none of the keys.
pub(super) fn read(input: impl Read, sink: KeyValueSink<'_>) -> Result<u64, DumpError> {
    let left = &Cell::new(MAX_TEXT);
    let mut input = BufReader::new(text_reader(input));
    if input.fill_buf().map_err(DumpError::Read)?.is_empty() {
        return Err(DumpError::Empty);
    }
    let text = LimitedReader { input, left };
    let mut json = serde_json::Deserializer::from_reader(BufReader::new(text));
    let mut keys =
        DumpVisitor { sink, left, is_in_etcd: false, leased: 0, has_values: None, scope: None };
    // A syntax error means that the input has not ended.
    while let Err(more) = json.end() {
        match if more.is_syntax() { keys.deserialize(&mut json) } else { Err(more) } {
            Err(e) if e.is_eof() => return Err(DumpError::CutOff { line: e.line() }),
            Err(e) if e.is_syntax() => return Err(DumpError::Syntax(e)),
            outcome => outcome.map_err(DumpError::Content)?,
        }
    }
    // etcd omits an empty value, so such a file can also be complete.
    if keys.has_values == Some(false) { Err(DumpError::NoValues) } else { Ok(keys.leased) }
}

/// Finds the keys in objects, and in arrays of them.
struct DumpVisitor<'a> {
    sink: KeyValueSink<'a>,
    left: &'a Cell<usize>,
    is_in_etcd: bool,
    leased: u64,
    /// Whether any key has had a value, or `None` before the first key.
    has_values: Option<bool>,
    /// The namespace and the partition of the first key from Consul.
    scope: Option<[Option<Value>; 2]>,
}

impl DumpVisitor<'_> {
    fn accept(&mut self, fields: &Map<String, Value>) -> Result<(), String> {
        let has = |name| fields.contains_key(name);
        if fields.get("more").is_some_and(|more| more != false) {
            return Err(
                "the field `more` shows that keys are missing from the export: run etcdctl \
                 without --limit"
                    .to_owned(),
            );
        }
        let is_etcd = self.is_in_etcd || has("create_revision") || has("mod_revision");
        let is_consul = is_from_consul(fields)?;
        let scope =
            CONSUL_SCOPE.map(|name| fields.get(name).filter(|it| *it != "default").cloned());
        if is_consul && *self.scope.get_or_insert_with(|| scope.clone()) != scope {
            return Err(
                "the input has keys from several Consul namespaces or partitions, and keys with \
                 the same name would overwrite each other: export each namespace or partition \
                 separately"
                    .to_owned(),
            );
        }
        let (key, value) =
            match (bytes(fields, "key", is_etcd)?, bytes(fields, "value", is_etcd || is_consul)?) {
                (None, None) if has("header") || has("kvs") => return Ok(()),
                (Some(key), value) if value.is_some() || is_etcd => (key, value),
                _ => return Err("each JSON object needs the fields `key` and `value`".to_owned()),
            };
        self.has_values = self.has_values.max(Some(value.is_some()));
        let value = value.unwrap_or_default();
        if fields.get("lease").is_some_and(|lease| !lease.is_null() && lease != 0 && lease != "0") {
            self.leased += 1;
            return Ok(());
        }
        if key.len() > KvStore::KEY_LIMIT || value.len() > MAX_VALUE {
            return Err(format!(
                "a key exceeds {} bytes, or its value exceeds 8 MiB",
                KvStore::KEY_LIMIT
            ));
        }
        (self.sink)(key, value)
    }
}

/// Returns whether `consul kv export` has written the object. Fails if it has more than a key and a
/// value can hold.
///
/// No advice removes `flags`, because the base64 of such an object would then count as the value.
fn is_from_consul(fields: &Map<String, Value>) -> Result<bool, String> {
    let has_scope = CONSUL_SCOPE.iter().any(|name| fields.contains_key(*name));
    match fields.get("flags") {
        None if has_scope => {
            Err("a JSON object from Consul is missing the field `flags`: export the keys again"
                .to_owned())
        }
        None => Ok(false),
        Some(flags) if flags == 0 => Ok(true),
        Some(_) => Err(
            "a Consul key has flags, which Octopii cannot store: to import the key without them, \
             set `flags` to 0 in the input"
                .to_owned(),
        ),
    }
}

/// Decodes the field `name` or `name_hex`.
fn bytes(
    fields: &Map<String, Value>,
    name: &str,
    is_base64: bool,
) -> Result<Option<Vec<u8>>, String> {
    let bytes = match (fields.get(name), fields.get(&format!("{name}_hex"))) {
        (None, None) => return Ok(None),
        (Some(Value::String(text)), None) if is_base64 => BASE64.decode(text.as_bytes()),
        (Some(Value::String(text)), None) => Ok(text.clone().into_bytes()),
        (None, Some(Value::String(text))) => HEXLOWER_PERMISSIVE.decode(text.as_bytes()),
        _ => return Err(format!("each JSON object needs exactly one quoted string as its {name}")),
    };
    bytes.map(Some).map_err(|_| format!("a {name} is not valid base64 or hexadecimal text"))
}

impl<'de> DeserializeSeed<'de> for &mut DumpVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        self.left.set(MAX_TEXT);
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut DumpVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with `key` and `value`")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(&mut *self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let mut fields = Map::new();
        while let Some(name) = object.next_key::<String>()? {
            if CONSUL_API.contains(&name.as_str()) {
                return Err(Error::custom(format_args!(
                    "the field `{name}` is from the HTTP API of Consul, whose values are base64: \
                     import the output of `consul kv export`"
                )));
            }
            if fields.contains_key(&name) || !FIELDS.split(' ').any(|known| known == name) {
                return Err(Error::custom(format_args!("unknown or repeated field `{name:.40}`")));
            }
            let value = if name == "kvs" {
                let outer = std::mem::replace(&mut self.is_in_etcd, true);
                object.next_value_seed(&mut *self)?;
                self.is_in_etcd = outer;
                Value::Null
            } else {
                object.next_value()?
            };
            fields.insert(name, value);
        }
        self.accept(&fields).map_err(Error::custom)
    }
}

/// Fails when one key takes too much of the input.
struct LimitedReader<'a, R> {
    input: R,
    /// Bytes that the current key can still take.
    left: &'a Cell<usize>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(out)?;
        let left = self.left.get().checked_sub(len);
        self.left.set(left.ok_or_else(|| io::Error::other("a value exceeds 8 MiB"))?);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORT: &str = "{\"key\":\"a\",\"value\":\"ü🐙\"}\n{\"key_hex\":\"fe\",\"value\":\"\"}\n";

    /// The same keys, and one with a lease, from etcd 3.4.
    const ETCD: &str = concat!(
        r#"{"header":{"cluster_id":15118495548433857066,"member_id":13668033151171901709,"revision":6,"raft_term":2},"#,
        r#""kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"w7zwn5CZ"},"#,
        r#"{"key":"bA==","create_revision":6,"mod_revision":6,"version":1,"value":"eA==","lease":4111120927713240841},"#,
        r#"{"key":"/g==","create_revision":3,"mod_revision":3,"version":1}],"count":3}"#,
        "\n"
    );

    type Pair = [Vec<u8>; 2];

    fn keys(input: impl Read) -> Result<(Vec<Pair>, u64), String> {
        let mut keys = Vec::new();
        let leased = read(input, &mut |key, value| {
            keys.push([key, value]);
            Ok(())
        });
        Ok((keys, leased.map_err(|error| error.to_string())?))
    }

    #[test]
    fn keys_are_the_same_however_the_file_was_saved() {
        let etcd: Value = serde_json::from_str(ETCD).unwrap();
        let (indented, extracted) = (format!("{etcd:#}"), etcd["kvs"].to_string());
        for (text, leased) in [(EXPORT, 0), (ETCD, 1), (&indented, 1), (&extracted, 1)] {
            let expected = vec![[b"a".to_vec(), "ü🐙".into()], [vec![0xfe], vec![]]];
            for text in
                [text.trim_end(), &format!("\u{feff}\r\n{}", text.replace('\n', "\r\n \r\n"))]
            {
                let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
                let utf16 =
                    |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
                for file in
                    [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
                {
                    assert_eq!(keys(&file[..]), Ok((expected.clone(), leased)), "{text}");
                }
            }
        }
        for empty in ["\n", r#"{"header":{"revision":6}}"#] {
            assert_eq!(keys(empty.as_bytes()), Ok((vec![], 0)));
        }
    }

    #[test]
    fn values_of_consul_are_decoded() {
        let export = r#"[{"key":"app/","flags":0,"value":""}, {"key":"app/a","flags":0,"value":"w7zwn5CZ","namespace":"default"}]"#;
        let expected = vec![[b"app/".to_vec(), vec![]], [b"app/a".to_vec(), "ü🐙".into()]];
        assert_eq!(keys(export.as_bytes()), Ok((expected, 0)));
    }

    #[test]
    fn every_cut_within_a_line_is_refused() {
        for text in [EXPORT, ETCD] {
            let utf16: Vec<_> =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            for (file, ends) in [
                (text.as_bytes(), [&b"\"}"[..], b"\n", b"3}"]),
                (&utf16, [b"\"\0}\0", b"\n\0", b"3\0}\0"]),
            ] {
                for cut in (0..file.len()).map(|len| &file[..len]) {
                    assert!(
                        keys(cut).is_err() || ends.iter().any(|end| cut.ends_with(end)),
                        "{cut:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn files_that_could_be_misread_are_refused() {
        for (text, expected) in [
            (&EXPORT[..EXPORT.len() - 2], "line 2 is cut off"),
            ("", "is empty"),
            ("\u{feff}", "is empty"),
            (&ETCD.replace(r#""count""#, r#""more":true,"count""#), "without --limit"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="},{"key":"Yg=="}]}"#, "without --keys-only"),
            (r#"{"kvs":[{"key":"a/b","value":"YQ=="}]}"#, "not valid base64"),
            (r#"[{"key":"consul","flags":42,"value":"YQ=="}]"#, "set `flags` to 0"),
            (r#"[{"key":"consul","flags":0,"value":"a b"}]"#, "not valid base64"),
            (
                r#"[{"key":"consul","namespace":"default","value":"YQ=="}]"#,
                "is missing the field `flags`",
            ),
            (r#"[{"LockIndex":0,"Key":"consul","Value":"YQ=="}]"#, "consul kv export"),
            (r#"{"key":"a","type":"text","value":""}"#, "field `type`"),
            (r#"{"key":"a","key":"b","value":""}"#, "field `key`"),
            (r#"{"key":"a","key_hex":"62","value":""}"#, "one quoted string as its key"),
            ("\n\n{\"key\":\"a\",\"value\":1}", "as its value at line 3"),
            (r#"{"key":"a","revision":3}"#, "needs the fields"),
            ("app/a\n1\n", "-w json"),
            (&format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(65_001)), "exceeds 65000 bytes"),
        ] {
            let error = keys(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn endless_value_is_not_read_to_its_end() {
        let (input, left) = (BufReader::new(io::repeat(b'a')), &Cell::new(100));
        let error = io::copy(&mut LimitedReader { input, left }, &mut io::sink());
        assert!(error.unwrap_err().to_string().contains("exceeds 8 MiB"));
    }

    #[test]
    fn namespaces_of_consul_are_not_merged() {
        let key = |namespace| {
            format!(r#"{{"key":"e","flags":0,"value":"YQ==","namespace":"{namespace}"}}"#)
        };
        let import =
            |second| read(format!("[{},{}]", key("a"), key(second)).as_bytes(), &mut |_, _| Ok(()));
        assert_eq!(import("a").unwrap(), 0);
        assert!(import("b").unwrap_err().to_string().contains("several Consul namespaces"));
    }
}
