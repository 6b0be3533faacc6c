//! Turns the logged warnings of a transfer into sentences, and counts those that repeat.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::Event;
use tracing::field::Field;

/// Maximum number of different warnings that are counted. Further ones are always printed.
const MAX_COUNTED: usize = 1024;

const MAX_DETAILS: usize = 20;

/// Time after which a warning is printed again. `recv` and `--watch` can run for months.
const REMINDER: Duration = Duration::from_secs(60);

pub(crate) static WARNINGS: Mutex<WarningAggregator> =
    Mutex::new(WarningAggregator { hosts: BTreeMap::new(), seen: BTreeMap::new() });

pub(crate) struct WarningAggregator {
    /// The names of ssh hosts, by the addresses under which the library logs them.
    hosts: BTreeMap<String, String>,
    seen: BTreeMap<String, RepeatedWarning>,
}

struct RepeatedWarning {
    printed_at: Instant,
    count: u64,
    /// The details of the first ones.
    details: Vec<String>,
}

impl WarningAggregator {
    pub(crate) fn name_host(&mut self, addr: SocketAddr, name: String) {
        self.hosts.insert(addr.to_string(), name);
    }

    /// Returns the text to print, or `None` for a repetition. Details, such as the file, do not
    /// make a warning new.
    pub(super) fn admit(&mut self, event: &Event<'_>) -> Option<String> {
        let mut text = String::new();
        let mut peer = None;
        let mut details = Vec::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
            "message" => text = format!("{value:?}"),
            "peer" => peer = Some(format!("{value:?}")),
            name => details.push(format!("{name} {value:?}")),
        });
        if let Some(peer) = peer {
            text = format!("{}: {text}", self.hosts.get(&peer).unwrap_or(&peer));
        }
        if let Some(repeats) = self.seen.get_mut(&text)
            && repeats.printed_at.elapsed() < REMINDER
        {
            repeats.count += 1;
            repeats.details.extend(details);
            repeats.details.truncate(MAX_DETAILS);
            return None;
        }
        details.extend(self.seen.remove(&text).and_then(|repeats| repeats.describe()));
        self.seen.retain(|_, repeats| repeats.count > 0 || repeats.printed_at.elapsed() < REMINDER);
        if self.seen.len() < MAX_COUNTED {
            self.seen.insert(
                text.clone(),
                RepeatedWarning { printed_at: Instant::now(), count: 0, details: Vec::new() },
            );
        }
        Some(if details.is_empty() { text } else { format!("{text} ({})", details.join(", ")) })
    }

    /// Returns a text for each warning with repetitions that were not printed.
    pub(super) fn take_repeated(&mut self) -> Vec<String> {
        let seen = std::mem::take(&mut self.seen);
        seen.iter()
            .filter_map(|(text, repeats)| Some(format!("{text} ({})", repeats.describe()?)))
            .collect()
    }
}

impl RepeatedWarning {
    fn describe(&self) -> Option<String> {
        let times = match self.count {
            0 => return None,
            1 => "1 more time".to_owned(),
            count => format!("{count} more times"),
        };
        Some(if self.details.is_empty() {
            times
        } else {
            format!("{}: {times}", self.details.join(", "))
        })
    }
}
