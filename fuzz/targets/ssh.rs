//! Reads arbitrary bytes as the frames of an ssh connection, and as the address of a host. Decoded frames must
//! encode to the same bytes. No address may give ssh an option.
#![no_main]

// The command has no library.
#[path = "../../crates/octopii-cli/src/ssh/address.rs"]
mod address;
#[path = "../../crates/octopii-cli/src/ssh/frame.rs"]
mod frame;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let (mut buffer, mut encoded) = (bytes::BytesMut::from(data), Vec::new());
    while let Ok(Some((kind, body))) = frame::decode(&mut buffer) {
        frame::encode(kind, &body, &mut encoded).unwrap();
    }
    assert_eq!([&encoded[..], &buffer].concat(), data);

    if let Ok(Some(host)) = address::HostPath::parse(OsStr::from_bytes(data)) {
        let login = host.login();
        assert!(!login.starts_with('-') && !host.host.starts_with('-'), "{login}");
        assert!(!login.contains(|c: char| c.is_whitespace() || "$`'\";|&<>(/".contains(c)), "{login}");
        assert!(data.ends_with(host.path.as_os_str().as_bytes()));
    }
});
