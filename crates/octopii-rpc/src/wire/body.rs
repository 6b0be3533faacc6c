//! Bodies of typed calls: bincode where it is exact, and otherwise [`SelfDescribing`].
//!
//! The sender of a value compares it with the receiver's type, and chooses for each body. A mark at
//! the start tells the formats apart, so a body in bincode has the same bytes for every peer and
//! middleware.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU64;
use std::sync::OnceLock;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::codec::{ReencodeFn, ValueLimits, Writable, arguments};
use crate::evolution::MethodTypes;
use crate::reflection::{Layout, ProbeFn, TypeFit};
use crate::{Bincode, Code, Codec, CodecError, Encoding, SelfDescribing, Status};

/// Start of a self-describing body.
const MARK: &[u8] = b"\xffnamed\xfe\x01";
/// Maximum number of response types of callers that a method keeps.
const MAX_READERS: usize = 16;
/// Maximum length of the description of such a type, in bytes.
pub(crate) const MAX_LAYOUT: usize = 128 << 10;

/// Id of a caller's response type at the server. Only a call with such an id can have
/// self-describing bodies.
pub(crate) type ReaderId = NonZeroU64;

/// Encodes a self-describing body.
pub(crate) fn named(value: &dyn Writable) -> Result<Bytes, CodecError> {
    Ok(marked(&self_describing(value)?))
}

pub(crate) fn self_describing(value: &dyn Writable) -> Result<Vec<u8>, CodecError> {
    SelfDescribing::encode_within(value, ValueLimits::UNTRUSTED)
}

/// Returns the body for a self-describing value.
pub(crate) fn marked(value: &[u8]) -> Bytes {
    [MARK, value].concat().into()
}

/// Returns the value in a self-describing body.
pub(crate) fn unmarked(body: &[u8]) -> Option<&[u8]> {
    body.strip_prefix(MARK)
}

/// Returns whether a receiver would take `body` for self-describing. bincode can begin with any
/// bytes.
pub(crate) fn is_marked(body: &[u8]) -> bool {
    body.starts_with(MARK)
}

/// Format of the bodies of one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyFormat {
    pub(crate) encoding: Encoding,
    pub(crate) reader: Option<ReaderId>,
    /// Finds fields that the receiving type drops. `None` if that type cannot be serialized.
    pub(crate) reencode: Option<ReencodeFn>,
    /// For the request of a service, the names of its arguments.
    pub(crate) arguments: Option<&'static [&'static str]>,
    pub(crate) is_request: bool,
}

impl BodyFormat {
    pub(crate) fn decode<T: DeserializeOwned>(self, body: &[u8]) -> Result<T, CodecError> {
        if self.reader.is_some() && self.encoding == Encoding::Native && is_marked(body) {
            return SelfDescribing::decode_whole(&body[MARK.len()..], self.reencode);
        }

        if self.is_request && self.encoding == Encoding::Json && body.contains(&b'{') {
            refuse_unknown_fields::<T>(body)?;
        }
        let decoded = self.encoding.decode(body);
        match (decoded, self.arguments) {
            (Err(error), Some(names)) if self.encoding == Encoding::Json => {
                let Some(adapted) = arguments::adapt_json(body, names) else { return Err(error) };
                refuse_unknown_fields::<T>(&adapted)?;
                self.encoding.decode(&adapted).or(Err(error))
            }
            (decoded, _) => decoded,
        }
    }
}

/// Fails if a struct inside `T` would ignore a field of `json` that is not null. Leaves all other
/// faults to the decoder of JSON.
fn refuse_unknown_fields<T: DeserializeOwned>(json: &[u8]) -> Result<(), CodecError> {
    let value = Encoding::Json.decode::<serde_json::Value>(json);
    let Ok(named) = value.and_then(|value| SelfDescribing::encode(&value)) else { return Ok(()) };
    match SelfDescribing::decode_whole::<T>(&named, None) {
        Err(loss) if SelfDescribing::decode::<T>(&named).is_ok() => Err(loss),
        _ => Ok(()),
    }
}

/// The types that a typed method knows, besides those of its handler.
#[derive(Debug, Default)]
pub(crate) struct MethodBodies {
    /// Response types of callers.
    readers: [OnceLock<Box<ReaderType>>; MAX_READERS],
    /// The method's own response type. It stands in for callers that have not described theirs.
    own: OnceLock<(ProbeFn, OnceLock<Layout>)>,
    /// Present for a method of `service!`.
    pub(crate) declared: OnceLock<&'static MethodTypes>,
}

/// The response type of a caller.
#[derive(Debug, Clone)]
struct ReaderType {
    id: ReaderId,
    layout: Layout,
    /// Whether it is a version of the method's own type that lacks fields.
    is_older: bool,
}

impl MethodBodies {
    pub(crate) fn set_response(&self, probe: ProbeFn) {
        self.own.get_or_init(|| (probe, OnceLock::new()));
    }

    /// Stores the response type of a caller, and returns its id. If the type cannot be stored, the
    /// id refers to nothing, and the caller receives self-describing responses.
    ///
    /// Also returns whether the type is a version of the method's own.
    pub(crate) fn add_reader(&self, described: &[u8]) -> (ReaderId, bool) {
        const UNKNOWN: ReaderId = ReaderId::MIN;
        if described.len() > MAX_LAYOUT {
            return (UNKNOWN, false);
        }
        let Ok(layout) = Bincode::decode::<Layout>(described) else { return (UNKNOWN, false) };
        // A hash instead of a position, so that another router cannot take the id for another type.
        let mut hasher = DefaultHasher::new();
        described.hash(&mut hasher);
        let id = ReaderId::MIN.saturating_add(hasher.finish().max(1));
        let is_older = self
            .declared
            .get()
            .and_then(|types| layout.reads(self.own_layout()?, types.is_extensible).ok());
        let new = ReaderType { id, layout, is_older: is_older == Some(true) };
        let mut readers =
            self.readers.iter().map(|slot| slot.get_or_init(|| Box::new(new.clone())));
        let is_stored = readers
            .find(|reader| reader.id == id)
            .is_some_and(|reader| reader.layout == new.layout);
        (if is_stored { id } else { UNKNOWN }, is_older.is_some())
    }

    fn own_layout(&self) -> Option<&Layout> {
        let (probe, layout) = self.own.get()?;
        Some(layout.get_or_init(|| Layout::of(*probe)))
    }

    /// Encodes a response, so that the caller decodes the same value or none.
    pub(crate) fn encode(
        &self,
        format: BodyFormat,
        response: &dyn Writable,
    ) -> Result<Bytes, Status> {
        match (format.encoding, format.reader) {
            (Encoding::Json, _) => Encoding::Json.encode(response).map_err(unsent),
            (Encoding::Native, Some(id)) => self.encode_for(id, response),
            (Encoding::Native, None) => self.only_bincode(response),
        }
    }

    /// Encodes a response in bincode if that is exact for this reader, and otherwise with the names
    /// that the reader knows.
    fn encode_for(&self, id: ReaderId, response: &dyn Writable) -> Result<Bytes, Status> {
        let reader = self.readers.iter().map_while(OnceLock::get).find(|reader| reader.id == id);
        if reader.is_some_and(|reader| reader.layout.fit(response) == Ok(TypeFit::Exact))
            && let Ok(body) = Encoding::Native.encode(response)
            && !is_marked(&body)
        {
            return Ok(body);
        }
        let whole = self_describing(response).map_err(unsent)?;
        let (Some(older), Some(types)) =
            (reader.filter(|reader| reader.is_older), self.declared.get())
        else {
            return Ok(marked(&whole));
        };
        let kept = older.layout.narrow(&whole).map_err(unsent)?;
        if !types.is_extensible {
            types.check_response(&whole, &kept)?;
        } else if types.may_merge(&whole, &kept).map_err(unsent)? {
            // Only the caller knows whether its type is a list or a set.
            return Ok(marked(&whole));
        }
        Ok(marked(&kept))
    }

    fn only_bincode(&self, response: &dyn Writable) -> Result<Bytes, Status> {
        let cause = match (Encoding::Native.encode(response), self.own_layout()) {
            (Ok(body), None) => return Ok(body),
            (Ok(body), Some(own)) => match own.fit(response) {
                Ok(_) => return Ok(body),
                Err(mismatch) => format!("encoding with bincode would corrupt {}", mismatch.place),
            },
            (Err(e), _) => e.to_string(),
        };
        named(response).map_err(unsent)?;
        Err(unsent(format_args!("{cause}. {ONLY_BINCODE}")))
    }
}

/// Remedy for a value that needs names, in a call that cannot have them.
pub(crate) const ONLY_BINCODE: &str = "This call uses bincode. To avoid bincode, use \
    `Encoding::Json`, or make a typed call to a typed method";

fn unsent(cause: impl std::fmt::Display) -> Status {
    Status::new(
        Code::Internal,
        format!("the handler has run, but its response was not sent: {cause}"),
    )
}
