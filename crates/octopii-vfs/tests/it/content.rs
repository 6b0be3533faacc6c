//! Tests of reading the files that users name.

use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::path::Path;

use octopii_vfs::RealVfs;
use octopii_vfs::internal::{decode_text, describe_content, read_file};

fn read_pipe(content: &[u8], limit: u64) -> io::Result<Vec<u8>> {
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(content)?;
    drop(writer);
    read_file(&RealVfs, Path::new(&format!("/dev/fd/{}", reader.as_raw_fd())), limit)
}

/// Regression: pipes and devices report the length 0, and were read as empty files.
#[test]
fn pipes_and_devices_are_read_up_to_the_limit() {
    assert_eq!(read_pipe(b"content", 7).unwrap(), b"content");
    assert_eq!(read_pipe(b"content", 6).unwrap_err().kind(), ErrorKind::FileTooLarge);
    assert_eq!(read_pipe(b"", 7).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(read_file(&RealVfs, Path::new("/dev/null"), 7).unwrap(), b"");
    let endless = read_file(&RealVfs, Path::new("/dev/zero"), 7).unwrap_err();
    assert_eq!(endless.to_string(), "it has more than 7 bytes, and seems to be filled with zeroes");
}

#[test]
fn wrong_content_is_described() {
    assert_eq!(decode_text("\u{feff}a = 1".into()).unwrap(), "a = 1");
    assert_eq!(decode_text(b"\xff\xfea\0".into()).unwrap(), "a");
    for (content, expected) in [
        (&b"\x1f\x8b\x08\0"[..], "gzip"),
        (b"\xff\xfea\0secret/\n", "ends in another encoding"),
        (b"\xfe\xff\0asecret/\n", "ends in another encoding"),
        (b"caf\xe9 = 1", "other than UTF-8"),
        (b"a\0b", "binary data"),
    ] {
        let error = decode_text(content.to_vec()).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(describe_content(&"aä".as_bytes()[..2]), Some("plain text"));
}
