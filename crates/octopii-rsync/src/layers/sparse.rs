//! `--sparse`, for the files that the receiver creates in the destination. Large files that travel
//! have a `StagedFileLayout` instead.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::{self as vfs, DirHandle, FileHandle, OpenMode, VfsDir, VfsFile};

const PAGE: usize = 4096;

/// A destination in which the pages of zeroes of a new file are holes.
#[derive(Debug)]
pub(super) struct SparseLayer(pub(super) DirHandle);

#[derive(Debug)]
struct SparseFile(FileHandle);

impl vfs::DirLayer for SparseLayer {
    fn inner(&self) -> &dyn VfsDir {
        &*self.0
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let file = self.0.open(path, mode)?;
        Ok(if mode == OpenMode::CreateNew { Arc::new(SparseFile(file)) } else { file })
    }
}

impl vfs::FileLayer for SparseFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        write_with_holes(&*self.0, data, offset)
    }

    fn write_all_at_uncached(&self, data: &[u8], offset: u64) -> io::Result<()> {
        write_with_holes(&*self.0, data, offset)
    }
}

pub(super) fn write_with_holes(
    file: &dyn VfsFile,
    mut data: &[u8],
    mut offset: u64,
) -> io::Result<()> {
    let is_zero = |page: &[u8]| page == &[0; PAGE][..page.len()];
    let old_len = file.len()?;
    while let Some(is_hole) = data.chunks(PAGE).next().map(is_zero) {
        let len =
            data.chunks(PAGE).take_while(|page| is_zero(page) == is_hole).map(<[u8]>::len).sum();
        if !is_hole {
            file.write_all_at(&data[..len], offset)?;
        } else if offset < old_len {
            file.punch_hole(offset, len as u64)?;
        }
        data = &data[len..];
        offset += len as u64;
    }
    if file.len()? < offset { file.set_len(offset) } else { Ok(()) }
}
