//! Reads the state of a log without opening it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_vfs::{FileHandle, Vfs};

use crate::error::OpenError;
use crate::recovery::scan::SegmentFile;
use crate::recovery::{self, Tail};

/// Maximum number of attempts while the log changes.
pub(crate) const MAX_ATTEMPTS: usize = 100;

/// Result of [`inspect`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The segments, in order.
    pub segments: Vec<SegmentInfo>,
    /// The topics, sorted by name.
    pub topics: Vec<TopicInfo>,
    /// Total size of the segment files in bytes.
    pub bytes: u64,
    /// Content after the last complete frame. In an open log this may be a write in progress.
    pub tail: Tail,
}

/// A segment file.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SegmentInfo {
    /// Path of the file.
    pub path: PathBuf,
    /// Position of the segment in the log.
    pub sequence: u64,
    /// Salt of the segment.
    pub salt: u64,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// End of the frames in bytes.
    pub used: u64,
    /// Number of frames.
    pub frames: u64,
}

/// A topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicInfo {
    /// Name of the topic.
    pub name: String,
    /// Index of its first entry.
    pub first_index: u64,
    /// Index of the next entry to be appended.
    pub next_index: u64,
    /// Metadata keys, with the sizes of their values in bytes.
    pub metadata: Vec<(String, u64)>,
    /// Cursors, sorted by name, with the index of the first entry that each has not acknowledged.
    pub cursors: Vec<(String, u64)>,
}

/// Reads the state of the log in `dir`, and verifies the frames of its last segment.
///
/// Changes nothing and takes no lock. The log may be open; the result is then one of its recent
/// states.
///
/// # Errors
/// The errors of [`WriteAheadLog::open`](crate::WriteAheadLog::open), such as
/// [`OpenError::Damaged`].
pub fn inspect(dir: impl AsRef<Path>, vfs: &Arc<dyn Vfs>) -> Result<Inspection, OpenError> {
    let dir = dir.as_ref();
    // An open log may create, fill and remove segments during the inspection, which can look like
    // damage. Only real damage gives the same error twice.
    settled("inspect", dir, || inspect_once(dir, vfs))
}

/// Repeats `read` until it has a result, or until it fails twice in a row in the same way.
pub(crate) fn settled<T>(
    operation: &'static str,
    path: &Path,
    mut read: impl FnMut() -> Result<Option<T>, OpenError>,
) -> Result<T, OpenError> {
    let mut before = String::new();
    for _ in 0..MAX_ATTEMPTS {
        match read() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => before.clear(),
            Err(error) if error.to_string() != before => before = error.to_string(),
            Err(error) => return Err(error),
        }
    }
    Err(changing(operation, path))
}

pub(crate) fn changing(operation: &'static str, path: &Path) -> OpenError {
    let reason = io::Error::new(
        io::ErrorKind::ResourceBusy,
        "the files of the write-ahead log change faster than they can be read",
    );
    OpenError::Io { operation, path: path.to_owned(), reason }
}

/// Returns `None` if a file was reused for another segment meanwhile.
fn inspect_once(dir: &Path, vfs: &Arc<dyn Vfs>) -> Result<Option<Inspection>, OpenError> {
    let files = open_all(dir, vfs)?;
    let segments = files.iter().filter(|f| f.header.is_some());
    let opened: Vec<_> = segments
        .map(|f| (FileHandle::clone(&f.file), f.path.clone(), f.sequence, f.header))
        .collect();
    let recovered = recovery::recover(files, recovery::threads());
    // Reusing a file replaces its header first. If the header is unchanged, the content read before
    // belongs to the segment.
    for (file, path, sequence, header) in opened {
        if SegmentFile::from_handle(file, path, sequence)?.header != header {
            return Ok(None);
        }
    }
    let recovered = recovered?;
    let segments: Vec<_> = recovered
        .segments
        .iter()
        .map(|s| SegmentInfo {
            path: s.file.path.clone(),
            sequence: s.file.sequence,
            salt: s.header.salt,
            bytes: s.file.len,
            used: s.end,
            frames: s.frames,
        })
        .collect();
    let mut topics: Vec<_> = recovered
        .topics
        .values()
        .map(|t| TopicInfo {
            name: t.name.to_string(),
            first_index: t.first(),
            next_index: t.next(),
            metadata: t
                .written
                .metadata
                .iter()
                .map(|(k, v)| (String::from_utf8_lossy(k).into_owned(), v.len() as u64))
                .collect(),
            cursors: t
                .cursors()
                .iter()
                .map(|(name, position)| (String::from_utf8_lossy(name).into_owned(), *position))
                .collect(),
        })
        .collect();
    topics.sort_by(|a, b| a.name.cmp(&b.name));
    let bytes =
        segments.iter().map(|s| s.bytes).chain(recovered.obsolete.iter().map(|f| f.len)).sum();
    Ok(Some(Inspection { segments, topics, bytes, tail: recovered.tail }))
}

/// Opens the segments that existed in `dir` at one moment. Open files stay readable when a live log
/// removes them.
pub(crate) fn open_all(dir: &Path, vfs: &Arc<dyn Vfs>) -> Result<Vec<SegmentFile>, OpenError> {
    let open = |path, sequence| SegmentFile::open_read_only(&**vfs, path, sequence);
    let mut files = recovery::list(&**vfs, dir, open)?;
    for _ in 0..MAX_ATTEMPTS {
        let again = recovery::list(&**vfs, dir, open)?;
        // Comparing names is not enough: a reused file gets its header after its name.
        let seen = |f: &SegmentFile| (f.sequence, f.header, f.unused);
        if files.iter().map(seen).eq(again.iter().map(seen)) {
            break;
        }
        files = again;
    }
    Ok(files)
}
