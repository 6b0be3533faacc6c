//! Frames on an ssh or TCP connection: one byte for the kind, two for the length, and the body.

use std::io;

use bytes::{Buf, Bytes, BytesMut};

const HEADER: usize = 3;

const KINDS: [FrameKind; 5] =
    [FrameKind::Datagram, FrameKind::Message, FrameKind::Padding, FrameKind::Job, FrameKind::Plain];

/// What a frame contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// A datagram of QUIC.
    Datagram = 1,
    /// A message about the connection itself.
    Message = 2,
    /// Bytes without meaning, which measure the speed of the connection.
    Padding = 3,
    /// A piece of the job of `octopii rsync`, before the request.
    Job = 4,
    /// Content of a bulk connection, outside QUIC.
    Plain = 5,
}

/// Appends a frame. Fails if the body has more than 65,535 bytes.
pub fn encode(kind: FrameKind, body: &[u8], to: &mut Vec<u8>) -> io::Result<()> {
    encode_parts(kind, &[body], to)
}

/// Appends a frame whose body consists of these `parts`.
pub(super) fn encode_parts(kind: FrameKind, parts: &[&[u8]], to: &mut Vec<u8>) -> io::Result<()> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let len = u16::try_from(len).map_err(|_| io::Error::other("the message is too long"))?;
    to.push(kind as u8);
    to.extend_from_slice(&len.to_le_bytes());
    parts.iter().for_each(|part| to.extend_from_slice(part));
    Ok(())
}

/// Takes the first frame out of `buffer`, without a copy. Returns `None` if it is incomplete.
pub fn decode(buffer: &mut BytesMut) -> io::Result<Option<(FrameKind, Bytes)>> {
    let Some(&[kind, low, high]) = buffer.first_chunk::<HEADER>() else { return Ok(None) };
    let Some(kind) = KINDS.into_iter().find(|known| *known as u8 == kind) else {
        let text = buffer[..buffer.len().min(60)].escape_ascii();
        return Err(io::Error::other(format!(
            "another program has written \"{text}\" to the connection"
        )));
    };
    let len = usize::from(u16::from_le_bytes([low, high]));
    if buffer.len() < HEADER + len {
        return Ok(None);
    }
    buffer.advance(HEADER);
    Ok(Some((kind, buffer.split_to(len).freeze())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_arrive_in_pieces_of_any_size() {
        let frames = [
            (FrameKind::Message, vec![]),
            (FrameKind::Datagram, vec![7; 65_535]),
            (FrameKind::Padding, vec![1]),
        ];
        let mut encoded = Vec::new();
        frames.iter().for_each(|(kind, body)| encode(*kind, body, &mut encoded).unwrap());
        encode(FrameKind::Message, &[0; 65_536], &mut encoded).unwrap_err();
        for size in [1, 2, 3, 4, 1000, encoded.len()] {
            let (mut buffer, mut decoded) = (BytesMut::new(), Vec::new());
            for piece in encoded.chunks(size) {
                buffer.extend_from_slice(piece);
                while let Some((kind, body)) = decode(&mut buffer).unwrap() {
                    decoded.push((kind, body.to_vec()));
                }
            }
            assert!(decoded == frames && buffer.is_empty(), "pieces of {size}");
        }
    }

    #[test]
    fn foreign_text_is_shown() {
        let error = decode(&mut BytesMut::from("You have mail\n")).unwrap_err();
        assert!(error.to_string().contains("You have mail\\n"), "{error}");
    }
}
