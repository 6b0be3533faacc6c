//! Messages between the two sides of a pairing.

use bytes::{BufMut, Bytes, BytesMut};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PairingMessage {
    /// From the holder, for each new connection: it is ready for transfers.
    Ready,
    /// From the sender of the files: all transfers have ended.
    End {
        /// Number of files and directories that could not be sent.
        failed: u32,
    },
    /// From the issuer: another process has connected with the key of this one.
    Replaced,
}

impl PairingMessage {
    pub(super) fn encode(self) -> Bytes {
        let mut bytes = BytesMut::new();
        match self {
            Self::Ready => bytes.put_u8(1),
            Self::End { failed } => {
                bytes.put_u8(2);
                bytes.put_u32_le(failed);
            }
            Self::Replaced => bytes.put_u8(3),
        }
        bytes.freeze()
    }

    /// Decodes a message. Returns `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        match *bytes {
            [1] => Some(Self::Ready),
            [2, a, b, c, d] => Some(Self::End { failed: u32::from_le_bytes([a, b, c, d]) }),
            [3] => Some(Self::Replaced),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_others_are_ignored() {
        for message in [
            PairingMessage::Ready,
            PairingMessage::End { failed: 0x0102_0304 },
            PairingMessage::Replaced,
        ] {
            assert_eq!(PairingMessage::decode(&message.encode()), Some(message));
        }
        for wrong in [&[][..], &[0], &[4], &[1, 1], &[2], &[2, 0, 0, 0], &[2, 0, 0, 0, 0, 0]] {
            assert_eq!(PairingMessage::decode(wrong), None, "{wrong:?}");
        }
    }
}
