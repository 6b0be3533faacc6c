//! Receives the content of an accepted chunk. This task reads the messages of the sender, while the
//! [`WritePipeline`] verifies and writes the blocks behind a bounded queue.

use std::sync::Arc;
use std::time::Duration;

use octopii_transport::StreamError;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::protocol::OfferBody;
use crate::protocol::relay::RelayEncodings;
use crate::protocol::stream::MessageReader;
use crate::protocol::transfer_activity::TransferActivity;
use crate::receiver::admission::ReceiveSession;
use crate::receiver::partial::resume_claims::ResumeClaim;
use crate::receiver::pipeline::{DamagePolicy, WriteOutcome, WritePipeline};
use crate::receiver::preparation::PreparedContent;
use crate::receiver::relay::assembler::{RelayAssembler, RelayTerms, read_sender_messages};
use crate::receiver::replies::{QUEUE, ReplyQueues};
use crate::receiver::state::ReceiverState;
use crate::receiver::write::content_reader::{ExpectedContent, read_arrivals, read_confirmation};
use crate::receiver::write::destination::OpenDestination;
use crate::receiver::write::piece_signatures::PieceSignatureTask;
use crate::receiver::write::storage::ReceivedItem;
use crate::{Digest, FailureCode, TransferError};

/// Rate at which a slow disk reads, in bytes per second.
const SLOW_DISK: u64 = 4 << 20;

/// Context for receiving the blocks of one chunk.
pub(super) struct BlockReceiver<'a> {
    pub(super) shared: &'a Arc<ReceiverState>,
    pub(super) body: &'a OfferBody,
    pub(super) session: &'a ReceiveSession,
    pub(super) activity: Arc<TransferActivity>,
}

/// Result of storing, and the error that interrupted the reading, if there was one.
type PipelineResult = (WriteOutcome, Result<(), TransferError>);

/// The sink with all content, and the digest that the sender states.
type ReceivedContent = Result<(Box<OpenDestination>, Digest), TransferError>;

impl BlockReceiver<'_> {
    /// Receives all blocks: from the sender, or from the suppliers that it names for a relayed
    /// chunk.
    pub(super) async fn run(
        &self,
        mut sink: Box<OpenDestination>,
        compressed: bool,
        recv: &mut MessageReader,
        ReplyQueues { needs, again, signatures }: ReplyQueues,
    ) -> ReceivedContent {
        let Self {
            shared,
            body: &OfferBody { size, block_size, relay, .. },
            session,
            ref activity,
        } = *self;
        let idle = shared.options.idle_timeout;
        let verified = session.registration.verified();
        let from = sink.have.bytes;
        let required = session.required_digest;
        let older = sink.checker.older.clone();
        let signer = older.clone().map(|older| {
            PieceSignatureTask::start(
                &shared.executor,
                older,
                size.unwrap_or(0),
                Arc::clone(activity),
                signatures,
            )
        });
        let damage =
            if relay.is_some() { DamagePolicy::Stop(again) } else { DamagePolicy::Ask(again) };
        let executor = shared.executor.clone();
        let relay_offer = session.relay_offer.clone();
        let mut pipeline = WritePipeline::new(
            executor,
            Arc::clone(activity),
            Arc::clone(verified),
            relay_offer,
            damage,
            &sink,
        );
        let older_len = sink.checker.older.as_ref().map_or(0, |older| older.len);
        let Some(key) = relay else {
            let expected = ExpectedContent { from, size, block_size, compressed, older, signer };
            let read =
                async |arrivals| read_arrivals(recv, arrivals, expected, activity, idle).await;
            return self.conclude(self.run_pipeline(pipeline, sink, read).await?, required).await;
        };
        let encodings = RelayEncodings { compressed, references: older_len > 0 };
        let terms =
            RelayTerms { key, block_size, announced: size, have: from, encodings, older_len };
        let (tx, orders) = mpsc::channel(QUEUE);
        let mut assembler =
            RelayAssembler::new(&shared.service, activity, verified, &terms, orders, needs);
        let gathering = async {
            loop {
                match self
                    .run_pipeline(pipeline, sink, async |arrivals| assembler.run(arrivals).await)
                    .await?
                {
                    (WriteOutcome::Mismatch(good, rest, error), Ok(())) => {
                        tracing::debug!("{error}; requesting the damaged blocks again");
                        sink = good;
                        pipeline = *rest;
                        assembler.rewind(sink.checker.offset()).await?;
                    }
                    (WriteOutcome::Mismatch(sink, ..), Err(error)) => {
                        return Err(self.abandon(sink, 0, error).await);
                    }
                    passed => return self.conclude(passed, required).await,
                }
            }
        };
        tokio::pin!(gathering);
        tokio::select! {
            biased;
            gathered = &mut gathering => gathered,
            // The sender sends no more messages. Store the blocks that have arrived, and end.
            () = read_sender_messages(recv, tx, &terms, signer, activity, idle) => gathering.await,
        }
    }

    async fn conclude(
        &self,
        (stored, read): PipelineResult,
        required: Option<Digest>,
    ) -> ReceivedContent {
        match (stored, read) {
            (WriteOutcome::Whole(sink, digest), _)
                if required.is_some_and(|other| other != digest) =>
            {
                let message =
                    format!("the content has the SHA-256 {digest}, which is not the requested one");
                Err(self.abandon(sink, 0, TransferError::DigestMismatch(message)).await)
            }
            // The sender can disconnect after all content has arrived.
            (WriteOutcome::Whole(sink, digest), Ok(()) | Err(TransferError::Lost(_))) => {
                Ok((sink, digest))
            }
            (WriteOutcome::Whole(sink, _), Err(error))
            | (WriteOutcome::Mismatch(sink, _, error), _) => {
                Err(self.abandon(sink, 0, error).await)
            }
            (WriteOutcome::Cut(sink, stored), read) => Err(self
                .abandon(sink, stored, read.err().unwrap_or(TransferError::Cancelled))
                .await),
        }
    }

    /// Passes blocks from `reading` to the sink, until the content is complete, no more blocks
    /// arrive, or a block is damaged.
    async fn run_pipeline(
        &self,
        pipeline: WritePipeline,
        sink: Box<OpenDestination>,
        reading: impl AsyncFnOnce(mpsc::Sender<ReceivedItem>) -> Result<(), TransferError>,
    ) -> Result<PipelineResult, TransferError> {
        let (arrivals, rx) = mpsc::channel(QUEUE);
        let resumed = sink.have.bytes;
        let mut pipeline =
            AbortOnDropHandle::new(self.shared.executor.spawn(pipeline.run(sink, rx)));
        let idle = self.shared.options.idle_timeout;
        let read = tokio::select! {
            biased;
            // While blocks can still arrive, storing ends in three cases: the content is complete,
            // a block is damaged, or an error occurred. The sender must get that result now, not
            // with its next block.
            stored = &mut pipeline => {
                return Ok((stored.map_err(|_| TransferError::ShuttingDown).flatten()?, Ok(())));
            }
            read = reading(arrivals) => read,
            () = superseded(self.session.claim.as_ref()) => Err(TransferError::Superseded),
            error = self.activity.sender_inactive(idle, resumed) => Err(error),
        };
        if let (Err(_), Some(claim)) = (&read, &self.session.claim) {
            claim.record_interruption();
        }

        // No more blocks arrive. Storing ends after the blocks in the queue. If the content is
        // complete, it ends after the check of the content from an earlier transfer.
        let stored = tokio::select! {
            biased;
            stored = &mut pipeline => stored.map_err(|_| TransferError::ShuttingDown).flatten()?,
            error = self.activity.inactive(idle) => return Err(error),
        };
        Ok((stored, read))
    }

    /// Ends a failed transfer. Keeps the partial file if a later transfer can resume after this
    /// error.
    async fn abandon(
        &self,
        mut sink: Box<OpenDestination>,
        stored: u64,
        error: TransferError,
    ) -> TransferError {
        let service = Arc::clone(self.shared);
        let error = abandoned(error);
        let resumable = matches!(
            error,
            TransferError::Lost(_)
                | TransferError::Stalled { .. }
                | TransferError::Superseded
                | TransferError::ShuttingDown
        );
        let letting_go = self.shared.executor.blocking(move || {
            if !resumable {
                sink.store.set_keep(false);
                return;
            }
            let dir = sink.store.file().map(|file| file.dir().to_owned());
            if sink.keep(stored)
                && let Some(dir) = dir
            {
                service.sweeper.sweep(&dir, &[]);
            }
        });
        letting_go.await;
        error
    }
}

async fn superseded(claim: Option<&ResumeClaim>) {
    match claim {
        Some(claim) => claim.superseded().await,
        None => std::future::pending().await,
    }
}

/// Returns [`TransferError::Cancelled`] if the sender has reset or dropped the stream.
fn abandoned(error: TransferError) -> TransferError {
    match error {
        TransferError::Lost(StreamError::Reset(_) | StreamError::UnexpectedEnd) => {
            TransferError::Cancelled
        }
        other => other,
    }
}

/// Waits until the sender of a dry run cancels its offer, and drops the `content` unchanged.
pub(super) async fn end_dry_run(
    shared: &ReceiverState,
    recv: &mut MessageReader,
    content: PreparedContent,
) -> TransferError {
    let size = if let PreparedContent::Existing(file, _) = &content { file.size } else { 0 };
    let ended = wait_for_confirmation(shared, recv, size).await;
    shared.executor.blocking(move || drop(content)).await;

    let refusal = || TransferError::unacceptable(FailureCode::Rejected, "this is a dry run");
    ended.err().unwrap_or_else(refusal)
}

/// Waits until the sender confirms that an existing file has the offered content.
pub(super) async fn wait_for_confirmation(
    shared: &ReceiverState,
    recv: &mut MessageReader,
    size: u64,
) -> Result<Digest, TransferError> {
    // The sender hashes its whole source first, and sends nothing meanwhile.
    let limit = shared.options.idle_timeout.saturating_add(Duration::from_secs(size / SLOW_DISK));
    let confirmed = timeout(limit, read_confirmation(recv)).await;
    confirmed.unwrap_or(Err(TransferError::Stalled { idle: limit })).map_err(abandoned)
}
