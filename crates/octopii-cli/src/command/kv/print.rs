//! Keys and values as text and as JSON.

use data_encoding::HEXLOWER;
use octopii::kv::{KvChange, KvEntry};
use serde_json::{Value, json};

use crate::output::{Output, display_name};

/// Formats a key and its value as one line. Escapes line breaks and binary content.
pub(super) fn line(key: &[u8], value: Option<&[u8]>) -> String {
    value.map_or_else(
        || display_name(key),
        |value| format!("{} = {}", display_name(key), display_name(value)),
    )
}

pub(super) fn key(revision: u64, key: &[u8]) -> Value {
    with(json!({ "revision": revision }), "key", Some(key))
}

pub(super) fn object(revision: u64, name: &[u8], field: &str, value: Option<&[u8]>) -> Value {
    with(key(revision, name), field, value)
}

pub(super) fn entry(revision: u64, entry: &KvEntry) -> Value {
    let numbers = json!({ "revision": revision, "created": entry.created, "modified": entry.modified, "lease": entry.lease });
    with(with(numbers, "key", Some(&entry.key)), "value", Some(&entry.value))
}

pub(super) fn revision(output: Output, revision: u64) {
    let next = revision + 1;
    output.result(
        format_args!("revision {revision}, watch from {next}"),
        &json!({ "revision": revision, "watch_from": next }),
    );
}

/// Returns the line of an export.
pub(super) fn pair(entry: &KvEntry) -> Value {
    with(with(json!({}), "key", Some(&entry.key)), "value", Some(&entry.value))
}

pub(super) fn change(output: Output, KvChange { revision, events }: &KvChange) {
    for event in events {
        let verb = if event.value.is_some() { "put" } else { "del" };
        let value = event.value.as_deref();
        let to_json = || {
            let mut object = object(*revision, &event.key, "value", value);
            object["event"] = json!(verb);
            object
        };
        output.escaped(|| format!("{revision} {verb} {}", line(&event.key, value)), to_json);
    }
}

/// Adds a field with text. Bytes that are not UTF-8 become hexadecimal, and the name ends with
/// `_hex`.
fn with(mut object: Value, name: &str, bytes: Option<&[u8]>) -> Value {
    match bytes.map(std::str::from_utf8).transpose() {
        Ok(text) => object[name] = json!(text),
        Err(_) => object[format!("{name}_hex")] = json!(HEXLOWER.encode(bytes.unwrap_or_default())),
    }
    object
}
