//! `octopii kv watch`.

use std::ffi::OsString;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use octopii::internal::deny_if_revoked;
use octopii::kv::{KeyRange, KeyWatch, KvChange, WatchError};
use octopii::{Code, Kv, Status};
use octopii_ssh::internal::command_with_inherited_signals;
use octopii_ssh::internal::{StopSignal, listen};
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::SignalKind;
use tokio::time::{sleep, timeout};

use super::print;
use crate::exit::Failure;
use crate::output::Output;
use crate::process::huge_pages;

/// Pause after a failure. For a command, it doubles up to [`MAX_PAUSE`].
pub(super) const PAUSE: Duration = Duration::from_secs(1);

const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Prints the changes of `count` revisions.
pub(super) async fn print(
    mut changes: KeyWatch,
    output: Output,
    mut count: u64,
) -> Result<(), Failure> {
    while count > 0
        && output.is_open()
        && let Some(change) = next(&mut changes).await
    {
        count -= 1;
        print::change(output, &change.map_err(Failure::failed)?);
    }
    Ok(())
}

/// Runs `command` at once and after changes, `count` times in all.
///
/// A run sees at least the revision that was read before it. The next run follows any later change,
/// so it misses none, and nothing piles up while the command runs.
pub(super) async fn run(
    kv: &Kv,
    keys: KeyRange,
    command: &[OsString],
    count: u64,
) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    let mut seen = kv.revision().await?;
    let mut pause = None;
    for left in (0..count).rev() {
        let outcome = match run_once(command, &mut stop).await {
            Ok(None) => break,
            Ok(Some(status)) if status.success() => Ok(()),
            Ok(Some(status)) => Err(Failure::child(status)),
            // At the start, this is a typing error. Later, a deployment may be replacing the
            // program.
            Err(failure) if left + 1 == count => return Err(failure),
            Err(failure) => Err(failure),
        };
        if left == 0 {
            return outcome;
        }
        // The command may have failed in an outage. Its change must not wait for another one.
        pause = outcome.err().map(|failure| {
            let pause = pause.map_or(PAUSE, |last: Duration| MAX_PAUSE.min(2 * last));
            tracing::warn!("{failure}; the command runs again within {pause:?}");
            pause
        });
        let waiting = async {
            timeout(pause.unwrap_or(Duration::MAX), changed(kv, keys.clone(), seen))
                .await
                .unwrap_or(Ok(()))?;
            loop {
                match kv.revision().await.map_err(deny_if_revoked) {
                    Err(e) if e.code == Code::Unavailable || e.code.is_outcome_unknown() => {
                        sleep(PAUSE).await;
                    }
                    revision => return revision,
                }
            }
        };
        let Ok(revision) = stop.guard("", pin!(waiting)).await else { break };
        seen = revision?;
    }
    Ok(())
}

/// Waits until a key may have changed after the revision `seen`.
async fn changed(kv: &Kv, keys: KeyRange, seen: u64) -> Result<(), Status> {
    match next(&mut kv.watch(keys).from(seen + 1).await?).await {
        Some(Ok(_) | Err(WatchError::Compacted { .. })) | None => Ok(()),
        Some(Err(error)) => Err(error.into()),
    }
}

/// Returns the next change. Waits through an outage, and warns of it once.
async fn next(changes: &mut KeyWatch) -> Option<Result<KvChange, WatchError>> {
    let mut has_warned = false;
    loop {
        match changes.next().await {
            Some(Err(WatchError::Interrupted(_))) if std::mem::replace(&mut has_warned, true) => {}
            Some(Err(error @ WatchError::Interrupted(_))) => {
                tracing::warn!("{error}; the watch continues when the cluster answers");
            }
            change => return change,
        }
    }
}

/// Waits for the end of the command. Returns `None` if a request to stop has come first.
///
/// No guard ends the processes that the command leaves behind, because its job can be to restart a
/// daemon.
async fn run_once(
    command: &[OsString],
    stop: &mut StopSignal,
) -> Result<Option<ExitStatus>, Failure> {
    let cannot_run = |e| Failure::failed(format!("cannot run {}: {e}", command[0].display()));
    let mut ended = listen(SignalKind::child())?;
    let mut is_stopping = false;
    let mut child =
        huge_pages::spawn(command_with_inherited_signals(&command[0]).args(&command[1..]))
            .map_err(cannot_run)?;
    loop {
        tokio::select! {
            biased;
            () = &mut stop.0 => {
                if !is_stopping {
                    // A command of another user runs to its end.
                    let _ = kill_process(Pid::from_child(&child), Signal::TERM);
                }
                is_stopping = true;
                // The wait for the command outlasts further signals.
                *stop = StopSignal::listen_except_hangup()?;
            }
            _ = ended.recv() => {}
        }
        if let Some(status) = child.try_wait().map_err(cannot_run)? {
            return Ok((!is_stopping).then_some(status));
        }
    }
}
