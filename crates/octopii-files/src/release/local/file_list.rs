//! The manifests of recently read versions, for the look-up of single files. All functions block.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use octopii_transfer::internal::Content;
use octopii_vfs::FileHandle;
use parking_lot::Mutex;

use super::manifest::{self, ManifestEntryKind};
use crate::fetch::sharing::download::ExpectedContent;

/// Number of versions whose lists stay in memory.
const CAPACITY: usize = 8;

/// The entries of a version by their paths. Only a regular file has a content.
pub(crate) type FileList = BTreeMap<Vec<u8>, Option<Arc<ExpectedContent>>>;

/// A cache of the file lists of recently read versions.
#[derive(Default)]
pub struct FileLists(Mutex<VecDeque<(Content, Arc<FileList>)>>);

impl FileLists {
    /// Returns the list of `content`. Fails if it has to read a `manifest` that describes another.
    pub fn get(&self, content: Content, manifest: &FileHandle) -> io::Result<Arc<FileList>> {
        let mut lists = self.0.lock();
        if let Some((_, list)) = lists.iter().find(|(known, _)| *known == content) {
            return Ok(Arc::clone(list));
        }
        if manifest::summarize(manifest)? != content {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut list = FileList::new();
        for entry in manifest::entries(manifest) {
            let entry = entry?;
            let expected = match entry.kind {
                ManifestEntryKind::File { size, digest, .. } => {
                    Some(Arc::new(ExpectedContent::new(size, digest)))
                }
                _ => None,
            };
            list.insert(entry.path().as_os_str().as_bytes().to_vec(), expected);
        }
        let list = Arc::new(list);
        lists.truncate(CAPACITY - 1);
        lists.push_front((content, Arc::clone(&list)));
        Ok(list)
    }
}
