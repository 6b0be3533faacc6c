//! Copies of files.

use std::io;

use crate::VfsFile;

/// Copies the first `len` bytes of `from` into the empty file `to`, with their holes. Calls
/// `advance` for each block, and fails if it returns false.
pub fn copy_content(
    from: &dyn VfsFile,
    to: &dyn VfsFile,
    len: u64,
    advance: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; len.min(64 << 10) as usize];
    let mut offset = 0;
    while let Some(data) = from.next_data_range(offset)?.filter(|data| data.start < len) {
        offset = data.end.min(len);
        for start in (data.start..offset).step_by(buffer.len()) {
            let part = buffer.len().min((offset - start) as usize);
            from.read_exact_at(&mut buffer[..part], start)?;
            to.write_all_at(&buffer[..part], start)?;
            advance()
                .then_some(())
                .ok_or_else(|| io::Error::other("the copy is no longer needed"))?;
        }
    }
    to.set_len(len)
}
