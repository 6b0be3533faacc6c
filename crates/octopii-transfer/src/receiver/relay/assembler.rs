//! Assembles a relayed chunk from the digests of its sender and the content of its suppliers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};

use crate::protocol::relay::{
    BlockChecksum, FetchMessage, RelayEncodings, RelayKey, Supplier, SupplierChangeRequest,
    decode_supplier, decode_vouch,
};
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{self, Tag};
use crate::receiver::relay::fetch::{FetchRequest, RelayFetch, read_encoded};
use crate::receiver::write::content_reader::{read_block, read_offset, size_mismatch};
use crate::receiver::write::piece_signatures::PieceSignatureTask;
use crate::receiver::write::storage::{IncomingBlock, ReceivedItem};
use crate::shared::SharedServiceState;
use crate::{Digest, FailureCode, TransferError};

/// Maximum number of blocks that the sender can vouch for ahead of the verified content. Each takes
/// about 32 bytes. This sender stays within a quarter of the limit.
const MAX_AHEAD: usize = 4096;

/// Maximum number of need messages in one transfer. Both sides count them.
pub(crate) const MAX_NEEDS: u32 = 1000;

/// Maximum number of suppliers that a sender can name in one transfer. Each can cause a connection
/// to an address that the sender chooses.
const MAX_SUPPLIERS: u32 = 1000;

/// A message from the sender.
#[derive(Debug)]
pub(crate) enum SenderMessage {
    Vouch(BlockChecksum),
    Supplier(Supplier),
    /// A block with its content. The sender is now the supplier.
    Block(IncomingBlock),
    /// A damaged block of an earlier transfer, sent again.
    Repair {
        offset: u64,
        parts: Vec<Bytes>,
    },
    Done {
        size: u64,
        digest: Digest,
    },
}

/// Reads the messages of the sender and passes them on. Not cancel-safe.
///
/// Ends after it has passed on an error, or when the receiving half of `orders` is dropped.
pub(crate) async fn read_sender_messages(
    recv: &mut MessageReader,
    orders: mpsc::Sender<Result<SenderMessage, TransferError>>,
    terms: &RelayTerms,
    mut signer: Option<PieceSignatureTask>,
    activity: &TransferActivity,
    idle: Duration,
) {
    let mut open = true;
    while open {
        let order = read_order(recv, terms, &mut signer, activity, idle).await;
        activity.advance();
        open = order.is_ok();
        open &= orders.send(order).await.is_ok();
    }
}

async fn read_order(
    recv: &mut MessageReader,
    terms: &RelayTerms,
    signer: &mut Option<PieceSignatureTask>,
    activity: &TransferActivity,
    idle: Duration,
) -> Result<SenderMessage, TransferError> {
    let mut header = recv.header().await?;
    while let (Tag::Sign, Some(signer)) = (header.tag, signer.as_mut()) {
        signer.request(&recv.body(header).await?).await?;
        activity.advance();
        header = recv.header().await?;
    }
    let message = async {
        match header.tag {
            Tag::Vouch => Ok(SenderMessage::Vouch(decode_vouch(&recv.body(header).await?)?)),
            Tag::Supplier => {
                Ok(SenderMessage::Supplier(decode_supplier(&recv.body(header).await?)?))
            }
            tag if matches!(tag, Tag::Data | Tag::Sparse) || terms.encodings.permit(tag) => {
                let block = match tag {
                    Tag::Data | Tag::Sparse => read_block(recv, header, 0, activity).await?,
                    _ => read_encoded(recv, header, terms.older_len, activity).await?,
                };
                if block.len > terms.block_size as usize {
                    return Err(TransferError::Protocol(
                        "a block is larger than the offered block size",
                    ));
                }
                Ok(SenderMessage::Block(block))
            }
            Tag::Repair => {
                let offset = read_offset(recv).await?;
                Ok(SenderMessage::Repair {
                    offset,
                    parts: recv.parts(header.len - protocol::DATA_PREFIX, activity).await?,
                })
            }
            Tag::Done => {
                let (size, digest) = protocol::decode_done(&recv.body(header).await?)?;
                Ok(SenderMessage::Done { size, digest })
            }
            _ => Err(TransferError::Protocol("unexpected message from the sender")),
        }
    };
    activity.unless_trickling(idle, message).await
}

/// Assembles one relayed chunk.
#[derive(Debug)]
pub(crate) struct RelayAssembler {
    shared: Arc<SharedServiceState>,
    activity: Arc<TransferActivity>,
    verified: Arc<watch::Sender<u64>>,
    terms: RelayTerms,
    orders: mpsc::Receiver<Result<SenderMessage, TransferError>>,
    needs: mpsc::Sender<SupplierChangeRequest>,
    /// Length and digest of the blocks from `vouched_from` on. Verified blocks are removed from the
    /// front.
    vouched: VecDeque<(u32, Digest)>,
    vouched_from: u64,
    vouched_to: u64,
    /// Offset of the next block to pass on.
    next: u64,
    /// The next item to pass on. It is not lost if `run` is interrupted.
    pending: Option<ReceivedItem>,
    feed: Option<RelayFetch>,
    /// A block that arrived before its digest.
    early: Option<IncomingBlock>,
    end: Option<(u64, Digest)>,
    /// Whether all content and the end were passed on.
    complete: bool,
    asked: u32,
    suppliers: u32,
}

/// Terms of the transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelayTerms {
    pub(crate) key: RelayKey,
    pub(crate) block_size: u32,
    /// Size of the content in bytes, if the sender has stated it.
    pub(crate) announced: Option<u64>,
    /// Content bytes from an earlier transfer.
    pub(crate) have: u64,
    /// Encodings that this node has agreed to.
    pub(crate) encodings: RelayEncodings,
    /// Length of the older version that blocks can refer to, or 0.
    pub(crate) older_len: u64,
}

impl RelayAssembler {
    pub(crate) fn new(
        shared: &Arc<SharedServiceState>,
        activity: &Arc<TransferActivity>,
        verified: &Arc<watch::Sender<u64>>,
        terms: &RelayTerms,
        orders: mpsc::Receiver<Result<SenderMessage, TransferError>>,
        needs: mpsc::Sender<SupplierChangeRequest>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            activity: Arc::clone(activity),
            verified: Arc::clone(verified),
            terms: *terms,
            orders,
            needs,
            vouched: VecDeque::new(),
            vouched_from: terms.have,
            vouched_to: terms.have,
            next: terms.have,
            pending: None,
            feed: None,
            early: None,
            end: None,
            complete: false,
            asked: 0,
            suppliers: 0,
        }
    }

    /// Passes on all blocks, the end, and then repairs. Ends when the receiving half
    /// of `arrivals` is dropped.
    ///
    /// If the future is dropped, [`rewind`](Self::rewind) must be called before the next run.
    pub(crate) async fn run(
        &mut self,
        arrivals: mpsc::Sender<ReceivedItem>,
    ) -> Result<(), TransferError> {
        loop {
            if self.pending.is_some() {
                let Ok(room) = arrivals.reserve().await else { return Ok(()) };
                if let Some(arrival) = self.pending.take() {
                    room.send(arrival);
                }
                continue;
            }
            let next = match self.end {
                Some((size, digest)) if self.next == size && !self.complete => {
                    self.complete = true;
                    self.drop_feed();
                    Some(ReceivedItem::Done(digest))
                }
                _ => self.match_early().await?.map(ReceivedItem::Block),
            };
            if next.is_some() {
                self.pending = next;
                continue;
            }
            let Self { feed, early, orders, .. } = self;
            let fed = async {
                match feed {
                    Some(feed) if early.is_none() => feed.next().await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                order = orders.recv() => {
                    let order = order.ok_or(TransferError::Cancelled).flatten()?;
                    self.pending = self.handle_message(order)?;
                }
                fed = fed => match fed {
                    Some(Ok(fed)) => self.early = Some(fed),
                    Some(Err(why)) => self.request_supplier(why).await?,
                    // The relay has sent all its content, but the chunk is not complete.
                    None => self.request_supplier(FailureCode::SizeMismatch).await?,
                },
            }
        }
    }

    /// Continues from offset `to`, with another supplier, because the block at this offset was
    /// damaged.
    pub(crate) async fn rewind(&mut self, to: u64) -> Result<(), TransferError> {
        self.next = to;
        self.complete = false;
        // The sender sends a repair only once.
        self.pending.take_if(|arrival| !matches!(arrival, ReceivedItem::Repair { .. }));
        self.request_supplier(FailureCode::DigestMismatch).await
    }

    /// Removes the digests of verified blocks.
    fn drop_verified(&mut self) {
        let verified = *self.verified.borrow();
        while let Some((len, _)) = self.vouched.front()
            && self.vouched_from + u64::from(*len) <= verified
        {
            self.vouched_from += u64::from(*len);
            self.vouched.pop_front();
        }
    }

    /// Processes a message of the sender. Returns the item to pass on, if there is one.
    fn handle_message(
        &mut self,
        order: SenderMessage,
    ) -> Result<Option<ReceivedItem>, TransferError> {
        match order {
            SenderMessage::Vouch(block) => {
                if block.offset != self.vouched_to {
                    return Err(TransferError::Protocol(
                        "the digests of the blocks are not in order",
                    ));
                }
                self.vouch(block.len, block.prefix)?;
            }
            SenderMessage::Supplier(Supplier::Sender) => {
                self.drop_feed();
                // The sender waits for the offset.
                let need = SupplierChangeRequest { offset: self.next, why: FailureCode::Cancelled };
                // If the queue is full, an earlier need message is still waiting there.
                let _ = self.needs.try_send(need);
            }
            SenderMessage::Supplier(Supplier::Receiver { node, addr, encodings }) => {
                if !self.terms.encodings.include(encodings) {
                    return Err(TransferError::Protocol(
                        "the sender uses a data format that was not negotiated for this transfer",
                    ));
                }
                self.suppliers += 1;
                if self.suppliers > MAX_SUPPLIERS {
                    return Err(TransferError::Protocol("the sender named too many suppliers"));
                }
                self.drop_feed();
                let RelayTerms { key, block_size, older_len, .. } = self.terms;
                let fetch = FetchMessage { key, offset: self.next, encodings };
                let wanted = FetchRequest { node, addr, fetch, block_size, older_len };
                self.feed = Some(RelayFetch::open(&self.shared, wanted, &self.activity));
            }
            SenderMessage::Block(block) => {
                let offset = block.offset;
                if offset == self.vouched_to {
                    self.vouch(block.len as u32, block.prefix)?;
                } else if self.vouched_at(offset) != Some((block.len as u32, block.prefix))
                    && offset >= self.vouched_from
                {
                    return Err(TransferError::Protocol(
                        "a block does not match its announced digest",
                    ));
                }
                self.drop_feed();
                // Other blocks were in flight when the supplier changed.
                if offset == self.next {
                    self.next += block.len as u64;
                    return Ok(Some(ReceivedItem::Block(block)));
                }
            }
            SenderMessage::Repair { offset, parts } => {
                return Ok(Some(ReceivedItem::Repair { offset, parts }));
            }
            SenderMessage::Done { size, digest } => {
                if self.terms.announced.is_some_and(|announced| announced != size)
                    || size != self.vouched_to
                {
                    return Err(size_mismatch(
                        self.terms.announced.or(Some(size)),
                        self.vouched_to,
                    ));
                }
                self.end = Some((size, digest));
            }
        }
        Ok(None)
    }

    fn vouch(&mut self, len: u32, prefix: Digest) -> Result<(), TransferError> {
        self.drop_verified();
        let last_was_short =
            self.vouched.back().is_some_and(|(len, _)| *len < self.terms.block_size);
        if len == 0 || len > self.terms.block_size || last_was_short {
            return Err(TransferError::Protocol("a block has the wrong size"));
        }
        if self.vouched.len() >= MAX_AHEAD {
            return Err(TransferError::Protocol(
                "the sender announced too many blocks ahead of their content",
            ));
        }
        self.vouched.push_back((len, prefix));
        self.vouched_to += u64::from(len);
        if self.terms.announced.is_some_and(|size| self.vouched_to > size) {
            return Err(size_mismatch(self.terms.announced, self.vouched_to));
        }
        Ok(())
    }

    fn vouched_at(&self, offset: u64) -> Option<(u32, Digest)> {
        let blocks = offset.checked_sub(self.vouched_from)? / u64::from(self.terms.block_size);
        self.vouched.get(usize::try_from(blocks).ok()?).copied()
    }

    /// Returns the early block from a relay, if its digest has arrived.
    async fn match_early(&mut self) -> Result<Option<IncomingBlock>, TransferError> {
        let Some((len, prefix)) = self.vouched_at(self.next) else { return Ok(None) };
        let Some(fed) = self.early.take() else { return Ok(None) };
        if fed.offset != self.next || fed.len != len as usize {
            self.request_supplier(FailureCode::Protocol).await?;
            return Ok(None);
        }
        self.next += u64::from(len);
        Ok(Some(IncomingBlock { prefix, ..fed }))
    }

    fn drop_feed(&mut self) {
        self.feed = None;
        self.early = None;
    }

    async fn request_supplier(&mut self, why: FailureCode) -> Result<(), TransferError> {
        self.drop_feed();
        self.asked += 1;
        if self.asked > MAX_NEEDS {
            return Err(TransferError::Protocol(
                "neither a relay nor the sender has delivered the content that the sender \
                 announced",
            ));
        }
        let need = SupplierChangeRequest { offset: self.next, why };
        // An error means that the stream has failed. Its reader has the cause, which decides
        // whether the partial file stays.
        let _ = self.needs.send(need).await;
        Ok(())
    }
}
