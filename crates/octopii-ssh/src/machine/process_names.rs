//! Names that only one process of a machine can have, as abstract Unix sockets. They need no file,
//! and the kernel frees them when the last thread of their process has exited.

use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};

use super::Superseded;

/// An exiting process closes its sockets one after the other.
const EXIT_PAUSE: Duration = Duration::from_millis(5);

/// Number of times that a process can find the name taken. Each lost login can have a process that
/// asks for it.
const MAX_ATTEMPTS: usize = 20;

/// See [`Machine::take_name`](super::Machine::take_name).
pub(super) async fn take(name: String) -> io::Result<Superseded> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let path = format!("\0{name}");
    for _ in 0..MAX_ATTEMPTS {
        match UnixListener::bind(&path) {
            Ok(listener) => return Ok(hold(listener)),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => end_holder(&path).await?,
            Err(e) => return Err(e),
        }
        tokio::time::sleep(EXIT_PAUSE).await;
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Keeps the name until the process exits. Threads can write until then, so neither the listener
/// nor the connection of a successor is closed before.
fn hold(listener: UnixListener) -> Superseded {
    let listener = &*Box::leak(Box::new(listener));
    Box::pin(async move {
        loop {
            match listener.accept().await {
                Ok((successor, _)) if is_own_user(&successor) => {
                    return std::mem::forget(successor);
                }
                Ok(_) => {}
                // For example, the process has too many open files.
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
    })
}

/// Asks the process with the name to end, and waits until it has.
async fn end_holder(path: &str) -> io::Result<()> {
    let mut holder = match UnixStream::connect(path).await {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => return Ok(()),
        holder => holder?,
    };
    // Every user can see the names, and take a free one.
    if !is_own_user(&holder) {
        return Err(io::Error::other("another user has taken the name"));
    }

    // A suspended process would never see the request.
    if let Some(pid) = holder.peer_cred()?.pid().and_then(Pid::from_raw)
        && let Err(e) = kill_process(pid, Signal::CONT)
    {
        tracing::debug!(target: "octopii::ssh::remote", "cannot wake the earlier process: {e}");
    }
    // The holder sends nothing, so the read ends with its exit.
    drop(holder.read_u8().await);
    Ok(())
}

fn is_own_user(peer: &UnixStream) -> bool {
    peer.peer_cred().is_ok_and(|peer| peer.uid() == geteuid().as_raw())
}
