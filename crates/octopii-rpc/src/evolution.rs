//! The rule for a field that only one side of a service knows.
//!
//! Only the side with the newer type knows the default of its field. So that side decides: it reads
//! the value back without the field, as if the older side had returned it. If the result is the
//! same value, nothing is lost.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{CodecError, ReencodeFn, SelfDescribing, reencode};
use crate::reflection::{ProbeFn, explore};
use crate::status::{Code, Status};

/// The types of a method of `service!`. Both sides can write and read them.
#[derive(Debug)]
pub struct MethodTypes {
    pub(crate) request: DeclaredType,
    pub(crate) response: DeclaredType,
    /// The names of the arguments.
    pub(crate) arguments: &'static [&'static str],
    /// Whether a caller skips the fields of a response that it does not know.
    pub(crate) is_extensible: bool,
}

#[derive(Debug)]
pub(crate) struct DeclaredType {
    pub(crate) probe: ProbeFn,
    pub(crate) reencode: ReencodeFn,
}

impl MethodTypes {
    /// Describes a method.
    pub const fn of<Req, Resp>(arguments: &'static [&'static str], is_extensible: bool) -> Self
    where
        Req: Serialize + DeserializeOwned,
        Resp: Serialize + DeserializeOwned,
    {
        Self {
            request: DeclaredType { probe: explore::<Req>, reencode: reencode::<Req> },
            response: DeclaredType { probe: explore::<Resp>, reencode: reencode::<Resp> },
            arguments,
            is_extensible,
        }
    }

    /// Fails unless a server may get `kept` in place of the `whole` request. Both are
    /// self-describing.
    pub(crate) fn check_request(&self, whole: &[u8], kept: &[u8]) -> Result<(), Status> {
        match find_lost_field(whole, kept, self.request.reencode)? {
            Some(field) => Err(would_lose(&field)),
            None => Ok(()),
        }
    }

    /// Fails unless a caller may get `kept` in place of the `whole` response.
    pub(crate) fn check_response(&self, whole: &[u8], kept: &[u8]) -> Result<(), Status> {
        if self.may_skip(whole, kept) {
            return Ok(());
        }
        let cause = match find_lost_field(whole, kept, self.response.reencode) {
            Ok(None) => return Ok(()),
            Ok(Some(field)) if self.is_extensible => {
                format!("the caller would misread `{field}` of the response: upgrade the caller")
            }
            Ok(Some(field)) => format!(
                "the caller would lose `{field}` of the response: upgrade the caller, or make the \
                 service `extensible` so that callers can ignore unknown fields"
            ),
            Err(error) => format!("its response is malformed: {error}"),
        };
        Err(Status::new(Code::DataLoss, format!("the handler has run, but {cause}")))
    }

    /// Returns whether a response that has lost fields may have equal keys of a map or a set. The
    /// own type shows if the twins are only elements of a list, unless it cannot read the response.
    pub(crate) fn may_merge(&self, whole: &[u8], kept: &[u8]) -> Result<bool, CodecError> {
        let keeps_twins = || {
            (self.response.reencode)(kept).is_ok_and(|read| SelfDescribing::contains(&read, kept))
        };
        Ok(SelfDescribing::has_new_twins(whole, kept)? && !keeps_twins())
    }

    /// Returns whether the service is extensible, and `kept` has only left parts out.
    pub(crate) fn may_skip(&self, whole: &[u8], kept: &[u8]) -> bool {
        self.is_extensible && SelfDescribing::contains(whole, kept)
    }
}

/// Returns the refusal of a request with a field or an argument that the server lacks.
pub(crate) fn would_lose(name: &str) -> Status {
    let message = format!(
        "the request was not sent, because the server does not know `{name}` and would lose it: \
         upgrade the server first"
    );
    Status::new(Code::InvalidArgument, message)
}

/// Returns the path of a part that differs if the type of `whole` reads `kept`.
pub fn find_lost_field(
    whole: &[u8],
    kept: &[u8],
    reencode: ReencodeFn,
) -> Result<Option<String>, CodecError> {
    let Ok(restored) = reencode(kept) else {
        // A missing field has no default.
        return SelfDescribing::find_loss(whole, kept);
    };
    match SelfDescribing::find_loss(whole, &restored)? {
        None => SelfDescribing::find_loss(&restored, whole),
        lost => Ok(lost),
    }
}
