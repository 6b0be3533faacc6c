//! `octopii recv --stdout`: one file, written to standard output.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use octopii::transfer::{
    Destination, Location, Offer, Pipe, ReceivePolicy, ReceivedChunk, Refusal, TransferError,
};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::event::ReceiveEvent;
use crate::exit::Failure;

/// Time in which the sender of a file can continue after an interruption. Its retries are up to 5 s
/// apart.
const RESUME: Duration = Duration::from_secs(15);

/// A policy that writes the first file to standard output, and refuses the others.
#[derive(Clone)]
pub(super) struct StdoutPolicy {
    pipe: Pipe,
    arrived: mpsc::Sender<ReceiveEvent>,
    is_complete: Arc<AtomicBool>,
    failures: Arc<AtomicU64>,
    runtime: Handle,
    /// Whether the command ends with the file. The holder of a ticket ends it on its own.
    ends: bool,
}

impl StdoutPolicy {
    pub(super) fn new(arrived: mpsc::Sender<ReceiveEvent>) -> Self {
        let pipe = Pipe::new(tokio::io::stdout());
        let runtime = Handle::current();
        Self {
            pipe,
            arrived,
            is_complete: Arc::default(),
            failures: Arc::default(),
            runtime,
            ends: false,
        }
    }

    /// Returns the same policy. A node `ends` with the file, because it would otherwise wait for
    /// further peers.
    pub(super) fn ending(&self, ends: bool) -> Self {
        Self { ends, ..self.clone() }
    }

    /// Fails unless the whole file was written.
    pub(super) fn check(&self) -> Result<(), Failure> {
        match self.is_complete.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(incomplete("the command stopped before a whole file had arrived")),
        }
    }
}

fn incomplete(reason: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("standard output is incomplete: {reason}"))
}

// A failed send means that the command has ended.
impl ReceivePolicy for StdoutPolicy {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        match self.is_complete.load(Ordering::Relaxed) {
            true => Err(Refusal::rejected(
                "`recv --stdout` accepts only one file: start it again for the next file",
            )),
            false => Ok(Destination::Memory { limit: u64::MAX }),
        }
    }

    fn pipe(&self, _: &Offer) -> Option<Pipe> {
        Some(self.pipe.clone())
    }

    fn received(&self, mut chunk: ReceivedChunk) {
        chunk.location = Location::File("-".into());
        self.is_complete.store(true, Ordering::Relaxed);
        let _ = self.arrived.blocking_send(ReceiveEvent::File(Box::new(chunk)));
        if self.ends {
            let _ = self.arrived.blocking_send(ReceiveEvent::End(Ok(())));
        }
    }

    fn failed(&self, offer: &Offer, error: &TransferError) {
        let is_interrupted = matches!(
            error,
            TransferError::Lost(_) | TransferError::Stalled { .. } | TransferError::Superseded
        );
        let this = self.clone();
        let failure = incomplete(error);
        let failures = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        // A stream cannot be sent again.
        let can_continue = is_interrupted && offer.size.is_some();
        self.runtime.spawn(async move {
            if can_continue {
                sleep(RESUME).await;
                let is_in_use =
                    timeout(Duration::from_secs(1), this.pipe.released()).await.is_err();
                // The new attempt reports its own result, shortly after it has released the pipe.
                sleep(Duration::from_secs(1)).await;
                if is_in_use
                    || this.check().is_ok()
                    || this.failures.load(Ordering::Relaxed) != failures
                {
                    return;
                }
            }
            let _ = this.arrived.send(ReceiveEvent::End(Err(failure))).await;
        });
    }
}
