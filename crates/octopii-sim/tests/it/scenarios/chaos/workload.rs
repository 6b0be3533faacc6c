//! The clients of one node.

use std::cell::Cell;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::TryStreamExt;
use octopii_raft::{
    Condition, Consensus, KeyRange, KvCommand, KvQuery, KvReply, KvResponse, KvTransaction,
    Operation,
};
use octopii_testkit::{Machine, Rng, world};
use tokio::time::sleep;

use super::history::{Call, History, Request};
use super::linearizability::Access;

/// Runs the clients until `is_ending`. Then lists the store until all keys with a lease are gone.
pub(super) async fn run(
    machine: &Machine,
    consensus: &Consensus,
    history: &Mutex<History>,
    is_ending: &Cell<bool>,
) {
    let client = |name| Client { machine, consensus, history, is_ending, rng: machine.rng(name) };
    tokio::join!(
        client("first").transact(),
        client("second").transact(),
        client("reader").read(),
        client("holder").hold_leases(),
        client("watcher").watch(),
        client("register").use_register(),
    );
    loop {
        if let Some(KvReply { response: KvResponse::Found(all), .. }) =
            client("last").call(Request::List("".into())).await
            && all.iter().all(|entry| entry.lease.is_none())
        {
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

struct Client<'a> {
    machine: &'a Machine,
    consensus: &'a Consensus,
    history: &'a Mutex<History>,
    is_ending: &'a Cell<bool>,
    rng: Rng,
}

impl Client<'_> {
    async fn transact(mut self) {
        while self.pause(120).await {
            let (key, mut conditions) = (self.key(), Vec::new());
            if self.rng.one_in(2)
                && let Some(KvReply { response: KvResponse::Found(mut found), .. }) =
                    self.call(Request::Get(key.clone())).await
            {
                conditions.push(match found.pop() {
                    Some(entry) if self.rng.one_in(2) => {
                        Condition::Value { key, value: entry.value }
                    }
                    entry => Condition::Revision {
                        key,
                        revision: entry.map_or(0, |entry| entry.modified),
                    },
                });
            }
            let transaction = KvTransaction {
                conditions,
                then: self.operations(None),
                otherwise: self.operations(None),
            };
            self.call(Request::Command(KvCommand::Transaction(transaction))).await;
        }
    }

    /// Only reads, so that a node without a quorum receives new reads.
    async fn read(mut self) {
        while self.pause(200).await {
            let request = if self.rng.one_in(2) {
                Request::Get(self.key())
            } else {
                Request::List(self.range())
            };
            self.call(request).await;
        }
    }

    /// Also uses leases at about the time of their expiry, and after it.
    async fn hold_leases(mut self) {
        while self.pause(100).await {
            let grant = KvCommand::GrantLease(Duration::from_millis(150 + self.rng.below(500)));
            let Some(KvReply { revision: lease, .. }) = self.call(Request::Command(grant)).await
            else {
                continue;
            };
            while !self.rng.one_in(5) && self.pause(250).await {
                let command = match self.rng.below(9) {
                    0 => KvCommand::RevokeLease(lease),
                    1..5 => KvCommand::RenewLease(lease),
                    _ => KvCommand::Transaction(KvTransaction {
                        then: self.operations(Some(lease)),
                        ..KvTransaction::default()
                    }),
                };
                self.call(Request::Command(command)).await;
            }
        }
    }

    /// Begins in the past, and sometimes falls behind.
    async fn watch(mut self) {
        let (keys, mut from, mut pause) = (self.range(), 0, 1);
        while self.pause(pause).await {
            match self.call(Request::Watch(keys.clone(), from)).await.map(|reply| reply.response) {
                Some(KvResponse::Changes { next, .. } | KvResponse::Compacted { first: next }) => {
                    from = next;
                }
                other => assert_eq!(other, None),
            }
            pause = if self.rng.one_in(20) { 3000 } else { 100 };
        }
    }

    async fn use_register(mut self) {
        while self.pause(150).await {
            let (key, start) = (b"register".to_vec(), world::elapsed());
            if self.rng.one_in(2) {
                // The write counts from now on, even if this node crashes.
                let (value, at) = (self.value(), self.history.lock().unwrap().register.len());
                self.history.lock().unwrap().register.push(Access {
                    start,
                    end: None,
                    is_write: true,
                    value: value.clone(),
                });
                let reply = self.call(Request::Command(KvCommand::Put { key, value })).await;
                self.history.lock().unwrap().register[at].end = reply.map(|_| world::elapsed());
            } else if let Some(KvReply { response: KvResponse::Found(mut found), .. }) =
                self.call(Request::Get(key)).await
            {
                let (end, value) = (
                    Some(world::elapsed()),
                    found.pop().map(|entry| entry.value).unwrap_or_default(),
                );
                self.history.lock().unwrap().register.push(Access {
                    start,
                    end,
                    is_write: false,
                    value,
                });
            }
        }
    }

    /// Sends a request and records its reply.
    async fn call(&self, request: Request) -> Option<KvReply> {
        let (node, after) = (self.consensus, self.history.lock().unwrap().acknowledged);
        let reply = match request.clone() {
            Request::Command(command) => {
                KvReply::decode(&node.propose(command.encode()).await.ok()?).unwrap()
            }
            Request::Get(key) => {
                KvReply::decode(&node.query(&KvQuery::Entry(key).encode()).await.ok()?).unwrap()
            }
            Request::Watch(keys, from) => {
                node.watch_keys(&keys, from, Duration::from_millis(400)).await.ok()?
            }
            Request::List(keys) => {
                let (revision, mut pages) = node.list_keys(keys).await.ok()?;
                // Commands and checkpoints during the read must not appear in it.
                sleep(Duration::from_millis(100)).await;
                let page =
                    pages.try_next().await.unwrap().map(|page| KvResponse::decode(&page).unwrap());
                KvReply { revision, response: page.unwrap_or(KvResponse::Found(Vec::new())) }
            }
        };
        // A client on a machine without power receives no reply.
        let mut history = self.machine.is_on().then(|| self.history.lock().unwrap())?;
        history.acknowledged = history.acknowledged.max(reply.revision);
        history.calls.push(Call {
            node: self.machine.name().to_owned(),
            request,
            after,
            reply: reply.clone(),
        });
        Some(reply)
    }

    /// Returns random operations. The last one sets a unique value, which identifies the
    /// transaction.
    fn operations(&mut self, lease: Option<u64>) -> Vec<Operation> {
        let mut operations = Vec::new();
        while self.rng.one_in(2) {
            operations.push(match self.rng.below(8) {
                0 => Operation::Delete(self.range()),
                1 | 2 => Operation::Delete(KeyRange::key(self.key())),
                3 | 4 => Operation::Get(self.key()),
                _ => Operation::Put { key: self.key(), value: self.value(), lease: None },
            });
        }
        operations.push(Operation::Put { key: self.key(), value: self.value(), lease });
        operations
    }

    fn key(&mut self) -> Vec<u8> {
        format!("{}/{}", self.rng.below(4), self.rng.below(6)).into()
    }

    fn range(&mut self) -> KeyRange {
        KeyRange::prefix(&self.key()[..2])
    }

    fn value(&mut self) -> Vec<u8> {
        self.rng.next().to_le_bytes().into()
    }

    /// Waits for a random time. Returns whether to continue.
    async fn pause(&mut self, max_millis: u64) -> bool {
        sleep(Duration::from_millis(1 + self.rng.below(max_millis))).await;
        !self.is_ending.get()
    }
}
