//! The node's side of a feed.
//!
//! A subscription is *live* while its events come from the queue of its session. Otherwise it is
//! behind, and they come from the history. One *pass* through the history serves all subscriptions
//! that are behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use octopii_rpc::{Code, Status};
use octopii_transport::internal::WorkClass;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::apply::state::HistoryObserver;
use crate::consensus::Consensus;
use crate::kv::keys;
use crate::kv::message::{KeyRange, KvChange, KvResponse};
use crate::kv::watch::index::RangeIndex;
use crate::kv::watch::message::{
    NewSubscription, Progress, Request, SelectedEvent, Update, event_bytes,
};
use crate::kv::watch::registry::{WatchRegistry, WatchStats};

/// Interval at which a session confirms with a quorum that its node is current.
const CONFIRM_EVERY: Duration = Duration::from_millis(300);

/// Maximum size of the queue of a session, unless the history is smaller.
const QUEUE_BYTES: u64 = 1 << 20;

/// A session reads this fraction of the size of its queue from the history in one step. Its live
/// subscriptions wait meanwhile.
const PAGES_PER_QUEUE: usize = 8;

/// Maximum number of ids in an update from the history. Only a huge revision under overlapping
/// ranges has more.
const MAX_IDS: usize = 1 << 20;

/// Number of subscriptions that a task adds or removes before it lets other tasks run.
const STEP: usize = 256;

/// Serves the feeds of a node. Clones refer to the same instance.
#[derive(Clone)]
pub struct WatchPublisher {
    consensus: Consensus,
    registry: Arc<WatchRegistry>,
    started: Instant,
}

impl WatchPublisher {
    /// Begins to follow the commands that `consensus` applies. All feeds together can have `limit`
    /// subscriptions.
    pub fn new(consensus: &Consensus, limit: usize) -> Self {
        let machine = consensus.machine();
        let registry =
            Arc::new(WatchRegistry::new(limit, machine.history_bytes.min(QUEUE_BYTES) as usize));
        machine.observe(Arc::clone(&registry) as Arc<dyn HistoryObserver>);
        Self { consensus: consensus.clone(), registry, started: machine.executor.now() }
    }

    /// Returns the consensus of this node.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Returns the current numbers.
    pub fn stats(&self) -> WatchStats {
        self.registry.stats()
    }

    /// Ends all feeds, so that their clients continue on other nodes.
    pub fn close(&self) {
        self.registry.close();
    }

    /// Returns the updates of a feed, until its requests end. Poll them on the executor of the
    /// node.
    pub fn serve(
        &self,
        requests: BoxStream<'static, Result<Request, Status>>,
    ) -> BoxStream<'static, Result<Update, Status>> {
        if !self.consensus.machine().is_on_disk {
            let refusal = "watches need a state machine on disk, such as the key-value store, but \
                this cluster stores its state in memory";
            return stream::iter([Err(Status::new(Code::FailedPrecondition, refusal))]).boxed();
        }
        let wake = Arc::new(Notify::new());
        let session = FeedSession {
            id: self.registry.open(Arc::clone(&wake)),
            publisher: self.clone(),
            wake,
            requests,
            confirmation: self.confirm(),
            subscriptions: BTreeMap::new(),
            index: RangeIndex::default(),
            last_id: 0,
            next_queued: 0,
            pass: None,
            next_pass: None,
        };
        let updates = stream::try_unfold(session, |mut session| async move {
            Ok(session.next().await?.map(|update| (update, session)))
        });
        updates.boxed()
    }

    /// Waits for the next confirmation. A node that is cut off must not look like a store without
    /// changes.
    fn confirm(&self) -> BoxFuture<'static, ()> {
        let consensus = self.consensus.clone();
        let started = self.started;
        async move {
            loop {
                // All sessions ask at the same moments, and so share their requests to the leader.
                let since_last = started.elapsed().as_nanos() % CONFIRM_EVERY.as_nanos();
                sleep(CONFIRM_EVERY - Duration::from_nanos(since_last as u64)).await;
                // After an error, the client notices the silence and asks for the reason.
                if consensus.current_revision().await.is_ok() {
                    return;
                }
            }
        }
        .boxed()
    }
}

struct FeedSession {
    id: u64,
    publisher: WatchPublisher,
    wake: Arc<Notify>,
    requests: BoxStream<'static, Result<Request, Status>>,
    confirmation: BoxFuture<'static, ()>,
    subscriptions: BTreeMap<u64, ServedSubscription>,
    /// Selects the events of the history without the lock of the registry.
    index: RangeIndex<u64>,
    last_id: u64,
    /// First revision that the session has not taken from its queue.
    next_queued: u64,
    pass: Option<HistoryPass>,
    /// For subscriptions that begin before the position of the current pass.
    next_pass: Option<HistoryPass>,
}

struct ServedSubscription {
    keys: Arc<KeyRange>,
    /// The subscription receives no event before this revision.
    from: u64,
    stage: SubscriptionStage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SubscriptionStage {
    Live,
    InPass,
    InNextPass,
}

struct HistoryPass {
    /// Next revision to read.
    position: u64,
    ids: BTreeSet<u64>,
}

impl FeedSession {
    /// Waits for the next update. Returns `None` after the last request.
    async fn next(&mut self) -> Result<Option<Update>, Status> {
        self.publisher.consensus.check_store().await?;
        loop {
            let mut update =
                Update { limit: self.publisher.registry.limit as u64, ..Update::default() };
            tokio::select! {
                biased;
                () = &mut self.confirmation => {
                    (update.is_confirmed, self.confirmation) = (true, self.publisher.confirm());
                }
                request = self.requests.next() => match request {
                    Some(request) => self.handle(request?, &mut update).await?,
                    None => return Ok(None),
                },
                () = self.wake.notified() => {}
                () = std::future::ready(()), if self.pass.is_some() => {}
            }
            if let Err(doubt) = self.publisher.consensus.check_trusted() {
                return Err(Status::new(Code::Unavailable, doubt.to_string()));
            }
            self.take_queue(&mut update)?;
            self.read_history(&mut update).await?;
            let Update { events, compacted, refused, is_confirmed, .. } = &update;
            if *is_confirmed || events.len() + compacted.len() + refused.len() > 0 {
                let behind = [&self.pass, &self.next_pass].into_iter().flatten();
                let next = behind.fold(self.next_queued, |next, pass| next.min(pass.position));
                return Ok(Some(Update {
                    progress: Progress { last_id: self.last_id, next },
                    ..update
                }));
            }
        }
    }

    async fn handle(&mut self, request: Request, update: &mut Update) -> Result<(), Status> {
        for (count, id) in (1..).zip(request.remove) {
            self.remove(id);
            yield_at(count).await;
        }
        for (count, NewSubscription { id, keys, from }) in (1..).zip(request.add) {
            if id <= std::mem::replace(&mut self.last_id, id) {
                return Err(Status::new(
                    Code::InvalidArgument,
                    "the ids of subscriptions must increase",
                ));
            }
            let keys = Arc::new(keys);
            if let Some(first_queued) = self.publisher.registry.add(self.id, id, &keys) {
                self.index.insert(Arc::clone(&keys), id);
                self.subscriptions
                    .insert(id, ServedSubscription { keys, from, stage: SubscriptionStage::Live });
                if from < first_queued {
                    self.fall_behind(id, from);
                }
            } else {
                update.refused.push(id);
            }
            yield_at(count).await;
        }
        Ok(())
    }

    fn remove(&mut self, id: u64) {
        let Some(ServedSubscription { keys, .. }) = self.subscriptions.remove(&id) else { return };
        self.publisher.registry.remove(self.id, id, &keys);
        self.index.remove(&keys, id);
        for pass in [&mut self.pass, &mut self.next_pass].into_iter().flatten() {
            pass.ids.remove(&id);
        }
    }

    /// Lets a live subscription continue in the history, at `revision` or at its own later start.
    fn fall_behind(&mut self, id: u64, revision: u64) {
        let Some(subscription) =
            self.subscriptions.get_mut(&id).filter(|it| it.stage == SubscriptionStage::Live)
        else {
            return;
        };
        let from = subscription.from.max(revision);
        let (pass, stage) = match &self.pass {
            Some(pass) if from < pass.position => {
                (&mut self.next_pass, SubscriptionStage::InNextPass)
            }
            _ => (&mut self.pass, SubscriptionStage::InPass),
        };
        subscription.from = from;
        subscription.stage = stage;
        let pass = pass.get_or_insert_with(|| HistoryPass { position: from, ids: BTreeSet::new() });
        pass.position = pass.position.min(from);
        pass.ids.insert(id);
    }

    fn receives(&self, id: u64, revision: u64, stage: SubscriptionStage) -> bool {
        self.subscriptions.get(&id).is_some_and(|it| it.stage == stage && revision >= it.from)
    }

    fn take_queue(&mut self, update: &mut Update) -> Result<(), Status> {
        let closed =
            || Status::new(Code::Unavailable, "the node is shutting down: ask another one");
        let (pending, next) = self.publisher.registry.take(self.id).ok_or_else(closed)?;
        self.next_queued = next;
        for SelectedEvent { revision, event, mut ids } in pending.events {
            ids.retain(|id| self.receives(*id, revision, SubscriptionStage::Live));
            if !ids.is_empty() {
                update.events.push(SelectedEvent {
                    revision,
                    event: Arc::unwrap_or_clone(event),
                    ids,
                });
            }
        }
        if let Some(missed) = pending.missed_from {
            let affected =
                self.subscriptions.iter().filter(|(_, it)| it.from < next).map(|(id, _)| *id);
            Vec::from_iter(affected).into_iter().for_each(|id| self.fall_behind(id, missed));
        }
        Ok(())
    }

    /// Advances the current pass by one page.
    async fn read_history(&mut self, update: &mut Update) -> Result<(), Status> {
        let Some(HistoryPass { position: from, ids }) = &self.pass else { return Ok(()) };
        let from = *from;
        let mut next = self.next_queued;
        if !ids.is_empty() {
            let machine = Arc::clone(self.publisher.consensus.machine());
            let bytes = 1 + self.publisher.registry.queue_bytes / PAGES_PER_QUEUE;
            let page = machine.read(WorkClass::Application, move |state| {
                keys::changes(state, &KeyRange::prefix(""), from, bytes)
            });
            next = match page.await.map_err(|e| Status::new(Code::Unavailable, e.to_string()))? {
                KvResponse::Changes { changes, next } => {
                    self.select(changes, update)?.unwrap_or(next)
                }
                KvResponse::Compacted { first } => self.end_before(first, update),
                _ => unreachable!("the history has no other response"),
            };
        }
        let mut pass = self.pass.take().expect("only this function ends a pass");
        if next < self.next_queued {
            pass.position = next;
            self.pass = Some(pass);
            return Ok(());
        }
        // The history can be ahead of the queue. `from` then excludes the events that are in both.
        self.set_stage(&pass, SubscriptionStage::Live, next);
        if let Some(pass) = self.next_pass.take() {
            self.set_stage(&pass, SubscriptionStage::InPass, 0);
            self.pass = Some(pass);
        }
        Ok(())
    }

    fn set_stage(&mut self, pass: &HistoryPass, stage: SubscriptionStage, from: u64) {
        for id in &pass.ids {
            let subscription =
                self.subscriptions.get_mut(id).expect("`remove` also changes the passes");
            subscription.stage = stage;
            subscription.from = subscription.from.max(from);
        }
    }

    /// Adds the events for the current pass to `update`. Returns the first revision that did not
    /// fit, if any.
    fn select(&self, changes: Vec<KvChange>, update: &mut Update) -> Result<Option<u64>, Status> {
        let mut bytes = 0;
        let mut total_ids = 0;
        for KvChange { revision, events } in changes {
            if bytes + size_of::<u64>() * total_ids > QUEUE_BYTES as usize {
                return Ok(Some(revision));
            }
            for event in events {
                let mut ids = Vec::new();
                self.index.find(&event.key, |id| {
                    ids.extend(
                        self.receives(id, revision, SubscriptionStage::InPass).then_some(id),
                    );
                });
                total_ids += ids.len();
                if total_ids > MAX_IDS {
                    let reason = format!(
                        "revision {revision} affects too many watches to be streamed: poll for \
                         its changes"
                    );
                    return Err(Status::new(Code::ResourceExhausted, reason));
                }
                if !ids.is_empty() {
                    bytes += event_bytes(&event);
                    update.events.push(SelectedEvent { revision, event, ids });
                }
            }
        }
        Ok(None)
    }

    /// Ends the subscriptions of the current pass that need a revision before `first`. Returns
    /// `first`.
    fn end_before(&mut self, first: u64, update: &mut Update) -> u64 {
        let ids = self.pass.iter().flat_map(|pass| &pass.ids).copied();
        for id in Vec::from_iter(ids.filter(|id| self.subscriptions[id].from < first)) {
            self.remove(id);
            update.compacted.push((id, first));
        }
        first
    }
}

impl Drop for FeedSession {
    fn drop(&mut self) {
        let session = self.id;
        let registry = Arc::clone(&self.publisher.registry);
        let subscriptions = std::mem::take(&mut self.subscriptions);
        registry.end(session);
        self.publisher.consensus.machine().executor.spawn(async move {
            for (count, (id, ServedSubscription { keys, .. })) in (1..).zip(subscriptions) {
                registry.remove(session, id, &keys);
                yield_at(count).await;
            }
        });
    }
}

async fn yield_at(count: usize) {
    if count.is_multiple_of(STEP) {
        tokio::task::yield_now().await;
    }
}
