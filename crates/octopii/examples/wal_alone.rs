//! Uses the write-ahead log without a node, a network or async code.
//! `cargo run --example wal_alone`
//!
//! A program that needs only the log can depend on the crate `octopii-wal`, which does not depend
//! on tokio or quinn.

use std::error::Error;

use octopii::WriteAheadLog;
use octopii::wal::Options;

fn main() -> Result<(), Box<dyn Error>> {
    let home = tempfile::tempdir()?;
    let log = WriteAheadLog::open(home.path(), Options::default())?;
    let (orders, audit) = (log.topic("orders")?, log.topic("audit")?);

    // One atomic batch with one sync writes to both topics.
    let mut batch = log.batch();
    batch.append(&orders, "two apples");
    batch.append(&audit, "ann ordered");
    log.commit(batch)?.wait()?; // durable on return

    drop((orders, audit, log));
    let log = WriteAheadLog::open(home.path(), Options::default())?;
    for name in log.topics() {
        for (index, entry) in log.topic(&name)?.read_range(0..u64::MAX, 1 << 20)? {
            println!("{name}[{index}] = {}", String::from_utf8_lossy(&entry));
        }
    }
    Ok(())
}
