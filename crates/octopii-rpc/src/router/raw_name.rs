//! The two names of a method that is called like a keyword.
//!
//! `service!` registers `files.r#move`, which released callers and middleware know. People type
//! `files.move`.

pub(super) fn add(plain: &str) -> Option<String> {
    let (service, method) = plain.rsplit_once('.')?;
    Some(format!("{service}.r#{method}"))
}

pub(super) fn strip(raw: &str) -> Option<String> {
    let (service, method) = raw.rsplit_once(".r#")?;
    Some(format!("{service}.{method}"))
}
