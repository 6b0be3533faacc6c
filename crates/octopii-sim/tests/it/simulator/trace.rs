//! Record of the events in a simulation, with a digest.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use super::{SimDisk, world};

/// An event at one of the interfaces that the simulator replaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// Simulated time since the start.
    pub(crate) at: Duration,
    /// Name of the machine.
    pub(crate) host: String,
    /// Description of the event.
    pub(crate) description: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9.3}s {} {}", self.at.as_secs_f64(), self.host, self.description)
    }
}

/// A shared record of events. It computes a SHA-256 over all events with their payloads, and keeps
/// the text of the last ones.
#[derive(Debug, Clone)]
pub(crate) struct Trace {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    hasher: Sha256,
    count: u64,
    kept: VecDeque<(Event, [u8; 8])>,
    keep: usize,
}

impl Trace {
    /// Creates an empty trace that keeps the text of the last `keep` events. The digest covers all
    /// events.
    pub(crate) fn new(keep: usize) -> Self {
        let inner = Inner { hasher: Sha256::new(), count: 0, kept: VecDeque::new(), keep };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    /// Records the event `description` on the machine `host` at the current time. The digest
    /// includes `payload`.
    pub(crate) fn record(&self, host: &str, description: fmt::Arguments<'_>, payload: &[u8]) {
        let event = Event {
            at: world::elapsed(),
            host: host.to_owned(),
            description: description.to_string(),
        };
        let mut inner = self.lock();
        // Lengths first, so that two different sequences of events never produce the same input.
        let lengths =
            [event.at.as_nanos() as u64, event.host.len() as u64, event.description.len() as u64];
        for number in lengths.into_iter().chain([payload.len() as u64]) {
            inner.hasher.update(number.to_le_bytes());
        }
        inner.hasher.update(event.host.as_bytes());
        inner.hasher.update(event.description.as_bytes());
        inner.hasher.update(payload);
        inner.count += 1;
        if inner.keep == 0 {
            return;
        }
        if inner.kept.len() == inner.keep {
            inner.kept.pop_front();
        }
        let mut mark = [0; 8];
        mark.copy_from_slice(&inner.hasher.clone().finalize()[..8]);
        inner.kept.push_back((event, mark));
    }

    /// Creates an empty disk that records every change in this trace, under the name `host`.
    pub(crate) fn disk(&self, host: &str, seed: u64) -> SimDisk {
        let (trace, host) = (self.clone(), host.to_owned());
        SimDisk::observed(seed, move |description, payload| {
            trace.record(&host, description, payload);
        })
    }

    /// Returns the number of recorded events.
    pub(crate) fn count(&self) -> u64 {
        self.lock().count
    }

    /// Returns the digest of all events so far, in hexadecimal.
    pub(crate) fn digest(&self) -> String {
        HEXLOWER.encode(&self.lock().hasher.clone().finalize())
    }

    /// Returns the last events, oldest first.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.lock().kept.iter().map(|(event, _)| event.clone()).collect()
    }

    /// Returns the last events as lines, each preceded by the digest up to that event. Two runs
    /// diverge at the first line that differs.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.lock()
            .kept
            .iter()
            .map(|(event, mark)| format!("{} {event}", HEXLOWER.encode(mark)))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(events: &[(&str, &str, &[u8])]) -> String {
        let trace = Trace::new(0);
        for (host, description, payload) in events {
            trace.record(host, format_args!("{description}"), payload);
        }
        trace.digest()
    }

    #[test]
    fn every_part_of_an_event_counts() {
        let base = digest_of(&[("a", "sync", b"x"), ("b", "sync", b"")]);
        assert_eq!(base, digest_of(&[("a", "sync", b"x"), ("b", "sync", b"")]));
        for other in [
            digest_of(&[("b", "sync", b""), ("a", "sync", b"x")]),
            digest_of(&[("a", "sync", b"y"), ("b", "sync", b"")]),
            digest_of(&[("a", "sync", b""), ("b", "sync", b"x")]),
            digest_of(&[("as", "ync", b"x"), ("b", "sync", b"")]),
            digest_of(&[("a", "sync", b"x")]),
        ] {
            assert_ne!(base, other);
        }
    }

    #[test]
    fn keeps_the_last_events_only() {
        let trace = Trace::new(2);
        for n in 0..5 {
            trace.record("a", format_args!("{n}"), &[]);
        }
        let kept: Vec<_> = trace.events().into_iter().map(|event| event.description).collect();
        assert_eq!(kept, ["3", "4"]);
        assert_eq!(trace.count(), 5);
    }
}
