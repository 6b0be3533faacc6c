//! Content for one of several receivers that relay it to each other.
//!
//! A receiver gets the digests of all blocks from the sender. It gets the blocks from its supplier:
//! another receiver, or the sender.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use octopii_transport::{Connection, NodeId};
use tokio::sync::watch;

use crate::fanout::block_digests::HashProgress;
use crate::fanout::context::{DistributionContext, SupplierChange};
use crate::fanout::differences::RelayedDifferences;
use crate::fanout::supplier_plan::PlannedSupplier;
use crate::protocol::relay::{self, Supplier, SupplierChangeRequest};
use crate::protocol::{Acceptance, OfferBody, RepairSpan, Tag, WORTHWHILE};
use crate::receiver::relay::assembler::MAX_NEEDS;
use crate::sender::content::{ContentFuture, FeedItem, MessageFeed, OutgoingContent};
use crate::sender::difference::DifferenceEncoder;
use crate::sender::encoding::{Block, CompressorPool};
use crate::{FailureCode, TransferError};

/// Maximum number of blocks that the sender vouches for ahead of the verified content.
const AHEAD: u64 = 1024;

/// Bytes that can be on their way from the sender to all receivers together, plus one block for
/// each. Receivers that cannot reach each other all get their content from the sender.
const IN_TRANSIT: u64 = 64 << 20;

/// Maximum number of times that a receiver can report the same block as damaged. After the first
/// time, the sender supplies this block itself.
const ATTEMPTS: u32 = 4;

/// Maximum number of vouch messages per write.
const VOUCHES: usize = 64;

/// The content for receiver `i`.
#[derive(Debug)]
pub(super) struct RelayedContent {
    context: Arc<DistributionContext>,
    i: usize,
    /// How often the receiver's partial file has had other content.
    mismatches: u32,
    /// Number of requests for another supplier in this attempt.
    needs: u32,
    /// Offset of the latest damaged block, and how often it was damaged.
    damaged: (u64, u32),
    /// Present if the receiver has an older version.
    encoder: Option<Arc<DifferenceEncoder>>,
}

impl RelayedContent {
    pub(super) fn new(context: Arc<DistributionContext>, i: usize) -> Self {
        Self { context, i, mismatches: 0, needs: 0, damaged: (0, 0), encoder: None }
    }

    /// Selects another supplier for the content from `offset` on.
    fn change_supplier(
        &mut self,
        SupplierChangeRequest { offset, why }: SupplierChangeRequest,
    ) -> Result<(), TransferError> {
        let context = &self.context;
        let i = self.i;
        let size = context.digests.size();
        if self.needs == MAX_NEEDS {
            return Err(TransferError::Protocol("the receiver requested too many suppliers"));
        }
        self.needs += 1;
        if offset > size || !offset.is_multiple_of(u64::from(context.block_size)) && offset != size
        {
            return Err(TransferError::Protocol(
                "the receiver requested an offset that is not the start of a block",
            ));
        }
        tracing::debug!(
            peer = %context.peers[i].addr, offset,
            "this peer needs another node to get its blocks from: {why}"
        );
        let supplier = context.plan().next_supplier(i, why, context.now());
        let is_repair = why == FailureCode::DigestMismatch;
        if is_repair {
            let times = if self.damaged.0 == offset { self.damaged.1 + 1 } else { 1 };
            self.damaged = (offset, times);
            if times > ATTEMPTS {
                let message = format!(
                    "bytes from {offset} on were sent {ATTEMPTS} times, and their digest never matched: check whether the source has changed"
                );
                return Err(TransferError::DigestMismatch(message));
            }
        }
        context.peers[i].supply(SupplierChange { supplier, from: Some(offset), is_repair });
        let moves = context.plan().regroup(context.now());
        context.apply_moves(moves);
        Ok(())
    }
}

impl OutgoingContent for RelayedContent {
    fn is_relayed(&self) -> bool {
        true
    }

    fn reached(&mut self, connection: &Connection) {
        let process = connection.instance().ok_or(connection.remote_addr());
        self.context.plan().reached(self.i, process, connection.stats().rtt);
        if let Some(addr) = self.context.relay_addr(connection) {
            *self.context.peers[self.i].relay_addr.lock() = Some(addr);
        }
    }

    fn describe(&mut self, receiver: NodeId, offer: &mut OfferBody) {
        let context = &self.context;
        context.stored.describe(receiver, offer);
        offer.block_size = context.block_size;
        offer.relay = Some(context.key);
        offer.extension.differences = context.digests.size() > WORTHWHILE;
        // If a node appears under several addresses, it cannot resume: each of its transfers would
        // replace the others.
        let is_listed_once = context.plan().connected(self.i, receiver);
        if self.mismatches > 1 || !is_listed_once {
            offer.resume = None;
        }
    }

    fn start(
        &mut self,
        Acceptance { have, shares, decompresses, older_len, older_sample, .. }: Acceptance,
        verified: watch::Receiver<u64>,
    ) -> ContentFuture<'_, Option<Box<dyn MessageFeed>>> {
        Box::pin(async move {
            let context = &self.context;
            let i = self.i;
            if !context.start_hashing_at(have).await? {
                return Ok(None);
            }
            self.needs = 0;
            self.damaged = (0, 0);
            context.digests.record_sent(have.bytes);
            let changes = context.peers[i].changes.subscribe();
            context.plan().decodes(i, decompresses, older_sample);
            let differences;
            (differences, self.encoder) = older_len.map(RelayedDifferences::new).unzip();
            let shares = shares && context.peers[i].relay_addr.lock().is_some();
            let supplier = context.plan().accepted(i, shares, have.bytes, context.now());
            tracing::debug!(
                peer = %context.peers[i].addr, have = have.bytes,
                "this peer is supplied by {}", context.name(supplier)
            );
            context.peers[i].supply(SupplierChange {
                supplier,
                from: Some(have.bytes),
                is_repair: false,
            });
            Ok(Some(Box::new(RelayFeed {
                context: Arc::clone(context),
                i,
                changes,
                verified,
                hashed: context.digests.watch(),
                vouched: have.bytes,
                direct: None,
                differences,
                is_repair: false,
                is_done: false,
            }) as _))
        })
    }

    fn reread(&mut self, span: RepairSpan) -> ContentFuture<'_, Bytes> {
        Box::pin(self.context.stored.reread(&self.context.executor, span))
    }

    /// The secret of the resume keys stays, because other receivers use it. The receiver removes
    /// its partial file. If it has other content once more, the next offer has no key.
    fn renew(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.mismatches += 1 })
    }

    fn handle(&mut self, tag: Tag, body: &[u8]) -> Result<(), TransferError> {
        match (tag, &self.encoder) {
            (Tag::Signatures, Some(encoder)) => encoder.answer(body),
            (Tag::Need, _) => self.change_supplier(relay::decode_need(body)?),
            _ => Err(TransferError::Protocol("unexpected message from the receiver")),
        }
    }

    fn progress(&mut self, verified: u64) {
        self.context.plan().progress(self.i, verified, self.context.now());
    }

    /// Moves the receivers that this one has supplied.
    fn interrupted(&mut self) {
        let moves = self.context.plan().receiver_lost(self.i, self.context.now());
        self.context.apply_moves(moves);
    }
}

/// Messages for one attempt: changes of the supplier, digests, and the blocks that the sender
/// supplies.
#[derive(Debug)]
pub(super) struct RelayFeed {
    context: Arc<DistributionContext>,
    i: usize,
    changes: watch::Receiver<SupplierChange>,
    verified: watch::Receiver<u64>,
    hashed: watch::Receiver<HashProgress>,
    /// End of the content for which the receiver has digests.
    vouched: u64,
    /// Content to send, if the sender supplies the receiver.
    direct: Option<Range<u64>>,
    /// Present if the receiver has an older version.
    differences: Option<RelayedDifferences>,
    /// The receiver reported a damaged block at the start of `direct`.
    is_repair: bool,
    is_done: bool,
}

impl MessageFeed for RelayFeed {
    fn next(&mut self) -> ContentFuture<'_, FeedItem> {
        Box::pin(self.next_message())
    }

    fn redirected(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // No error is possible: the context contains the sending half.
            let _ = self.changes.changed().await;
            self.changes.mark_changed();
        })
    }

    fn compressor_pool(&self) -> Arc<CompressorPool> {
        Arc::clone(&self.context.compressor_pool)
    }

    fn share_of_memory(&self) -> u64 {
        IN_TRANSIT / self.context.plan().heads().count().max(1) as u64
    }
}

impl RelayFeed {
    async fn next_message(&mut self) -> Result<FeedItem, TransferError> {
        let context = Arc::clone(&self.context);
        let size = context.digests.size();
        loop {
            self.hashed.mark_unchanged();
            self.verified.mark_unchanged();
            let digest = context.digests.digest()?;
            if self.changes.has_changed().unwrap_or(false) {
                let change = *self.changes.borrow_and_update();
                match self.change_supplier(change) {
                    Some(message) => return Ok(FeedItem::Message(message)),
                    None => continue,
                }
            }
            match self.direct.clone() {
                Some(rest) if !rest.is_empty() && !self.has_room_for(rest.start) => {}
                Some(rest) if !rest.is_empty() => {
                    if !self.is_repair
                        && let Some(differences) = &mut self.differences
                    {
                        let next = tokio::select! {
                            biased;
                            _ = self.changes.changed() => {
                                self.changes.mark_changed();
                                continue;
                            }
                            next = differences.next(&context, rest.start, self.verified.clone()) => next?,
                        };
                        if let FeedItem::Block(block) = &next {
                            self.supplying(block, rest.end);
                        }
                        return Ok(next);
                    }
                    if let Some(block) = context.digests.block(rest.start) {
                        let block = context.read(block, self.is_repair).await?;
                        self.supplying(&block, rest.end);
                        return Ok(FeedItem::Block(block));
                    }
                }
                // The sender has replaced the damaged block. Another supplier continues.
                Some(rest) if rest.end < size => {
                    let supplier = context.plan().supplier(self.i);
                    let change =
                        SupplierChange { supplier, from: Some(rest.end), is_repair: false };
                    context.peers[self.i].supply(change);
                    continue;
                }
                Some(_) => {}
                None => {
                    let digests = self.vouch();
                    if !digests.is_empty() {
                        return Ok(FeedItem::Message(digests));
                    }
                }
            }
            if let Some(digest) = digest
                && !self.is_done
                && self.vouched == size
            {
                self.is_done = true;
                return Ok(FeedItem::Done((size, digest)));
            }
            // An error means that the distribution has ended.
            tokio::select! {
                _ = self.changes.changed() => self.changes.mark_changed(),
                _ = self.hashed.changed() => {}
                _ = self.verified.changed() => {}
            }
        }
    }

    /// Returns whether the sender may send the block at `offset` before the receiver verifies more.
    fn has_room_for(&self, offset: u64) -> bool {
        let unverified = offset.saturating_sub(*self.verified.borrow());
        self.is_repair
            || unverified < self.context.plan().max_unverified(self.i, self.context.now())
    }

    /// Returns the message for the receiver, if it needs one.
    fn change_supplier(&mut self, change: SupplierChange) -> Option<Vec<u8>> {
        let size = self.context.digests.size();
        self.is_repair = change.is_repair;
        self.differences.iter_mut().for_each(RelayedDifferences::pause);
        self.direct = match (change.supplier, change.from) {
            (_, Some(from)) if change.is_repair => {
                Some(from..(from + u64::from(self.context.block_size)).min(size))
            }
            (PlannedSupplier::Sender, Some(from)) => Some(from..size),
            _ => None,
        };
        let supplier = match change.supplier {
            _ if self.direct.is_some() => return None,
            // The receiver answers with the offset from which it needs content.
            PlannedSupplier::Sender => Supplier::Sender,
            PlannedSupplier::Receiver(at) => {
                // A supplier has accepted the offer, so its node is known.
                let plan = self.context.plan();
                let node = plan.node(at)?;
                let encodings = plan.encodings(at, self.i);
                let addr = (*self.context.peers[at].relay_addr.lock())?;
                Supplier::Receiver { node, addr, encodings }
            }
        };
        Some(relay::supplier(&supplier))
    }

    /// Records that the sender supplies this block now, and the content behind it up to `end`.
    fn supplying(&mut self, block: &Block, end: u64) {
        self.direct = Some(block.end()..end);
        self.vouched = self.vouched.max(block.end());
        if !self.is_repair {
            self.context.plan().supplied(
                self.i,
                block.offset..block.end(),
                block.sent_len() as u64,
            );
        }
    }

    /// Returns the digests of the next blocks, if they are known and the receiver is not too far
    /// behind.
    fn vouch(&mut self) -> Vec<u8> {
        let digests = &self.context.digests;
        let ahead = *self.verified.borrow() + AHEAD * u64::from(self.context.block_size);
        let mut messages = Vec::new();
        for _ in 0..VOUCHES {
            if self.vouched >= digests.size().min(ahead) {
                break;
            }
            let Some(block) = digests.block(self.vouched) else { break };
            messages.extend(relay::vouch(&block));
            self.vouched += u64::from(block.len);
        }
        digests.record_sent(self.vouched);
        messages
    }
}
