//! Entry point for the fuzz target of bulk connections.

use bytes::BytesMut;

use super::control::ControlMessage;
use super::records::RecordCipher;

/// Reads `data` as a control message, as records from a stranger, and as the content of records
/// from the peer. Panics if a check fails.
pub fn decode_bulk(data: &[u8]) {
    if let Some(message) = ControlMessage::decode(data) {
        assert_eq!(ControlMessage::decode(&message.encode()), Some(message));
    }
    let Some((&last, content)) = data.split_last() else { return };
    let step = usize::from(last) + 1;
    assert!(open(data, step).is_empty(), "records without the key have content");

    let mut sealed = Vec::new();
    RecordCipher::with_fixed_key(0).seal(content, &mut sealed).expect("the key is new");
    assert_eq!(open(&sealed, step), content);

    // The peer chooses type and padding.
    sealed.clear();
    RecordCipher::with_fixed_key(0)
        .seal_record(content, last, &mut sealed)
        .expect("the key is new");
    assert!(content.starts_with(&open(&sealed, step)));
}

/// Returns the content before the first error, for reads of `step` bytes.
fn open(bytes: &[u8], step: usize) -> Vec<u8> {
    let mut records = RecordCipher::with_fixed_key(0);
    let mut buffer = BytesMut::new();
    let mut content = Vec::new();
    for read in bytes.chunks(step) {
        buffer.extend_from_slice(read);
        let Ok(opened) = records.open(&mut buffer) else { break };
        content.extend_from_slice(&opened);
    }
    content
}
