//! Shape of a call.

/// Shape of a call: a single message or a stream of messages in each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Shape {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStream,
    /// A stream of requests and one response.
    ClientStream,
    /// A stream of requests and a stream of responses, independent of each other.
    Bidirectional,
}

impl Shape {
    const ALL: [Self; 4] =
        [Self::Unary, Self::ServerStream, Self::ClientStream, Self::Bidirectional];

    /// Returns whether the requests are a stream.
    pub fn streams_requests(self) -> bool {
        matches!(self, Self::ClientStream | Self::Bidirectional)
    }

    /// Returns whether the responses are a stream.
    pub fn streams_responses(self) -> bool {
        matches!(self, Self::ServerStream | Self::Bidirectional)
    }

    /// Encodes the shape. Bit 0: the responses are a stream. Bit 1: the requests are a stream.
    pub(crate) fn to_byte(self) -> u8 {
        u8::from(self.streams_responses()) | (u8::from(self.streams_requests()) << 1)
    }

    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|shape| shape.to_byte() == byte)
    }
}
