//! Adds and removes trailing arguments that are `None`, for another version of a method.
//!
//! A request is a unit without arguments, the argument itself if there is one, and otherwise a
//! list.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use super::limits::ValueLimits;
use super::self_describing::{length_of_values, token};
use super::{CodecError, cannot_decode};

/// Takes a self-describing request with `own` arguments, and returns it with `wanted` ones. The
/// inner error is the position of a removed argument that has a value.
pub(crate) fn resize(
    request: &[u8],
    own: usize,
    wanted: usize,
) -> Result<Result<Vec<u8>, usize>, CodecError> {
    let values = match (own, request) {
        (0, _) => &[],
        (1, only) => only,
        (_, [token::LIST, values @ .., token::END]) => values,
        _ => return Err(cannot_decode("the arguments are not a list")),
    };
    let length = ValueLimits::STORED.run(|level| length_of_values(values, own.min(wanted), level));
    let (kept, removed) = values.split_at(length.map_err(cannot_decode)?.map_err(cannot_decode)?);
    if let Some(position) = removed.iter().position(|byte| *byte != token::NONE) {
        return Ok(Err(wanted + position));
    }

    let added = &vec![token::NONE; wanted.saturating_sub(own)];
    Ok(Ok(match wanted {
        0 => vec![token::UNIT],
        1 => [kept, added].concat(),
        _ => [&[token::LIST], kept, added, &[token::END]].concat(),
    }))
}

/// Returns the request with the arguments `names` that the caller of another version has meant.
///
/// JSON does not say how many arguments it has. An array therefore never stands for the first one,
/// nor does an object with the name of any: a mistake in them would pass for an older caller.
pub(crate) fn adapt_json(request: &[u8], names: &[&str]) -> Option<Vec<u8>> {
    let request = request.trim_ascii();
    if let [b'[', values @ .., b']'] = request {
        let count = serde_json::from_slice::<Vec<IgnoredAny>>(request).ok()?.len();
        return resize_json(values, count, names.len()).filter(|_| count > 1);
    }

    serde_json::from_slice::<IgnoredAny>(request).ok()?;
    let keys: BTreeMap<String, IgnoredAny> = serde_json::from_slice(request).unwrap_or_default();
    let names_arguments = names.iter().any(|name| keys.contains_key(*name));
    resize_json(request, 1, names.len()).filter(|_| !names_arguments)
}

fn resize_json(mut values: &[u8], own: usize, wanted: usize) -> Option<Vec<u8>> {
    for _ in wanted..own {
        values = values.trim_ascii_end().strip_suffix(b"null")?.trim_ascii_end();
        values = values.strip_suffix(b",").unwrap_or(values);
    }

    let added = &b",null".repeat(wanted.saturating_sub(own));
    Some(match wanted {
        0 => b"null".to_vec(),
        1 => values.to_vec(),
        _ => [b"[", values, added, b"]"].concat(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_gains_and_loses_only_nulls_at_its_end() {
        for (request, wanted, expected) in [
            ("7", 3, Some("[7,null,null]")),
            ("null", 2, Some("[null,null]")),
            (r#"{"z":1}"#, 2, Some(r#"[{"z":1},null]"#)),
            ("[1, 2]", 3, Some("[1, 2,null]")),
            (r#" ["a" , null,null ] "#, 1, Some(r#""a" "#)),
            ("[null,null]", 0, Some("null")),
            ("[7,10]", 2, Some("[7,10]")),
            ("[7]", 2, None),
            (r#"{"a":{},"b":5}"#, 2, None),
            ("[1,null,5]", 2, None),
            (r#"[1,"null"]"#, 1, None),
            ("[1,[null]]", 1, None),
            ("1,2", 3, None),
        ] {
            let adapted = adapt_json(request.as_bytes(), &["a", "b", "c"][..wanted]);
            assert_eq!(adapted.as_deref(), expected.map(str::as_bytes), "{request}");
        }
    }
}
