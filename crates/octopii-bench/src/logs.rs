//! Appending to an `octopii-wal` log and reading it.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use octopii_wal::{Durability, Options, Topic, WriteAheadLog};

use crate::Outcome;
use crate::load::{Load, drive};

/// Distribution of writers over topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topics {
    /// All writers append to the same topic.
    Shared,
    /// Each writer appends to its own topic.
    Own,
}

/// Parameters of an append benchmark on a new log.
#[derive(Debug, Clone, Copy)]
pub struct Appends {
    /// Size of an entry in bytes.
    pub size: usize,
    /// Number of threads. Each one waits for its entry before it appends the next.
    pub writers: usize,
    /// Whether the writers share a topic.
    pub topics: Topics,
    /// Durability of the log. With [`Durability::Synced`], an append waits until its entry is
    /// durable.
    pub durability: Durability,
    /// Number of bytes after which a writer purges its topic. `None` keeps all entries. Requires
    /// [`Topics::Own`].
    pub purge_after: Option<u64>,
}

impl Appends {
    /// Appends for `time` to a log in a new directory within `dir`, and removes the directory
    /// afterwards.
    pub fn run(self, dir: &Path, time: Duration) -> Outcome<Load> {
        let home = tempfile::tempdir_in(dir)?;
        let log = WriteAheadLog::open(
            home.path(),
            Options { durability: self.durability, ..Options::default() },
        )?;
        let name =
            |n| if self.topics == Topics::Own { format!("topic-{n}") } else { "topic".to_owned() };
        let topics =
            (0..self.writers).map(|n| log.topic(&name(n))).collect::<Result<Vec<_>, _>>()?;
        // Create the first segment before the measurement, as for the raw file.
        topics[0].append(vec![7; self.size])?.wait()?;
        let data = Bytes::from(vec![7; self.size]);
        let durable = self.durability == Durability::Synced;
        drive(self.writers, time, if durable { 1 } else { 64 }, |n| {
            let (topic, data, mut kept) = (&topics[n], data.clone(), 0);
            let mut append = move || {
                let ticket = topic.append(data.clone())?;
                // Without durability there is nothing to wait for.
                if durable {
                    ticket.wait()?;
                }
                kept += data.len() as u64;
                if self.purge_after.is_some_and(|limit| kept >= limit) {
                    topic.purge(topic.next_index())?.wait()?;
                    kept = 0;
                }
                Outcome::Ok(())
            };
            if self.purge_after.is_some() {
                // The first two segments are new files. All later ones are reused.
                (0..2 * Options::default().segment_size / self.size as u64)
                    .try_for_each(|_| append())?;
            }
            Ok(append)
        })
    }
}

/// Creates a log in `dir` with one topic of `entries` entries of `size` bytes, and closes it.
/// Returns the total size of its files in bytes.
pub fn fill(dir: &Path, entries: u64, size: usize) -> Outcome<u64> {
    let options = Options { durability: Durability::None, ..Options::default() };
    let log = WriteAheadLog::open(dir, options)?;
    let (topic, data) = (log.topic("topic")?, Bytes::from(vec![7; size]));
    for _ in 0..entries {
        // Closing the log makes the entry durable.
        let _ticket = topic.append(data.clone())?;
    }
    log.close()?;
    crate::raw_file::scan(dir)
}

/// Opens the log that [`fill`] has created.
pub fn open(dir: &Path) -> Outcome<(WriteAheadLog, Topic)> {
    let log = WriteAheadLog::open(dir, Options::default())?;
    let topic = log.topic("topic")?;
    Ok((log, topic))
}

/// Reads all entries of a topic, in portions of 1 MiB, and returns their number.
pub fn read_all(topic: &Topic) -> Outcome<u64> {
    let (mut at, mut count) = (topic.first_index(), 0);
    loop {
        let entries = topic.read_range(at..u64::MAX, 1 << 20)?;
        let Some((last, _)) = entries.last() else { return Ok(count) };
        at = last + 1;
        count += std::hint::black_box(&entries).len() as u64;
    }
}
