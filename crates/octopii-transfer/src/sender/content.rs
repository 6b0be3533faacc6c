//! Content of a transfer, as a [`SendSession`](super::session::SendSession) needs it.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use octopii_transport::NodeId;
use tokio::sync::watch;

use crate::protocol::{Acceptance, OfferBody, RepairSpan, Tag};
use crate::sender::encoding::{Block, CompressorPool};
use crate::{Digest, TransferError};

/// Size and digest of the whole content.
pub(crate) type SizeAndDigest = (u64, Digest);

/// Boxed, so that the session is compiled once for all kinds of content. A block is long enough to
/// hide the allocation.
pub(crate) type ContentFuture<'a, T> = BoxFuture<'a, Result<T, TransferError>>;

/// Content of a transfer, as one receiver gets it.
pub(crate) trait OutgoingContent: Send {
    /// Returns whether the receivers relay the content to each other.
    ///
    /// Their sender does not wait for a busy receiver, because the others would wait too. It
    /// retries receivers that it has never reached, because that delays no other.
    fn is_relayed(&self) -> bool {
        false
    }

    /// Notes the connection to the receiver, before each offer.
    fn reached(&mut self, _connection: &octopii_transport::Connection) {}

    /// Adds a description of the content to an offer for this receiver.
    fn describe(&mut self, receiver: NodeId, offer: &mut OfferBody);

    /// Starts behind the content that the receiver has. Returns `None` if the receiver has other
    /// content.
    ///
    /// `verified` is the number of bytes that the receiver has verified.
    fn start(
        &mut self,
        accepted: Acceptance,
        verified: watch::Receiver<u64>,
    ) -> ContentFuture<'_, Option<Box<dyn MessageFeed>>>;

    /// Reads a part again that has arrived damaged.
    fn reread(&mut self, span: RepairSpan) -> ContentFuture<'_, Bytes>;

    /// Prepares an attempt from the beginning, after the receiver had other content.
    fn renew(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Returns whether another attempt is possible.
    fn is_repeatable(&self) -> bool {
        true
    }

    /// Processes a message that only some receivers send.
    fn handle(&mut self, _tag: Tag, _body: &[u8]) -> Result<(), TransferError> {
        Err(TransferError::Protocol("unexpected message from the receiver"))
    }

    /// Processes a report of the receiver.
    fn progress(&mut self, _verified: u64) {}

    /// Called after an attempt has failed.
    fn interrupted(&mut self) {}
}

/// Messages with the content of one attempt.
pub(crate) trait MessageFeed: Send {
    /// Waits for the next message. Cancel-safe.
    fn next(&mut self) -> ContentFuture<'_, FeedItem>;

    /// Waits until the receiver needs something else than the blocks after the last one.
    /// Cancel-safe.
    fn redirected(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Returns the unverified bytes beyond which the next block waits, to save the sender's memory.
    fn share_of_memory(&self) -> u64 {
        u64::MAX
    }

    /// Returns the memory for compressing the blocks.
    fn compressor_pool(&self) -> Arc<CompressorPool> {
        Arc::default()
    }
}

/// The next message to send.
#[derive(Debug)]
pub(crate) enum FeedItem {
    Block(Block),
    /// A message without content.
    Message(Vec<u8>),
    /// The end. The receiver can have all content now.
    Done(SizeAndDigest),
}
