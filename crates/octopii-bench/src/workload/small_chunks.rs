//! Durable chunks per second and their processor time, compared with a call that hashes, writes, syncs and renames.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use octopii::network::Executor;
use octopii::rpc::{Context, Router};
use octopii::transfer::{Digest, INBOX, InboxPolicy};
use octopii::{ChunkSource, Code, Config, OctopiiNode, OctopiiRuntime, Status, testing};
use octopii_bench::Outcome;
use octopii_bench::report::{compare, head};

use crate::cpu;

/// The name of each size, its bytes, and the number of chunks in a round.
const SIZES: [(&str, usize, u32); 2] = [("4 KiB", 4096, 2000), ("1 MiB", 1 << 20, 192)];
const DEADLINE: Duration = Duration::from_secs(60);

pub(crate) fn measure(dir: &Path, rounds: usize) -> Outcome<()> {
    let inbox = dir.join("inbox");
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(2);
    let builder =
        |config: &Config| OctopiiNode::builder(Config { consensus: false, ..config.clone() });
    let receiver = builder(&configs[0])
        .router(storing_router(inbox.clone()))
        .receive(INBOX, InboxPolicy::new(&inbox));
    let receiver = runtime.block_on(receiver.start(&runtime))?;
    let sender = runtime.block_on(builder(&configs[1]).start(&runtime))?;
    let peer = sender.peer(receiver.local_addr());

    let call = async |content: &Bytes| -> Outcome<()> {
        let stored: Digest = peer.call("store", content, DEADLINE).await?;
        if stored == Digest::of(content) { Ok(()) } else { Err("the digests differ".into()) }
    };
    let transfer = async |content: &Bytes| -> Outcome<()> {
        peer.send_chunk_verified(&ChunkSource::Memory(content.clone())).await?;
        Ok(())
    };

    let begun = Instant::now();
    let elapsed = || Ok(begun.elapsed().as_secs_f64());
    let clocks: [(_, &Clock<'_>); 2] =
        [("chunks/s", &elapsed), ("chunks per CPU s", &cpu::seconds)];
    for (unit, clock) in clocks {
        head("Durable chunks, with a call that stores them as the reference", unit);
        for (size, len, chunks) in SIZES {
            for at_once in [1, 64] {
                let content = Bytes::from(vec![7; len]);
                let round = Round { inbox: &inbox, content, chunks, at_once, clock };
                compare(
                    format!("{size}, {at_once} at a time"),
                    rounds,
                    || runtime.block_on(round.rate(&call)),
                    || runtime.block_on(round.rate(&transfer)),
                )?;
            }
        }
    }

    runtime.block_on(sender.shutdown());
    runtime.block_on(receiver.shutdown());
    Ok(())
}

/// Returns seconds. Processor time is that of both sides together.
type Clock<'a> = dyn Fn() -> Outcome<f64> + 'a;

struct Round<'a> {
    inbox: &'a Path,
    content: Bytes,
    chunks: u32,
    at_once: usize,
    clock: &'a Clock<'a>,
}

impl Round<'_> {
    /// Returns the number of chunks for each second of the clock.
    async fn rate(&self, send: &impl AsyncFn(&Bytes) -> Outcome<()>) -> Outcome<f64> {
        fs::create_dir_all(self.inbox)?;
        let before = (self.clock)()?;
        let sending = stream::iter(0..self.chunks).map(|_| send(&self.content));
        sending.buffer_unordered(self.at_once).try_collect::<()>().await?;
        let seconds = (self.clock)()? - before;

        fs::remove_dir_all(self.inbox)?;
        Ok(f64::from(self.chunks) / seconds)
    }
}

fn storing_router(dir: PathBuf) -> Router {
    let mut router = Router::new();
    router.register("store", move |_: Context, content: Bytes| {
        let executor = Executor::new(tokio::runtime::Handle::current());
        let dir = dir.clone();
        async move {
            let stored = executor.blocking(move || store(&dir, &content)).await;
            stored.map_err(|e| Status::new(Code::Internal, e.to_string()))
        }
    });
    router
}

fn store(dir: &Path, content: &[u8]) -> io::Result<Digest> {
    let path = dir.join(rand::random::<u64>().to_string());
    let temporary = path.with_extension("part");
    let mut file = File::create_new(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(dir)?.sync_all()?;
    Ok(Digest::of(content))
}
