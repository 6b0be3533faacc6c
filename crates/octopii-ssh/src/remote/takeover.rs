//! A new login takes over from the earlier one of the same command.
//!
//! After a reset that the host has not noticed, the earlier remote side still has its port, its
//! locks and its partial files. All remote sides for one destination of one command have the same
//! certificate, and no other process has it. So that certificate names them.
//!
//! This needs Linux on the host. Elsewhere, a directory waits until the earlier process gives up,
//! and a single file starts again.

use std::future::pending;
use std::io;
use std::time::Duration;

use octopii_sha256::internal::sha256;
use octopii_transfer::Digest;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::machine::{Machine, Superseded};
use crate::protocol::channel::SshChannel;
use crate::protocol::message::{LONGEST_OUTAGE, Request};

const SUPERSEDED: &str = "a later login of the same command has taken over";

/// Interval of the frames that tell the command to wait. It can have a short `--timeout`.
const WAIT_SIGNAL: Duration = Duration::from_secs(1);

/// Ends the earlier remote side with this `identity`, and waits until it has exited. `login` is the
/// number of this one.
pub(super) async fn take_over(
    machine: &dyn Machine,
    identity: &str,
    login: u64,
) -> Result<Superseded, Error> {
    let name = format!("octopii-{}", Digest(sha256(identity.as_bytes())));
    match timeout(LONGEST_OUTAGE, machine.take_name(&name, login)).await {
        Ok(Ok(Some(superseded))) => Ok(superseded),
        Ok(Ok(None)) => Err(Error::failed(SUPERSEDED)),
        Ok(Err(e)) => {
            // The earlier side then ends by itself, and the command waits for its locks.
            tracing::debug!(target: "octopii::ssh::remote", "cannot find an earlier login: {e}");
            Ok(Box::pin(pending()))
        }
        Err(_) => Err(Error::failed(
            "the process of this command's earlier login still runs after 15 minutes: check the \
             disks of the host, and its --exec-after",
        )),
    }
}

/// Like [`take_over`], for the login of a `request`.
pub(super) async fn take_over_for(
    machine: &dyn Machine,
    request: &Request,
    channel: &mut SshChannel,
) -> Result<Superseded, Error> {
    tokio::select! {
        taken = take_over(machine, &request.identity, request.login) => taken,
        error = keep_command_waiting(channel) => Err(Error::failed(error)),
    }
}

/// Keeps the command from giving up. Ends when it has closed the `channel`.
async fn keep_command_waiting(channel: &mut SshChannel) -> io::Error {
    loop {
        sleep(WAIT_SIGNAL).await;
        if let Err(error) = channel.keep_alive().await {
            return error;
        }
    }
}

/// Waits for a later login, and returns why the connection of this one has ended.
pub(super) async fn until_superseded(superseded: Superseded) -> io::Result<()> {
    superseded.await;
    Err(io::Error::other(SUPERSEDED))
}
