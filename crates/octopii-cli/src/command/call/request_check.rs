//! Checks a JSON request against the type that the peer reports for a method, and describes any mismatch.
//!
//! The reported types are untrusted: they may be recursive or refer to missing types. The check accepts
//! everything that it cannot decide, and leaves it to the peer.

use octopii::rpc::{FieldInfo, MethodInfo, TypeInfo, VariantContent};
use serde_json::{Map, Value};

use crate::exit::Failure;

/// Maximum length of a method description in an error, in characters.
const MAX_DESCRIPTION: usize = 2000;
/// Maximum length of a name or value in an error, in characters.
const MAX_SHOWN: usize = 60;
/// Maximum number of fields or variants to check. Larger types are accepted unchecked.
const MAX_PARTS: usize = 1024;
/// Maximum nesting depth of types.
const MAX_DEPTH: usize = 256;

/// Checks a request and returns it in the form to send: named arguments become an array.
pub(super) fn check(method: &MethodInfo, request: Value) -> Result<Value, Failure> {
    let request = order_arguments(method, request).map_err(|problem| mismatch(method, &problem))?;
    let checker = TypeChecker { types: &method.types };
    match method.request.map(|number| checker.check(number, &request, &mut Vec::new(), 0)) {
        Some(Err(problem)) => Err(mismatch(method, &problem)),
        Some(Ok(())) | None => Ok(request),
    }
}

fn mismatch(method: &MethodInfo, problem: &str) -> Failure {
    Failure::failed(format!("the request is invalid: {problem}; {}", describe_request(method)))
}

/// Describes the request type of a method in one line.
pub(super) fn describe_request(method: &MethodInfo) -> String {
    let mut description = format!("the method is {}", method.json_signature());
    for (at, line) in method.json_types().iter().enumerate() {
        description.push_str(if at == 0 { " where " } else { ", " });
        description.push_str(line);
    }
    short(&description, MAX_DESCRIPTION)
}

/// Puts named arguments in order. Names are possible only if there are several arguments.
fn order_arguments(method: &MethodInfo, typed: Value) -> Result<Value, String> {
    let names = &method.arguments;
    let count = match method.request.and_then(|number| method.types.get(number as usize)) {
        Some(TypeInfo::Tuple(elements)) if names.len() > 1 && elements.len() == names.len() => names.len(),
        _ => return Ok(typed),
    };
    match typed {
        Value::Object(mut given) => {
            let mut placed = Vec::with_capacity(count);
            for name in names {
                let value = given
                    .remove(name)
                    .ok_or_else(|| format!("the argument {} is missing", quoted_name(name)))?;
                placed.push(value);
            }
            match given.keys().next() {
                Some(other) => Err(format!("there is no argument {}", quoted_name(other))),
                None => Ok(Value::Array(placed)),
            }
        }
        Value::Array(given) if given.len() < count => {
            Err(format!("the argument {} is missing", quoted_name(&names[given.len()])))
        }
        Value::Array(given) if given.len() > count => {
            Err(format!("there are {} arguments instead of {count}", given.len()))
        }
        Value::Array(given) => Ok(Value::Array(given)),
        other => Err(format!("{} is not an array or object of {count} arguments", brief(&other))),
    }
}

struct TypeChecker<'a> {
    types: &'a [TypeInfo],
}

/// Step of the path from the request to a value inside it.
enum PathStep<'a> {
    Field(&'a str),
    Element(usize),
}

impl TypeChecker<'_> {
    fn check<'v>(
        &self,
        number: u32,
        value: &'v Value,
        at: &mut Vec<PathStep<'v>>,
        depth: usize,
    ) -> Result<(), String> {
        let Some(info) = self.types.get(number as usize).filter(|_| depth < MAX_DEPTH) else { return Ok(()) };
        let depth = depth + 1;
        let wrong =
            |wanted: &str| Err(format!("{} is {} instead of {wanted}", format_path(at), brief(value)));
        let fits = |fits: bool, wanted: &str| if fits { Ok(()) } else { wrong(wanted) };
        let signed = |bits: u32| value.as_i64().is_some_and(|n| bits == 64 || n >> (bits - 1) == n >> 63);
        let unsigned = |bits: u32| value.as_u64().is_some_and(|n| bits == 64 || n >> bits == 0);
        match (info, value) {
            (TypeInfo::Unit, _) => fits(value.is_null(), "null"),
            (TypeInfo::Bool, _) => fits(value.is_boolean(), "true or false"),
            (TypeInfo::I8, _) => fits(signed(8), "an i8"),
            (TypeInfo::I16, _) => fits(signed(16), "an i16"),
            (TypeInfo::I32, _) => fits(signed(32), "an i32"),
            (TypeInfo::I64, _) => fits(signed(64), "an i64"),
            (TypeInfo::U8, _) => fits(unsigned(8), "a u8"),
            (TypeInfo::U16, _) => fits(unsigned(16), "a u16"),
            (TypeInfo::U32, _) => fits(unsigned(32), "a u32"),
            (TypeInfo::U64, _) => fits(unsigned(64), "a u64"),
            (TypeInfo::I128 | TypeInfo::U128 | TypeInfo::F32 | TypeInfo::F64, _) => {
                fits(value.is_number(), "a number")
            }
            (TypeInfo::Char, _) => {
                let one = value.as_str().is_some_and(|text| text.chars().count() == 1);
                fits(one, "a string of one character")
            }
            (TypeInfo::Text(_), _) => fits(value.is_string(), "a string"),
            (TypeInfo::Bytes, _) => fits(value.is_string() || value.is_array(), "an array of numbers"),
            (TypeInfo::Optional(_), Value::Null) => Ok(()),
            (TypeInfo::Optional(inner), _) | (TypeInfo::Newtype { inner, .. }, _) => {
                self.check(*inner, value, at, depth)
            }
            (TypeInfo::Sequence(inner), Value::Array(values)) => {
                self.elements(values.iter().map(|value| (*inner, value)), at, depth)
            }
            (TypeInfo::Sequence(_), _) => wrong("an array"),
            (TypeInfo::Tuple(elements), Value::Array(values)) => {
                if values.len() > elements.len() {
                    return wrong(&format!("an array of {} values", elements.len()));
                }
                self.elements(elements.iter().copied().zip(values), at, depth)
            }
            (TypeInfo::Tuple(elements), _) => wrong(&format!("an array of {} values", elements.len())),
            (TypeInfo::Map { value: inner, .. }, Value::Object(entries)) => {
                for (key, value) in entries {
                    at.push(PathStep::Field(key));
                    self.check(*inner, value, at, depth)?;
                    at.pop();
                }
                Ok(())
            }
            (TypeInfo::Map { .. }, _) => wrong("an object"),
            (TypeInfo::Struct { fields, .. }, Value::Object(given)) => self.fields(fields, given, at, depth),
            // Serde also accepts the fields of a struct as an array.
            (TypeInfo::Struct { .. }, Value::Array(_)) => Ok(()),
            (TypeInfo::Struct { .. }, _) => wrong("an object"),
            (TypeInfo::Enum { variants, open, .. }, _) => {
                let (name, content) = match value {
                    Value::String(name) => (name, &Value::Null),
                    Value::Object(given) if given.len() == 1 => match given.iter().next() {
                        Some(only) => only,
                        None => return Ok(()),
                    },
                    _ => return wrong("a variant's name, or an object with one as its key"),
                };
                if variants.len() > MAX_PARTS {
                    return Ok(());
                }
                let Some(variant) = variants.iter().find(|variant| variant.name == *name) else {
                    if *open {
                        return Ok(());
                    }
                    return Err(format!("{} has no variant {}", format_path(at), quoted_name(name)));
                };
                at.push(PathStep::Field(name));
                match (&variant.content, content) {
                    (VariantContent::Unit, Value::Null) | (VariantContent::Opaque, _) => {}
                    (VariantContent::Unit, other) => {
                        return Err(format!("{} takes no value, but has {}", format_path(at), brief(other)));
                    }
                    (VariantContent::Newtype(inner), _) => self.check(*inner, content, at, depth)?,
                    (VariantContent::Tuple(elements), Value::Array(values)) => {
                        self.elements(elements.iter().copied().zip(values), at, depth)?;
                    }
                    (VariantContent::Struct(fields), Value::Object(given)) => {
                        self.fields(fields, given, at, depth)?;
                    }
                    (VariantContent::Struct(_), Value::Array(_)) => {}
                    (VariantContent::Tuple(_), other) => {
                        return Err(format!("{} is {} instead of an array", format_path(at), brief(other)));
                    }
                    (VariantContent::Struct(_), other) => {
                        return Err(format!("{} is {} instead of an object", format_path(at), brief(other)));
                    }
                    // Later releases may report other kinds of content.
                    _ => {}
                }
                at.pop();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn elements<'v>(
        &self,
        elements: impl Iterator<Item = (u32, &'v Value)>,
        at: &mut Vec<PathStep<'v>>,
        depth: usize,
    ) -> Result<(), String> {
        for (place, (number, value)) in elements.enumerate() {
            at.push(PathStep::Element(place));
            self.check(number, value, at, depth)?;
            at.pop();
        }
        Ok(())
    }

    fn fields<'v>(
        &self,
        fields: &[FieldInfo],
        given: &'v Map<String, Value>,
        at: &mut Vec<PathStep<'v>>,
        depth: usize,
    ) -> Result<(), String> {
        if fields.len() > MAX_PARTS {
            return Ok(());
        }
        let is = |field: &FieldInfo, name: &String| field.name == *name || field.aliases.contains(name);
        // Report unknown fields first: a misspelled name is both unknown and missing, and the unknown name is
        // more helpful.
        for (name, value) in given {
            let Some(field) = fields.iter().find(|field| is(field, name)) else {
                return Err(format!("{} has no field {}", format_path(at), quoted_name(name)));
            };
            at.push(PathStep::Field(name));
            self.check(field.type_index, value, at, depth)?;
            at.pop();
        }
        let missing =
            |field: &&FieldInfo| field.required == Some(true) && !given.keys().any(|name| is(field, name));
        match fields.iter().find(missing) {
            Some(field) => Err(format!("{} lacks the field {}", format_path(at), quoted_name(&field.name))),
            None => Ok(()),
        }
    }
}

/// Formats the path of a value in the request.
fn format_path(at: &[PathStep<'_>]) -> String {
    let mut place = String::new();
    for part in at {
        match part {
            PathStep::Field(name) => {
                place.push_str(if place.is_empty() { "" } else { "." });
                place.push_str(&short(name, MAX_SHOWN));
            }
            PathStep::Element(number) => place.push_str(&format!("[{number}]")),
        }
    }
    if place.is_empty() { "the request".to_owned() } else { short(&place, 4 * MAX_SHOWN) }
}

fn brief(value: &Value) -> String {
    short(&value.to_string(), MAX_SHOWN)
}

fn quoted_name(name: &str) -> String {
    format!("\"{}\"", short(name, MAX_SHOWN))
}

fn short(text: &str, most: usize) -> String {
    let mut short: String = text.chars().take(most).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use octopii::rpc::VariantInfo;
    use serde_json::json;

    use super::*;

    fn field(name: &str, type_index: u32, required: Option<bool>) -> FieldInfo {
        let aliases = vec![format!("{name}_too")];
        FieldInfo { name: name.to_owned(), aliases, type_index, required }
    }

    fn variant(name: &str, content: VariantContent) -> VariantInfo {
        VariantInfo { name: name.to_owned(), content }
    }

    fn method(arguments: &[&str], types: Vec<TypeInfo>) -> MethodInfo {
        MethodInfo {
            name: "kv.put".to_owned(),
            streams_requests: false,
            streams_responses: false,
            signature: String::new(),
            doc: String::new(),
            idempotent: false,
            json: true,
            arguments: arguments.iter().map(|name| (*name).to_owned()).collect(),
            types,
            request: Some(0),
            response: None,
        }
    }

    fn put() -> MethodInfo {
        let fields = vec![
            field("key", 1, Some(true)),
            field("ttl", 2, Some(false)),
            field("tags", 3, Some(false)),
            field("mode", 4, None),
        ];
        let variants = vec![
            variant("Plain", VariantContent::Unit),
            variant("Deep", VariantContent::Newtype(0)),
            variant("Pair", VariantContent::Tuple(vec![5, 1])),
            variant("Parts", VariantContent::Struct(vec![field("n", 5, Some(true))])),
        ];
        method(
            &[],
            vec![
                TypeInfo::Struct { name: "Put".to_owned(), fields },
                TypeInfo::Text(String::new()),
                TypeInfo::Optional(5),
                TypeInfo::Sequence(6),
                TypeInfo::Enum { name: "Mode".to_owned(), variants, open: false },
                TypeInfo::U8,
                TypeInfo::I16,
            ],
        )
    }

    #[test]
    fn mismatches_are_described() {
        let put = put();
        for (typed, problem) in [
            (json!({ "kye": "x" }), r#"the request has no field "kye""#),
            (json!({}), r#"the request lacks the field "key""#),
            (json!("x"), r#"the request is "x" instead of an object"#),
            (json!({ "key": 7 }), "key is 7 instead of a string"),
            (json!({ "key": "x", "ttl": 256 }), "ttl is 256 instead of a u8"),
            (json!({ "key": "x", "ttl": -1 }), "ttl is -1 instead of a u8"),
            (json!({ "key": "x", "tags": [1, -32769] }), "tags[1] is -32769 instead of an i16"),
            (json!({ "key": "x", "tags": [1.5] }), "tags[0] is 1.5 instead of an i16"),
            (json!({ "key": "x", "mode": "Plane" }), r#"mode has no variant "Plane""#),
            (json!({ "key": "x", "mode": { "Plain": 1 } }), "mode.Plain takes no value, but has 1"),
            (json!({ "key": "x", "mode": { "Deep": {} } }), r#"mode.Deep lacks the field "key""#),
            (json!({ "key": "x", "mode": { "Pair": ["x", "x"] } }), r#"mode.Pair[0] is "x" instead of a u8"#),
            (json!({ "key": "x", "mode": { "Parts": {} } }), r#"mode.Parts lacks the field "n""#),
        ] {
            let failure = check(&put, typed.clone()).unwrap_err().to_string();
            assert!(failure.contains(problem), "{typed}: {failure}");
            assert!(failure.contains("kv.put(Put) -> "), "{failure}");
            assert!(failure.contains("Put = {key: string, ttl?: u8, tags?: i16[], mode: Mode}"), "{failure}");
        }
    }

    #[test]
    fn undecidable_requests_are_accepted() {
        let put = put();
        for typed in [
            json!({ "key": "x" }),
            json!({ "key_too": "x", "ttl": null, "tags": [-32768, 32767], "mode": "Plain" }),
            json!({ "key": "x", "ttl": 255, "mode": { "Plain": null } }),
            json!({ "key": "x", "mode": { "Deep": { "key": "y" } } }),
            json!(["x", 1, [], "Plain"]),
        ] {
            assert_eq!(check(&put, typed.clone()).unwrap(), typed);
        }
        let open = TypeInfo::Enum { name: "Open".to_owned(), variants: Vec::new(), open: true };
        assert_eq!(check(&method(&[], vec![open]), json!("Other")).unwrap(), json!("Other"));
        // Unknown, recursive and missing types.
        for types in [
            vec![],
            vec![TypeInfo::Opaque(String::new())],
            vec![TypeInfo::Optional(0)],
            vec![TypeInfo::Optional(9)],
            vec![TypeInfo::Newtype { name: String::new(), inner: 0 }],
        ] {
            assert_eq!(check(&method(&["a", "b"], types), json!(7)).unwrap(), json!(7));
        }
    }

    #[test]
    fn arguments_are_accepted_in_order_or_by_name() {
        let add = method(&["a", "b"], vec![TypeInfo::Tuple(vec![1, 2]), TypeInfo::U8, TypeInfo::Bool]);
        for typed in [json!([1, true]), json!({ "b": true, "a": 1 })] {
            assert_eq!(check(&add, typed).unwrap(), json!([1, true]));
        }
        for (typed, problem) in [
            (json!([1]), r#"the argument "b" is missing"#),
            (json!({ "b": true }), r#"the argument "a" is missing"#),
            (json!({ "b": true, "a": 1, "c": 1 }), r#"there is no argument "c""#),
            (json!([1, true, 3]), "3 arguments instead of 2"),
            (json!(null), "null is not an array or object of 2 arguments"),
            (json!([1, 2]), "[1] is 2 instead of true or false"),
        ] {
            let failure = check(&add, typed).unwrap_err().to_string();
            assert!(failure.contains(problem), "{failure}");
        }
    }
}
