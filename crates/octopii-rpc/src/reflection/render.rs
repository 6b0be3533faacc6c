//! Text form of methods and their types, for users who call them with JSON.

use std::collections::BTreeMap;

use super::explore::MAX_PARTS;
use super::{FieldInfo, MethodInfo, TypeInfo, VariantContent};

/// Maximum length of the text for one method, in bytes. A description from a peer can be endless,
/// because its types can refer to each other.
const MAX_TEXT: usize = 64 << 10;
/// Maximum length of a name in the text, in characters.
const MAX_NAME: usize = 80;
/// Maximum length of a Rust signature in the text, in characters.
const MAX_SIGNATURE: usize = 1000;
/// Maximum nesting depth of types without names.
const MAX_DEPTH: usize = 24;

impl MethodInfo {
    /// Returns the signature of the method in terms of JSON:
    /// `kv.put(key: string, ttl_ms: u64 | null) -> Reply`. [`json_types`](Self::json_types) returns
    /// the definitions of the named types.
    ///
    /// The result is a single line of limited length without control characters, even if the
    /// description comes from a hostile peer.
    #[doc(hidden)]
    pub fn json_signature(&self) -> String {
        TypeRenderer::new(self).signature()
    }

    /// Returns the definitions of the types named in [`json_signature`](Self::json_signature), one
    /// per line: `Reply = {index: u64, node?: string}`. A question mark follows the name of an
    /// optional field.
    ///
    /// The lines have limited lengths and no control characters, as in the signature.
    #[doc(hidden)]
    pub fn json_types(&self) -> Vec<String> {
        let mut renderer = TypeRenderer::new(self);
        renderer.signature();
        renderer.definitions()
    }
}

struct TypeRenderer<'a> {
    method: &'a MethodInfo,
    out: String,
    /// Number of bytes written so far, including those that were already returned.
    written: usize,
    /// Named types in the order in which they occur, and their names in the text.
    named: Vec<u32>,
    labels: BTreeMap<u32, String>,
    /// Number of types with the same name.
    given: BTreeMap<String, usize>,
}

impl<'a> TypeRenderer<'a> {
    fn new(method: &'a MethodInfo) -> Self {
        Self {
            method,
            out: String::new(),
            written: 0,
            named: Vec::new(),
            labels: BTreeMap::new(),
            given: BTreeMap::new(),
        }
    }

    fn signature(&mut self) -> String {
        let method = self.method;
        self.name(&method.name);
        let Some(request) = method.request else {
            self.put(&shown(&method.signature, MAX_SIGNATURE));
            return std::mem::take(&mut self.out);
        };
        self.put("(");
        match (method.arguments.as_slice(), self.get(request)) {
            ([], Some(TypeInfo::Unit)) => {}
            ([name], _) => self.argument(name, method.streams_requests, request),
            (names @ [_, _, ..], Some(TypeInfo::Tuple(elements)))
                if names.len() == elements.len() =>
            {
                for (at, (name, element)) in names.iter().zip(elements).enumerate() {
                    self.put(if at == 0 { "" } else { ", " });
                    self.argument(name, false, *element);
                }
            }
            _ => self.streamed(method.streams_requests, request),
        }
        self.put(") -> ");
        match method.response {
            Some(response) => self.streamed(method.streams_responses, response),
            None => {
                let response =
                    method.signature.rsplit_once("-> ").map_or("?", |(_, response)| response);
                self.put(&shown(response, MAX_SIGNATURE));
            }
        }
        std::mem::take(&mut self.out)
    }

    fn definitions(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        // Writing a definition can add further types.
        let mut at = 0;
        while let Some(&number) = self.named.get(at) {
            at += 1;
            self.put(&self.labels.get(&number).cloned().unwrap_or_default());
            self.put(" = ");
            match self.get(number) {
                Some(TypeInfo::Newtype { inner, .. }) => self.kind(*inner, 1),
                Some(TypeInfo::Struct { fields, .. }) => self.fields(fields, 1),
                Some(TypeInfo::Enum { variants, open, .. }) => {
                    for (at, variant) in variants.iter().take(MAX_PARTS).enumerate() {
                        self.put(if at == 0 { "" } else { " | " });
                        if variant.content == VariantContent::Unit {
                            self.quoted(&variant.name);
                            continue;
                        }
                        self.put("{");
                        self.quoted(&variant.name);
                        self.put(": ");
                        match &variant.content {
                            VariantContent::Unit => self.put("null"),
                            VariantContent::Newtype(inner) => self.kind(*inner, 1),
                            VariantContent::Tuple(elements) => self.tuple(elements, 1),
                            VariantContent::Struct(fields) => self.fields(fields, 1),
                            VariantContent::Opaque => self.put("<unknown>"),
                        }
                        self.put("}");
                    }
                    self.put(if *open { " | <any other name>" } else { "" });
                }
                _ => self.put("<unknown>"),
            }
            lines.push(std::mem::take(&mut self.out));
            if self.is_full() {
                lines.push("…".to_owned());
                break;
            }
        }
        lines
    }

    fn get(&self, number: u32) -> Option<&'a TypeInfo> {
        self.method.types.get(number as usize)
    }

    fn argument(&mut self, name: &str, stream: bool, number: u32) {
        self.name(name);
        // Arguments are positional: they can be `null`, but they cannot be omitted.
        self.put(": ");
        self.streamed(stream, number);
    }

    fn streamed(&mut self, stream: bool, number: u32) {
        self.put(if stream { "stream " } else { "" });
        self.kind(number, 0);
    }

    /// Writes a type. A named type is written as its name.
    fn kind(&mut self, number: u32, depth: usize) {
        if self.is_full() || depth > MAX_DEPTH {
            return self.put("…");
        }
        let plain = match self.get(number) {
            None => "<unknown>",
            Some(TypeInfo::Text(content)) if !content.is_empty() => {
                self.put("string<");
                self.text(content);
                ">"
            }
            Some(TypeInfo::Opaque(description)) if description.is_empty() => "<unknown>",
            Some(TypeInfo::Opaque(description)) => {
                self.put("<");
                self.text(description);
                ">"
            }
            Some(TypeInfo::Optional(inner)) => {
                self.kind(*inner, depth + 1);
                " | null"
            }
            Some(TypeInfo::Sequence(inner)) => {
                let several = matches!(self.get(*inner), Some(TypeInfo::Optional(_)));
                self.put(if several { "(" } else { "" });
                self.kind(*inner, depth + 1);
                if several { ")[]" } else { "[]" }
            }
            Some(TypeInfo::Tuple(elements)) => return self.tuple(elements, depth + 1),
            Some(TypeInfo::Map { key, value }) => {
                self.put("{[");
                self.kind(*key, depth + 1);
                self.put("]: ");
                self.kind(*value, depth + 1);
                "}"
            }
            Some(
                TypeInfo::Newtype { name, .. }
                | TypeInfo::Struct { name, .. }
                | TypeInfo::Enum { name, .. },
            ) => {
                let label = self.label(number, name);
                return self.put(&label);
            }
            Some(plain) => plain.plain_name(),
        };
        self.put(plain);
    }

    fn tuple(&mut self, elements: &[u32], depth: usize) {
        self.put("[");
        match elements {
            [first, rest @ ..]
                if (3..MAX_PARTS).contains(&rest.len())
                    && rest.iter().all(|other| other == first) =>
            {
                self.kind(*first, depth);
                self.put(&format!("; {}", elements.len()));
            }
            _ => {
                for (at, element) in elements.iter().take(MAX_PARTS).enumerate() {
                    self.put(if at == 0 { "" } else { ", " });
                    self.kind(*element, depth);
                }
                self.put(if elements.len() > MAX_PARTS { ", …" } else { "" });
            }
        }
        self.put("]");
    }

    fn fields(&mut self, fields: &[FieldInfo], depth: usize) {
        self.put("{");
        for (at, field) in fields.iter().take(MAX_PARTS).enumerate() {
            self.put(if at == 0 { "" } else { ", " });
            self.name(&field.name);
            let left_out = field.required == Some(false);
            self.put(if left_out { "?: " } else { ": " });
            match self.get(field.type_index) {
                // The question mark already implies `null`.
                Some(TypeInfo::Optional(inner)) if left_out => self.kind(*inner, depth),
                _ => self.kind(field.type_index, depth),
            }
        }
        self.put(if fields.len() > MAX_PARTS { ", …" } else { "" });
        self.put("}");
    }

    /// Returns the name of a type in the text. If several types have the same name, numbers
    /// distinguish them.
    fn label(&mut self, number: u32, name: &str) -> String {
        if let Some(label) = self.labels.get(&number) {
            return label.clone();
        }
        let mut label = shown(name, MAX_NAME);
        let given = self.given.entry(label.clone()).or_default();
        *given += 1;
        if *given > 1 {
            label = format!("{label}#{given}");
        }
        self.named.push(number);
        self.labels.insert(number, label.clone());
        label
    }

    fn is_full(&self) -> bool {
        self.written > MAX_TEXT
    }

    fn put(&mut self, text: &str) {
        self.written += text.len();
        self.out.push_str(text);
    }

    /// Writes a name, with quotes unless it is a single word.
    fn name(&mut self, name: &str) {
        let word = |c: char| c.is_alphanumeric() || "_.-".contains(c);
        if !name.is_empty() && name.chars().all(word) { self.text(name) } else { self.quoted(name) }
    }

    fn quoted(&mut self, name: &str) {
        self.put("\"");
        self.text(name);
        self.put("\"");
    }

    fn text(&mut self, text: &str) {
        self.put(&shown(text, MAX_NAME));
    }
}

/// Truncates an untrusted text to `most` characters, and escapes its control characters.
pub(super) fn shown(text: &str, most: usize) -> String {
    let mut shown = String::new();
    for c in text.chars().take(most) {
        if c.is_control() { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    if text.chars().nth(most).is_some() {
        shown.push('…');
    }
    shown
}
