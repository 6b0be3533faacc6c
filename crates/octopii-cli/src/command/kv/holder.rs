//! `octopii kv lock` and `kv hold`: runs a command only as long as a claim lasts.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;
use std::pin::Pin;
use std::process::{Child, ExitStatus};
use std::time::Duration;

use octopii::Client;
use octopii_ssh::internal::{MustFinish, StopSignal};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::claim::KeyClaim;
use super::descendants::DescendantProcesses;
use super::guard::{self, GuardInstruction, GuardReport};
use crate::exit::Failure;
use crate::process::huge_pages;

/// Waits for the claim, and runs `command` under it. Messages call the claim `noun`.
pub(super) async fn run(
    client: &Client,
    noun: &str,
    claiming: Pin<&mut dyn Future<Output = Result<KeyClaim, Failure>>>,
    ttl: Duration,
    command: &[OsString],
) -> Result<(), Failure> {
    let kv = &client.kv();
    let cannot_run = |e| Failure::failed(format!("cannot run {}: {e}", command[0].display()));
    let mut stop = StopSignal::listen()?;
    let descendants = DescendantProcesses::adopt().map_err(cannot_run)?;
    let claim =
        stop.guard(&format!("interrupted while waiting for the {noun}"), claiming).await??;
    let report = tokio::select! {
        biased;
        report = run_guarded(&claim, ttl, command, stop) => report,
        () = claim.lost(kv) => Ok(GuardReport::Lost),
    };
    let _releasing = MustFinish::begin();
    if matches!(report, Ok(GuardReport::Ended { .. })) {
        DescendantProcesses::reap_ending_child().await;
    }
    // The claim is released only after the last process.
    descendants.kill().await.map_err(|e| {
        Failure::failed(format!(
            "cannot kill the command, so it may keep running without the {noun}: {e}"
        ))
    })?;
    let outcome = match report.map_err(cannot_run) {
        Ok(GuardReport::Ended { status, has_leftovers }) => {
            if has_leftovers {
                tracing::warn!("killed the processes that the command left behind");
            }
            let status = ExitStatus::from_raw(status);
            if status.success() { Ok(()) } else { Err(Failure::child(status)) }
        }
        Ok(GuardReport::Lost) => {
            let cause = client.refusal().await;
            let advice = cause.as_deref().unwrap_or(
                "check that the cluster is healthy and that no other client writes the key, \
                     or raise --ttl",
            );
            return Err(Failure::failed(format!(
                "the {noun} is lost, so the command was killed: {advice}"
            )));
        }
        Ok(GuardReport::Failed(reason)) => Err(cannot_run(io::Error::other(reason))),
        Err(failure) => Err(failure),
    };
    match claim.release().await {
        Ok(true) => {}
        Ok(false) => {
            return outcome.and(Err(Failure::failed(format!(
                "the command has finished, but its {noun} was lost: another process may have run \
                 at the same time",
            ))));
        }
        Err(status) => {
            tracing::warn!(
                "cannot release the {noun}, so it may stay taken for up to {ttl:?}: {}",
                status.message
            );
        }
    }
    outcome
}

/// Runs the command below a guard, and sends the guard the end of the claim and the signals of this
/// process.
async fn run_guarded(
    claim: &KeyClaim,
    ttl: Duration,
    command: &[OsString],
    mut stop: StopSignal,
) -> io::Result<GuardReport> {
    let name = format!("lock-{:016x}", rand::random::<u64>());
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
    listener.set_nonblocking(true)?;
    let token =
        if let KeyClaim::Lock(lock) = claim { Some(lock.token().to_string()) } else { None };
    let guard = huge_pages::spawn(
        guard::command(&name, command).envs(token.map(|it| ("OCTOPII_LOCK_TOKEN", it))),
    )?;
    let (reports, mut orders) =
        accept(UnixListener::from_std(listener)?, guard).await?.into_split();
    let mut reports = BufReader::new(reports).lines();
    let mut user1 = signal(SignalKind::user_defined1())?;
    let mut user2 = signal(SignalKind::user_defined2())?;
    let ordering = async {
        // After an error, the report says why the guard is gone.
        while guard::send(
            &mut orders,
            &GuardInstruction::RunUntil(guard::now() + claim.remaining()),
        )
        .await
        .is_ok()
        {
            let order = tokio::select! {
                () = sleep(ttl / 20) => continue,
                () = &mut stop.0 => {
                    // The command keeps its claim until it exits, also after further signals.
                    stop = StopSignal::listen_except_hangup().map_err(io::Error::other)?;
                    GuardInstruction::Stop
                }
                _ = user1.recv() => GuardInstruction::User1,
                _ = user2.recv() => GuardInstruction::User2,
            };
            // The next message fails as well.
            let _ = guard::send(&mut orders, &order).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        report = guard::receive(&mut reports) => report.ok_or_else(guard_gone),
        failed = ordering => failed,
    }
}

/// Waits for the connection of the guard. Other processes can see the name of the socket too.
async fn accept(listener: UnixListener, mut guard: Child) -> io::Result<UnixStream> {
    while guard.try_wait()?.is_none() {
        if let Ok(accepted) = timeout(Duration::from_millis(100), listener.accept()).await {
            let (stream, _) = accepted?;
            if stream.peer_cred()?.pid() == Some(guard.id().cast_signed()) {
                return Ok(stream);
            }
        }
    }
    Err(guard_gone())
}

fn guard_gone() -> io::Error {
    io::Error::other(
        "the guard process that supervises the command has exited, so the command was killed",
    )
}
