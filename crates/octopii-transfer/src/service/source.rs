//! Content to send.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::{DirHandle, FileKind, Vfs};
use tokio::io::AsyncRead;

use crate::directory::sender::source_dir::SourceDir;
use crate::internal::SharedDir;
use crate::sender::block_source::{ByteStream, SendSource, StreamEnd};
use crate::sender::descriptor_wait::wait_for_descriptor;
use crate::shared::SharedServiceState;
use crate::{ChunkSource, TransferError, TransferPlan};

/// Content to send. Text and paths name a file or a directory. Bytes are sent from memory.
pub struct Source(SourceKind);

enum SourceKind {
    Path(PathBuf),
    Chunk(ChunkSource),
    Stream(ByteStream, StreamEnd),
    Shared(SharedDir, PathBuf),
}

/// Content of a known kind.
pub(super) enum ResolvedSource {
    Chunk(SendSource),
    Stream(ByteStream, StreamEnd),
    Directory(SourceDir),
}

impl Source {
    /// Sends a stream of unknown length to one peer. Give it a
    /// [name](crate::TransferPlan::name).
    ///
    /// The stream is read once, on Octopii's threads. If the transfer is interrupted, it can
    /// therefore neither be retried nor resumed. The latest 40 MiB stay in memory, to replace
    /// damaged blocks. The reader can be silent for any time.
    ///
    /// The receiver gives the file its final name when the reader reaches its end. If the content
    /// is incomplete, the reader must return an error instead. If it cannot, use
    /// [`pipe`](Self::pipe).
    pub fn stream(reader: impl AsyncRead + Send + 'static) -> Self {
        Self(SourceKind::Stream(Box::pin(reader), StreamEnd::Complete))
    }

    /// Like [`stream`](Self::stream), for a reader that also ends normally if its writer fails,
    /// such as standard input or the output of a child process.
    ///
    /// The content may be incomplete, so it replaces no file. A receiver that would do so refuses
    /// the transfer with [`FailureCode::Exists`](crate::FailureCode::Exists) before anything is
    /// read, unless its version is below 0.2.0. An empty pipe fails too.
    pub fn pipe(reader: impl AsyncRead + Send + 'static) -> Self {
        Self(SourceKind::Stream(Box::pin(reader), StreamEnd::Unconfirmed))
    }

    /// Sends the file or directory at `path` below `dir`. No link can lead the transfer out of
    /// `dir`, unless the plan copies links.
    ///
    /// For serving a fetch: a file is offered even in a dry run, and the caller of the fetch
    /// refuses it.
    #[doc(hidden)]
    pub fn shared(dir: SharedDir, path: PathBuf) -> Self {
        Self(SourceKind::Shared(dir, path))
    }

    /// Sends `root`, which composes its entries from other directories. Give it a
    /// [name](crate::TransferPlan::name).
    ///
    /// `path` is the real directory in which the entries have the same paths, without links. It is
    /// empty if there is none.
    #[doc(hidden)]
    pub fn view(root: DirHandle, path: PathBuf) -> Self {
        Self(SourceKind::Shared(SharedDir(SourceDir::view(root, path)), PathBuf::new()))
    }

    /// Returns the path, if the source was created from one.
    #[doc(hidden)]
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            SourceKind::Path(path) | SourceKind::Chunk(ChunkSource::File(path)) => Some(path),
            _ => None,
        }
    }

    pub(super) async fn open(
        self,
        shared: &SharedServiceState,
        only_directory: bool,
        plan: &TransferPlan,
    ) -> Result<ResolvedSource, TransferError> {
        let vfs = Arc::clone(&shared.vfs);
        let links = plan.copy_links;
        let look: Arc<dyn Fn() -> Result<ResolvedSource, TransferError> + Send + Sync> = match self
            .0
        {
            SourceKind::Path(path) => {
                Arc::new(move || match only_directory || is_directory(&*vfs, &path) {
                    true => Ok(ResolvedSource::Directory(
                        SourceDir::open(&vfs, path.clone())?.copying(links)?,
                    )),
                    false => Ok(ResolvedSource::Chunk(SendSource::Chunk(ChunkSource::File(
                        path.clone(),
                    )))),
                })
            }
            SourceKind::Shared(dir, path) => Arc::new(move || match dir.file(&path)? {
                Some(file) => Ok(ResolvedSource::Chunk(SendSource::DirFile(file))),
                None => Ok(ResolvedSource::Directory(dir.0.open_beneath(&path)?.copying(links)?)),
            }),
            _ if only_directory => {
                return Err(TransferError::InvalidOptions(
                    "the source is not a directory, but an option that applies only to \
                     directories is set, such as `delete`, `filter` or `dry_run`",
                ));
            }
            SourceKind::Chunk(chunk) => return Ok(ResolvedSource::Chunk(SendSource::Chunk(chunk))),
            SourceKind::Stream(bytes, end) => return Ok(ResolvedSource::Stream(bytes, end)),
        };
        let look_once = || {
            let executor = shared.executor.clone();
            let look = Arc::clone(&look);
            let looking =
                shared.executor.run(async move { executor.blocking(move || look()).await });
            async { looking.await.unwrap_or(Err(TransferError::ShuttingDown)) }
        };
        wait_for_descriptor(&shared.executor, plan, look_once).await
    }
}

/// Returns whether the path leads to a directory. The transfer reports the error of a path that
/// cannot be read. Blocks.
pub(crate) fn is_directory(vfs: &dyn Vfs, path: &Path) -> bool {
    let found = vfs.canonicalize(path).and_then(|target| vfs.metadata(&target));
    found.is_ok_and(|found| found.kind == FileKind::Directory)
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            SourceKind::Path(path)
            | SourceKind::Chunk(ChunkSource::File(path))
            | SourceKind::Shared(_, path) => {
                write!(f, "{path:?}")
            }
            SourceKind::Chunk(ChunkSource::Memory(bytes)) => write!(f, "{} bytes", bytes.len()),
            SourceKind::Stream(..) => f.write_str("stream"),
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
    &str => |path| SourceKind::Path(path.into());
    String => |path| SourceKind::Path(path.into());
    &Path => |path| SourceKind::Path(path.into());
    PathBuf => |path| SourceKind::Path(path);
    &PathBuf => |path| SourceKind::Path(path.clone());
    Bytes => |bytes| SourceKind::Chunk(ChunkSource::Memory(bytes));
    Vec<u8> => |bytes| SourceKind::Chunk(ChunkSource::Memory(bytes.into()));
    ChunkSource => |chunk| SourceKind::Chunk(chunk);
    &ChunkSource => |chunk| SourceKind::Chunk(chunk.clone());
}
