//! `octopii kv lock`.

use std::ffi::OsString;
use std::io;
use std::pin::pin;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use octopii::Kv;
use octopii::kv::Lock;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::exit::Failure;
use crate::signals::stop_signal;

pub(super) async fn run(kv: &Kv, name: &str, ttl: Duration, command: &[OsString]) -> Result<(), Failure> {
    let mut stop = pin!(stop_signal(false)?);
    let lock = tokio::select! {
        () = &mut stop => return Err(Failure::stopped("interrupted while waiting for the lock")),
        lock = async { kv.lock_with(name, kv.lease(ttl).await?).await } => lock?,
    };
    let running = async {
        let child = Command::new(&command[0])
            .args(&command[1..])
            .env("OCTOPII_LOCK_TOKEN", lock.token().to_string())
            .spawn()?;
        supervise(child, &lock, stop).await
    };
    let outcome = match running.await {
        Ok(Some(status)) if status.success() => Ok(()),
        Ok(Some(status)) => Err(Failure::child(status)),
        Ok(None) => {
            return Err(Failure::failed(
                "the lock is lost, so the command was killed: check the cluster, or raise --ttl",
            ));
        }
        Err(e) => Err(Failure::failed(format!("cannot run {}: {e}", command[0].display()))),
    };
    if let Err(status) = lock.release().await {
        tracing::warn!("the lock stays taken for up to {ttl:?}: {}", status.message);
    }
    outcome
}

/// Waits for the end of the child, and passes a request to stop on to it. Returns `None` if the lock was lost.
async fn supervise(
    mut child: Child,
    lock: &Lock,
    mut stop: impl Future<Output = ()> + Unpin,
) -> io::Result<Option<ExitStatus>> {
    let (mut ended, mut is_stopping) = (signal(SignalKind::child())?, false);
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        tokio::select! {
            _ = ended.recv() => {}
            () = lock.lost() => return child.kill().and_then(|()| child.wait()).map(|_| None),
            () = &mut stop, if !is_stopping => {
                is_stopping = true;
                kill_process(Pid::from_child(&child), Signal::TERM)?;
            }
        }
    }
}
