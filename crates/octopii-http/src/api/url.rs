//! Parts of a URL as bytes. The extractors of axum and `form_urlencoded` yield only UTF-8.

use axum::http::Uri;
use percent_encoding::percent_decode_str;

use super::json::parse_number;
use crate::error::ApiError;

/// Returns the path behind `/v1/ROUTE/`.
pub(super) fn tail(uri: &Uri) -> Vec<u8> {
    percent_decode_str(uri.path().splitn(4, '/').nth(3).unwrap_or_default()).collect()
}

/// Like [`tail`], for a name that must be UTF-8.
pub(super) fn text_tail(uri: &Uri) -> Result<String, ApiError> {
    String::from_utf8(tail(uri))
        .map_err(|_| ApiError::invalid("the name in the URL path must be valid UTF-8"))
}

/// A parameter of the query.
pub(super) struct QueryParameter {
    name: &'static str,
    pub(super) bytes: Option<Vec<u8>>,
}

/// Returns the parameters with these names. Any other one is an error, so that a misspelled
/// condition does not go unnoticed.
pub(super) fn query<const N: usize>(
    uri: &Uri,
    names: [&'static str; N],
) -> Result<[QueryParameter; N], ApiError> {
    let mut parameters = names.map(|name| QueryParameter { name, bytes: None });
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        match parameters.iter_mut().find(|parameter| parameter.name == name) {
            Some(QueryParameter { bytes: bytes @ None, .. }) => {
                *bytes = Some(percent_decode_str(&value.replace('+', " ")).collect());
            }
            Some(_) => {
                return Err(ApiError::invalid(format!(
                    "the query string contains the parameter {name} twice"
                )));
            }
            // The message quotes nothing, because the query can contain a token by mistake.
            None => {
                return Err(ApiError::invalid(format!(
                    "the query string contains an unknown parameter; this route accepts {names:?}"
                )));
            }
        }
    }
    Ok(parameters)
}

impl QueryParameter {
    pub(super) fn number(&self) -> Result<Option<u64>, ApiError> {
        let invalid =
            || ApiError::invalid(format!("{} must be a whole number below 2^64", self.name));
        self.bytes.as_deref().map(|digits| parse_number(digits).ok_or_else(invalid)).transpose()
    }

    pub(super) fn flag(&self) -> Result<bool, ApiError> {
        match self.bytes.as_deref() {
            None | Some(b"false") => Ok(false),
            Some(b"" | b"true") => Ok(true),
            Some(_) => Err(ApiError::invalid(format!("{} must be true or false", self.name))),
        }
    }
}
