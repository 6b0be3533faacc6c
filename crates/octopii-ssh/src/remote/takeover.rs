//! A new login takes over from the earlier one of the same command.
//!
//! After a reset that the host has not noticed, the earlier remote side still has its port, its
//! locks and its partial files. All remote sides for one destination of one command have the same
//! certificate, and no other process has it. So that certificate names them.

use std::io;
use std::time::Duration;

use octopii::transfer::Digest;
use octopii_sha256::internal::sha256;
use tokio::time::sleep;

use crate::error::Error;
use crate::machine::{Machine, Superseded};
use crate::protocol::channel::SshChannel;
use crate::protocol::message::LONGEST_OUTAGE;

/// Interval of the frames that tell the command to wait. It can have a short `--timeout`.
const WAIT_SIGNAL: Duration = Duration::from_secs(1);

/// Ends the earlier remote side with this `identity`, and waits until it has exited.
pub(super) async fn take_over(machine: &dyn Machine, identity: &str) -> Result<Superseded, Error> {
    let name = format!("octopii-{}", Digest(sha256(identity.as_bytes())));
    match tokio::time::timeout(LONGEST_OUTAGE, machine.take_name(&name)).await {
        Ok(Ok(superseded)) => Ok(superseded),
        Ok(Err(e)) => {
            // The earlier side then ends by itself, and the command waits for its locks.
            tracing::debug!(target: "octopii::ssh::remote", "cannot look for an earlier login: {e}");
            Ok(Box::pin(std::future::pending()))
        }
        Err(_) => Err(Error::failed(
            "the process of this command's earlier login does not end: check the disks of the host",
        )),
    }
}

/// Keeps the command from giving up. Ends when it has closed the `channel`.
pub(super) async fn keep_command_waiting(channel: &mut SshChannel) -> io::Error {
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
    Err(io::Error::other("a later login of the same command has taken over"))
}
