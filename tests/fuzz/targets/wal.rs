//! Opens arbitrary bytes as the directory of a write-ahead log. No input may cause a panic, a hang
//! or a huge allocation. A log that opens must accept operations and must open again.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use octopii_fuzz::LimitedAllocator;
use octopii_fuzz::image;
use octopii_fuzz::memory::Memory;
use octopii_wal::vfs::Vfs;
use octopii_wal::{Committer, Error, Options, WriteAheadLog};
use octopii_wal::internal::inspect;

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

const DIR: &str = "/wal";

/// Maximum number of topics to check. A checkpoint may define thousands.
const TOPICS: usize = 16;
/// Maximum number of bytes to read from each topic.
const BYTES: usize = 1 << 20;

/// Name, first index, next index and cursors of each topic.
type Shape = Vec<(String, u64, u64, Vec<(String, u64)>)>;

fuzz_target!(|data: &[u8]| {
    let vfs: Arc<dyn Vfs> = Arc::new(Memory::new(image::decode(data)));
    let inspected = inspect(DIR, &vfs);
    let Ok(log) = open(&vfs) else { return };
    let inspected = inspected.expect("a log that opens can be inspected");
    let bounds: Vec<_> =
        inspected.topics.iter().map(|t| (t.name.clone(), t.first_index, t.next_index)).collect();
    let shape = shape(&log);
    let opened: Vec<_> =
        shape.iter().map(|(name, first, next, _)| (name.clone(), *first, *next)).collect();
    assert_eq!(bounds[..opened.len()], opened, "the inspection differs from the open log");
    for (name, ..) in &shape {
        // Reads may fail, since entries may be damaged.
        let topic = log.topic(name).expect("the topic exists");
        let _ = topic.read_range(0..u64::MAX, BYTES);
        let _ = topic.read(topic.next_index().wrapping_sub(1));
    }
    let expected = work(&log, shape);
    drop(log);
    let log = open(&vfs).expect("a log that was open opens again");
    let Some(expected) = expected else { return };
    assert_eq!(self::shape(&log), expected, "the log changed when it was closed");
});

fn open(vfs: &Arc<dyn Vfs>) -> Result<WriteAheadLog, octopii_wal::OpenError> {
    let options = Options {
        vfs: Arc::clone(vfs),
        committer: Committer::Caller,
        segment_size: 64 << 10,
        seed: Some(1),
        ..Options::default()
    };
    WriteAheadLog::open(DIR, options)
}

fn shape(log: &WriteAheadLog) -> Shape {
    let topics = log.topics().into_iter().take(TOPICS);
    let shape = topics.map(|name| {
        let topic = log.topic(&name).expect("the topic exists");
        (name, topic.first_index(), topic.next_index(), topic.cursors())
    });
    shape.collect()
}

/// Runs some operations on each topic. Returns the expected shape of the log afterwards, or `None`
/// if the log no longer accepts operations.
fn work(log: &WriteAheadLog, shape: Shape) -> Option<Shape> {
    for (i, (name, ..)) in shape.iter().enumerate() {
        let topic = log.topic(name).expect("the topic exists");
        let outcome = (|| {
            let index = topic.append("an entry")?.index().expect("an entry has an index");
            topic.append("another")?.wait()?;
            assert_eq!(topic.read(index)?.as_deref(), Some(&b"an entry"[..]));
            match (i as u64 + index % 5) % 5 {
                0 => topic.truncate(index + 1)?.wait(),
                1 => topic.purge(index)?.wait(),
                2 => log.remove_topic(name)?.wait(),
                3 => {
                    drop(log.remove_topic(name)?);
                    let successor = log.topic(name)?;
                    assert_eq!(successor.read(index)?, None, "a removed entry has returned");
                    drop(successor.append("the first")?);
                    successor.cursor("cursor")?.reset(1)?.wait()
                }
                _ => topic.set_metadata("key", "value")?.wait(),
            }
        })();
        match outcome {
            Ok(()) => {}
            // A checkpoint of all topics may be too large for this file system.
            Err(Error::StorageFull { .. } | Error::Poisoned { .. }) => return None,
            Err(other) => panic!("a log that opened cannot be used: {other}"),
        }
    }
    Some(self::shape(log))
}
