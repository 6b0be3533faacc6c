//! Content to send.

use tokio::io::AsyncRead;

/// Content to send. Text and paths name a file or a directory. Bytes are sent from memory.
pub struct Source(pub(super) octopii_transfer::Source);

impl Source {
    /// Sends a stream of unknown length to one peer. Set its name with
    /// [`Transfer::name`](crate::internal::Transfer::name).
    ///
    /// The stream is read once, on Octopii's threads. If the transfer is interrupted, it can
    /// therefore neither be retried nor resumed. The latest 40 MiB stay in memory, to replace
    /// damaged blocks. The reader can be silent for any time.
    ///
    /// The receiver gives the file its final name when the reader reaches its end. If the content
    /// is incomplete, the reader must return an error instead. If it cannot, use
    /// [`pipe`](Self::pipe).
    pub fn stream(reader: impl AsyncRead + Send + 'static) -> Self {
        Self(octopii_transfer::Source::stream(reader))
    }

    /// Like [`stream`](Self::stream), for a reader that also ends normally if its writer fails,
    /// such as standard input or the output of a child process.
    ///
    /// The content may be incomplete, so it replaces no file. A receiver that would do so refuses
    /// the transfer with [`FailureCode::Exists`](octopii_transfer::FailureCode::Exists) before anything is
    /// read, unless its version is below 0.2.0. An empty pipe fails too.
    pub fn pipe(reader: impl AsyncRead + Send + 'static) -> Self {
        Self(octopii_transfer::Source::pipe(reader))
    }

    /// See [`octopii_transfer::Source::view`].
    #[doc(hidden)]
    pub fn view(root: octopii_vfs::DirHandle, path: std::path::PathBuf) -> Self {
        Self(octopii_transfer::Source::view(root, path))
    }
}

/// Converts `&str`, `String`, paths, `Bytes`, `Vec<u8>` and [`ChunkSource`](octopii_transfer::ChunkSource).
impl<T: Into<octopii_transfer::Source>> From<T> for Source {
    fn from(content: T) -> Self {
        Self(content.into())
    }
}

impl std::fmt::Debug for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
