//! Processor time for small chunks, compared with a call that hashes, writes, syncs and renames.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use octopii::network::Executor;
use octopii::rpc::{Context, Router};
use octopii::transfer::{Digest, INBOX, InboxPolicy};
use octopii::{ChunkSource, Code, Config, OctopiiNode, OctopiiRuntime, Status, testing};
use octopii_bench::Outcome;
use octopii_bench::report::{compare, head};

use crate::cpu;

const CHUNK_LEN: usize = 4096;
const CHUNKS_PER_ROUND: u32 = 3000;
const DEADLINE: Duration = Duration::from_secs(60);

pub(crate) fn measure(dir: &Path, rounds: usize) -> Outcome<()> {
    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(2);
    let builder =
        |config: &Config| OctopiiNode::builder(Config { consensus: false, ..config.clone() });
    let receiver = builder(&configs[0])
        .router(storing_router(dir.to_owned()))
        .receive(INBOX, InboxPolicy::new(dir.join("inbox")));
    let receiver = runtime.block_on(receiver.start(&runtime))?;
    let sender = runtime.block_on(builder(&configs[1]).start(&runtime))?;
    let peer = sender.peer(receiver.local_addr());

    let content = Bytes::from(vec![7; CHUNK_LEN]);
    let call = async || -> Outcome<()> {
        let stored: Digest = peer.call("store", &content, DEADLINE).await?;
        if stored == Digest::of(&content) { Ok(()) } else { Err("the digests differ".into()) }
    };
    let transfer = async || -> Outcome<()> {
        peer.send_chunk_verified(&ChunkSource::Memory(content.clone())).await?;
        Ok(())
    };

    head("Chunks of 4 KiB, with a call that stores them as the reference", "chunks per CPU s");
    for at_once in [1, 20] {
        compare(
            format!("{at_once} at a time"),
            rounds,
            || runtime.block_on(rate(at_once, &call)),
            || runtime.block_on(rate(at_once, &transfer)),
        )?;
    }

    runtime.block_on(sender.shutdown());
    runtime.block_on(receiver.shutdown());
    Ok(())
}

/// Returns the number of chunks for each second of processor time, on both sides together.
async fn rate(at_once: usize, send: &impl AsyncFn() -> Outcome<()>) -> Outcome<f64> {
    let before = cpu::seconds()?;
    let sending = stream::iter(0..CHUNKS_PER_ROUND).map(|_| send());
    sending.buffer_unordered(at_once).try_collect::<()>().await?;
    Ok(f64::from(CHUNKS_PER_ROUND) / (cpu::seconds()? - before))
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
