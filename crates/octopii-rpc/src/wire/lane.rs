//! Frames of lanes.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::request::FIXED;
use super::{
    INLINE, OK, PART, REQUEST_OVERHEAD, RESPONSE_OVERHEAD, ResponseFrame, VERSION, failure_frame,
};
use crate::wire::RequestHead;
use crate::{Metadata, Status};

const LANE_CALL: u8 = 0;
const LANE_CANCEL: u8 = 1;
const LANE_ANNOUNCE: u8 = 2;
/// Length of tag and call number in a frame to the server.
const LANE_HEAD: usize = 1 + 4;

impl RequestHead<&str, &Metadata> {
    /// Appends the frame of a call.
    pub(crate) fn put_on_lane(
        &self,
        id: u32,
        body: &[u8],
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        let extras = self.extras();
        let frame = self.frame_len(LANE_HEAD + FIXED + self.method.len() + extras + body.len())?;
        out.reserve(4 + frame as usize);
        out.put_u32_le(frame);
        out.put_u8(LANE_CALL);
        out.put_u32_le(id);
        self.put(extras, out);
        out.put_slice(body);
        Ok(())
    }

    /// Returns all bytes that precede the body of a call on a large lane.
    pub(crate) fn announce(&self, id: u32, body_len: usize) -> Result<BytesMut, Status> {
        let head = self.encode(body_len)?;
        let mut out = BytesMut::with_capacity(4 + LANE_HEAD + head.len());
        out.put_u32_le(LANE_HEAD as u32);
        out.put_u8(LANE_ANNOUNCE);
        out.put_u32_le(id);
        out.put_slice(&head);
        Ok(out)
    }
}

/// Shortens the deadline in the result of [`RequestHead::announce`] by the time that it has waited.
pub(crate) fn shorten_deadline(announced: &mut [u8], waited: Duration) {
    // The frame's length, the version, the shape and the encoding precede the method's length.
    let method_at = 4 + LANE_HEAD + 4 + 3;
    let at = method_at + 1 + usize::from(announced[method_at]);
    let left = (&announced[at..]).get_u32_le();
    let waited = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
    (&mut announced[at..]).put_u32_le(left.saturating_sub(waited).max(1));
}

/// What a lane carries. The values are the shapes in its first frame, which no call has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LaneKind {
    /// Calls with requests of up to [`INLINE`] bytes.
    Small = 4,
    /// Calls with larger requests, over a bulk connection.
    Large = 5,
}

impl LaneKind {
    /// Returns the first frame of a lane, including its length.
    pub(crate) fn opening(self) -> [u8; 6] {
        [2, 0, 0, 0, VERSION, self as u8]
    }

    /// Returns the lane that the first frame of a stream opens, if any.
    pub(crate) fn opened_by(frame: &[u8]) -> Option<Self> {
        [Self::Small, Self::Large].into_iter().find(|kind| frame == &kind.opening()[4..])
    }

    /// Returns the maximum length of a part of a response. Other responses can be sent between the
    /// parts of a long one.
    pub(crate) fn max_part(self) -> usize {
        match self {
            Self::Small => 16 << 10,
            Self::Large => 1 << 20,
        }
    }

    /// Returns the maximum length of a frame from the server.
    pub(crate) fn max_response(self) -> usize {
        4 + self.max_part() + RESPONSE_OVERHEAD
    }
}

/// Maximum length of a frame to the server, other than an announced request.
pub(crate) const MAX_LANE_REQUEST: usize = LANE_HEAD + REQUEST_OVERHEAD + INLINE;

/// A frame to the server.
pub(crate) enum LaneRequest {
    Call(u32, Bytes),
    Cancel(u32),
    /// The next frame is the request of this call.
    Announce(u32),
}

impl LaneRequest {
    /// Decodes a frame. Returns `None` if it is invalid. The lane must then end.
    pub(crate) fn decode(mut frame: Bytes) -> Option<Self> {
        let tag = frame.try_get_u8().ok()?;
        let id = frame.try_get_u32_le().ok()?;
        match tag {
            LANE_CALL => Some(Self::Call(id, frame)),
            LANE_CANCEL if frame.is_empty() => Some(Self::Cancel(id)),
            LANE_ANNOUNCE if frame.is_empty() => Some(Self::Announce(id)),
            _ => None,
        }
    }
}

/// Appends the frame that cancels a call.
pub(crate) fn put_cancel(id: u32, out: &mut BytesMut) {
    out.put_u32_le(LANE_HEAD as u32);
    out.put_u8(LANE_CANCEL);
    out.put_u32_le(id);
}

/// Appends the head of a frame with `len` bytes of a response. `last` marks the end of the
/// response.
pub(crate) fn put_lane_response(id: u32, last: bool, len: usize, out: &mut BytesMut) {
    out.put_u32_le((4 + 1 + len) as u32);
    out.put_u32_le(id);
    out.put_u8(if last { OK } else { PART });
}

/// Appends the frame of a failure.
pub(crate) fn put_lane_failure(id: u32, status: &Status, out: &mut BytesMut) {
    let frame = failure_frame(status);
    out.put_u32_le((4 + frame.len() - 4) as u32);
    out.put_u32_le(id);
    out.put_slice(&frame[4..]);
}

/// A frame from the server.
pub(crate) enum LaneResponse {
    Part(Bytes),
    Last(ResponseFrame),
}

/// Decodes a frame from the server. Returns the call number and the content, or `None` if it is
/// invalid.
pub(crate) fn decode_lane_response(mut frame: Bytes) -> Option<(u32, LaneResponse)> {
    let id = frame.try_get_u32_le().ok()?;
    if frame.first() == Some(&PART) {
        return Some((id, LaneResponse::Part(frame.slice(1..))));
    }
    Some((id, LaneResponse::Last(ResponseFrame::decode(frame))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::RequestFrame;
    use crate::{Encoding, Shape};

    #[test]
    fn the_time_in_the_queue_counts_against_the_deadline() {
        let head = RequestHead {
            method: "echo",
            shape: Shape::Unary,
            encoding: Encoding::Native,
            reader: None,
            wants_confirmation: false,
            can_fail_over: false,
            deadline: Duration::from_secs(5),
            trace: None,
            metadata: &Metadata::new(),
        };
        let mut announced = head.announce(7, 0).unwrap();
        shorten_deadline(&mut announced, Duration::from_secs(2));
        let request =
            RequestFrame::decode(announced.split_off(4 + LANE_HEAD + 4).freeze()).unwrap();
        assert_eq!(
            (&*request.head.method, request.head.deadline),
            ("echo", Duration::from_secs(3))
        );
    }
}
