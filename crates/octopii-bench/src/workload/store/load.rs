//! Concurrent clients of a key-value store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use octopii::kv::KeyRange;
use octopii_bench::Outcome;
use octopii_bench::report::quantile;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinSet;

pub(super) trait Store: Clone + Send + Sync + 'static {
    fn write(&self, key: &[u8], value: Vec<u8>) -> impl Future<Output = Outcome<()>> + Send;

    fn read(&self, key: &[u8]) -> impl Future<Output = Outcome<()>> + Send;
}

impl Store for octopii::Kv {
    async fn write(&self, key: &[u8], value: Vec<u8>) -> Outcome<()> {
        Ok(self.put(key, value).await.map(drop)?)
    }

    async fn read(&self, key: &[u8]) -> Outcome<()> {
        Ok(self.get(key).await.map(drop)?)
    }
}

pub(super) trait Watched: Store {
    /// Starts a watch for each key, and waits until the node has them all. Its readers report each
    /// event.
    async fn watch(
        &self,
        keys: Vec<String>,
        events: UnboundedSender<()>,
    ) -> Outcome<JoinSet<Outcome<()>>>;
}

impl Watched for octopii::Kv {
    async fn watch(
        &self,
        keys: Vec<String>,
        events: UnboundedSender<()>,
    ) -> Outcome<JoinSet<Outcome<()>>> {
        let (revision, mut readers) = (self.put("ready", "").await?, JoinSet::new());
        for key in keys {
            let (mut watch, events) =
                (self.watch(KeyRange::key(key)).from(revision + 1).await?, events.clone());
            readers.spawn(async move {
                while watch.next().await.transpose()?.is_some() {
                    events.send(())?;
                }
                Ok(())
            });
        }
        // The node adds the watches of a client in order.
        self.watch("ready").from(revision).await?.next().await.transpose()?;
        Ok(readers)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) clients: usize,
    /// Length of the values for random keys of 16 bytes. `None` reads one existing key per client.
    pub(super) value: Option<usize>,
    /// Number of different keys.
    pub(super) keys: u64,
    /// Whether the requests take the keys in turn, instead of at random.
    pub(super) in_turn: bool,
    /// Requests per second of all clients together.
    pub(super) limit: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Speed {
    pub(super) requests: usize,
    pub(super) per_second: f64,
    pub(super) p99: Duration,
}

impl Load {
    pub(super) async fn run_for(self, store: &impl Store, time: Duration) -> Outcome<Speed> {
        let begun = Instant::now();
        self.run_while(store, move |_| begun.elapsed() < time).await
    }

    /// Sends requests as long as `goes_on` returns true for their number. Fails with the first
    /// failed one.
    pub(super) async fn run_while(
        self,
        store: &impl Store,
        goes_on: impl Fn(u64) -> bool + Clone + Send + 'static,
    ) -> Outcome<Speed> {
        let (mut clients, count, begun) =
            (JoinSet::new(), Arc::new(AtomicU64::new(0)), Instant::now());
        for _ in 0..self.clients {
            let (store, count, goes_on) = (store.clone(), Arc::clone(&count), goes_on.clone());
            clients.spawn(async move {
                let (mut random, mut key, mut times) =
                    (rand::make_rng::<SmallRng>(), [0; 16], Vec::new());
                while let number = count.fetch_add(1, Ordering::Relaxed)
                    && goes_on(number)
                {
                    if let Some(limit) = self.limit {
                        tokio::time::sleep_until(
                            (begun + Duration::from_secs_f64(number as f64 / limit)).into(),
                        )
                        .await;
                    }
                    let asked = Instant::now();
                    if self.value.is_some() || times.is_empty() {
                        let mut value = vec![0; self.value.unwrap_or(100)];
                        let index = if self.in_turn { number } else { random.next_u64() };
                        SmallRng::seed_from_u64(index % self.keys).fill_bytes(&mut key);
                        random.fill_bytes(&mut value);
                        store.write(&key, value).await?;
                    } else {
                        store.read(&key).await?;
                    }
                    times.push(asked.elapsed());
                }
                Ok(times)
            });
        }
        let mut times = clients.join_all().await.into_iter().collect::<Outcome<Vec<_>>>()?.concat();
        let per_second = times.len() as f64 / begun.elapsed().as_secs_f64();
        Ok(Speed { requests: times.len(), per_second, p99: quantile(&mut times, 0.99) })
    }
}
