//! Fetches by digest from a large share, compared with fetches by path, and its misses, compared
//! with those of a small share.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use octopii::transfer::Digest;
use octopii::{Code, Config, OctopiiNode, OctopiiRuntime, Status, testing};
use octopii_bench::Outcome;
use octopii_bench::report::{compare, head};

const FETCHES_PER_ROUND: u64 = 100;
const FEW_CHUNKS: u64 = 200;
const MISSES_TIME: Duration = Duration::from_secs(2);

pub(crate) fn measure(dir: &Path, rounds: usize, chunks: u64) -> Outcome<()> {
    let share = dir.join("chunks");
    fill(&share, chunks)?;
    let small_share = dir.join("few");
    fill(&small_share, FEW_CHUNKS)?;

    let runtime = OctopiiRuntime::new(2);
    let configs = testing::configs(3);
    let builder =
        |config: &Config| OctopiiNode::builder(Config { consensus: false, ..config.clone() });
    let holder = runtime.block_on(builder(&configs[0]).share(&share).start(&runtime))?;
    let small_holder =
        runtime.block_on(builder(&configs[2]).share(&small_share).start(&runtime))?;
    let caller = runtime.block_on(builder(&configs[1]).start(&runtime))?;

    // Each fetch asks for another chunk, so that the holder cannot know its digest.
    let fetch_some = |next: &mut u64, by_digest: bool| -> Outcome<f64> {
        let begun = Instant::now();
        for _ in 0..FETCHES_PER_ROUND {
            let digest = Digest::of(&(*next % chunks).to_le_bytes());
            *next += 1;
            let sink = tokio::io::sink();
            let fetch = match by_digest {
                true => caller.fetch_digest_into(digest, [holder.local_addr()], sink),
                false => caller.fetch_into(holder.local_addr(), format!("chunks/{digest}"), sink),
            };
            runtime.block_on(fetch.into_future())?;
        }
        Ok(FETCHES_PER_ROUND as f64 / begun.elapsed().as_secs_f64())
    };
    let mut next_path = 0;
    let mut next_digest = chunks / 2;
    head("Fetches by digest, with fetches by path as the reference", "fetches/s");
    compare(
        format!("{chunks} chunks in one directory"),
        rounds,
        || fetch_some(&mut next_path, false),
        || fetch_some(&mut next_digest, true),
    )?;

    let miss_some = |holder: &OctopiiNode| -> Outcome<f64> {
        let begun = Instant::now();
        let mut misses = 0;
        while begun.elapsed() < MISSES_TIME {
            let missing = Digest(rand::random());
            let fetch = caller.fetch_digest_into(missing, [holder.local_addr()], tokio::io::sink());
            match runtime.block_on(fetch.into_future()).map_err(Status::from) {
                Err(status) if status.code == Code::NotFound => misses += 1,
                other => return Err(format!("a miss has given {other:?}").into()),
            }
        }
        Ok(f64::from(misses) / begun.elapsed().as_secs_f64())
    };
    head(&format!("Misses, with those among {FEW_CHUNKS} chunks as the reference"), "misses/s");
    compare(
        format!("{chunks} chunks"),
        rounds,
        || miss_some(&small_holder),
        || miss_some(&holder),
    )?;

    for node in [caller, holder, small_holder] {
        runtime.block_on(node.shutdown());
    }
    Ok(())
}

fn fill(share: &Path, chunks: u64) -> Outcome<()> {
    fs::create_dir(share)?;
    for number in 0..chunks {
        let content = number.to_le_bytes();
        fs::write(share.join(Digest::of(&content).to_string()), content)?;
    }
    Ok(())
}
