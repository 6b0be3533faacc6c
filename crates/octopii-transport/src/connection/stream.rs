//! Typed streams, and length-prefixed frames on them.
//!
//! The futures of streams lie at the bottom of every call, and the compiler limits the depth of a
//! future. A deeper one would break programs that are near that limit, so the rare paths are boxed.

use super::goaway;

pub(crate) mod backlog;
pub(crate) mod detours;
pub(crate) mod quic_send;
mod recv;
mod send;

pub use self::recv::RecvStream;
pub(crate) use self::send::BulkDiverter;
pub use self::send::{BulkGauge, SendStream};

/// Kind of a stream, sent as its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum StreamKind {
    /// Messages with an acknowledgement.
    Message = 1,
    /// Calls of the application.
    Rpc = 2,
    /// Chunk transfers.
    Transfer = 3,
    /// Consensus. Separate from the calls of the application, so that neither delays the other.
    Raft = 4,
    /// Transfers of directories, with many files on one stream.
    Tree = 5,
}

impl StreamKind {
    /// All kinds, in the order of their bytes.
    pub const ALL: [Self; 5] = [Self::Message, Self::Rpc, Self::Transfer, Self::Raft, Self::Tree];

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|k| *k as u8 == byte)
    }

    /// Returns the index of this kind in [`ALL`](Self::ALL).
    pub(crate) fn index(self) -> usize {
        self as usize - 1
    }
}

/// Error of a stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The connection is lost. Open a new connection and try again.
    #[error("the connection was lost: {0}")]
    ConnectionLost(String),
    /// The peer reset the stream with this code.
    #[error("the peer reset the stream (code {0})")]
    Reset(u32),
    /// The peer stopped reading with this code.
    #[error("the peer stopped reading the stream (code {0})")]
    Stopped(u32),
    /// A frame exceeds the limit of the reader.
    #[error("a frame of {len} bytes exceeds the limit of {limit}")]
    FrameTooLarge {
        /// Length of the frame in bytes.
        len: u64,
        /// Limit in bytes.
        limit: usize,
    },
    /// The stream ended before all expected bytes arrived.
    #[error("the stream ended in the middle of a frame")]
    UnexpectedEnd,
    /// This side has already finished or reset the stream.
    #[error("the stream is already finished on this side")]
    Finished,
    /// The connection has no room for another call with a stream. Nothing was sent.
    #[error(
        "the connection has reached its limit of {limit} open streams and unacknowledged \
         messages: close some streams, or raise limits.streams_per_connection at the peer"
    )]
    TooMany {
        /// Maximum number of calls with streams.
        limit: usize,
    },
}

/// Error code of a stream that was dropped before it was finished.
const ABANDONED: u32 = 0;

pub(crate) fn lost(e: &quinn::ConnectionError) -> StreamError {
    if goaway::decode(e).is_some() {
        return StreamError::ConnectionLost("closed by peer: the node is shutting down".to_owned());
    }
    StreamError::ConnectionLost(e.to_string())
}

fn code_of(code: quinn::VarInt) -> u32 {
    u32::try_from(code.into_inner()).unwrap_or(u32::MAX)
}

fn write_error(e: quinn::WriteError) -> StreamError {
    match e {
        quinn::WriteError::Stopped(code) => StreamError::Stopped(code_of(code)),
        quinn::WriteError::ConnectionLost(e) => lost(&e),
        quinn::WriteError::ClosedStream => StreamError::Finished,
        quinn::WriteError::ZeroRttRejected => StreamError::ConnectionLost("0-RTT rejected".into()),
    }
}

fn read_error(e: quinn::ReadError) -> StreamError {
    match e {
        quinn::ReadError::Reset(code) => StreamError::Reset(code_of(code)),
        quinn::ReadError::ConnectionLost(e) => lost(&e),
        quinn::ReadError::ClosedStream | quinn::ReadError::IllegalOrderedRead => {
            StreamError::Finished
        }
        quinn::ReadError::ZeroRttRejected => StreamError::ConnectionLost("0-RTT rejected".into()),
    }
}
