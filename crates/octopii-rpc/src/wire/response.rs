//! Wire format of responses.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{EXTRAS, ITEM, OK};
use crate::status::Cause;
use crate::{Advice, Code, Status};

const MAX_MESSAGE: usize = 4 << 10;
const MAX_DETAILS: usize = 64 << 10;
/// Maximum length of a response without its body. A failure is the longest one.
pub(crate) const RESPONSE_OVERHEAD: usize = 1 + 1 + 4 + 2 + MAX_MESSAGE + MAX_DETAILS;

/// In place of the time of `Advice::After`, a failure with other advice says whether it has reached
/// a handler.
const UNSAID: u32 = 0;
const DECLINED: u32 = 1;
const HANDLED: u32 = 2;

/// A frame of a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ResponseFrame {
    /// One response of a stream.
    Item(Bytes),
    /// A single response, or the end of a stream.
    Done(Bytes),
    /// Extras that belong to the next frame.
    Extras(Bytes),
    Failed(Status),
}

/// Encodes a frame up to its body, which has `body` bytes. The output starts with the length of the
/// frame.
pub(crate) fn response_head(last: bool, body: usize) -> Result<[u8; 5], Status> {
    let len = u32::try_from(body + 1).map_err(|_| {
        Status::new(
            Code::Internal,
            "a response can have at most 4 GiB; send larger data as a file transfer",
        )
    })?;
    let [a, b, c, d] = len.to_le_bytes();
    Ok([a, b, c, d, if last { OK } else { ITEM }])
}

/// Encodes a failure as a complete frame, including its length.
pub(crate) fn failure_frame(status: &Status) -> Bytes {
    let message = &status.message.as_bytes()[..status.message.floor_char_boundary(MAX_MESSAGE)];
    let details = match status.cause {
        Some(cause) if status.details.is_empty() => cause.name(),
        _ => &status.details[..status.details.len().min(MAX_DETAILS)],
    };
    let origin = match status.advice {
        _ if status.is_declined() => DECLINED,
        Advice::Elsewhere => HANDLED,
        _ => UNSAID,
    };
    let (advice, number) = match status.advice {
        Advice::Default => (0, origin),
        Advice::Never => (1, origin),
        Advice::After(time) => (2, u32::try_from(time.as_millis()).unwrap_or(u32::MAX)),
        Advice::Elsewhere => (3, origin),
        Advice::WhenFree => (4, origin),
    };
    let len = 8 + message.len() + details.len();
    let mut out = BytesMut::with_capacity(4 + len);
    out.put_u32_le(len as u32);
    out.put_u8(status.code as u8);
    out.put_u8(advice);
    out.put_u32_le(number);
    out.put_u16_le(message.len() as u16);
    out.put_slice(message);
    out.put_slice(details);
    out.freeze()
}

impl ResponseFrame {
    /// Decodes a frame without its length. A malformed frame becomes a failure with an unknown
    /// outcome.
    pub(crate) fn decode(mut frame: Bytes) -> Self {
        let malformed = || Self::Failed(Status::new(Code::Unknown, "malformed response"));
        let Ok(code) = frame.try_get_u8() else { return malformed() };
        match code {
            OK => Self::Done(frame),
            ITEM => Self::Item(frame),
            EXTRAS => Self::Extras(frame),
            code => Self::decode_failure(code, frame).map_or_else(malformed, Self::Failed),
        }
    }

    fn decode_failure(code: u8, mut frame: Bytes) -> Option<Status> {
        let advice = frame.try_get_u8().ok()?;
        let number = frame.try_get_u32_le().ok()?;
        let len = usize::from(frame.try_get_u16_le().ok()?);
        if frame.len() < len {
            return None;
        }
        let message = String::from_utf8_lossy(&frame.split_to(len)).into_owned();
        let advice = match advice {
            1 => Advice::Never,
            2 => Advice::After(Duration::from_millis(number.into())),
            3 => Advice::Elsewhere,
            4 => Advice::WhenFree,
            // Ignores advice of later releases. The code still applies.
            _ => Advice::Default,
        };

        let status = Status::new(Code::from_byte(code), message).with_advice(advice);
        let status = match Cause::named(&frame) {
            Some(cause) => status.with_cause(cause),
            None if frame.is_empty() => {
                Status { cause: Cause::in_message_of_0_1_6(status.code, &status.message), ..status }
            }
            None => status.with_details(frame),
        };
        Some(match (advice, number) {
            (Advice::After(_), _) => status,
            (Advice::WhenFree, _) | (_, DECLINED) => status.declined(),
            _ => status,
        })
    }

    /// Returns the response of a call with a single response.
    pub(crate) fn single(self) -> Result<Bytes, Status> {
        match self {
            Self::Done(body) => Ok(body),
            Self::Failed(status) => Err(status),
            Self::Item(_) | Self::Extras(_) => Err(Status::new(
                Code::Unknown,
                "the peer sent a stream of responses, but the method has a single one",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_responses() {
        assert_eq!(response_head(true, 4).unwrap(), [5, 0, 0, 0, 0]);
        assert_eq!(response_head(false, 4).unwrap(), [5, 0, 0, 0, 255]);
        assert_eq!(
            ResponseFrame::decode(Bytes::from_static(b"\0fine")),
            ResponseFrame::Done("fine".into())
        );
        assert_eq!(
            ResponseFrame::decode(Bytes::from_static(b"\xfffine")),
            ResponseFrame::Item("fine".into())
        );
        let brief = Status::new(Code::NotFound, "no")
            .with_details(Bytes::from_static(b"why"))
            .with_advice(Advice::After(Duration::from_millis(300)));
        let bytes = failure_frame(&brief);
        assert_eq!(bytes, b"\x0d\0\0\0\x05\x02\x2c\x01\0\0\x02\0nowhy"[..]);
        assert_eq!(ResponseFrame::decode(bytes.slice(4..)), ResponseFrame::Failed(brief));
        let full = Status::new(Code::ResourceExhausted, "").with_advice(Advice::WhenFree);
        let bytes = failure_frame(&full);
        assert_eq!(bytes, b"\x08\0\0\0\x08\x04\0\0\0\0\0\0"[..]);
        assert_eq!(ResponseFrame::decode(bytes.slice(4..)), ResponseFrame::Failed(full));
    }

    #[test]
    fn a_cause_is_sent_in_the_place_of_the_details() {
        let status = Status::new(Code::InvalidArgument, "no").with_cause(Cause::TooLarge);
        let bytes = failure_frame(&status).slice(4..);
        assert_eq!(bytes, b"\x03\0\0\0\0\0\x02\0nooctopii.too_large"[..]);
        let back = ResponseFrame::decode(bytes).single().unwrap_err();
        assert_eq!((back.cause, back.details.len()), (Some(Cause::TooLarge), 0));

        let bytes = failure_frame(&status.with_details("why".into())).slice(4..);
        let back = ResponseFrame::decode(bytes).single().unwrap_err();
        assert_eq!((back.cause, &back.details[..]), (None, &b"why"[..]));
    }

    #[test]
    fn a_failure_from_0_1_6_gets_its_cause() {
        let received = |code, message: &str| {
            let bytes = failure_frame(&Status::new(code, message)).slice(4..);
            ResponseFrame::decode(bytes).single().unwrap_err().cause
        };
        let behind = "learner 4 lags by 7 Raft log entries, and cannot be promoted until it has \
            caught up: check that it runs, and try again with a longer --timeout";
        assert_eq!(received(Code::FailedPrecondition, behind), Some(Cause::LearnerBehind));
        assert_eq!(received(Code::InvalidArgument, behind), None);
        assert_eq!(received(Code::FailedPrecondition, "node 5 is not a learner"), None);
    }

    #[test]
    fn long_messages_are_truncated_and_garbage_is_an_unknown_outcome() {
        let status = Status::new(Code::NotFound, "é".repeat(5000))
            .with_details(Bytes::from(vec![1; 100_000]))
            .with_advice(Advice::Elsewhere);
        let bytes = failure_frame(&status).slice(4..);
        assert!(bytes.len() <= RESPONSE_OVERHEAD);
        let back = ResponseFrame::decode(bytes).single().unwrap_err();
        assert_eq!(
            (back.code, back.message.len(), back.details.len(), back.advice),
            (Code::NotFound, MAX_MESSAGE, MAX_DETAILS, Advice::Elsewhere)
        );
        for hostile in [&[][..], &[5], &[5, 0, 0, 0, 0, 0, 255, 255, 1], &[255]] {
            let response = ResponseFrame::decode(Bytes::copy_from_slice(hostile)).single();
            assert_eq!(response.unwrap_err().code, Code::Unknown, "{hostile:?}");
        }
    }
}
