//! Reads small files that a user names, and describes the content of wrong ones.

use std::io::{self, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::VfsFile;

/// First bytes of formats that users confuse with Octopii's files, and their descriptions.
/// Libraries of file types know neither our formats nor most of the encrypted ones.
const FORMATS: &[(&[u8], &str)] = &[
    (b"OCTOSNAP", "a backup or a snapshot"),
    (b"OCTOPWAL", "a segment of a write-ahead log"),
    (b"octopii-join-", "a join token"),
    (b"\x1f\x8b", "compressed with gzip"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (b"\xfd7zXZ\0", "compressed with xz"),
    (b"\x04\x22\x4d\x18", "compressed with lz4"),
    (b"BZh", "compressed with bzip2"),
    (b"PK\x03\x04", "a zip archive"),
    (b"age-encryption.org/", "encrypted with age"),
    (b"Salted__", "encrypted with openssl"),
    (b"-----BEGIN PGP MESSAGE", "encrypted with PGP"),
    (b"\x7fELF", "a program"),
    (b"SQLite format 3\0", "an SQLite database"),
    (b"%PDF-", "a PDF document"),
    (b"\x89PNG", "a picture"),
    (b"\xff\xd8\xff", "a picture"),
    (b"\xff\xfe", "text in UTF-16"),
    (b"\xfe\xff", "text in UTF-16"),
    (b"\x30\x82", "a certificate or a key in DER or PKCS #12 format"),
];

/// Parts of texts, and their descriptions. The first match counts.
const TEXTS: &[(&str, &str)] = &[
    ("-----BEGIN ENCRYPTED PRIVATE KEY", "a private key with a password"),
    ("Proc-Type: 4,ENCRYPTED", "a private key with a password"),
    ("-----BEGIN OPENSSH", "an SSH key"),
    ("PRIVATE KEY-----", "a PEM file with a private key"),
    ("CERTIFICATE REQUEST-----", "a request for a certificate"),
    ("-----BEGIN CERTIFICATE", "a certificate in PEM format"),
];

/// Returns a description of a file from its first bytes, for the sentence "it seems to be …".
/// Returns `None` for binary data of an unknown format. The description never quotes the content,
/// which can be secret.
pub fn describe_content(head: &[u8]) -> Option<&'static str> {
    match classify_content(head) {
        ContentKind::Format(description) => Some(description),
        ContentKind::Binary => None,
        ContentKind::OtherEncoding => Some("text in an encoding other than UTF-8"),
        ContentKind::PlainText => Some("plain text"),
    }
}

/// What a file seems to be.
#[derive(Debug, Clone, Copy)]
pub enum ContentKind {
    /// A known format, with its description.
    Format(&'static str),
    /// Binary data of an unknown format.
    Binary,
    /// Text that is not UTF-8.
    OtherEncoding,
    /// Any other text.
    PlainText,
}

/// Recognizes a file by its first bytes.
pub fn classify_content(head: &[u8]) -> ContentKind {
    let head = &head[..head.len().min(16 << 10)];
    if let Some((_, description)) = FORMATS.iter().find(|(magic, _)| head.starts_with(magic)) {
        return ContentKind::Format(description);
    }
    if head.get(257..262) == Some(b"ustar") {
        return ContentKind::Format("a tar archive");
    }
    if head.iter().all(|byte| *byte == 0) {
        return ContentKind::Format(if head.is_empty() { "empty" } else { "filled with zeroes" });
    }
    if head.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()) {
        return ContentKind::Binary;
    }
    // The head can end within a character.
    if str::from_utf8(head).is_err_and(|e| e.error_len().is_some()) {
        return ContentKind::OtherEncoding;
    }
    let text = String::from_utf8_lossy(head);
    match TEXTS.iter().find(|(part, _)| text.contains(part)) {
        Some((_, description)) => ContentKind::Format(description),
        None => ContentKind::PlainText,
    }
}

/// Reads a whole text file, pipe or device. Fails like `read_file` and [`decode_text`].
pub fn read_text(file: &dyn VfsFile, limit: u64) -> io::Result<String> {
    decode_text(read_whole(file, limit)?)
}

/// Converts text that begins with a byte order mark to UTF-8 without one. Other bytes pass
/// unchanged, because the names of files need not be UTF-8.
pub fn text_reader(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Like [`text_reader`] for a whole file. Fails for UTF-16 to which a shell has appended a line,
/// because that line would become other characters.
pub fn decode_saved(saved: &[u8]) -> io::Result<Vec<u8>> {
    let is_odd = !saved.len().is_multiple_of(2);
    let is_mixed = match saved {
        // In UTF-16, the other byte of a line feed is 0.
        [0xff, 0xfe, .., b'\n'] | [0xfe, 0xff, .., 0x20..0x7f, b'\n'] => true,
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => is_odd,
        _ => false,
    };
    if is_mixed {
        let message = "it begins in UTF-16, and ends in another encoding: save it again as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let mut bytes = Vec::new();
    text_reader(saved).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Fails with `InvalidData` and a description of
/// any other content.
pub fn decode_text(saved: Vec<u8>) -> io::Result<String> {
    let bytes = decode_saved(&saved)?;
    let wrong = |bytes: &[u8]| {
        let message = format!("it is not UTF-8 text, and seems to be {}", describe(bytes));
        io::Error::new(io::ErrorKind::InvalidData, message)
    };
    if bytes.contains(&0) {
        return Err(wrong(&bytes));
    }
    String::from_utf8(bytes).map_err(|e| wrong(e.as_bytes()))
}

pub(crate) fn read_whole(file: &dyn VfsFile, limit: u64) -> io::Result<Vec<u8>> {
    let len = file.len()?;
    // Pipes, devices and the files in /proc report the length 0.
    let content = if len == 0 {
        file.read_stream(limit.saturating_add(1))?
    } else {
        let mut content = vec![0; if len > limit { len.min(512) } else { len } as usize];
        file.read_exact_at(&mut content, 0)?;
        content
    };
    if len.max(content.len() as u64) > limit {
        let message =
            format!("it has more than {limit} bytes, and seems to be {}", describe(&content));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(content)
}

fn describe(head: &[u8]) -> &'static str {
    describe_content(head).unwrap_or("binary data")
}
