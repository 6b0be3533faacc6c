//! Conversation of a sender with one receiver over one stream.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use octopii_transport::{Connection, RecvStream, SendStream, StreamError};
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until};

use super::SendSession;
use crate::plan::progress::Phase;
use crate::protocol::blocks::difference::BlockDifference;
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::protocol::{
    self, Acceptance, Acknowledgement, MAX_REPAIRS, OfferBody, OfferExtension, Tag,
};
use crate::sender::HeadStart;
use crate::sender::content::{FeedItem, MessageFeed, OutgoingContent};
use crate::sender::encoding::{Block, BlockCompressor};
use crate::sender::session::in_transit::BlocksInTransit;
use crate::sender::session::rate_limit::RateLimiter;
use crate::sender::session::status_query::read_acceptance;
use crate::turn::SlotWait;
use crate::warnings::{MAX_ADVICE, MAX_WARNINGS};
use crate::{AckLevel, FailureCode, TransferError, decode_name};

/// Capacity of the queue for requested repairs. If it is full, the receiver waits.
const REPAIRS: usize = 2;

/// Messages of unchanged blocks wait for each other, up to this length and this time. A packet for
/// each one would cost more than its message.
const GATHERED: usize = 2000;
const GATHERING: Duration = Duration::from_millis(200);

/// Maximum wait for advice. It leaves the receiver together with the acknowledgement and the end of
/// the stream.
const ADVICE_WAIT: Duration = Duration::from_millis(50);

/// The start of the message for a repair, and its content.
type RepairMessage = (Vec<u8>, Bytes);

impl SendSession {
    /// Transfers the content over a stream, whichever side has opened it. Returns `None` if the
    /// receiver has other content. Keeps the `turn` until the offer has its answer.
    pub(super) async fn converse(
        &self,
        connection: &Connection,
        mut send: SendStream,
        recv: RecvStream,
        content: &mut dyn OutgoingContent,
        slot: &SlotWait<'_>,
        turn: Option<SemaphorePermit<'_>>,
    ) -> Result<Option<(Acknowledgement, SendStream)>, TransferError> {
        let mut recv = MessageReader::new(recv);
        let talk = async {
            let mut offer = self.offer();
            content.reached(connection);
            content.describe(connection.peer().node_id, &mut offer);
            self.adapt_to_peer(&mut offer.extension);
            let opening = [vec![protocol::OFFER_VERSION], protocol::offer(&offer)].concat();
            let sent = send.write_all(&opening).await;
            let on_queued = |report| {
                self.report_busy(content);
                slot.queued(self.addr, report)
            };
            let (accepted, is_corrected) =
                match read_acceptance(&mut recv, self.addr, &self.activity, on_queued).await {
                    // The error of the write is more specific, if it failed too.
                    Err(TransferError::Lost(lost)) => {
                        return Err(TransferError::Lost(sent.err().unwrap_or(lost)));
                    }
                    other => other?,
                };
            self.activity.advance();
            let _running = self.turns.accepted();
            drop(turn);
            self.plan.report_accepted();
            self.attempt.lock().heard = Some(Instant::now());
            let have = accepted.have.bytes;
            self.check_acceptance(&offer, &accepted)?;
            self.attempt.lock().head_start = HeadStart { have, older_len: accepted.older_len };
            // Hashing this content can take longer than the idle timeout.
            let hashing = self.activity.pause_reading();
            let exists = accepted.exists;
            let is_compressed = offer.compressed && accepted.decompresses;
            let level = if is_compressed { self.plan.compress } else { None };
            let feed = content.start(accepted, self.verified.subscribe()).await;
            drop(hashing);
            // A dry run cancels the transfer as soon as it has compared the content.
            if is_corrected && matches!(feed, Ok(Some(_)) | Err(TransferError::Cancelled)) {
                let name = decode_name(self.plan.name.as_deref().unwrap_or_default());
                self.plan.report_corrected(self.addr, name.as_ref());
            }
            let Some(feed) = feed? else {
                cancel_and_wait(&mut send, &mut recv, &self.activity).await?;
                // If an existing file differs, the partial file beside it stays valid.
                if !exists {
                    content.renew().await;
                }
                return Ok(None);
            };
            self.resumed.store(have, Ordering::Relaxed);
            self.attempt.lock().is_resumed = have > 0 && !exists;
            self.set_position(have);
            send.expect_rate(self.plan.rate_limit);
            if let Some(size) = self.size {
                send.expect_bytes(size - have);
            }
            let (repairs, requested) = mpsc::channel(REPAIRS);
            let verdict = self.read_replies(&mut recv, &offer, content, repairs);
            tokio::pin!(verdict);
            let verdict = tokio::select! {
                biased;
                verdict = &mut verdict => verdict,
                Err(error) = self.send_content(connection, &mut send, feed, level, requested) => match error {
                    // The receiver has stopped reading, and sends the reason.
                    TransferError::Lost(StreamError::Stopped(_)) => verdict.await,
                    error => Err(error),
                },
            };
            match verdict.and_then(|ack| self.check(ack)) {
                Ok(ack) => Ok(Some(ack)),
                Err(error) => {
                    send.reset(u32::from(FailureCode::Cancelled.to_u16()));
                    Err(error)
                }
            }
        };
        let acknowledged = tokio::select! {
            biased;
            result = talk => result?,
            error = self.activity.receiver_stalled(self.plan.idle_timeout, || self.size.unwrap_or(0)) => {
                return Err(error);
            }
            never = self.activity.follow_link(connection, self.plan.idle_timeout) => match never {},
        };
        Ok(acknowledged.map(|ack| (ack, send)))
    }

    /// Removes from an offer what the receiver has refused or answered wrongly before.
    fn adapt_to_peer(&self, extension: &mut OfferExtension) {
        extension.source_mode = self.plan.source_modes;
        extension.only_compares = self.plan.only_compares;
        if self.omits_replacement_flags.load(Ordering::Relaxed) {
            extension.source_mode = false;
            extension.only_compares = false;
            extension.no_replace = false;
        }
        self.attempt.lock().has_replacement_flag =
            extension.source_mode || extension.only_compares || extension.no_replace;

        if self.other_content.load(Ordering::Relaxed) > 0 {
            extension.sample = None;
        }
    }

    fn check_acceptance(
        &self,
        offer: &OfferBody,
        accepted: &Acceptance,
    ) -> Result<(), TransferError> {
        let have = accepted.have.bytes;
        let is_expected = match accepted.exists {
            true => Some(have) == self.size && offer.extension.sample.is_some(),
            false => have <= self.size.unwrap_or(0) && (have == 0 || offer.resume.is_some()),
        };
        if !is_expected || (accepted.older_len.is_some() && !offer.extension.differences) {
            return Err(TransferError::Protocol(
                "the receiver claims to already have content that the sender did not offer",
            ));
        }
        Ok(())
    }

    /// Returns an offer without a description of the content.
    fn offer(&self) -> OfferBody {
        OfferBody {
            id: self.id(),
            block_size: protocol::MAX_BLOCK,
            size: self.size,
            purpose: self.plan.purpose.clone(),
            name: self.plan.name.clone(),
            meta: self.plan.meta.clone(),
            relay: None,
            resume: None,
            ack: self.plan.ack,
            compressed: self.plan.compress.is_some(),
            stored: None,
            extension: OfferExtension::default(),
            inode: None,
        }
    }

    /// Reads the messages of the receiver until the transfer succeeds or fails.
    async fn read_replies(
        &self,
        recv: &mut MessageReader,
        offer: &OfferBody,
        content: &mut dyn OutgoingContent,
        repairs: mpsc::Sender<RepairMessage>,
    ) -> Result<Acknowledgement, TransferError> {
        let mut repaired = 0;
        let mut warnings = 0;
        loop {
            let header = recv.header().await?;
            let body = recv.body(header).await?;
            self.attempt.lock().heard = Some(Instant::now());
            if header.tag != Tag::Progress {
                self.activity.advance();
            }
            match header.tag {
                Tag::Progress => {
                    let verified =
                        protocol::decode_progress(&body)?.min(self.size.unwrap_or(u64::MAX));
                    if verified == 0 && self.verified() > 0 {
                        // The receiver waits for the reader of its pipe, which can take any time.
                        self.activity.advance();
                        continue;
                    }
                    let is_new = self.verified.send_if_modified(|before| {
                        let is_new = verified > *before;
                        *before = verified.max(*before);
                        is_new
                    });
                    self.sent.fetch_max(verified, Ordering::Relaxed);
                    self.activity.progress(is_new, self.whole().is_some());
                    content.progress(verified);
                    self.report(self.phase());
                }
                Tag::Again | Tag::Pages if repaired == MAX_REPAIRS => {
                    return Err(TransferError::Protocol(
                        "the receiver asked for too many blocks to be resent",
                    ));
                }
                Tag::Again | Tag::Pages => {
                    repaired += 1;
                    let (span, pages) = match header.tag {
                        Tag::Pages => protocol::decode_pages(&body)?,
                        _ => (protocol::decode_again(&body)?, Vec::new()),
                    };
                    tracing::warn!(peer = %self.addr, offset = span.offset, "sending a damaged block again");
                    // An error means that `send_content` has failed. Its error is the result.
                    let _ = repairs
                        .send(repair(span.offset, content.reread(span).await?, &pages))
                        .await;
                }
                Tag::Warning if offer.inode.is_some() && warnings < MAX_WARNINGS => {
                    warnings += 1;
                    tracing::warn!(peer = %self.addr, "{}", protocol::decode_warning(&body)?);
                }
                Tag::Ack => {
                    // The result is known, so an error only ends the advice.
                    let _ = tokio::time::timeout(ADVICE_WAIT, self.read_advice(recv)).await;
                    return Ok(protocol::decode_ack(&body)?);
                }
                Tag::Fail => {
                    return Err(TransferError::from_peer(
                        self.addr,
                        protocol::decode_refusal(&body)?,
                        true,
                    ));
                }
                tag => content.handle(tag, &body)?,
            }
        }
    }

    async fn read_advice(&self, recv: &mut MessageReader) -> Option<()> {
        for _ in 0..MAX_ADVICE {
            let header = recv.header().await.ok().filter(|header| header.tag == Tag::Warning)?;
            self.plan.report_advice(
                self.addr,
                &protocol::decode_warning(&recv.body(header).await.ok()?).ok()?,
            );
        }
        Some(())
    }

    /// Sends the content and requested repairs until the future is dropped. `level` is that of the
    /// compression.
    async fn send_content(
        &self,
        connection: &Connection,
        send: &mut SendStream,
        mut feed: Box<dyn MessageFeed>,
        level: Option<i32>,
        mut repairs: mpsc::Receiver<RepairMessage>,
    ) -> Result<Infallible, TransferError> {
        let mut pace = RateLimiter::new(self.plan.rate_limit);
        let mut transit = BlocksInTransit::new(self.verified.subscribe());
        let mut compressor =
            BlockCompressor::new(level, self.plan.rate_limit, feed.compressor_pool());
        let mut next = None;
        let mut gathered = Vec::new();
        let mut due = Instant::now();
        loop {
            let ready = async {
                if next.is_none() {
                    tokio::select! {
                        biased;
                        fed = feed.next() => next = Some(fed?),
                        never = self.await_source(), if self.size.is_none() && self.whole().is_none() => match never {},
                    }
                }
                if let Some(FeedItem::Block(block)) = &next {
                    let share = feed.share_of_memory();
                    tokio::select! {
                        biased;
                        () = transit.room(block.offset, share, connection) => {}
                        // A receiver that waits for an earlier block makes no room. The block is
                        // still sent, because the feed counts on its digest.
                        () = feed.redirected() => {}
                    }
                }
                Ok::<_, TransferError>(())
            };
            tokio::select! {
                biased;
                Some((start, content)) = repairs.recv() => {
                    send.write_all(&start).await?;
                    self.write(send, content, &mut pace, |_| {}).await?;
                    continue;
                }
                ready = ready => ready?,
                () = sleep_until(due), if !gathered.is_empty() => {
                    send.write_all(&std::mem::take(&mut gathered)).await?;
                    continue;
                }
            }
            let Some(next) = next.take() else { continue };
            let is_unchanged = matches!(&next, FeedItem::Block(block) if block.is_unchanged());
            if !gathered.is_empty() && (!is_unchanged || gathered.len() >= GATHERED) {
                send.write_all(&std::mem::take(&mut gathered)).await?;
            }
            match next {
                FeedItem::Block(block) if is_unchanged => {
                    if gathered.is_empty() {
                        due = Instant::now() + GATHERING;
                    }
                    let end = block.end();
                    let prefix = block.prefix;
                    gathered.extend(block.message().0.into_iter().chain(prefix.0));
                    self.sent.store(end, Ordering::Relaxed);
                    self.activity.advance();
                    self.report(Phase::Sending);
                }
                FeedItem::Block(block) => {
                    let block = compressor.encode(&self.shared.executor, connection, block).await;
                    transit.add(block.end(), block.sent_len() as u64);
                    self.send_block(send, block, &mut pace).await?;
                }
                FeedItem::Message(message) => send.write_all(&message).await?,
                FeedItem::Done(whole) => {
                    self.attempt.lock().whole = Some(whole);
                    if let Some(callback) = &self.plan.on_hashed {
                        callback(whole.1);
                    }
                    send.write_all(&protocol::done(whole.0, whole.1)).await?;
                }
            }
        }
    }

    /// Suppresses the limits for progress while the receiver has verified all of a stream, and its
    /// source is silent. A silent receiver still ends the transfer.
    async fn await_source(&self) -> Infallible {
        let sent = self.sent.load(Ordering::Relaxed);
        // Cannot fail, because the session holds the sender.
        let _ = self.verified.subscribe().wait_for(|verified| *verified >= sent).await;
        let _working = self.activity.working();
        std::future::pending().await
    }

    async fn send_block(
        &self,
        send: &mut SendStream,
        block: Block,
        pace: &mut RateLimiter,
    ) -> Result<(), TransferError> {
        let offset = block.offset;
        let len = block.content.len() as u64;
        let prefix = block.prefix;
        let (start, parts) = block.message();
        send.write_all(&start).await?;
        // A block in several parts counts when all of it was sent.
        let is_one = parts.len() == 1;
        for part in parts {
            let all = part.len() as u64;
            self.write(send, part, pace, |written| {
                if is_one {
                    self.sent.store(offset + len * written / all, Ordering::Relaxed);
                    self.report(Phase::Sending);
                }
            })
            .await?;
        }
        send.write_all(&prefix.0).await?;
        if !is_one {
            self.sent.store(offset + len, Ordering::Relaxed);
            self.activity.advance();
            self.report(Phase::Sending);
        }
        Ok(())
    }

    async fn write(
        &self,
        send: &mut SendStream,
        content: Bytes,
        pace: &mut RateLimiter,
        sent: impl Fn(u64),
    ) -> Result<(), TransferError> {
        let mut written = 0;
        let writing = pace.write(send, content, |step| {
            written += step;
            self.sent_bytes.fetch_add(step, Ordering::Relaxed);
            self.activity.advance();
            sent(written);
        });
        Ok(writing.await?)
    }

    /// Checks that an acknowledgement refers to the content that was sent, at a sufficient level.
    pub(super) fn check(&self, ack: Acknowledgement) -> Result<Acknowledgement, TransferError> {
        match self.whole() {
            None => {
                Err(TransferError::Protocol("the receiver acknowledged before everything was sent"))
            }
            Some(own) if own != (ack.size, ack.digest) => {
                Err(TransferError::DigestMismatch(format!(
                    "the sender's SHA-256 is {}, the receiver acknowledged {}",
                    own.1, ack.digest
                )))
            }
            Some(_) if ack.level < self.plan.ack.unwrap_or(AckLevel::Verified) => {
                Err(TransferError::Protocol(
                    "the receiver confirmed the transfer with a weaker guarantee than the sender \
                     requested (`--ack`)",
                ))
            }
            Some(_) => Ok(ack),
        }
    }
}

/// Encodes the repair of a block. Omits the pages that have the given hashes at the receiver.
fn repair(offset: u64, content: Bytes, pages: &[u64]) -> RepairMessage {
    let patch = (!pages.is_empty()).then(|| BlockDifference::patch(&content, pages));
    match patch.filter(|patch| patch.table(0).len() + patch.literals.len() < content.len()) {
        Some(patch) => (protocol::patch_start(offset, &patch), patch.literals),
        None => (protocol::repair_start(offset, content.len()), content),
    }
}

/// Cancels a transfer, and waits until the receiver has ended it. The next offer can need its id
/// and its partial file.
async fn cancel_and_wait(
    send: &mut SendStream,
    recv: &mut MessageReader,
    activity: &TransferActivity,
) -> Result<(), TransferError> {
    send.reset(u32::from(FailureCode::Cancelled.to_u16()));
    loop {
        let header = match recv.header().await {
            Err(TransferError::Lost(StreamError::UnexpectedEnd | StreamError::Reset(_))) => {
                return Ok(());
            }
            header => header?,
        };
        if header.tag == Tag::Fail {
            return Ok(());
        }
        recv.body(header).await?;
        // The removal of a large partial file can take long.
        activity.alive(true);
    }
}
