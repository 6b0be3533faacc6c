//! Reads the responses of a call with a stream, as bytes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use octopii_transport::{Connection, RecvStream, StreamError};

use super::Client;
use super::balance::LoadGuard;
use super::own_stream::take_extras;
use super::typed::TypeAgreement;
use crate::call::ResponseStream;
use crate::status::{Code, Status};
use crate::wire::metadata::ResponseMetadata;
use crate::wire::{ResponseFrame, UNREAD};

/// How far the server has come with a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StreamStage {
    Sent,
    /// The server has admitted the call, and no check has refused it at once.
    Confirmed,
    /// The handler has returned its stream, or has begun to read the requests.
    Accepted,
    /// A response has arrived, or the end.
    Answered,
}

pub(super) struct ResponseReader {
    pub(super) client: Client,
    pub(super) connection: Connection,
    pub(super) recv: RecvStream,
    /// A server that does not report the stages is taken to have accepted the call.
    pub(super) stage: StreamStage,
    /// A response that has arrived during a wait for a stage.
    pub(super) first: Option<ResponseFrame>,
    pub(super) received: Option<ResponseMetadata>,
    /// Whether the call has a single response.
    pub(super) is_single: bool,
    pub(super) agreement: Option<Arc<TypeAgreement>>,
    /// Present until the balancer has learnt whether the first response is an error.
    pub(super) unjudged: Option<Arc<LoadGuard>>,
}

/// A caller need not read a refusal, and a handler that hangs sends none.
impl Drop for ResponseReader {
    fn drop(&mut self) {
        if let Some(ResponseFrame::Failed(status)) = self.first.take() {
            self.judge(Some(&status));
        } else if let Some(guard) = self.unjudged.take_if(|_| self.stage < StreamStage::Accepted) {
            guard.abandon_stream();
        }
    }
}

impl ResponseReader {
    /// Waits until the server has come this far, or has answered. Cancel-safe.
    pub(super) async fn wait_for(&mut self, stage: StreamStage) -> Result<(), Status> {
        while self.stage < stage {
            self.first = self.frame().await?;
        }
        Ok(())
    }

    /// Fails if the server has answered with a failure for which `counts` is true.
    pub(super) fn check(&mut self, counts: fn(&Status) -> bool) -> Result<(), Status> {
        match self.first.take() {
            Some(ResponseFrame::Failed(status)) if counts(&status) => {
                self.judge(Some(&status));
                Err(status)
            }
            other => {
                self.first = other;
                Ok(())
            }
        }
    }

    /// Passes on the reason for an interruption. A missed deadline counts against the server.
    pub(super) fn interrupted(&mut self, status: Status) -> Status {
        if status.code == Code::DeadlineExceeded {
            self.judge(Some(&status));
        }
        status
    }

    fn judge(&mut self, failure: Option<&Status>) {
        if let Some(guard) = self.unjudged.take() {
            guard.judge_stream(failure);
        }
    }

    /// Returns the responses up to the `interruption`.
    pub(super) fn until(self, interruption: BoxFuture<'static, Status>) -> ResponseStream<Bytes> {
        let responses =
            futures_util::stream::unfold(Some((self, interruption)), |state| async move {
                let (mut reader, mut interruption) = state?;
                let next = tokio::select! {
                    biased;
                    next = reader.next() => {
                        reader.judge(next.as_ref().err());
                        next
                    }
                    status = &mut interruption => Err(reader.interrupted(status)),
                };
                match next.transpose()? {
                    Ok(body) if reader.is_single => Some((Ok(body), None)),
                    Ok(body) => Some((Ok(body), Some((reader, interruption)))),
                    Err(status) => Some((Err(status.nested()), None)),
                }
            });
        responses.fuse().boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let response = loop {
            match self.first.take() {
                Some(response) => break response,
                None => self.first = self.frame().await?,
            }
        };
        match response {
            ResponseFrame::Item(body) if !self.is_single => Ok(Some(body)),
            ResponseFrame::Done(body) if self.is_single => Ok(Some(body)),
            ResponseFrame::Done(_) => Ok(None),
            ResponseFrame::Failed(status) => Err(status),
            ResponseFrame::Item(_) | ResponseFrame::Extras(_) => Err(Status::new(
                Code::Unknown,
                "the server broke the RPC protocol: its response does not fit this kind of call \
                 (single response or stream)",
            )),
        }
    }

    /// Reads one frame. Returns `None` if it has only extras.
    async fn frame(&mut self) -> Result<Option<ResponseFrame>, Status> {
        let frame = self.recv.read_frame(self.client.max_frame()).await;
        if !self.is_single && matches!(frame, Err(StreamError::Reset(UNREAD))) {
            let message = "the responses were not read in time: read faster, or raise the deadline or the server's rpc.stream_idle";
            return Err(Status::new(Code::DeadlineExceeded, message));
        }

        match self.client.decode_frame(&self.connection, &self.recv, frame)? {
            ResponseFrame::Extras(extras) => {
                let reached =
                    if extras.is_empty() { StreamStage::Accepted } else { StreamStage::Confirmed };
                self.stage = self.stage.max(reached);
                take_extras(extras, self.received.as_ref()).map(|()| None)
            }
            response => {
                self.stage = StreamStage::Answered;
                Ok(Some(response))
            }
        }
    }
}
