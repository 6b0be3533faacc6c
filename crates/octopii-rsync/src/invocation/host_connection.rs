//! Follows the events of a host. Each login has one stream of them, so a broken stream means a new
//! login, whose remote side repeats the job.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt, TryFutureExt};
use octopii_files::internal::FileNode;
use octopii_rpc::{Code, Status};
use octopii_ssh::internal::RemoteHost;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::host_report::{HostReport, lost};
use crate::error::{Error, ExitCode};
use crate::roles::host::{END, EVENTS, HEARTBEAT};
use crate::roles::{Event, EventCallback, LONGEST_WAIT, ReceivingEnd, SendingEnd};

/// Deadline of the stream. The heartbeats show whether the host is alive.
const LONGEST_RUN: Duration = Duration::from_secs(365 * 24 * 3600);

/// Time for which a stream must work, so that earlier losses no longer count.
const STABLE_TIME: Duration = Duration::from_secs(10);

/// Time for ssh to end by itself after a stream has broken. It knows the cause best.
const PAUSE: Duration = Duration::from_millis(300);

/// Interval at which a push asks for the last event of its host.
const END_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct HostConnection<'a> {
    pub(super) node: &'a FileNode,
    pub(super) remote: &'a RemoteHost,
    pub(super) addr: SocketAddr,
    pub(super) retries: u32,
    /// The user's `--timeout`.
    pub(super) limit: Option<Duration>,
    pub(super) events: &'a EventCallback,
}

impl HostConnection<'_> {
    /// Lets the host send. Returns the number of bytes that it has sent.
    pub(super) async fn pull(&self, receiver: &ReceivingEnd) -> Result<u64, Error> {
        let (ends, mut new_end) = watch::channel(0);
        let report = HostReport::Pull { defect: &receiver.defect, has_failed: false };
        tokio::select! {
            biased;
            _ = new_end.changed() => Ok(*ends.borrow()),
            error = self.follow(report, &ends) => Err(error),
        }
    }

    /// Sends to the host. Returns the number of bytes that were sent.
    pub(super) async fn push(&self, sender: SendingEnd) -> Result<u64, Error> {
        let (ends, mut new_end) = watch::channel(0);
        let pushing = async {
            let sent = sender.run(self.node, self.addr).await;
            // A sender that has missed its result repeats the transfer, which has events again.
            if !sent.is_first_attempt {
                new_end.mark_unchanged();
            }
            // After a copy without failures, the host adds its last event without being asked.
            tokio::select! {
                biased;
                _ = new_end.changed() => sent.bytes,
                never = self.ask_for_end() => match never {},
            }
        };
        tokio::select! {
            biased;
            bytes = pushing => Ok(bytes),
            error = self.follow(HostReport::Push, &ends) => Err(error),
        }
    }

    /// Repeats the call, because the login can be lost before the last event arrives.
    async fn ask_for_end(&self) -> Infallible {
        loop {
            if let Err(status) =
                self.node.rpc().call::<_, ()>(self.addr, END, &(), LONGEST_WAIT).await
            {
                // The stream of events notices a loss too, and handles it.
                tracing::debug!(target: "octopii::rsync::host", "cannot end the job: {status}");
            }
            sleep(END_INTERVAL).await;
        }
    }

    /// Passes the events of each login on, except [`Event::End`], whose number goes to `ends`.
    async fn follow(&self, mut report: HostReport<'_>, ends: &watch::Sender<u64>) -> Error {
        let mut failures = 0;
        let error = loop {
            let login = self.remote.logins();
            let loss = match self.read_stream(&mut report, ends, &mut failures).await {
                Ok(loss) => loss,
                Err(error) => break error,
            };
            report.note_loss();
            if !self.replace_login(login, &mut failures).await {
                break lost(&loss.message);
            }
        };
        // Dropping a transfer first would cancel it, and the receiver would remove its partial file.
        self.node.abort_transfers();
        error
    }

    /// Returns why the stream has broken. Resets the number of recent `failures` if it lasts.
    async fn read_stream(
        &self,
        report: &mut HostReport<'_>,
        ends: &watch::Sender<u64>,
        failures: &mut u32,
    ) -> Result<Status, Error> {
        let pass = |event| match event {
            Event::End(sent) => drop(ends.send_replace(sent)),
            event => (self.events)(event),
        };
        let opened = Instant::now();
        let opening = self.node.rpc().server_stream(self.addr, EVENTS, &(), LONGEST_RUN);
        let mut stream = pin!(opening.try_flatten_stream());
        while let Some(item) = self.within_limit(stream.next()).await? {
            match item {
                Ok(Some(event)) => report.check(event, &pass)?,
                Ok(None) => {}
                Err(loss) => return Ok(loss),
            }
            if opened.elapsed() >= STABLE_TIME {
                *failures = 0;
            }
        }
        Ok(Status::new(Code::Unavailable, "its messages have ended"))
    }

    /// Returns whether a new remote side runs, before the retries are used up.
    async fn replace_login(&self, login: u64, failures: &mut u32) -> bool {
        sleep(PAUSE).await;
        while *failures < self.retries {
            *failures += 1;
            self.remote.abandon(login).await;
            if self.remote.restore().await {
                return true;
            }
        }
        false
    }

    async fn within_limit<T>(&self, waiting: impl Future<Output = T>) -> Result<T, Error> {
        let Some(limit) = self.limit else { return Ok(waiting.await) };
        let late =
            |_| Error::new(ExitCode::TIMEOUT, "the host did not answer within the --timeout");
        timeout(limit + HEARTBEAT, waiting).await.map_err(late)
    }
}
