//! The body of a frame of a stream: one byte for the action, four for the stream, and the rest.

const OPEN: u8 = 1;
const DATA: u8 = 2;
const CREDIT: u8 = 3;
const CLOSE: u8 = 4;

#[derive(Debug, Clone, Copy)]
pub(super) enum StreamAction<'a> {
    Open,
    Data(&'a [u8]),
    /// Frees this part of the window.
    Credit(u32),
    Close,
}

pub(super) fn encode(stream: u32, action: StreamAction<'_>) -> Vec<u8> {
    let (first, rest): (u8, &[u8]) = match action {
        StreamAction::Open => (OPEN, &[]),
        StreamAction::Data(content) => (DATA, content),
        StreamAction::Credit(bytes) => (CREDIT, &bytes.to_le_bytes()),
        StreamAction::Close => (CLOSE, &[]),
    };
    [&[first], &stream.to_le_bytes()[..], rest].concat()
}

pub(super) fn decode(body: &[u8]) -> Option<(u32, StreamAction<'_>)> {
    let (first, rest) = body.split_first()?;
    let (stream, rest) = rest.split_first_chunk()?;
    let action = match (*first, rest) {
        (OPEN, []) => StreamAction::Open,
        (DATA, content) => StreamAction::Data(content),
        (CREDIT, bytes) => StreamAction::Credit(u32::from_le_bytes(bytes.try_into().ok()?)),
        (CLOSE, []) => StreamAction::Close,
        _ => return None,
    };
    Some((u32::from_le_bytes(*stream), action))
}
