//! The file of a backup: a mark, and then frames. `formats/backup.md` describes it.

use std::io::{self, Read};

use bytes::Bytes;

pub(super) const MAGIC: &[u8; 8] = b"OCTOBAK1";

/// Longer content is split into several frames. Only that of the state can be that long.
const MAX_FRAME: usize = 16 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    /// Has the CRC32C of all bytes before this frame.
    End = 0,
    /// A part of a snapshot. These frames come first.
    State = 1,
    Revocations = 2,
    /// A batch of parts of a version.
    Releases = 3,
}

#[derive(Default)]
pub(super) struct FrameWriter {
    /// `None` before the first frame.
    checksum: Option<u32>,
}

impl FrameWriter {
    /// Returns the next bytes of the file.
    pub(super) fn frame(&mut self, kind: FrameKind, content: &[u8]) -> Bytes {
        let mut bytes = if self.checksum.is_none() { MAGIC.to_vec() } else { Vec::new() };
        for part in content.chunks(MAX_FRAME) {
            bytes.push(kind as u8);
            bytes.extend((part.len() as u32).to_le_bytes());
            bytes.extend(part);
        }
        self.checksum = Some(crc32c::crc32c_append(self.checksum.unwrap_or(0), &bytes));
        bytes.into()
    }

    /// Returns the last bytes of the file.
    pub(super) fn end(&mut self) -> Bytes {
        self.frame(FrameKind::End, &self.checksum.unwrap_or(0).to_le_bytes())
    }
}

/// Why a backup cannot be read.
#[derive(Debug)]
pub(super) enum FrameError {
    Input(io::Error),
    /// Contains a description of the problem.
    Damaged(&'static str),
}

/// Reads the frames behind the mark.
pub(super) struct FrameReader<'a> {
    input: &'a mut dyn Read,
    checksum: u32,
}

impl<'a> FrameReader<'a> {
    pub(super) fn new(input: &'a mut dyn Read) -> Self {
        Self { input, checksum: crc32c::crc32c(MAGIC) }
    }

    /// Returns the next frame. A frame of the kind `End` means that the file is whole.
    pub(super) fn next(&mut self) -> Result<(FrameKind, Vec<u8>), FrameError> {
        let before = self.checksum;
        let head = self.take(5)?;
        let kinds = [FrameKind::End, FrameKind::State, FrameKind::Revocations, FrameKind::Releases];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == head[0]);
        let len = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let (Some(kind), ..=MAX_FRAME) = (kind, len) else {
            return Err(FrameError::Damaged("a part of it has an invalid header"));
        };

        let content = self.take(len)?;
        if kind == FrameKind::End {
            if content != before.to_le_bytes() {
                return Err(FrameError::Damaged("its checksum does not match"));
            }
            if !self.read(1)?.is_empty() {
                return Err(FrameError::Damaged("other data follows its end"));
            }
        }
        Ok((kind, content))
    }

    fn take(&mut self, len: usize) -> Result<Vec<u8>, FrameError> {
        let bytes = self.read(len)?;
        if bytes.len() < len {
            return Err(FrameError::Damaged("it is too short"));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        Ok(bytes)
    }

    fn read(&mut self, len: usize) -> Result<Vec<u8>, FrameError> {
        let mut bytes = Vec::new();
        self.input.take(len as u64).read_to_end(&mut bytes).map_err(FrameError::Input)?;
        Ok(bytes)
    }
}

/// Entry point for fuzzing. Returns whether `bytes` are the frames of a whole backup.
#[cfg(feature = "fuzzing")]
pub fn parse_backup(mut bytes: &[u8]) -> bool {
    use octopii_rpc::{Bincode, Codec};

    use octopii_files::internal::releases::VersionPart;

    let mut reader = FrameReader::new(&mut bytes);
    loop {
        match reader.next() {
            Ok((FrameKind::End, _)) => return true,
            Ok((_, content)) => drop(Bincode::decode::<Vec<VersionPart>>(&content)),
            Err(_) => return false,
        }
    }
}
