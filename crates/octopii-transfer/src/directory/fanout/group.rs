//! Sends files that several peers need only once.
//!
//! Each peer has a separate manifest and requests files separately. The group collects the requests
//! until it is known which peers need a file. It then relays the file from peer to peer: large
//! files as separate chunks, small files in chunks of packs. If only one peer needs a file, or if
//! relaying fails, the sender of that peer sends the file directly.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::delays::{Arrival, DelayLedger};
use super::packs::{self, ChunkTiming};
use super::plan::{GroupRequestTable, ReadyFiles, SharedFile};
use crate::directory::protocol::chunk::{LARGE, PACKS_AT_ONCE, chunk_meta};
use crate::directory::sender::group::{GroupAttempt, GroupDelivery, GroupEvent, GroupLink};
use crate::directory::sender::pack::{SentFile, chunk_plan};
use crate::fanout::{Recipient, chain};
use crate::peer_address::PeerAddress;
use crate::sender::SendOutcome;
use crate::sender::block_source::SendSource;
use crate::shared::SharedServiceState;
use crate::{Progress, TransferId};

/// Maximum time to wait until it is known which peers need a requested file. A shorter idle timeout
/// also limits it.
///
/// The time counts only while no chunk is in transfer. On a slow network, chunks can delay the
/// requests of a peer.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// After this time without a request, the group sends the requested files, even if they are few.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of events in the queue. Beyond it, the transfers wait.
const EVENTS: usize = 32;

/// An event, and the peer that it concerns.
type PeerEvent = (usize, GroupEvent);

/// Peers that receive the same directory. Dropping the group ends its transfers.
#[derive(Debug)]
pub(super) struct PeerGroup {
    shared: Arc<SharedServiceState>,
    /// Id of the transfer, the same for all peers.
    id: TransferId,
    plan: GroupRequestTable,
    delays: DelayLedger,
    attempts: BTreeMap<usize, GroupAttempt>,
    events: (mpsc::Sender<PeerEvent>, mpsc::Receiver<PeerEvent>),
    /// Chunks of packs in transfer.
    chunks: JoinSet<ChunkTiming>,
    /// Time at which the last chunk ended.
    idle_since: Instant,
    /// Large files in transfer.
    large: JoinSet<ChunkTiming>,
}

impl PeerGroup {
    pub(super) fn new(shared: Arc<SharedServiceState>, id: TransferId) -> Self {
        Self {
            shared,
            id,
            plan: GroupRequestTable::default(),
            delays: DelayLedger::default(),
            attempts: BTreeMap::new(),
            events: mpsc::channel(EVENTS),
            chunks: JoinSet::new(),
            idle_since: Instant::now(),
            large: JoinSet::new(),
        }
    }

    /// Returns the connection for the transfer to a peer.
    pub(super) fn link(&self, peer: usize) -> GroupLink {
        GroupLink { peer, events: self.events.0.clone() }
    }

    /// Adds a peer. From now on, the group waits for its requests.
    pub(super) fn join(&mut self, peer: usize) {
        self.plan.start(peer);
    }

    /// Removes a peer. The group no longer waits for its requests.
    pub(super) fn leave(&mut self, peer: usize) {
        self.attempts.remove(&peer);
        self.plan.leave(peer);
        self.send_ready(false);
    }

    /// Processes events, and sends files, until the future is dropped. Cancel-safe.
    pub(super) async fn run(&mut self) -> Infallible {
        loop {
            let is_quiet = tokio::select! {
                Some((peer, event)) = self.events.1.recv() => {
                    self.handle(peer, event);
                    false
                }
                Some(timing) = self.chunks.join_next() => {
                    self.idle_since = Instant::now();
                    self.find_slow_peers(timing.unwrap_or_default());
                    false
                }
                Some(timing) = self.large.join_next() => {
                    self.find_slow_peers(timing.unwrap_or_default());
                    false
                }
                () = sleep(PAUSE), if !self.plan.is_empty() => true,
            };
            self.send_ready(is_quiet);
        }
    }

    fn handle(&mut self, peer: usize, event: GroupEvent) {
        match event {
            GroupEvent::Started(attempt) => {
                self.plan.stop(peer);
                self.plan.start(peer);
                self.attempts.insert(peer, attempt);
            }
            GroupEvent::Requested { files, below } => {
                self.plan.request(peer, files, below, Instant::now());
            }
        }
    }

    /// Lets the peers that delay the others get their files directly from now on.
    fn find_slow_peers(&mut self, ChunkTiming { arrivals, late }: ChunkTiming) {
        // A peer that is known to be slow has distorted the times of the others.
        let is_telling = arrivals.iter().all(|arrival| self.plan.is_sharing(arrival.peer));
        if is_telling && let Some(peer) = self.delays.record(&arrivals) {
            self.plan.set_slow(peer);
        }
        for peer in late {
            self.plan.set_slow(peer);
        }
    }

    /// Sends all files that need not wait any longer.
    fn send_ready(&mut self, is_quiet: bool) {
        for (peer, _) in self.attempts.extract_if(.., |_, attempt| attempt.deliveries.is_closed()) {
            self.plan.stop(peer);
        }
        let patience = self
            .attempts
            .values()
            .map(|attempt| attempt.plan.idle_timeout)
            .fold(MAX_WAIT, Duration::min);
        let overdue = Instant::now().checked_sub(patience);
        let overdue =
            overdue.filter(|overdue| self.chunks.is_empty() && self.idle_since <= *overdue);
        // With a rate limit, only one transfer runs at a time.
        let is_limited = self.attempts.values().any(|attempt| attempt.plan.rate_limit.is_some());
        let free = if is_limited { 1 } else { PACKS_AT_ONCE }.saturating_sub(self.chunks.len());
        let ReadyFiles { direct, large, chunks } = self.plan.take_ready(overdue, is_quiet, free);
        for (peer, files) in direct {
            if let Some(attempt) = self.attempts.get(&peer) {
                // An error means that the attempt has ended.
                let _ = attempt.deliveries.send(GroupDelivery::Direct { files, sent_bytes: 0 });
            }
        }
        let handle = self.shared.executor.handle().clone();
        for file in large {
            let peers = self.attempts_for(std::slice::from_ref(&file));
            let recipients = self.recipients(&peers);
            let relaying = relay_large(Arc::clone(&self.shared), self.id, file, peers, recipients);
            self.large.spawn_on(relaying, &handle);
        }
        for files in chunks {
            let peers = self.attempts_for(&files);
            let recipients = self.recipients(&peers);
            let shared = Arc::clone(&self.shared);
            self.chunks.spawn_on(packs::relay(shared, self.id, files, peers, recipients), &handle);
        }
    }

    fn recipients(&self, peers: &[(usize, GroupAttempt)]) -> Vec<Recipient> {
        let recipient = |(peer, attempt): &(usize, GroupAttempt)| Recipient {
            joins_last: self.delays.joins_last(*peer),
            ..PeerAddress::from(attempt.addr).into()
        };
        peers.iter().map(recipient).collect()
    }

    /// Returns the attempts that have requested any of these files.
    fn attempts_for(&self, files: &[SharedFile]) -> Vec<(usize, GroupAttempt)> {
        let needs = |peer: &usize| files.iter().any(|file| file.by.contains(peer));
        let attempts = self.attempts.iter().filter(|(peer, _)| needs(peer));
        attempts.map(|(peer, attempt)| (*peer, attempt.clone())).collect()
    }
}

/// Relays a large file, and delivers the result to each peer. `recipients` has the order of
/// `peers`.
async fn relay_large(
    shared: Arc<SharedServiceState>,
    tree: TransferId,
    file: SharedFile,
    peers: Vec<(usize, GroupAttempt)>,
    recipients: Vec<Recipient>,
) -> ChunkTiming {
    let SharedFile { file, .. } = file;
    let (indices, peers): (Vec<_>, Vec<_>) = peers.into_iter().unzip();
    let Some(first) = peers.first() else { return ChunkTiming::default() };
    tracing::debug!(
        path = %file.path.display(), peers = peers.len(),
        "sending a large file through relays"
    );
    let source = SendSource::DirFile(file.source(&first.source.root, &first.source.path));
    let watching: Vec<_> = peers.iter().map(|peer| (peer.addr, Arc::clone(&peer.large))).collect();
    let entry = file.entry;
    let progress = move |now: Progress| {
        watching
            .iter()
            .filter(|(addr, _)| *addr == now.peer)
            .for_each(|(_, large)| large.note(entry, &now));
    };
    // After a failure, each peer gets the file directly, with its own retries.
    let plans: Vec<_> = peers.iter().map(|peer| &*peer.plan).collect();
    let mut plan = chunk_plan(LARGE, chunk_meta(tree, file.entry), &plans);
    plan.set_compress(peers.iter().filter_map(|peer| peer.compress).min())
        .on_progress(Arc::new(progress));
    let (tx, mut outcomes) = mpsc::channel(peers.len());
    let sending = chain(shared, source, recipients, plan, tx);
    let mut timing = ChunkTiming::default();
    let mut head_starts = HashSet::new();
    let mut sent_to_first = None;
    let delivering = async {
        while let Some((at, outcome)) = outcomes.recv().await {
            let SendOutcome { result, sent_bytes, duration, head_start, .. } = *outcome;
            let delivery = match result {
                Ok(receipt) => {
                    head_starts.insert(head_start);
                    sent_to_first.get_or_insert(sent_bytes);
                    timing.arrivals.push(Arrival { peer: indices[at], after: duration });
                    GroupDelivery::Large(SentFile { resumed: receipt.resumed, sent_bytes })
                }
                Err(_) => GroupDelivery::Direct { files: vec![file.clone()], sent_bytes },
            };
            let _ = peers[at].deliveries.send(delivery);
        }
    };
    tokio::join!(sending, delivering);
    // A peer that needs all bytes is not slow because another one needs few. If the first peer has
    // taken half of the file from this node, no other one has had more than twice its work.
    let has_equal_work = head_starts.len() == 1 || sent_to_first >= Some(file.size / 2);
    if has_equal_work { timing } else { ChunkTiming::default() }
}
