//! Merges commit notices into the next entries.
//!
//! After each commit, openraft sends every member a request without entries: a *commit notice*.
//! This doubles the messages of a write. The next entries also carry the commit position, so a
//! notice waits briefly for them.

use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::protocol::types::TypeConfig;

/// Maximum delay of a notice. Watchers on followers see a change this much later.
const MAX_DELAY: Duration = Duration::from_millis(3);

type RaftAppendRequest = AppendEntriesRequest<TypeConfig>;

/// Drops the notices that another request follows soon. `flush` ends the delay of a notice.
pub(super) fn merge_notices(
    requests: impl Stream<Item = RaftAppendRequest> + Unpin,
    flush: &Notify,
) -> impl Stream<Item = RaftAppendRequest> {
    stream::unfold(requests.fuse(), move |mut requests| async move {
        let mut request = requests.next().await?;
        let mut delay = pin!(sleep(MAX_DELAY));
        let mut flushed = pin!(flush.notified());
        while request.entries.is_empty() {
            request = tokio::select! {
                biased;
                next = requests.next() => match next {
                    Some(next) => next,
                    None => break,
                },
                () = &mut flushed => break,
                () = &mut delay => break,
            };
        }
        Some((request, requests))
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::protocol::types::{Entry, LeaderId, LogId, Vote};

    fn request(entries: usize) -> RaftAppendRequest {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let entry =
            Entry { log_id: LogId { leader_id, index: 0 }, payload: openraft::EntryPayload::Blank };
        let vote = Vote { leader_id, committed: true };
        RaftAppendRequest {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: vec![entry; entries],
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_notice_is_sent() {
        let (flush, begun) = (Notify::new(), Instant::now());
        let requests = stream::iter([0, 1, 2, 0, 0, 3, 0, 0].map(request)).chain(stream::pending());
        let sent =
            merge_notices(requests, &flush).map(|request| (request.entries.len(), begun.elapsed()));
        let sent: Vec<_> = sent.take_until(sleep(10 * MAX_DELAY)).collect().await;
        assert_eq!(
            sent,
            [(1, Duration::ZERO), (2, Duration::ZERO), (3, Duration::ZERO), (0, MAX_DELAY)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_and_reads_do_not_wait() {
        let (flush, begun, notice) = (Notify::new(), Instant::now(), || stream::iter([request(0)]));
        assert_eq!(merge_notices(notice(), &flush).count().await, 1);
        let delayed = merge_notices(notice().chain(stream::pending()), &flush).take(1).count();
        assert_eq!(tokio::join!(delayed, async { flush.notify_waiters() }).0, 1);
        assert_eq!(begun.elapsed(), Duration::ZERO);
    }
}
