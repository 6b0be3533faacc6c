//! Metadata of requests and responses.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::status::{Code, Status};

/// Maximum number of entries in the metadata of a request, or of all responses of a call.
pub const MAX_METADATA_ENTRIES: usize = 64;
/// Maximum length of all names and values in the metadata of a request, or of all responses of a
/// call, in bytes.
pub const MAX_METADATA_BYTES: usize = 8 << 10;
/// Maximum length of a name in bytes.
const MAX_KEY: usize = 64;

/// Names and values beside a request or a response, for example a tenant, a priority or a token of
/// the application.
///
/// A caller sends metadata with its [`CallOptions`](crate::CallOptions). A handler sends it with
/// [`Context::respond_with`](crate::Context::respond_with). There can be at most
/// [`MAX_METADATA_ENTRIES`] entries and [`MAX_METADATA_BYTES`] bytes. A name can occur more than
/// once.
///
/// Octopii does not forward metadata, neither to the calls that a handler makes nor from their
/// responses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metadata {
    entries: Vec<(String, Bytes)>,
    bytes: usize,
}

/// Error of adding a metadata entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetadataError {
    /// The name is empty, too long, or contains other characters.
    #[error(
        "{0:?} is not a valid metadata name: use up to 64 characters of a-z, 0-9, '-', '_' and '.'"
    )]
    Name(String),
    /// The metadata would have too many entries or bytes.
    #[error(
        "the metadata exceeds its limits ({MAX_METADATA_ENTRIES} entries, {MAX_METADATA_BYTES} bytes): put the data into the body"
    )]
    TooMuch,
}

impl From<MetadataError> for Status {
    fn from(error: MetadataError) -> Self {
        Self::new(Code::InvalidArgument, error.to_string())
    }
}

impl Metadata {
    /// Creates metadata without entries.
    pub const fn new() -> Self {
        Self { entries: Vec::new(), bytes: 0 }
    }

    /// Adds an entry. A name has 1 to 64 characters of `a` to `z`, `0` to `9`, `-`, `_` and `.`. A
    /// value can contain any bytes.
    pub fn insert(&mut self, name: &str, value: impl Into<Bytes>) -> Result<(), MetadataError> {
        let value = value.into();
        if !is_name(name.as_bytes()) {
            return Err(MetadataError::Name(name.chars().take(MAX_KEY + 1).collect()));
        }
        let bytes = self.bytes + name.len() + value.len();
        if self.entries.len() == MAX_METADATA_ENTRIES || bytes > MAX_METADATA_BYTES {
            return Err(MetadataError::TooMuch);
        }
        self.bytes = bytes;
        self.entries.push((name.to_owned(), value));
        Ok(())
    }

    /// Replaces all values with this name. After an error, the name has no value.
    pub fn set(&mut self, name: &str, value: impl Into<Bytes>) -> Result<(), MetadataError> {
        self.remove(name);
        self.insert(name, value)
    }

    /// Removes all values with this name.
    pub fn remove(&mut self, name: &str) {
        for (name, value) in self.entries.extract_if(.., |(other, _)| other == name) {
            self.bytes -= name.len() + value.len();
        }
    }

    /// Returns the first value with this name.
    pub fn get(&self, name: &str) -> Option<&Bytes> {
        self.get_all(name).next()
    }

    /// Returns the first value with this name, if it is UTF-8.
    pub fn get_str(&self, name: &str) -> Option<&str> {
        self.get(name).and_then(|value| std::str::from_utf8(value).ok())
    }

    /// Returns all values with this name, in order.
    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &Bytes> {
        self.entries.iter().filter(move |(n, _)| n == name).map(|(_, value)| value)
    }

    /// Returns all entries, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.entries.iter().map(|(name, value)| (name.as_str(), value))
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

/// Receives the metadata that a handler sends back. Pass it to
/// [`CallOptions::response_metadata`](crate::CallOptions), and read it after the call has succeeded
/// or failed.
///
/// During a stream of responses, it contains the metadata that arrived before the responses read so
/// far. Each attempt of a call clears it, so concurrent calls need separate values. Clones are
/// handles to the same metadata.
#[derive(Debug, Clone, Default)]
pub struct ResponseMetadata(Arc<Mutex<Metadata>>);

impl ResponseMetadata {
    /// Creates a value without metadata.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the metadata received so far.
    pub fn get(&self) -> Metadata {
        self.0.lock().clone()
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = Metadata::new();
    }

    pub(crate) fn add(&self, name: &str, value: Bytes) -> Result<(), MetadataError> {
        self.0.lock().insert(name, value)
    }
}

fn is_name(name: &[u8]) -> bool {
    let legal = |c: &u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-_.".contains(c);
    (1..=MAX_KEY).contains(&name.len()) && name.iter().all(legal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_sizes_are_limited() {
        let mut metadata = Metadata::new();
        for name in ["", "Tenant", "a b", "é", &"x".repeat(65)] {
            assert!(matches!(metadata.insert(name, "v"), Err(MetadataError::Name(_))), "{name}");
        }
        for _ in 0..MAX_METADATA_ENTRIES {
            metadata.insert("tenant", "acme").unwrap();
        }
        assert_eq!(metadata.insert("tenant", "acme"), Err(MetadataError::TooMuch));
        let mut metadata = Metadata::new();
        assert_eq!(metadata.insert("x", vec![0; MAX_METADATA_BYTES]), Err(MetadataError::TooMuch));
        metadata.insert("x", vec![0; MAX_METADATA_BYTES - 1]).unwrap();
        assert_eq!(metadata.insert("y", ""), Err(MetadataError::TooMuch));
    }

    #[test]
    fn get_returns_the_first_of_several_values() {
        let mut metadata = Metadata::new();
        metadata.insert("tag", "one").unwrap();
        metadata.insert("tag", "two").unwrap();
        metadata.insert("bin", vec![0xff]).unwrap();
        assert_eq!(metadata.get_str("tag"), Some("one"));
        assert_eq!(metadata.get_all("tag").count(), 2);
        assert_eq!((metadata.get_str("bin"), metadata.get("none")), (None, None));
    }
}
