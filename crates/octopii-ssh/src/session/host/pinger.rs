//! Pings on an ssh connection. They are the clock against which UDP is judged, because a busy host
//! or a long link delays both.

use std::io;
use std::time::Duration;

use octopii_transport::internal::pipe::Pipe;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::protocol::channel::queue;
use crate::protocol::message::{Message, Pong};

/// Time by which an answer over UDP can arrive later than one on the ssh connection.
pub(super) const UDP_DELAY: Duration = Duration::from_secs(3);

/// Number of pings that the host must answer before an answer over UDP is overdue.
const OVERDUE_PINGS: u32 = 6;

pub(super) struct SshPinger<'a> {
    pipe: &'a Pipe,
    latest: watch::Receiver<Pong>,
    sent: u64,
}

impl<'a> SshPinger<'a> {
    pub(super) fn new(pipe: &'a Pipe, latest: watch::Receiver<Pong>) -> Self {
        Self { pipe, latest, sent: 0 }
    }

    pub(super) fn send(&mut self) -> io::Result<()> {
        self.sent += 1;
        queue(self.pipe, &Message::Ping(self.sent))
    }

    pub(super) async fn ping(&mut self) -> io::Result<Pong> {
        self.send()?;
        self.latest
            .wait_for(|pong| pong.number >= self.sent)
            .await
            .map(|pong| *pong)
            .map_err(io::Error::other)
    }

    /// Waits until a call over UDP that has begun together with this one is `delay` late. A host
    /// that is only slow delays the pings too.
    pub(super) async fn until_overdue(&mut self, delay: Duration) -> io::Result<()> {
        for _ in 0..OVERDUE_PINGS {
            sleep(delay / OVERDUE_PINGS).await;
            self.ping().await?;
        }
        Ok(())
    }
}
