//! Sends a file to the two other nodes, and makes RPC calls meanwhile.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use octopii::internal::ECHO;
use octopii::rpc::RpcClient;
use octopii_ssh::internal::measure;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{DemoCluster, claim_failed};
use crate::args::Sabotage;
use crate::exit::Failure;
use crate::output::progress::TransferBars;
use crate::output::{WithFileName, bytes};

/// Size of the generated file in bytes.
const SAMPLE: usize = 256 << 20;

pub(super) async fn show(
    demo: &DemoCluster,
    file: Option<&Path>,
    sabotage: Option<Sabotage>,
) -> Result<(), Failure> {
    let file = match file {
        Some(path) => path.to_owned(),
        None => sample(&demo.cluster.dir.join("sample.bin"))?,
    };
    let name = file.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
    let size = file.metadata().map_err(|e| Failure::at(&file, e))?.len();
    let peers: Vec<_> = demo.cluster.processes.values().map(|p| p.addr).collect();
    demo.print_step(
        format_args!(
            "sending {name} ({}) to {} and {}, with RPC calls on the same connections",
            bytes(size),
            peers[0],
            peers[1]
        ),
        &json!({ "event": "sending", "bytes": size }).with_name("file", &file),
    );

    let is_sent = watch::Sender::new(false);
    let executor = demo.node.executor();
    let call =
        |peer| executor.spawn(call_until(demo.node.rpc().clone(), peer, is_sent.subscribe()));
    let calls: Vec<_> = peers.iter().copied().map(call).collect();
    let bars = TransferBars::new(
        demo.output,
        &Vec::from_iter(peers.iter().map(|&addr| (addr.to_string(), addr))),
    );
    let bars = std::sync::Arc::new(bars);
    let shown = std::sync::Arc::clone(&bars);
    let results =
        demo.node.transfer_to_all(&file, peers).on_progress(move |now| shown.update(&now)).await;
    bars.clear();
    is_sent.send_replace(true);
    let mut round_trips = Vec::new();
    for call in calls {
        round_trips.extend(call.await.map_err(Failure::failed)??);
    }

    let expected = digest(&file)?;
    demo.print_step(
        format_args!("{expected}  {name} at node 1"),
        &json!({ "event": "digest", "node": 1, "sha256": expected }),
    );
    for (process, (_, result)) in demo.cluster.processes.values().zip(results) {
        let receipt = result
            .map_err(|e| claim_failed(format!("node {} receives the file: {e}", process.id)))?;
        let received = received_file(&process.data_dir)?;
        if sabotage == Some(Sabotage::ReceivedByte) && process.id == 2 {
            flip_a_byte(&received)?;
        }
        // Read the received file again, instead of trusting the reported digest.
        let found = digest(&received)?;
        demo.print_step(
            format_args!("{found}  {name} at node {}, {:.2?}, durable", process.id, receipt.duration),
            &json!({ "event": "digest", "node": process.id, "sha256": found, "seconds": receipt.duration.as_secs_f64() }),
        );
        if found != expected || receipt.digest.to_string() != expected {
            return Err(claim_failed(format!(
                "the file at node {} is identical to the sent file",
                process.id
            )));
        }
    }
    demo.print_checked(
        "both received files are identical to the sent file",
        &json!({ "event": "sent" }),
    );
    round_trips.sort_unstable();
    let (Some(p50), Some(p99)) = (quantile(&round_trips, 0.5), quantile(&round_trips, 0.99)) else {
        return Err(claim_failed("RPC calls succeed during the transfer"));
    };
    demo.print_checked(
        format_args!("{} RPC calls succeeded during the transfer: p50 {p50:.2?}, p99 {p99:.2?}", round_trips.len()),
        &json!({ "event": "rpc", "calls": round_trips.len(), "p50": p50.as_secs_f64(), "p99": p99.as_secs_f64() }),
    );
    Ok(())
}

/// Calls a peer until the file is sent, and at least once. Returns the round trips.
async fn call_until(
    rpc: RpcClient,
    peer: SocketAddr,
    is_sent: watch::Receiver<bool>,
) -> Result<Vec<Duration>, Failure> {
    let failed = |e| claim_failed(format!("RPC calls to {peer} succeed during the transfer: {e}"));
    let mut round_trips = Vec::new();
    loop {
        let started = Instant::now();
        rpc.call_raw(peer, ECHO, Bytes::from_static(&[7; 64]), Duration::from_secs(10))
            .await
            .map_err(failed)?;
        round_trips.push(started.elapsed());
        if *is_sent.borrow() {
            return Ok(round_trips);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn quantile(sorted: &[Duration], q: f64) -> Option<Duration> {
    let last = sorted.len().checked_sub(1)?;
    sorted.get((last as f64 * q).round() as usize).copied()
}

/// Creates a file with incompressible content that differs in each run.
fn sample(path: &Path) -> Result<PathBuf, Failure> {
    let failed =
        |e: std::io::Error| Failure::failed(format!("cannot create {}: {e}", path.display()));
    let mut file = File::create_new(path).map_err(failed)?;
    let mut state = u64::from(std::process::id()) | 1;
    let mut block = vec![0u8; 1 << 20];
    for _ in 0..SAMPLE / block.len() {
        for word in block.as_chunks_mut::<8>().0 {
            // xorshift64 (Marsaglia, 2003).
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        file.write_all(&block).map_err(failed)?;
    }
    Ok(path.to_owned())
}

/// Returns the only file in the inbox of a node.
fn received_file(data_dir: &Path) -> Result<PathBuf, Failure> {
    let inbox = data_dir.join("inbox");
    let mut files = std::fs::read_dir(&inbox)
        .and_then(|entries| entries.map(|e| Ok(e?.path())).collect::<std::io::Result<Vec<_>>>())
        .map_err(|e| claim_failed(format!("{} contains the file: {e}", inbox.display())))?;
    match (files.pop(), files.is_empty()) {
        (Some(file), true) => Ok(file),
        _ => Err(claim_failed(format!("{} contains only the file", inbox.display()))),
    }
}

/// Returns the SHA-256 of a file in the format of `sha256sum`.
fn digest(path: &Path) -> Result<String, Failure> {
    Ok(File::open(path).and_then(measure).map_err(|e| Failure::at(path, e))?.digest.to_string())
}

fn flip_a_byte(path: &Path) -> Result<(), Failure> {
    use std::os::unix::fs::FileExt;
    let flip = || {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        file.read_exact_at(&mut byte, 0)?;
        file.write_all_at(&[byte[0] ^ 1], 0)
    };
    flip().map_err(|e: std::io::Error| Failure::at(path, e))
}
