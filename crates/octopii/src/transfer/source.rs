//! Content to send.

use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use bytes::Bytes;
use octopii_transfer::ChunkSource;
use tokio::io::AsyncRead;

/// Content to send. Text and paths name a file or a directory. Bytes are sent from memory.
pub struct Source(pub(super) Content);

pub(super) enum Content {
    Path(PathBuf),
    Chunk(ChunkSource),
    Stream(Pin<Box<dyn AsyncRead + Send>>),
}

impl Source {
    /// Sends a stream of unknown length, for example standard input, to one peer. Set its name with
    /// [`Transfer::name`](super::Transfer::name).
    ///
    /// The stream is read once, on Octopii's threads. If the transfer is interrupted, it can therefore
    /// neither be retried nor resumed. The latest 40 MiB stay in memory, to replace damaged blocks. The reader can
    /// be silent for any time.
    ///
    /// The receiver names the file when the reader ends. If the content is incomplete, the reader must return an
    /// error instead.
    pub fn stream(reader: impl AsyncRead + Send + 'static) -> Self {
        Self(Content::Stream(Box::pin(reader)))
    }

    /// Returns the path if the source is a file or a directory.
    pub(super) fn into_path(self) -> Option<PathBuf> {
        match self.0 {
            Content::Path(path) | Content::Chunk(ChunkSource::File(path)) => Some(path),
            Content::Chunk(ChunkSource::Memory(_)) | Content::Stream(_) => None,
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Content::Path(path) | Content::Chunk(ChunkSource::File(path)) => write!(f, "{path:?}"),
            Content::Chunk(ChunkSource::Memory(bytes)) => write!(f, "{} bytes", bytes.len()),
            Content::Stream(_) => f.write_str("stream"),
        }
    }
}

macro_rules! convert {
    ($($from:ty => |$it:ident| $content:expr;)*) => {
        $(impl From<$from> for Source {
            fn from($it: $from) -> Self {
                Self($content)
            }
        })*
    };
}

convert! {
    &str => |path| Content::Path(path.into());
    String => |path| Content::Path(path.into());
    &Path => |path| Content::Path(path.into());
    PathBuf => |path| Content::Path(path);
    &PathBuf => |path| Content::Path(path.clone());
    Bytes => |bytes| Content::Chunk(ChunkSource::Memory(bytes));
    Vec<u8> => |bytes| Content::Chunk(ChunkSource::Memory(bytes.into()));
    ChunkSource => |chunk| Content::Chunk(chunk);
    &ChunkSource => |chunk| Content::Chunk(chunk.clone());
}
