//! Reader for the messages after an accepted offer: blocks, repairs and the end.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::protocol::blocks::difference::BlockDifference;
use crate::protocol::blocks::zero_pages::ZeroPageMap;
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, ChunkHeader, MAX_MAP, Tag};
use crate::receiver::write::older_version::OlderVersion;
use crate::receiver::write::piece_signatures::PieceSignatureTask;
use crate::receiver::write::storage::{IncomingBlock, ReceivedEncoding, ReceivedItem};
use crate::{Digest, FailureCode, TransferError};

/// Terms of a transfer, agreed on before the first block.
#[derive(Debug)]
pub(crate) struct ExpectedContent {
    /// Offset of the first block.
    pub(crate) from: u64,
    /// Size of the content in bytes, if the sender knows it.
    pub(crate) size: Option<u64>,
    pub(crate) block_size: u32,
    /// Whether blocks can be compressed.
    pub(crate) compressed: bool,
    /// Present if blocks can refer to it.
    pub(crate) older: Option<OlderVersion>,
    /// Present if the sender can request signatures.
    pub(crate) signer: Option<PieceSignatureTask>,
}

/// Reads messages and passes them on until the stream ends, or until the receiving half
/// of `arrivals` is dropped.
///
/// The end of the stream is an error, even after all content. Not cancel-safe.
pub(crate) async fn read_arrivals(
    recv: &mut MessageReader,
    arrivals: mpsc::Sender<ReceivedItem>,
    mut expected: ExpectedContent,
    activity: &TransferActivity,
    idle: Duration,
) -> Result<(), TransferError> {
    let mut received = expected.from;
    let mut last_was_short = false;
    let mut done = false;
    let older_len = expected.older.as_ref().map_or(0, |older| older.len);
    loop {
        // The source of a stream can be silent for any time. The idle timeout of the connection
        // detects a dead sender meanwhile.
        let awaiting_source = (expected.size.is_none() && !done).then(|| activity.working());
        let header = recv.header().await?;
        drop(awaiting_source);
        if let (Tag::Sign, Some(signer)) = (header.tag, &mut expected.signer) {
            signer.request(&recv.body(header).await?).await?;
            activity.advance();
            continue;
        }
        let message = async {
            match header.tag {
                Tag::Data | Tag::Sparse | Tag::Compressed | Tag::Difference
                    if !done && (header.tag != Tag::Compressed || expected.compressed) =>
                {
                    let block = read_block(recv, header, older_len, activity).await?;
                    if block.offset != received {
                        return Err(TransferError::Protocol("a block has the wrong offset"));
                    }
                    // If the size is unknown, any block can be shorter.
                    let out_of_line = last_was_short && expected.size.is_some();
                    if block.len > expected.block_size as usize || out_of_line {
                        return Err(TransferError::Protocol("a block has the wrong size"));
                    }
                    last_was_short = block.len < expected.block_size as usize;
                    received += block.len as u64;
                    if expected.size.is_some_and(|size| received > size) {
                        return Err(size_mismatch(expected.size, received));
                    }
                    Ok(ReceivedItem::Block(block))
                }
                Tag::Repair => {
                    let len = header.len - protocol::DATA_PREFIX;
                    let offset = read_offset(recv).await?;
                    Ok(ReceivedItem::Repair { offset, parts: recv.parts(len, activity).await? })
                }
                Tag::Patch => {
                    let older = expected.older.as_ref();
                    let older =
                        older.ok_or(TransferError::Protocol("a patch was not requested"))?;
                    let offset = read_offset(recv).await?;
                    let body =
                        recv.parts(header.len - protocol::DATA_PREFIX, activity).await?.concat();
                    Ok(ReceivedItem::Repair {
                        offset,
                        parts: vec![older.patch(offset, body.into())?],
                    })
                }
                Tag::Done if !done => {
                    let (size, digest) = protocol::decode_done(&recv.body(header).await?)?;
                    if size != received || expected.size.is_some_and(|expected| expected != size) {
                        return Err(size_mismatch(expected.size.or(Some(size)), received));
                    }
                    done = true;
                    Ok(ReceivedItem::Done(digest))
                }
                _ => Err(TransferError::Protocol("unexpected message between the blocks")),
            }
        };
        let arrival = activity.unless_trickling(idle, message).await?;
        if arrivals.send(arrival).await.is_err() {
            return Ok(());
        }
        activity.advance();
    }
}

/// Reads the digest with which the sender confirms that an existing file has the content. Not
/// cancel-safe.
pub(crate) async fn read_confirmation(recv: &mut MessageReader) -> Result<Digest, TransferError> {
    loop {
        let header = recv.header().await?;
        match header.tag {
            Tag::Done => return Ok(protocol::decode_done(&recv.body(header).await?)?.1),
            // The sender of a relayed chunk also names a supplier.
            Tag::Supplier => drop(recv.body(header).await?),
            _ => return Err(TransferError::Protocol("the receiver already has the content")),
        }
    }
}

/// Reads a block in any of its encodings, after the header of its message. References must be
/// within the first `older_len` bytes of the older version. Not cancel-safe.
pub(crate) async fn read_block(
    recv: &mut MessageReader,
    header: ChunkHeader,
    older_len: u64,
    activity: &TransferActivity,
) -> Result<IncomingBlock, TransferError> {
    // A relay sends no digest with its content.
    let suffix = if matches!(header.tag, Tag::Content | Tag::SparseContent) {
        0
    } else {
        protocol::DATA_SUFFIX
    };
    let rest = header.len - protocol::DATA_PREFIX - suffix;
    let offset = read_offset(recv).await?;
    let (parts, len, wire_len, encoding) = match header.tag {
        Tag::Sparse | Tag::SparseContent => {
            let pages = read_page_map(recv, rest).await?;
            let parts = pages.fill(recv.parts(pages.content_len(), activity).await?);
            (parts, pages.len(), pages.content_len(), ReceivedEncoding::Plain)
        }
        Tag::Compressed => {
            let len = read_length(recv).await? as usize;
            let wire_len = rest - protocol::LENGTH;
            if wire_len >= len {
                return Err(TransferError::Protocol(
                    "a compressed block is not smaller than its content",
                ));
            }
            (recv.parts(wire_len, activity).await?, len, wire_len, ReceivedEncoding::Compressed)
        }
        Tag::Difference => {
            let body = recv.parts(rest, activity).await?.concat();
            let difference = BlockDifference::decode(offset, body.into(), older_len)?;
            (Vec::new(), difference.len(), rest, ReceivedEncoding::Difference(difference))
        }
        _ => (recv.parts(rest, activity).await?, rest, rest, ReceivedEncoding::Plain),
    };
    let mut prefix = [0; protocol::DATA_SUFFIX];
    if suffix > 0 {
        recv.read_exact(&mut prefix).await?;
    }
    Ok(IncomingBlock {
        offset,
        parts,
        len,
        prefix: Digest(prefix),
        encoding,
        wire_len,
        message: None,
    })
}

/// Reads the map of a block without its pages of zeroes. `rest` is the number of bytes between the
/// offset and the prefix digest. Not cancel-safe.
async fn read_page_map(
    recv: &mut MessageReader,
    rest: usize,
) -> Result<ZeroPageMap, TransferError> {
    let len = read_length(recv).await?;
    let map_len = ZeroPageMap::map_len(len)?;
    let wire_len = rest.checked_sub(protocol::LENGTH + map_len);
    let wire_len = wire_len.ok_or(TransferError::Protocol(
        "a block is too short to contain the map of its zero-filled pages",
    ))?;
    let mut map = [0; MAX_MAP];
    recv.read_exact(&mut map[..map_len]).await?;
    let pages = ZeroPageMap::decode(len, &map[..map_len])?;
    if pages.content_len() != wire_len {
        return Err(TransferError::Protocol(
            "the content of a block does not match the map of its zero-filled pages",
        ));
    }
    Ok(pages)
}

async fn read_length(recv: &mut MessageReader) -> Result<u32, TransferError> {
    let mut len = [0; protocol::LENGTH];
    recv.read_exact(&mut len).await?;
    Ok(u32::from_le_bytes(len))
}

pub(crate) async fn read_offset(recv: &mut MessageReader) -> Result<u64, TransferError> {
    let mut offset = [0; protocol::DATA_PREFIX];
    recv.read_exact(&mut offset).await?;
    Ok(u64::from_le_bytes(offset))
}

pub(crate) fn size_mismatch(announced: Option<u64>, received: u64) -> TransferError {
    let announced = announced.unwrap_or_default();
    let message = format!("{announced} bytes were announced, but {received} arrived");
    TransferError::unacceptable(FailureCode::SizeMismatch, message)
}
