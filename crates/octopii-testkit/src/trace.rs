//! Record of the events in a simulation, with a digest.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{SimDisk, world};

/// An event at one of the interfaces that the simulator replaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Simulated time since the start.
    pub at: Duration,
    /// Name of the machine.
    pub host: String,
    /// Description of the event.
    pub description: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9.3}s {} {}", self.at.as_secs_f64(), self.host, self.description)
    }
}

/// A shared record of events. It computes a digest over all events with their payloads, and keeps
/// the text of the last ones.
#[derive(Debug, Clone)]
pub struct Trace {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    digest: u64,
    count: u64,
    kept: VecDeque<(Event, u64)>,
    keep: usize,
}

impl Trace {
    /// Creates an empty trace that keeps the text of the last `keep` events. The digest covers all
    /// events.
    pub fn new(keep: usize) -> Self {
        let inner = Inner { digest: 0, count: 0, kept: VecDeque::new(), keep };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    /// Records the event `description` on the machine `host` at the current time. The digest
    /// includes `payload`.
    pub fn record(&self, host: &str, description: fmt::Arguments<'_>, payload: &[u8]) {
        let event = Event {
            at: world::elapsed(),
            host: host.to_owned(),
            description: description.to_string(),
        };
        let mut inner = self.lock();
        let at = event.at.as_nanos().to_le_bytes();
        for part in [&at, event.host.as_bytes(), event.description.as_bytes(), payload] {
            inner.digest = xxh3_64_with_seed(part, inner.digest);
        }
        inner.count += 1;
        if inner.keep == 0 {
            return;
        }
        if inner.kept.len() == inner.keep {
            inner.kept.pop_front();
        }
        let mark = inner.digest;
        inner.kept.push_back((event, mark));
    }

    /// Creates an empty disk that records every change in this trace, under the name `host`.
    pub fn disk(&self, host: &str, seed: u64) -> SimDisk {
        let (trace, host) = (self.clone(), host.to_owned());
        SimDisk::observed(seed, move |description, payload| {
            trace.record(&host, description, payload);
        })
    }

    /// Returns the number of recorded events.
    pub fn count(&self) -> u64 {
        self.lock().count
    }

    /// Returns the digest of all events so far, in hexadecimal.
    pub fn digest(&self) -> String {
        format!("{:016x}", self.lock().digest)
    }

    /// Returns the last events, oldest first.
    pub fn events(&self) -> Vec<Event> {
        self.lock().kept.iter().map(|(event, _)| event.clone()).collect()
    }

    /// Returns the last events as lines, each preceded by the digest up to that event. Two runs
    /// diverge at the first line that differs.
    pub fn lines(&self) -> Vec<String> {
        self.lock().kept.iter().map(|(event, mark)| format!("{mark:016x} {event}")).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
