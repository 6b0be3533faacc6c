//! The client's side of a feed: one task that keeps a stream open to a node with a quorum.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use octopii_rpc::{Code, Status};
use octopii_transport::Executor;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::kv::message::KeyRange;
use crate::kv::watch::message::{Request, Update};
use crate::kv::watch::subscriptions::{ClientSubscriptions, WatchDelivery};

/// Time without a change or a confirmation after which the feed looks for a node with a quorum.
const SILENCE: Duration = Duration::from_millis(500);

/// That time doubles with each node that stays silent, up to this limit. An update on a slow link
/// then arrives.
const MAX_SILENCE: Duration = Duration::from_secs(8);

/// Pause after a search that no node has answered.
const PAUSE: Duration = Duration::from_millis(200);

/// Number of streams in a row that can fail without a change or a confirmation. The watches then
/// poll.
const MAX_FAILURES: u32 = 3;

/// Time for which the watches poll before the feed tries a stream again.
const POLLING: Duration = Duration::from_secs(10);

/// The nodes that can serve a feed.
pub trait FeedSource: Send + Sync + 'static {
    /// Identifies a node.
    type Node: PartialEq + Send + Sync;

    /// Returns a node that answers, or one that also reaches a quorum. Fails within a time limit.
    fn find(&self, needs_quorum: bool) -> impl Future<Output = Result<Self::Node, Status>> + Send;

    /// Sends `requests` to the [`WatchPublisher`](super::WatchPublisher) of a node, and returns its
    /// updates.
    fn open(
        &self,
        node: &Self::Node,
        requests: BoxStream<'static, Request>,
    ) -> BoxStream<'static, Result<Update, Status>>;
}

/// The feed of a client. It has a stream only while there are watches. Dropping it ends its task.
pub struct Feed {
    shared: Arc<SharedFeed>,
    task: OnceLock<AbortHandle>,
}

struct SharedFeed {
    subscriptions: Mutex<ClientSubscriptions>,
    has_request: Notify,
}

impl Feed {
    /// Creates a feed that queues up to `buffer` bytes for each watch.
    pub fn new(buffer: usize) -> Self {
        let shared = SharedFeed {
            subscriptions: Mutex::new(ClientSubscriptions::new(buffer)),
            has_request: Notify::new(),
        };
        Self { shared: Arc::new(shared), task: OnceLock::new() }
    }

    /// Adds a watch that begins at the revision `from`. Returns `None` if it has to poll for now.
    ///
    /// The first call starts the task of the feed, with the result of `source`.
    pub fn subscribe<S: FeedSource>(
        &self,
        executor: &Executor,
        source: impl FnOnce() -> S,
        keys: &KeyRange,
        from: u64,
    ) -> Option<Subscriber> {
        self.task.get_or_init(|| {
            let task = FeedTask {
                source: source(),
                shared: Arc::clone(&self.shared),
                failures: 0,
                silence: SILENCE,
            };
            executor.spawn(task.run()).abort_handle()
        });
        let id = self.shared.change(|all| all.add_watch(keys, from))?;
        Some(Subscriber { shared: Arc::clone(&self.shared), id })
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feed").finish_non_exhaustive()
    }
}

/// One watch of a feed. Dropping it removes the watch.
pub struct Subscriber {
    shared: Arc<SharedFeed>,
    id: u64,
}

impl Subscriber {
    /// Waits for the next item. Cancel-safe.
    ///
    /// Each poll that finds no item raises `position` to the first revision that the watch may not
    /// have received.
    pub async fn next(&mut self, position: &AtomicU64) -> WatchDelivery {
        let polling = std::future::poll_fn(|cx| {
            let mut all = self.shared.subscriptions.lock();
            let next = all.poll_watch(self.id, cx.waker());
            if next.is_pending() {
                position.fetch_max(all.idle_position(self.id), Ordering::Relaxed);
            }
            next
        });
        polling.await
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.shared.change(|all| all.remove_watch(self.id));
    }
}

impl SharedFeed {
    /// Changes the subscriptions, and wakes the tasks that have work afterwards.
    fn change<T>(&self, change: impl FnOnce(&mut ClientSubscriptions) -> T) -> T {
        let mut all = self.subscriptions.lock();
        let result = change(&mut all);
        let ready = std::mem::take(&mut all.ready);
        let has_request = all.has_request();
        drop(all);
        ready.into_iter().for_each(Waker::wake);
        if has_request {
            self.has_request.notify_one();
        }
        result
    }

    async fn wait_for_request(&self) {
        while !self.subscriptions.lock().has_request() {
            self.has_request.notified().await;
        }
    }
}

struct FeedTask<S> {
    source: S,
    shared: Arc<SharedFeed>,
    failures: u32,
    silence: Duration,
}

impl<S: FeedSource> FeedTask<S> {
    async fn run(mut self) {
        let mut next = None;
        loop {
            self.shared.wait_for_request().await;
            let node = match next.take() {
                Some(node) => Ok(node),
                // The history of a node is valid without a quorum.
                None => self.source.find(false).await,
            };
            let outcome = match node {
                Ok(node) => self.follow(&node).await,
                Err(status) if status.code == Code::Unavailable => {
                    self.shared.change(|all| all.set_interruption(Some(&status)));
                    sleep(PAUSE).await;
                    continue;
                }
                Err(status) => Err(status),
            };
            self.shared.change(ClientSubscriptions::restart);
            match outcome {
                Ok(node) => next = node,
                Err(status) => self.after_failure(&status).await,
            }
        }
    }

    /// Delivers the updates of one node. Returns a better node, or `None` if no watch is left.
    async fn follow(&mut self, node: &S::Node) -> Result<Option<S::Node>, Status> {
        let requests = stream::unfold(Arc::clone(&self.shared), |shared| async move {
            shared.wait_for_request().await;
            let request = shared.subscriptions.lock().next_request();
            Some((request, shared))
        });
        let mut updates = self.source.open(node, requests.boxed());
        let search = |silence| search(&self.source, &self.shared, node, silence);
        let mut searching = pin!(search(self.silence));
        loop {
            let update = tokio::select! {
                biased;
                update = updates.next() => update,
                better = &mut searching => {
                    self.silence = if better.is_some() { MAX_SILENCE.min(2 * self.silence) } else { SILENCE };
                    return Ok(better);
                }
            };
            let update = update.ok_or_else(|| {
                Status::new(Code::Unavailable, "the node has closed the stream of watch events")
            })??;
            let is_confirmed = update.is_confirmed;
            if is_confirmed || !update.events.is_empty() {
                self.failures = 0;
                self.silence = SILENCE;
                searching.set(search(SILENCE));
                self.shared.change(|all| all.set_interruption(None));
            }
            self.shared.change(|all| all.apply(update));
            // Until then, the stream stays open for the next watch.
            if is_confirmed && self.shared.subscriptions.lock().is_empty() {
                return Ok(None);
            }
            // The watches must get their turn, even if the next update is ready.
            tokio::task::yield_now().await;
        }
    }

    /// Lets the watches poll if streams do not work. A lasting error then reaches them through
    /// their own requests.
    async fn after_failure(&mut self, status: &Status) {
        tracing::debug!("the stream of watch events has ended: {status}");
        self.failures += 1;
        // A node without consensus lacks the method. If the rights do not cover one watch, the
        // others must continue.
        if self.failures >= MAX_FAILURES
            || matches!(status.code, Code::Unimplemented | Code::PermissionDenied)
        {
            self.shared.change(|all| all.set_polling(true));
            sleep(POLLING).await;
            self.shared.change(|all| all.set_polling(false));
            self.failures = 0;
        }
    }
}

/// Waits while `current` is silent, until another node reaches a quorum or no watch is left.
async fn search<S: FeedSource>(
    source: &S,
    shared: &SharedFeed,
    current: &S::Node,
    silence: Duration,
) -> Option<S::Node> {
    loop {
        sleep(silence).await;
        if shared.subscriptions.lock().is_empty() {
            return None;
        }
        let found = source.find(true).await;
        shared.change(|all| all.set_interruption(found.as_ref().err()));
        if let Some(other) = found.ok().filter(|found| found != current) {
            return Some(other);
        }
    }
}

/// The runtime can end before the watches. Their own requests then report that.
impl<S> Drop for FeedTask<S> {
    fn drop(&mut self) {
        self.shared.change(|all| all.set_polling(true));
    }
}
