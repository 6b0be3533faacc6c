//! Bodies of typed calls: bincode where it is exact, and otherwise [`SelfDescribing`].
//!
//! The sender of a value compares it with the receiver's type, and chooses for each body. A mark at the start
//! tells the formats apart, so a body in bincode has the same bytes for every peer and middleware.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;
use std::sync::OnceLock;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::codec::{Limits, Reencode, Writable};
use crate::reflection::{Fit, Layout, ProbeFn};
use crate::{Bincode, Code, Codec, CodecError, Encoding, SelfDescribing, Status};

/// Start of a self-describing body.
const MARK: &[u8] = b"\xffnamed\xfe\x01";
/// Maximum number of response types of callers that a method keeps.
const MAX_READERS: usize = 16;
/// Maximum length of the description of such a type, in bytes.
pub(crate) const MAX_LAYOUT: usize = 128 << 10;

/// Id of a caller's response type at the server. Only a call with such an id can have self-describing bodies.
pub(crate) type ReaderId = NonZeroU64;

/// Encodes a self-describing body.
pub(crate) fn named(value: &dyn Writable) -> Result<Bytes, CodecError> {
    Ok([MARK, &SelfDescribing::encode_within(value, Limits::UNTRUSTED)?].concat().into())
}

/// Returns whether a receiver would take `body` for self-describing. bincode can begin with any bytes.
pub(crate) fn is_marked(body: &[u8]) -> bool {
    body.starts_with(MARK)
}

/// Format of the bodies of one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Format {
    pub(crate) encoding: Encoding,
    pub(crate) reader: Option<ReaderId>,
    /// Finds fields that the receiving type drops. `None` if that type cannot be serialized.
    pub(crate) reencode: Option<Reencode>,
}

impl Format {
    pub(crate) fn decode<T: DeserializeOwned>(self, body: &[u8]) -> Result<T, CodecError> {
        if self.reader.is_some() && self.encoding == Encoding::Native && is_marked(body) {
            return SelfDescribing::decode_whole(&body[MARK.len()..], self.reencode);
        }
        self.encoding.decode(body)
    }
}

/// The types that a typed method knows, besides those of its handler.
#[derive(Debug, Default)]
pub(crate) struct MethodBodies {
    /// Response types of callers.
    readers: [OnceLock<Box<(ReaderId, Layout)>>; MAX_READERS],
    /// The method's own response type. It stands in for callers that have not described theirs.
    own: OnceLock<(ProbeFn, OnceLock<Layout>)>,
    pub(crate) reencode_request: OnceLock<Reencode>,
}

impl MethodBodies {
    pub(crate) fn set_response(&self, probe: ProbeFn) {
        self.own.get_or_init(|| (probe, OnceLock::new()));
    }

    /// Stores the response type of a caller, and returns its id. If the type cannot be stored, the id refers to
    /// nothing, and the caller receives self-describing responses.
    pub(crate) fn add_reader(&self, described: &[u8]) -> ReaderId {
        const UNKNOWN: ReaderId = ReaderId::MIN;
        if described.len() > MAX_LAYOUT {
            return UNKNOWN;
        }
        let Ok(layout) = Bincode::decode::<Layout>(described) else { return UNKNOWN };
        // A hash instead of a position, so that another router cannot take the id for another type.
        let mut hasher = DefaultHasher::new();
        described.hash(&mut hasher);
        let id = ReaderId::MIN.saturating_add(hasher.finish().max(1));
        let mut readers = self.readers.iter().map(|slot| slot.get_or_init(|| Box::new((id, layout.clone()))));
        match readers.find(|reader| reader.0 == id) {
            Some(reader) if reader.1 == layout => id,
            _ => UNKNOWN,
        }
    }

    /// Encodes a response, so that the caller decodes the same value or none.
    pub(crate) fn encode(&self, format: Format, response: &dyn Writable) -> Result<Bytes, Status> {
        let encoded = match (format.encoding, format.reader) {
            (Encoding::Json, _) => Encoding::Json.encode(response),
            (Encoding::Native, Some(id)) => self.exact(id, response).map_or_else(|| named(response), Ok),
            (Encoding::Native, None) => return self.only_bincode(response),
        };
        encoded.map_err(|e| unsent(format_args!("{e}")))
    }

    /// Returns the response in bincode, if that is exact for this reader.
    fn exact(&self, id: ReaderId, response: &dyn Writable) -> Option<Bytes> {
        let reader = self.readers.iter().map_while(OnceLock::get).find(|reader| reader.0 == id)?;
        if reader.1.fit(response) != Ok(Fit::Exact) {
            return None;
        }
        Encoding::Native.encode(response).ok().filter(|body| !is_marked(body))
    }

    fn only_bincode(&self, response: &dyn Writable) -> Result<Bytes, Status> {
        let cause = match (Encoding::Native.encode(response), self.own.get()) {
            (Ok(body), None) => return Ok(body),
            (Ok(body), Some((probe, own))) => match own.get_or_init(|| Layout::of(*probe)).fit(response) {
                Ok(_) => return Ok(body),
                Err(mismatch) => format!("bincode would change {}", mismatch.place),
            },
            (Err(e), _) => e.to_string(),
        };
        named(response).map_err(|e| unsent(format_args!("{e}")))?;
        Err(unsent(format_args!("{cause}. {ONLY_BINCODE}")))
    }
}

/// Remedy for a value that needs names, in a call that cannot have them.
pub(crate) const ONLY_BINCODE: &str = "This call can use only bincode: use `Encoding::Json`, or a typed call of a \
    typed method with reflection, between nodes of Octopii 0.1.1 or later";

fn unsent(cause: std::fmt::Arguments<'_>) -> Status {
    Status::new(Code::Internal, format!("the handler has run, but its response was not sent: {cause}"))
}
