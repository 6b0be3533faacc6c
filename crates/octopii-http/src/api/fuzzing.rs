//! Entry point for fuzzing the parsers of requests. Not a part of the API.

use axum::http::Uri;
use bytes::Bytes;

use super::json::{Data, parse};
use super::response::encode;
use super::{calls, files, transaction, url};

/// Valid inputs of each parser.
pub const SEEDS: [&str; 5] = [
    "/v1/kv/a%2F%FF?prefix=a+b&limit=5",
    "bytes=5-100",
    r#"{"when": [{"key": "a", "revision": "7"}], "then": [{"put": {"key": "a", "value": "2", "lease": "5"}}]}"#,
    r#"{"base64": "/wA="}"#,
    "[1, {}]\n\"two\"\n3",
];

/// Parses the bytes as each part of a request. Returns whether one was valid.
///
/// # Panics
///
/// If a result exceeds its limits, or if bytes do not survive JSON.
pub fn parse_request(bytes: &[u8]) -> bool {
    let is_url = Uri::try_from(bytes).is_ok_and(|uri| {
        assert!(url::tail(&uri).len() <= bytes.len());
        url::query(&uri, ["prefix", "limit"]).is_ok_and(|[_, limit]| limit.number().is_ok())
    });
    let range = str::from_utf8(bytes).ok().and_then(|range| files::parse_range(range, 50));
    assert!(range.as_ref().is_none_or(|range| range.end <= 50));
    assert!(parse::<Data>(&encode(&Data(bytes.to_vec()))).is_ok_and(|data| data.0 == bytes));
    let is_body = [
        parse::<transaction::Steps>(bytes).is_ok(),
        parse::<Data>(bytes).is_ok(),
        calls::split(&Bytes::copy_from_slice(bytes)).is_ok(),
    ];
    is_url || range.is_some() || is_body.contains(&true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_requests_cause_no_panic() {
        for seed in SEEDS.map(str::as_bytes) {
            assert!(parse_request(seed));
            for at in 0..seed.len() {
                for byte in *b"\0\xff%-\"9" {
                    parse_request(&[&seed[..at], &[byte], &seed[at + 1..]].concat());
                }
                parse_request(&seed[..at]);
            }
        }
    }
}
