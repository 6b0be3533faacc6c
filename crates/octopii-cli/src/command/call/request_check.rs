//! Checks a JSON request against the type that the peer reports for a method, and describes any
//! mismatch.
//!
//! The reported types are untrusted: they may be recursive or refer to missing types. The check
//! accepts everything that it cannot decide, and leaves it to the peer.

use octopii::rpc::{FieldInfo, MethodInfo, TypeInfo, VariantContent, VariantInfo};
use serde_json::Value;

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
    // A script that is older than the optional arguments passes the first one alone.
    let names_arguments = method.arguments.iter().any(|name| request.get(name).is_some());
    let may_be_first = method.arguments.len() > 1 && !request.is_array() && !names_arguments;
    match check_arguments(method, request.clone()) {
        Err(failure) if may_be_first => {
            check_arguments(method, Value::Array(vec![request])).or(Err(failure))
        }
        checked => checked,
    }
}

fn check_arguments(method: &MethodInfo, request: Value) -> Result<Value, Failure> {
    let request = order_arguments(method, request).map_err(|problem| mismatch(method, &problem))?;
    let checker = TypeChecker { types: &method.types };
    match method.request.map(|number| checker.check(number, &request, 0)) {
        Some(Err(TypeMismatch { path, what })) => {
            let path = short(path.strip_prefix('.').unwrap_or(&path), 4 * MAX_SHOWN);
            Err(mismatch(
                method,
                &format!("{} {what}", if path.is_empty() { "the request" } else { &path }),
            ))
        }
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

/// Puts named arguments in order, and adds the optional ones that are left out. Names are possible
/// only if there are several arguments.
fn order_arguments(method: &MethodInfo, typed: Value) -> Result<Value, String> {
    let names = &method.arguments;
    let type_of = |number: u32| method.types.get(number as usize);
    let elements = match method.request.and_then(type_of) {
        Some(TypeInfo::Tuple(elements)) if names.len() > 1 && elements.len() == names.len() => {
            elements
        }
        _ => return Ok(typed),
    };
    let count = names.len();
    let absent = |position: usize| match type_of(elements[position]) {
        Some(TypeInfo::Optional(_)) => Ok(Value::Null),
        _ => Err(format!("the argument {} is missing", quoted_name(&names[position]))),
    };

    let mut given = match typed {
        Value::Array(given) if given.len() <= count => given,
        Value::Array(given) => {
            return Err(format!("there are {} arguments instead of {count}", given.len()));
        }
        Value::Object(mut given) => {
            let placed =
                (0..count).map(|at| given.remove(&names[at]).map_or_else(|| absent(at), Ok));
            let placed = placed.collect::<Result<_, _>>()?;
            if let Some(other) = given.keys().next() {
                return Err(format!("there is no argument {}", quoted_name(other)));
            }
            placed
        }
        other => {
            return Err(format!(
                "{} is not an array or object of {count} arguments",
                brief(&other)
            ));
        }
    };
    for position in given.len()..count {
        given.push(absent(position)?);
    }
    Ok(Value::Array(given))
}

struct TypeChecker<'a> {
    types: &'a [TypeInfo],
}

/// A value that does not fit. Its path grows on the way back to the request.
struct TypeMismatch {
    path: String,
    what: String,
}

type TypeCheckResult = Result<(), TypeMismatch>;

fn problem(what: String) -> TypeCheckResult {
    Err(TypeMismatch { path: String::new(), what })
}

fn wrong(value: &Value, wanted: &str) -> TypeCheckResult {
    problem(format!("is {} instead of {wanted}", brief(value)))
}

fn in_field(name: &str, checked: TypeCheckResult) -> TypeCheckResult {
    checked.map_err(|inner| TypeMismatch {
        path: format!(".{}{}", short(name, MAX_SHOWN), inner.path),
        ..inner
    })
}

impl TypeChecker<'_> {
    fn check(&self, number: u32, value: &Value, depth: usize) -> TypeCheckResult {
        if depth >= MAX_DEPTH {
            return Ok(());
        }
        let Some(info) = self.types.get(number as usize) else {
            return Ok(());
        };
        let depth = depth + 1;
        let signed =
            |bits: u32| value.as_i64().is_some_and(|n| bits == 64 || n >> (bits - 1) == n >> 63);
        let unsigned = |bits: u32| value.as_u64().is_some_and(|n| bits == 64 || n >> bits == 0);
        let is_char = || value.as_str().is_some_and(|text| text.chars().count() == 1);
        let (fits, wanted) = match (info, value) {
            (TypeInfo::Unit, _) => (value.is_null(), "null"),
            (TypeInfo::Bool, _) => (value.is_boolean(), "true or false"),
            (TypeInfo::I8, _) => (signed(8), "an i8"),
            (TypeInfo::I16, _) => (signed(16), "an i16"),
            (TypeInfo::I32, _) => (signed(32), "an i32"),
            (TypeInfo::I64, _) => (signed(64), "an i64"),
            (TypeInfo::U8, _) => (unsigned(8), "a u8"),
            (TypeInfo::U16, _) => (unsigned(16), "a u16"),
            (TypeInfo::U32, _) => (unsigned(32), "a u32"),
            (TypeInfo::U64, _) => (unsigned(64), "a u64"),
            (TypeInfo::I128 | TypeInfo::U128 | TypeInfo::F32 | TypeInfo::F64, _) => {
                (value.is_number(), "a number")
            }
            (TypeInfo::Char, _) => (is_char(), "a string of one character"),
            (TypeInfo::Text(_), _) => (value.is_string(), "a string"),
            (TypeInfo::Bytes, _) => (value.is_string() || value.is_array(), "an array of numbers"),
            (TypeInfo::Optional(_), Value::Null) => return Ok(()),
            (TypeInfo::Optional(inner) | TypeInfo::Newtype { inner, .. }, _) => {
                return self.check(*inner, value, depth);
            }
            (TypeInfo::Sequence(inner), _) => {
                return self.elements(std::iter::repeat(inner), value, depth);
            }
            (TypeInfo::Tuple(elements), Value::Array(values)) if values.len() <= elements.len() => {
                return self.elements(elements.iter(), value, depth);
            }
            (TypeInfo::Tuple(elements), _) => {
                return wrong(value, &format!("an array of {} values", elements.len()));
            }
            (TypeInfo::Map { value: inner, .. }, Value::Object(entries)) => {
                return entries
                    .iter()
                    .try_for_each(|(key, value)| in_field(key, self.check(*inner, value, depth)));
            }
            (TypeInfo::Map { .. }, _) => (false, "an object"),
            (TypeInfo::Struct { fields, .. }, _) => return self.fields(fields, value, depth),
            (TypeInfo::Enum { variants, open, .. }, _) => {
                return self.variant(variants, *open, value, depth);
            }
            _ => return Ok(()),
        };
        if fits { Ok(()) } else { wrong(value, wanted) }
    }

    fn variant(
        &self,
        variants: &[VariantInfo],
        open: bool,
        value: &Value,
        depth: usize,
    ) -> TypeCheckResult {
        let only = value
            .as_object()
            .filter(|given| given.len() == 1)
            .and_then(|given| given.iter().next());
        let (name, content) = match (value, only) {
            (Value::String(name), _) => (name, &Value::Null),
            (_, Some(only)) => only,
            _ => return wrong(value, "a variant's name, or an object with that name as its key"),
        };
        if variants.len() > MAX_PARTS {
            return Ok(());
        }
        let checked = match variants
            .iter()
            .find(|variant| variant.name == *name)
            .map(|variant| &variant.content)
        {
            None if !open => return problem(format!("has no variant {}", quoted_name(name))),
            Some(VariantContent::Unit) if !content.is_null() => {
                problem(format!("takes no value, but has {}", brief(content)))
            }
            Some(VariantContent::Newtype(inner)) => self.check(*inner, content, depth),
            Some(VariantContent::Tuple(elements)) => self.elements(elements.iter(), content, depth),
            Some(VariantContent::Struct(fields)) => self.fields(fields, content, depth),
            // Later releases may report other kinds of content.
            _ => Ok(()),
        };
        in_field(name, checked)
    }

    fn elements<'a>(
        &self,
        types: impl Iterator<Item = &'a u32>,
        value: &Value,
        depth: usize,
    ) -> TypeCheckResult {
        let Value::Array(values) = value else { return wrong(value, "an array") };
        types.zip(values).enumerate().try_for_each(|(place, (number, value))| {
            let checked = self.check(*number, value, depth);
            checked
                .map_err(|inner| TypeMismatch { path: format!("[{place}]{}", inner.path), ..inner })
        })
    }

    fn fields(&self, fields: &[FieldInfo], value: &Value, depth: usize) -> TypeCheckResult {
        let given = match value {
            Value::Object(given) if fields.len() <= MAX_PARTS => given,
            // Serde also accepts the fields of a struct as an array.
            Value::Object(_) | Value::Array(_) => return Ok(()),
            _ => return wrong(value, "an object"),
        };
        let is =
            |field: &FieldInfo, name: &String| field.name == *name || field.aliases.contains(name);
        // Report unknown fields first: a misspelled name is both unknown and missing, and the
        // unknown name is more helpful.
        for (name, value) in given {
            let Some(field) = fields.iter().find(|field| is(field, name)) else {
                return problem(format!("has no field {}", quoted_name(name)));
            };
            in_field(name, self.check(field.type_index, value, depth))?;
        }
        let missing = |field: &&FieldInfo| {
            field.required == Some(true) && !given.keys().any(|name| is(field, name))
        };
        fields.iter().find(missing).map_or(Ok(()), |field| {
            problem(format!("is missing the field {}", quoted_name(&field.name)))
        })
    }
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
            (json!({}), r#"the request is missing the field "key""#),
            (json!("x"), r#"the request is "x" instead of an object"#),
            (json!({ "key": 7 }), "key is 7 instead of a string"),
            (json!({ "key": "x", "ttl": 256 }), "ttl is 256 instead of a u8"),
            (json!({ "key": "x", "ttl": -1 }), "ttl is -1 instead of a u8"),
            (json!({ "key": "x", "tags": [1, -32769] }), "tags[1] is -32769 instead of an i16"),
            (json!({ "key": "x", "tags": [1.5] }), "tags[0] is 1.5 instead of an i16"),
            (json!({ "key": "x", "mode": "Plane" }), r#"mode has no variant "Plane""#),
            (json!({ "key": "x", "mode": { "Plain": 1 } }), "mode.Plain takes no value, but has 1"),
            (
                json!({ "key": "x", "mode": { "Deep": {} } }),
                r#"mode.Deep is missing the field "key""#,
            ),
            (
                json!({ "key": "x", "mode": { "Pair": ["x", "x"] } }),
                r#"mode.Pair[0] is "x" instead of a u8"#,
            ),
            (
                json!({ "key": "x", "mode": { "Parts": {} } }),
                r#"mode.Parts is missing the field "n""#,
            ),
        ] {
            let failure = check(&put, typed.clone()).unwrap_err().to_string();
            assert!(failure.contains(problem), "{typed}: {failure}");
            assert!(failure.contains("kv.put(Put) -> "), "{failure}");
            assert!(
                failure.contains("Put = {key: string, ttl?: u8, tags?: i16[], mode: Mode}"),
                "{failure}"
            );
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
    fn optional_arguments_can_be_left_out() {
        let types = vec![TypeInfo::Tuple(vec![1, 2]), TypeInfo::U8, TypeInfo::Optional(1)];
        let add = method(&["a", "b"], types);
        for typed in [json!(1), json!([1]), json!({ "a": 1 })] {
            assert_eq!(check(&add, typed).unwrap(), json!([1, null]));
        }
        check(&add, json!({ "b": 1 })).unwrap_err();
    }

    #[test]
    fn arguments_are_accepted_in_order_or_by_name() {
        let add =
            method(&["a", "b"], vec![TypeInfo::Tuple(vec![1, 2]), TypeInfo::U8, TypeInfo::Bool]);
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
