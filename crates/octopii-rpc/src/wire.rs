//! Wire format of calls, as described in `formats/rpc.md`.

pub(crate) mod body;
mod extras;
mod lane;
pub(crate) mod metadata;
mod request;
mod response;
pub(crate) mod trace;

pub(crate) use extras::{
    NOT_YET_ACCEPTED, put_entry, put_lane_extras, put_response_extras, read_response_extras,
};
pub(crate) use lane::{
    LaneKind, LaneRequest, LaneResponse, MAX_LANE_REQUEST, decode_lane_response, put_cancel,
    put_lane_failure, put_lane_response, shorten_deadline,
};
pub(crate) use request::{REQUEST_OVERHEAD, RequestFrame, RequestHead};
pub(crate) use response::{RESPONSE_OVERHEAD, ResponseFrame, failure_frame, response_head};

const VERSION: u8 = 1;
/// Tag of a single response, or of the successful end of a stream of responses. Tags other than
/// these four are status codes of failures.
const OK: u8 = 0;
/// Tag of one response of a stream.
const ITEM: u8 = 255;
/// Tag of a part of a response on a lane, with more parts after it.
const PART: u8 = 254;
/// Tag of extras that belong to the next frame.
const EXTRAS: u8 = 253;

/// Error code of a stream that was reset because its request was certainly not executed. The
/// transport uses the same code for streams without an acceptor.
pub(crate) const REFUSED: u32 = 1;
/// Maximum length of bodies that are copied behind their head. Longer ones are written without
/// copying.
pub(crate) const INLINE: usize = 4 << 10;

/// Error code of a stream that its sender has dropped. A server does that to a caller that is gone,
/// or does not read in time.
pub(crate) const UNREAD: u32 = 0;

/// A method that no router has. The refusal tells a caller that the server runs, and whether it
/// drains.
pub(crate) const PROBE: &str = "octopii.probe";
