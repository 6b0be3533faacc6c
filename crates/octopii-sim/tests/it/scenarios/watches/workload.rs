//! Writers and watches. A watch must return exactly the committed changes of its keys, and in the
//! end all of them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii::Kv;
use octopii::kv::{KeyRange, KvChange, KvEvent, Operation, WatchError};
use octopii_raft::{DiskStateMachine, KvCommand, KvStore, MachineError, StateView, StateWriter};
use octopii_testkit::{Machine, Rng};
use tokio::time::{sleep, timeout};

/// The keys of this workload begin with it.
const PREFIX: &str = "w/";

/// The committed changes of these keys, by revision.
type Log = Arc<Mutex<BTreeMap<u64, Vec<KvEvent>>>>;

#[derive(Default)]
pub(super) struct Record {
    log: Log,
    seen_by_client: Cell<u64>,
}

impl Record {
    pub(super) fn store(&self, machine: &Machine) -> RecordingStore {
        RecordingStore { machine: machine.clone(), log: Arc::clone(&self.log) }
    }

    /// Returns the revision of the latest change that any node has applied.
    pub(super) fn latest(&self) -> u64 {
        self.log.lock().unwrap().last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Returns the revision of the latest change that the client has received.
    pub(super) fn seen_by_client(&self) -> u64 {
        self.seen_by_client.get()
    }

    fn first_change(&self, keys: &KeyRange, from: u64) -> Option<KvChange> {
        self.log.lock().unwrap().range(from..).find_map(|(&revision, events)| {
            let events: Vec<_> =
                events.iter().filter(|event| keys.contains(&event.key)).cloned().collect();
            (!events.is_empty()).then_some(KvChange { revision, events })
        })
    }
}

/// Writes and watches until `is_ending`. Then waits until the watches have received everything.
pub(super) async fn run(
    machine: &Machine,
    kv: &Kv,
    record: &Record,
    is_ending: &Cell<bool>,
    is_client: bool,
) {
    let user = |name: &str| User { machine, kv, record, is_ending, rng: machine.rng(name) };
    let watches =
        (0..if is_client { 4 } else { 2 }).map(|n| user(&format!("watch {n}")).watch_randomly());
    let following = async {
        let (mut user, mut from) = (user("follower"), 0);
        while is_client && let Some(first) = user.watch(PREFIX.into(), from, Pace::Prompt).await {
            from = first;
        }
    };
    tokio::join!(user("writer").write(), join_all(watches), following);
}

struct User<'a> {
    machine: &'a Machine,
    kv: &'a Kv,
    record: &'a Record,
    is_ending: &'a Cell<bool>,
    rng: Rng,
}

#[derive(PartialEq)]
enum Pace {
    Prompt,
    /// The reader pauses at times, and drops its watch.
    Erratic,
}

impl User<'_> {
    async fn write(mut self) {
        let mut longest_pause = 100;
        while self.pause(std::mem::replace(&mut longest_pause, 500)).await {
            let mut transaction = self.kv.transaction();
            for _ in 0..=self.rng.below(3) {
                let key = self.key();
                transaction = transaction.put(&key, self.rng.next().to_le_bytes());
                if self.rng.one_in(5) {
                    transaction = transaction.delete(&key);
                }
            }
            // The log shows whether a failed transaction took effect.
            drop(transaction.commit().await);
        }
    }

    /// Watches of the same keys, of overlapping ones, from the past and from the future.
    async fn watch_randomly(mut self) {
        while self.pause(50).await {
            let key = self.key();
            let keys = KeyRange::prefix(&key[..PREFIX.len() + self.rng.below(3) as usize]);
            let from = (self.record.latest() + 3).saturating_sub(self.rng.below(12));
            self.watch(keys, from, Pace::Erratic).await;
        }
    }

    /// Checks each item of one watch. If the watch is compacted, returns the first revision of the
    /// history.
    async fn watch(&mut self, keys: KeyRange, mut from: u64, pace: Pace) -> Option<u64> {
        let mut watch = self.kv.watch(keys.clone()).from(from).await.unwrap();
        while !self.is_ending.get() || self.record.first_change(&keys, from).is_some() {
            let Ok(item) = timeout(Duration::from_millis(50), watch.next()).await else { continue };
            match item.expect("a watch ends with an error") {
                Ok(change) => {
                    self.machine.record(
                        format_args!("watch gets revision {}", change.revision),
                        &keys.start,
                    );
                    assert_eq!(
                        Some(&change),
                        self.record.first_change(&keys, from).as_ref(),
                        "{keys:?} from {from}"
                    );
                    from = change.revision + 1;
                }
                Err(WatchError::Interrupted(_)) => continue,
                Err(WatchError::Compacted { first }) => {
                    // The history of a node has room for more changes than this.
                    let kept = self.record.log.lock().unwrap().range(first..).count();
                    assert!(
                        from < first && kept >= 3,
                        "a watch from {from} is compacted before {first}"
                    );
                    return Some(first);
                }
                Err(error) => panic!("{error}"),
            }
            if pace == Pace::Prompt {
                self.record.seen_by_client.set(from - 1);
            } else if self.rng.one_in(12) {
                break;
            } else if self.rng.one_in(5) && !self.is_ending.get() {
                self.pause(600).await;
            }
        }
        None
    }

    fn key(&mut self) -> String {
        format!("{PREFIX}{}{}", self.rng.below(2), self.rng.below(2))
    }

    /// Waits for a random time, but not beyond the end. Returns whether to continue.
    async fn pause(&mut self, max_millis: u64) -> bool {
        let mut left = 1 + self.rng.below(max_millis);
        while left > 0 && !self.is_ending.get() {
            sleep(Duration::from_millis(left.min(50))).await;
            left = left.saturating_sub(50);
        }
        !self.is_ending.get()
    }
}

/// The key-value store. It records the changes of the writers, which remove a key only after they
/// have set it.
pub(super) struct RecordingStore {
    machine: Machine,
    log: Log,
}

impl DiskStateMachine for RecordingStore {
    fn apply(&self, state: &mut StateWriter<'_>, command: &[u8]) -> Result<Bytes, MachineError> {
        let reply = KvStore.apply(state, command)?;
        self.machine.record(format_args!("revision {}", state.revision()), command);
        if let Ok(KvCommand::Transaction(transaction)) = KvCommand::decode(command) {
            let events = transaction.then.into_iter().filter_map(|operation| match operation {
                Operation::Put { key, value, .. } => Some(KvEvent { key, value: Some(value) }),
                Operation::Delete(keys) => Some(KvEvent { key: keys.start, value: None }),
                Operation::Get(_) => None,
            });
            let events: Vec<_> =
                events.filter(|event| event.key.starts_with(PREFIX.as_bytes())).collect();
            if !events.is_empty() {
                self.log.lock().unwrap().insert(state.revision(), events);
            }
        }
        Ok(reply)
    }

    fn query(&self, state: &StateView, query: &[u8]) -> Result<Bytes, MachineError> {
        KvStore.query(state, query)
    }
}
