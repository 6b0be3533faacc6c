//! Reads arbitrary bytes as the frames of an ssh or TCP connection, as a frame of a source host's
//! stream, and as the address of a host. Decoded frames must encode to the same bytes. No address
//! may give ssh an option.
#![no_main]

// The parsers need no other part of their crate.
#[path = "../../../crates/octopii-ssh/src/paths/address.rs"]
#[expect(dead_code, reason = "only the parser is fuzzed")]
mod address;
#[path = "../../../crates/octopii-ssh/src/protocol/streams/frame.rs"]
mod frame;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use libfuzzer_sys::fuzz_target;
use octopii_transport::internal::pipe;

fuzz_target!(|data: &[u8]| {
    let (mut buffer, mut encoded) = (bytes::BytesMut::new(), Vec::new());
    // The last byte decides how the stream is cut into reads.
    for read in data.chunks(data.last().map_or(1, |size| usize::from(*size) + 1)) {
        buffer.extend_from_slice(read);
        while let Ok(Some((kind, body))) = pipe::decode(&mut buffer) {
            pipe::encode(kind, &body, &mut encoded).unwrap();
        }
    }
    assert_eq!([&encoded[..], &buffer].concat(), data);

    if let Some((stream, action)) = frame::decode(data) {
        assert_eq!(frame::encode(stream, action), data);
    }

    if let Ok(Some(host)) = address::HostPath::parse(OsStr::from_bytes(data)) {
        let login = host.login();
        assert!(!login.starts_with('-') && !host.host.starts_with('-'), "{login}");
        assert!(
            !login.contains(|c: char| c.is_whitespace() || "$`'\";|&<>(/".contains(c)),
            "{login}"
        );
        assert!(data.ends_with(host.path.as_os_str().as_bytes()));
    }
});
