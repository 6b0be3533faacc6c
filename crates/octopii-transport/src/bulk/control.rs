//! The control stream of a bulk connection. It is a QUIC stream, so its messages arrive whatever
//! happens to TCP.

use std::io;

use bytes::{Buf, BufMut};

use super::BulkSecret;
use crate::{RecvStream, SendStream};

/// Maximum length of a message in bytes.
const MAX_LEN: usize = 64;

/// The messages, in the order of a conversation. The sender asks for an early end by finishing its
/// half of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ControlMessage {
    /// The sender asks for a bulk connection for the QUIC stream with this id.
    Request { stream: u64, secret: BulkSecret, port: BulkPort },
    /// The receiver agrees. It refuses by resetting the stream, like a node that knows no bulk
    /// connections.
    Answer { port: BulkPort },
    /// The receiver has verified a connection.
    Connected,
    /// The sender leaves QUIC after this number of bytes.
    Switch { at: u64 },
    /// The receiver has taken this number of bytes. With `is_behind`, it has waited for its reader
    /// since the previous report.
    Report { received: u64, is_behind: bool },
    /// The receiver has taken this number of bytes, and will take no more.
    Ended { received: u64 },
}

/// Where one side accepts the bulk connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BulkPort {
    None,
    /// At the port number of its QUIC connection. Only the peer knows that number if a container
    /// maps the port.
    Same,
    Temporary(u16),
}

impl ControlMessage {
    pub(super) async fn write(self, stream: &mut SendStream) -> io::Result<()> {
        stream.write_frame(&self.encode()).await.map_err(io::Error::other)
    }

    /// Cancel-safe.
    pub(super) async fn read(stream: &mut RecvStream) -> io::Result<Self> {
        let frame = stream.read_frame(MAX_LEN).await.map_err(io::Error::other)?;
        Self::decode(&frame.ok_or(io::ErrorKind::UnexpectedEof)?).ok_or_else(unexpected)
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            Self::Request { stream, secret, port } => {
                bytes.put_u8(1);
                bytes.put_u64_le(stream);
                bytes.put_slice(&secret);
                port.encode(&mut bytes);
            }
            Self::Answer { port } => {
                bytes.put_u8(2);
                port.encode(&mut bytes);
            }
            Self::Connected => bytes.put_u8(3),
            Self::Switch { at } => {
                bytes.put_u8(4);
                bytes.put_u64_le(at);
            }
            Self::Report { received, is_behind } => {
                bytes.put_u8(5);
                bytes.put_u64_le(received);
                bytes.put_u8(is_behind.into());
            }
            Self::Ended { received } => {
                bytes.put_u8(6);
                bytes.put_u64_le(received);
            }
        }
        bytes
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let message = match bytes.try_get_u8().ok()? {
            1 => {
                let stream = bytes.try_get_u64_le().ok()?;
                let mut secret = BulkSecret::default();
                bytes.try_copy_to_slice(&mut secret).ok()?;
                Self::Request { stream, secret, port: BulkPort::decode(&mut bytes)? }
            }
            2 => Self::Answer { port: BulkPort::decode(&mut bytes)? },
            3 => Self::Connected,
            4 => Self::Switch { at: bytes.try_get_u64_le().ok()? },
            5 => {
                let received = bytes.try_get_u64_le().ok()?;
                Self::Report { received, is_behind: bytes.try_get_u8().ok()? != 0 }
            }
            6 => Self::Ended { received: bytes.try_get_u64_le().ok()? },
            _ => return None,
        };
        bytes.is_empty().then_some(message)
    }
}

impl BulkPort {
    fn encode(self, bytes: &mut Vec<u8>) {
        match self {
            Self::None => bytes.put_u8(0),
            Self::Same => bytes.put_u8(1),
            Self::Temporary(port) => {
                bytes.put_u8(2);
                bytes.put_u16_le(port);
            }
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            0 => Some(Self::None),
            1 => Some(Self::Same),
            2 => bytes.try_get_u16_le().ok().map(Self::Temporary),
            _ => None,
        }
    }
}

pub(super) fn unexpected() -> io::Error {
    io::Error::other(
        "the peer has sent an unexpected message about the TCP connection for large transfers",
    )
}
