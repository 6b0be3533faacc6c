//! Shares of the streams that this node can open on a connection.
//!
//! The peer limits the open streams of all kinds together. Each class of streams leaves a part of
//! them to the classes after it, and all classes leave a part to consensus. Octopii's own classes
//! of work also have a small reserve each, which the application cannot take.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::work_class::{PerClass, WorkClass};

/// Class of a stream of the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamClass {
    /// A call with a stream of requests or responses. It can stay open for a day.
    CallStream,
    Message,
    /// A directory. Its large files are transfers of their own.
    Tree,
    Transfer,
    /// A unary call or a lane.
    Call,
}

impl StreamClass {
    /// Returns the position of the class in [`LEFT_FREE`].
    fn level(self) -> usize {
        match self {
            Self::CallStream => 0,
            Self::Message => 1,
            Self::Tree | Self::Transfer => 2,
            Self::Call => 3,
        }
    }
}

/// Sixteenths of the peer's limit that a class leaves free, together with the classes before it.
/// The last value must exceed 2, because quinn announces free streams only when they exceed an
/// eighth of the limit.
const LEFT_FREE: [u64; 4] = [6, 5, 4, 3];

/// A reserve has one stream for this many of the peer's limit. The reserves come out of the part
/// for consensus.
const STREAMS_PER_RESERVED: u64 = 256;

/// The right to one open stream. A message has the permit of its own class in the place of that for
/// calls.
pub(crate) type StreamSlot = [Option<OwnedSemaphorePermit>; LEFT_FREE.len()];

/// The free streams of each class.
#[derive(Debug)]
pub(crate) struct StreamSlots {
    free: [Arc<Semaphore>; LEFT_FREE.len()],
    /// Half of the limit, so that waiting messages leave streams for calls.
    messages: Arc<Semaphore>,
    call_streams: usize,
    /// The streams that transfers can have, together with the classes before them.
    pub(crate) transfer_streams: usize,
    reserves: PerClass<StreamReserves>,
}

/// The reserves of one class of work.
///
/// The call of a fetch stays open until the peer has sent a directory, and the directory until its
/// large files are sent. With one reserve for all three, the streams that wait could take all of
/// it, for example if two nodes fetch from each other.
#[derive(Debug)]
struct StreamReserves {
    calls: Arc<Semaphore>,
    trees: Arc<Semaphore>,
    transfers: Arc<Semaphore>,
}

impl StreamReserves {
    fn new(streams: usize) -> Self {
        Self {
            calls: Arc::new(Semaphore::new(streams)),
            trees: Arc::new(Semaphore::new(streams)),
            transfers: Arc::new(Semaphore::new(streams)),
        }
    }

    fn of(&self, class: StreamClass) -> &Arc<Semaphore> {
        match class {
            StreamClass::CallStream | StreamClass::Message | StreamClass::Call => &self.calls,
            StreamClass::Tree => &self.trees,
            StreamClass::Transfer => &self.transfers,
        }
    }
}

impl StreamSlots {
    /// Divides the streams of a peer that permits `limit` of them.
    pub(crate) fn new(limit: u32) -> Self {
        let limit = u64::from(limit);
        let shares = LEFT_FREE
            .map(|left| ((limit - limit * left / 16) as usize).min(Semaphore::MAX_PERMITS));
        let messages = Arc::new(Semaphore::new((limit.div_ceil(2) as usize).min(shares[1])));
        let reserved = (limit + STREAMS_PER_RESERVED / 2) / STREAMS_PER_RESERVED;
        Self {
            reserves: PerClass::new(|_| StreamReserves::new(reserved as usize)),
            free: shares.map(|share| Arc::new(Semaphore::new(share))),
            messages,
            call_streams: shares[0],
            transfer_streams: shares[StreamClass::Transfer.level()],
        }
    }

    /// Waits for a slot. Cancel-safe.
    ///
    /// The application's call with a stream does not wait for other such calls, or for messages,
    /// because they need not end. It fails with its limit instead.
    pub(crate) async fn take(
        &self,
        class: StreamClass,
        work: WorkClass,
    ) -> Result<StreamSlot, usize> {
        match work {
            WorkClass::Cluster => Ok(StreamSlot::default()),
            WorkClass::Application => {
                self.take_shared(class, class != StreamClass::CallStream).await
            }
            _ => tokio::select! {
                biased;
                slot = self.take_shared(class, true) => slot,
                permit = acquire(self.reserves[work].of(class)) => Ok([Some(permit), None, None, None]),
            },
        }
    }

    /// Takes a slot outside the reserves. Unless it `is_patient`, it fails if streams that need not
    /// end have their whole share.
    async fn take_shared(&self, class: StreamClass, is_patient: bool) -> Result<StreamSlot, usize> {
        let mut slot = StreamSlot::default();
        if class == StreamClass::Message {
            slot[0] = Some(acquire(&self.messages).await);
        }
        for (level, free) in self.free.iter().enumerate().skip(class.level()) {
            slot[level] = Some(if is_patient || level > StreamClass::Message.level() {
                acquire(free).await
            } else {
                Arc::clone(free).try_acquire_owned().map_err(|_| self.call_streams)?
            });
        }
        Ok(slot)
    }
}

async fn acquire(free: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(free).acquire_owned().await.expect("never closed")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn take_all(slots: &StreamSlots, class: StreamClass, work: WorkClass) -> Vec<StreamSlot> {
        std::iter::from_fn(|| slots.take(class, work).now_or_never()?.ok()).collect()
    }

    #[test]
    fn no_class_of_work_takes_the_reserve_of_another() {
        let slots = StreamSlots::new(1664);
        let calls = take_all(&slots, StreamClass::Call, WorkClass::Application);
        let fetches = take_all(&slots, StreamClass::Transfer, WorkClass::Fetch);
        let copies = take_all(&slots, StreamClass::CallStream, WorkClass::Release);
        let renewals = take_all(&slots, StreamClass::Call, WorkClass::Renewal);
        assert_eq!([calls.len(), fetches.len(), copies.len(), renewals.len()], [1352, 7, 7, 7]);
        assert!(slots.take(StreamClass::Transfer, WorkClass::Cluster).now_or_never().is_some());
    }

    /// Two nodes fetch directories from each other. Their calls wait for the directories, and
    /// those for their large files.
    #[test]
    fn no_stream_takes_the_reserve_of_a_stream_that_it_waits_for() {
        let slots = StreamSlots::new(1664);
        let _application = take_all(&slots, StreamClass::Call, WorkClass::Application);
        let calls = take_all(&slots, StreamClass::CallStream, WorkClass::Fetch);
        let directories = take_all(&slots, StreamClass::Tree, WorkClass::Fetch);
        let files = take_all(&slots, StreamClass::Transfer, WorkClass::Fetch);
        assert_eq!([calls.len(), directories.len(), files.len()], [7, 7, 7]);
    }

    #[test]
    fn only_calls_of_the_application_fail_at_the_limit_of_lasting_streams() {
        let slots = StreamSlots::new(1664);
        let mut fetches = take_all(&slots, StreamClass::CallStream, WorkClass::Fetch);
        let refused = slots.take(StreamClass::CallStream, WorkClass::Application).now_or_never();
        assert!(matches!(refused, Some(Err(1040))));

        let mut waiting = Box::pin(slots.take(StreamClass::CallStream, WorkClass::Fetch));
        assert!(waiting.as_mut().now_or_never().is_none());
        fetches.remove(0);
        assert!(matches!(waiting.now_or_never(), Some(Ok(_))));
    }
}
