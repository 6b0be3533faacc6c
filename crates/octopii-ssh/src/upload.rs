//! Selects the program for a host, and brings it into the form in which it is uploaded.

pub(super) mod binary;
pub(super) mod c_library;
pub(super) mod cache_name;
mod cross_arch;
mod host_program;
mod libraries;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::num::NonZero;
use std::sync::{Arc, Weak};

use flate2::Compression;
use flate2::write::GzEncoder;
use octopii_transport::Executor;
use tokio::sync::{Mutex, OnceCell};

use self::binary::{FileDigest, measure, open_own_binary, own_system, without_symbols};
use self::c_library::{CLibrary, GlibcVersion, OF_PACKAGES, needed_glibc};
use self::cross_arch::{CrossArchProgram, Processor, ProgramLookupError};
use self::libraries::loaded_libraries;

/// Level of gzip. Higher ones save less than 1 %, and take more time than that on most links.
const LEVEL: u32 = 5;

/// Maximum number of threads that compress.
const MAX_THREADS: usize = 8;

/// The programs that a command uploads. Simultaneous uploads share them.
pub(super) struct UploadCache {
    executor: Executor,
    /// Each program stays in memory only as long as an upload uses it.
    loaded: Mutex<BTreeMap<ProgramSource, Weak<ProgramUpload>>>,
}

/// A program for a host.
pub(super) struct ProgramUpload {
    pub(super) program: UploadFile,
    /// The program with its symbols.
    pub(super) original: FileDigest,
    /// For a host on which the program does not run by itself. Empty if this machine lacks them.
    pub(super) libraries: Vec<UploadFile>,
    /// What an error calls the program.
    title: String,
    needed_glibc: Option<GlibcVersion>,
}

/// A program or a library.
pub(super) struct UploadFile {
    pub(super) measured: FileDigest,
    /// Name in the cache of the host, under which the script of the next login looks for it.
    pub(super) name: String,
    plain: Arc<Vec<u8>>,
    compressed: OnceCell<Vec<u8>>,
}

/// Why a host gets no program.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoUploadReason {
    #[error("the local octopii binary does not run on {0}")]
    OtherSystem(String),
    #[error("the local octopii binary cannot be read for the upload ({0})")]
    Unreadable(#[from] io::Error),
    #[error(transparent)]
    Unavailable(#[from] ProgramLookupError),
    #[error("{0}")]
    CLibrary(String),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProgramSource {
    Own,
    Other(Processor),
}

impl UploadCache {
    pub(super) fn new(executor: Executor) -> Self {
        Self { executor, loaded: Mutex::default() }
    }

    /// Returns the program for a host. `system` is the output of its `uname -sm`.
    pub(super) async fn select(
        &self,
        system: &str,
        c_library: CLibrary,
    ) -> Result<Arc<ProgramUpload>, NoUploadReason> {
        let source = match Processor::of_system(system) {
            _ if system == own_system() => ProgramSource::Own,
            Some(processor) => ProgramSource::Other(processor),
            None if system.is_empty() => {
                return Err(NoUploadReason::OtherSystem(
                    "a system where `uname -sm` fails".to_owned(),
                ));
            }
            None => return Err(NoUploadReason::OtherSystem(system.to_owned())),
        };

        let loaded = self.load(source).await;
        let obstacle = match &loaded {
            Ok(upload) if upload.libraries.is_empty() => upload.obstacle(c_library),
            // Do not advise a package that could not run there either.
            Err(NoUploadReason::Unavailable(_)) => c_library.obstacle("a package", OF_PACKAGES),
            Ok(_) | Err(_) => None,
        };
        match obstacle {
            Some(why) => Err(NoUploadReason::CLibrary(why)),
            None => loaded,
        }
    }

    /// Returns why this program needs another C library, if that is certain.
    pub(super) async fn own_obstacle(&self, c_library: CLibrary) -> Option<String> {
        self.load(ProgramSource::Own).await.ok()?.obstacle(c_library)
    }

    /// Returns the bytes to send.
    pub(super) async fn content<'a>(
        &self,
        file: &'a UploadFile,
        has_gzip: bool,
    ) -> Result<&'a [u8], NoUploadReason> {
        if !has_gzip {
            return Ok(&file.plain);
        }
        let plain = Arc::clone(&file.plain);
        let compress = || self.executor.blocking(move || gzip(&plain));
        Ok(file.compressed.get_or_try_init(compress).await?)
    }

    async fn load(&self, source: ProgramSource) -> Result<Arc<ProgramUpload>, NoUploadReason> {
        let mut loaded = self.loaded.lock().await;
        if let Some(upload) = loaded.get(&source).and_then(Weak::upgrade) {
            return Ok(upload);
        }

        let loading = self.executor.blocking(move || match source {
            ProgramSource::Own => ProgramUpload::own(),
            ProgramSource::Other(processor) => ProgramUpload::other(processor),
        });
        let upload = Arc::new(loading.await?);
        loaded.insert(source, Arc::downgrade(&upload));
        Ok(upload)
    }
}

impl ProgramUpload {
    /// Reads the small program beside the command, or else the command itself. Blocks.
    fn own() -> Result<Self, NoUploadReason> {
        let name = cache_name::compute()?.to_string();
        let mut command = Vec::new();
        open_own_binary()?.read_to_end(&mut command)?;

        let plain = host_program::read_beside(&command).unwrap_or_else(|e| {
            tracing::debug!(target: "octopii::ssh::upload", "cannot upload octopii-host: {e}");
            command
        });
        let original = measure(&plain[..])?;
        let libraries = loaded_libraries(&plain).unwrap_or_else(|e| {
            tracing::debug!(target: "octopii::ssh::upload", "cannot read the C library: {e}");
            BTreeMap::new()
        });
        let libraries = libraries.into_iter().map(|(name, plain)| UploadFile::new(name, plain));
        Ok(Self {
            libraries: libraries.collect::<io::Result<_>>()?,
            title: "the local octopii binary".to_owned(),
            needed_glibc: known_glibc(&plain),
            program: UploadFile::new(name, without_symbols(plain))?,
            original,
        })
    }

    /// Reads the program for another processor. Blocks.
    fn other(processor: Processor) -> Result<Self, NoUploadReason> {
        let other = CrossArchProgram::load(processor)?;
        // A login knows only the name of this installation. Hosts with different processors can
        // share a home directory. If the user replaces only the compressed file, the name stays the
        // same, so the host keeps using its cached copy.
        let name = format!("{}-{}", cache_name::recall_or_compute()?, processor.name);
        let mut program = UploadFile::new(name, other.plain)?;
        program.compressed = OnceCell::from(other.compressed);
        Ok(Self {
            libraries: Vec::new(),
            title: other.path.display().to_string(),
            needed_glibc: known_glibc(&program.plain),
            original: program.measured,
            program,
        })
    }

    fn obstacle(&self, c_library: CLibrary) -> Option<String> {
        c_library.obstacle(&self.title, self.needed_glibc?)
    }
}

impl UploadFile {
    fn new(name: String, plain: Vec<u8>) -> io::Result<Self> {
        let measured = measure(&plain[..])?;
        Ok(Self { measured, name, plain: Arc::new(plain), compressed: OnceCell::new() })
    }
}

/// Returns the version of glibc that `program` needs, if that is known.
fn known_glibc(program: &[u8]) -> Option<GlibcVersion> {
    needed_glibc(program).unwrap_or_else(|e| {
        tracing::debug!(target: "octopii::ssh::upload", "cannot tell which glibc version the \
            binary needs: {e}");
        None
    })
}

/// Compresses one part in each thread. A gzip file can consist of several members.
fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
    let parts = bytes.chunks(bytes.len().div_ceil(threads).max(1));
    std::thread::scope(|scope| {
        let spawn = |part| std::thread::Builder::new().spawn_scoped(scope, move || member(part));
        let running: Vec<_> = parts.map(spawn).collect();

        let mut compressed = Vec::new();
        for thread in running {
            let joined = thread?.join();
            compressed.extend(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(compressed)
    })
}

fn member(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(bytes)?;
    encoder.finish()
}
