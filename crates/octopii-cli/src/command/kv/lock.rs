//! `octopii kv lock`.

use std::ffi::OsString;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use octopii::kv::Lock;
use octopii::{Kv, Status};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::sleep;

use super::descendants::Descendants;
use super::guard::{self, Order, Report};
use crate::exit::{Failure, Kind};
use crate::process::huge_pages;
use crate::process::signals::Stop;

pub(super) async fn run(
    kv: &Kv,
    name: &str,
    ttl: Duration,
    wait: Option<Duration>,
    command: &[OsString],
) -> Result<(), Failure> {
    let cannot_run = |e| Failure::failed(format!("cannot run {}: {e}", command[0].display()));
    let mut stop = Stop::listen()?.or_hangup()?;
    let descendants = Descendants::adopt().map_err(cannot_run)?;
    let locking = async {
        match wait {
            Some(wait) => kv.try_lock(name, ttl, wait).await,
            None => kv.lock_with_ttl(name, ttl).await.map(Some),
        }
    };
    let lock = stop.guard("interrupted while waiting for the lock", pin!(locking)).await??;
    let taken = "another process has the lock: try later, or raise --wait";
    let lock = lock.ok_or_else(|| Failure::new(Kind::ConditionFailed, taken))?;
    let report = tokio::select! {
        biased;
        report = run_guarded(&lock, ttl, command, stop) => report,
        () = lock.lost() => Ok(Report::Lost),
    };
    // The lock is released only after the last process.
    descendants
        .kill()
        .await
        .map_err(|e| Failure::failed(format!("the command still runs without the lock: {e}")))?;
    let outcome = match report.map_err(cannot_run) {
        Ok(Report::Ended { status, has_leftovers }) => {
            if has_leftovers {
                tracing::warn!("ended the processes that the command has left behind");
            }
            let status = ExitStatus::from_raw(status);
            if status.success() { Ok(()) } else { Err(Failure::child(status)) }
        }
        Ok(Report::Lost) => {
            return Err(Failure::failed(
                "the lock is lost, so the command was killed: check the cluster, or raise --ttl",
            ));
        }
        Ok(Report::Failed(reason)) => Err(cannot_run(io::Error::other(reason))),
        Err(failure) => Err(failure),
    };
    match release(kv, name, lock).await {
        Ok(true) => {}
        Ok(false) => {
            return outcome.and(Err(Failure::failed(
                "the command has ended, but its lock was lost: another process may have run beside it",
            )));
        }
        Err(status) => tracing::warn!("the lock stays taken for up to {ttl:?}: {}", status.message),
    }
    outcome
}

/// Releases the lock, and returns whether it has lasted. The news of a loss can arrive after the end of the command.
async fn release(kv: &Kv, name: &str, lock: Lock) -> Result<bool, Status> {
    let has_lasted =
        kv.entry(format!("locks/{name}")).await?.1.is_some_and(|key| key.modified == lock.token());
    match lock.release().await {
        Err(status) if has_lasted => Err(status),
        // A lost lock has nothing left to free.
        _ => Ok(has_lasted),
    }
}

/// Runs the command below a guard, and sends the guard the end of the lock and the request to stop.
async fn run_guarded(lock: &Lock, ttl: Duration, command: &[OsString], mut stop: Stop) -> io::Result<Report> {
    let name = format!("lock-{:016x}", RandomState::new().hash_one(()));
    let listener = std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    listener.set_nonblocking(true)?;
    let guard = huge_pages::spawn(
        guard::command(&name, command).env("OCTOPII_LOCK_TOKEN", lock.token().to_string()),
    )?;
    let (reports, mut orders) = accept(UnixListener::from_std(listener)?, guard).await?.into_split();
    let mut reports = BufReader::new(reports).lines();
    let ordering = async {
        let mut is_stopping = false;
        // After an error, the report says why the guard is gone.
        while guard::send(&mut orders, &Order::RunUntil(guard::now() + lock.remaining())).await.is_ok() {
            tokio::select! {
                () = sleep(ttl / 20) => {}
                () = &mut stop.0, if !is_stopping => {
                    is_stopping = true;
                    // The next message fails as well.
                    let _ = guard::send(&mut orders, &Order::Stop).await;
                }
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        report = guard::receive(&mut reports) => report.ok_or_else(guard_gone),
        never = ordering => never,
    }
}

/// Waits for the connection of the guard. Other processes can see the name of the socket too.
async fn accept(listener: UnixListener, mut guard: Child) -> io::Result<UnixStream> {
    while guard.try_wait()?.is_none() {
        if let Ok(accepted) = tokio::time::timeout(Duration::from_millis(100), listener.accept()).await {
            let (stream, _) = accepted?;
            if stream.peer_cred()?.pid() == Some(guard.id().cast_signed()) {
                return Ok(stream);
            }
        }
    }
    Err(guard_gone())
}

fn guard_gone() -> io::Error {
    io::Error::other("its guard process has ended, so the command was killed")
}
