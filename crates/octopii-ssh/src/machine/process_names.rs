//! Names that only one process of a machine can have, as abstract Unix sockets. They need no file,
//! and the kernel frees them when the last thread of their process has exited.

use std::io;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::Superseded;

/// An exiting process closes its sockets one after the other.
const EXIT_PAUSE: Duration = Duration::from_millis(5);

/// Number of times that a process can find the name taken. Each lost login can have a process that
/// asks for it.
const MAX_ATTEMPTS: usize = 20;

/// Time for a process to tell its rank, after it has connected.
const RANK_TIMEOUT: Duration = Duration::from_secs(5);

/// The only answer of a holder: it has a higher rank, and stays.
const STAYS: u8 = 0;

/// See [`Machine::take_name`](super::Machine::take_name).
pub(super) async fn take(name: String, rank: u64) -> io::Result<Option<Superseded>> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let path = format!("\0{name}");
    for _ in 0..MAX_ATTEMPTS {
        match UnixListener::bind(&path) {
            Ok(listener) => return Ok(Some(hold(listener, rank))),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => {}
            Err(e) => return Err(e),
        }
        if !end_holder(&path, rank).await? {
            return Ok(None);
        }
        sleep(EXIT_PAUSE).await;
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Keeps the name until the process exits. Threads can write until then, so neither the listener
/// nor the connection of a successor is closed before.
fn hold(listener: UnixListener, rank: u64) -> Superseded {
    let listener = &*Box::leak(Box::new(listener));
    Box::pin(async move {
        loop {
            match accept_successor(listener, rank).await {
                Ok(Some(successor)) => return std::mem::forget(successor),
                Ok(None) => {}
                Err(e) => {
                    tracing::debug!(target: "octopii::ssh::remote", "cannot accept: {e}");
                    // For example, the process has too many open files.
                    sleep(Duration::from_secs(1)).await;
                }
            }
        }
    })
}

/// Returns the connection of the next process that asks for the name, if that may have it.
async fn accept_successor(listener: &UnixListener, rank: u64) -> io::Result<Option<UnixStream>> {
    let (mut asker, _) = listener.accept().await?;
    if !is_own_user(&asker)? {
        return Ok(None);
    }
    if timeout(RANK_TIMEOUT, asker.read_u64_le()).await?? >= rank {
        return Ok(Some(asker));
    }
    asker.write_u8(STAYS).await?;
    Ok(None)
}

/// Asks the process with the name to end, and waits until it has. Returns false if it stays.
async fn end_holder(path: &str, rank: u64) -> io::Result<bool> {
    let mut holder = match UnixStream::connect(path).await {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => return Ok(true),
        holder => holder?,
    };
    // Every user can see the names, and take a free one.
    if !is_own_user(&holder)? {
        return Err(io::Error::other("another user has taken the name"));
    }

    // A suspended process would never see the request.
    if let Some(pid) = holder.peer_cred()?.pid().and_then(Pid::from_raw)
        && let Err(e) = kill_process(pid, Signal::CONT)
    {
        tracing::debug!(target: "octopii::ssh::remote", "cannot wake the earlier process: {e}");
    }
    // Both steps fail when the holder exits.
    let stays = holder.write_u64_le(rank).await.is_ok() && holder.read_u8().await.is_ok();
    Ok(!stays)
}

fn is_own_user(peer: &UnixStream) -> io::Result<bool> {
    // Under fakeroot, `geteuid` has another answer than the kernel.
    let (own, _) = UnixStream::pair()?;
    Ok(peer.peer_cred()?.uid() == own.peer_cred()?.uid())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_later_login_supersedes_the_holder() {
        let name = format!("octopii-test-{}", rand::random::<u64>());
        let mut superseded = take(name.clone(), 2).await.unwrap().unwrap();
        tokio::select! {
            () = &mut superseded => panic!("an earlier login has ended a later one"),
            earlier = take(name.clone(), 1) => assert!(earlier.unwrap().is_none()),
        }
        tokio::select! {
            () = superseded => {}
            _ = take(name, 3) => panic!("the holder has not exited"),
        }
    }
}
