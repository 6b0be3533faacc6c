//! Verification and repair of the content that an earlier transfer has left.

use std::sync::Arc;

use bytes::Bytes;
use octopii_transport::Executor;
use octopii_vfs::FileHandle;

use crate::TransferError;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{MAX_REPAIRS, RepairSpan};
use crate::receiver::partial::journal::ResumedContent;
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::verifier::still_damaged;

/// Maximum number of requests for the same block.
const ATTEMPTS: u32 = 3;

/// Verifies the content of an earlier transfer while the rest arrives. Returns the damaged blocks.
pub(crate) async fn check_earlier(
    executor: Executor,
    activity: Arc<TransferActivity>,
    file: FileHandle,
    earlier: Arc<ResumedContent>,
) -> Result<Vec<RepairSpan>, TransferError> {
    let block_size = earlier.block_size;
    let mut damaged = Vec::new();
    let mut content = Vec::new();
    let per_step = (8 << 20) / block_size as usize;
    let mut offset = 0;
    for entries in earlier.entries.chunks(per_step) {
        let crcs: Vec<u32> = entries.iter().map(|entry| entry.crc).collect();
        let file = FileHandle::clone(&file);
        let check = move || {
            let mut found = Vec::new();
            content.resize(block_size as usize, 0);
            for (crc, at) in crcs.into_iter().zip((offset..).step_by(block_size as usize)) {
                // An unreadable block is damaged too.
                let read = file.read_exact_at(&mut content, at);
                if read.is_err() || crc32c::crc32c(&content) != crc {
                    found.push(RepairSpan { offset: at, len: block_size });
                }
            }
            (content, found)
        };
        let found;
        (content, found) = executor.blocking(check).await;
        damaged.extend(found);
        offset += entries.len() as u64 * u64::from(block_size);
        activity.work();
        if damaged.len() > MAX_REPAIRS {
            break;
        }
    }
    Ok(damaged)
}

/// Repairs a block of an earlier transfer. Returns the block if it must be requested again.
pub(crate) fn repair_earlier(
    sink: &mut OpenDestination,
    span: RepairSpan,
    attempts: u32,
    parts: &[Bytes],
) -> Result<Option<RepairSpan>, TransferError> {
    let index = span.offset / u64::from(sink.earlier.block_size);
    let expected = sink.earlier.entries.get(index as usize).map(|entry| entry.chain);
    let mut hasher = sink.earlier.hasher_after(index).unwrap_or_default();
    parts.iter().for_each(|part| hasher.update(part));
    let len = parts.iter().map(Bytes::len).sum::<usize>();
    if len == span.len as usize && hasher.state() == expected && expected.is_some() {
        return sink.store.write_at(span.offset, parts).map(|()| None);
    }
    if attempts >= ATTEMPTS { Err(still_damaged(span)) } else { Ok(Some(span)) }
}
