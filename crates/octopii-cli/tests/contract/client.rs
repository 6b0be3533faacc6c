//! The library as a client of the contract in `python/tests/test_contract.py`.
//!
//! It has the output and the exit codes of `octopii kv`, and reads `OCTOPII_NODES`. It keeps a lock
//! or a key until its standard input ends. Times are in milliseconds.

#![expect(clippy::unwrap_used, reason = "a panic fails the test that runs this program")]

use std::process::ExitCode;
use std::time::Duration;

use octopii::identity::{PeerRole, state_dir};
use octopii::internal::local_authority;
use octopii::kv::WatchError;
use octopii::vfs::RealVfs;
use octopii::{Address, Client, Code, Kv, OctopiiRuntime, Status};

const DONE: u8 = 0;
const FAILED: u8 = 1;
const UNKNOWN: u8 = 3;
const UNAVAILABLE: u8 = 4;
const MISSING: u8 = 5;
const REFUSED: u8 = 6;

fn main() -> ExitCode {
    let nodes = std::env::var("OCTOPII_NODES").unwrap();
    let nodes: Vec<Address> = nodes.split(',').map(|node| node.parse().unwrap()).collect();
    let authority = local_authority(&RealVfs, &state_dir().unwrap()).unwrap();
    let identity =
        authority.issue_as(1000 + u64::from(std::process::id()), PeerRole::Client).unwrap();
    let args: Vec<_> = std::env::args().skip(1).collect();
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let runtime = OctopiiRuntime::new(1);
    let client = Client::new(&runtime, &identity, &nodes[..], time(args[0])).unwrap();
    let outcome = runtime.block_on(run(&client.kv(), &args[1..]));
    runtime.block_on(client.close());
    ExitCode::from(outcome.unwrap_or_else(|status| {
        eprintln!("{status}");
        match status.code {
            Code::Unavailable => UNAVAILABLE,
            code if code.is_outcome_unknown() => UNKNOWN,
            _ => FAILED,
        }
    }))
}

async fn run(kv: &Kv, args: &[&str]) -> Result<u8, Status> {
    match *args {
        ["get", key] => {
            let Some(value) = kv.get(key).await? else { return Ok(MISSING) };
            println!("{}", value.escape_ascii());
            Ok(DONE)
        }
        ["put", key, value] => kv.put(key, value).await.map(|_| DONE),
        ["put", key, value, revision] => {
            let put =
                kv.transaction().when_revision(key, revision.parse().unwrap()).put(key, value);
            Ok(if put.commit().await?.succeeded { DONE } else { REFUSED })
        }
        ["watch", prefix, from] => watch(kv, prefix, from.parse().unwrap()).await,
        ["hold", key, ttl] => {
            let lease = kv.lease(time(ttl)).await?;
            lease.put(key, "up").await?;
            println!("held");
            if !keep(lease.lost()).await {
                return Ok(FAILED);
            }
            lease.revoke().await.map(|()| DONE)
        }
        ["lock", name, ttl, ref wait @ ..] => {
            Box::pin(lock(kv, name, time(ttl), wait.first().copied().map(time))).await
        }
        _ => panic!("unknown arguments: {args:?}"),
    }
}

async fn watch(kv: &Kv, prefix: &str, from: u64) -> Result<u8, Status> {
    let mut changes = kv.watch(prefix).from(from).await?;
    while let Some(change) = changes.next().await {
        let change = match change {
            Err(WatchError::Interrupted(_)) => continue,
            change => change?,
        };
        for event in change.events {
            let (key, value) = (event.key.escape_ascii(), event.value.unwrap());
            println!("{} put {key} = {}", change.revision, value.escape_ascii());
        }
    }
    Ok(FAILED)
}

async fn lock(kv: &Kv, name: &str, ttl: Duration, wait: Option<Duration>) -> Result<u8, Status> {
    let lock = match wait {
        Some(wait) => kv.try_lock(name, ttl, wait).await?,
        None => Some(kv.lock_with_ttl(name, ttl).await?),
    };
    let Some(lock) = lock else { return Ok(REFUSED) };
    println!("{}", lock.token());
    if !keep(lock.lost()).await {
        return Ok(FAILED);
    }
    // This is a call of its own, so its error says nothing about the work before it.
    let has_lasted =
        lock.release_checked().await.inspect_err(|status| eprintln!("{status}")).unwrap_or(true);
    Ok(if has_lasted { DONE } else { FAILED })
}

/// Returns whether standard input ends before the loss.
async fn keep(lost: impl Future<Output = ()>) -> bool {
    let (ended, end) = tokio::sync::oneshot::channel();
    // A blocked task of the runtime would delay the exit after a loss.
    std::thread::spawn(|| ended.send(std::io::stdin().lines().count()));
    tokio::select! {
        biased;
        () = lost => false,
        _ = end => true,
    }
}

fn time(milliseconds: &str) -> Duration {
    Duration::from_millis(milliseconds.parse().unwrap())
}
