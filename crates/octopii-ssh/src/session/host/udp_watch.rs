//! Watches the data of one host on UDP.
//!
//! When UDP falls silent or seems throttled, the data continues through ssh at once. It returns if
//! UDP answers again, or was not slower. The user hears nothing of a trial that UDP wins.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use octopii_files::internal::ECHO;
use octopii_transport::internal::{DatagramPath, SentTotals};
use tokio::time::{Instant, sleep};

use super::path::{CHECK_INTERVAL, PathSelector};
use super::pinger::SshPinger;
use super::trial::{SshTrial, ThrottleDetector, TrafficSample, TrialWinner};
use crate::event::Route;
use crate::protocol::channel::queue;
use crate::protocol::message::Message;

/// UDP is silent if nothing is acknowledged for this time, while ssh answers.
const SILENT: Duration = Duration::from_millis(500);

/// Interval at which a trial looks for its winner.
const TRIAL_STEP: Duration = Duration::from_millis(20);

impl PathSelector<'_> {
    /// Waits until ssh is the better path than UDP to `addr`, and reports why.
    pub(super) async fn until_udp_loses(
        &self,
        mut addr: SocketAddr,
        pinger: &mut SshPinger<'_>,
    ) -> io::Result<()> {
        let mut detector = ThrottleDetector::new(Instant::now());
        let mut was_silent = false;
        // The first check is the baseline.
        detector.check(self.check(pinger).await?);

        loop {
            sleep(CHECK_INTERVAL).await;
            if self.is_udp_silent(pinger).await? {
                self.report(Route::SshAfterLoss);
                // A firewall can pass the probes, and block QUIC.
                if was_silent {
                    return Ok(());
                }
                was_silent = true;
                self.set_path(DatagramPath::Trial)?;
                let Some(found) = self.find_udp(pinger).await? else { return Ok(()) };
                addr = found;
                self.report(Route::UdpAgain(addr));
            } else {
                was_silent = false;
                let check = self.check(pinger).await?;
                let Some(trial) = detector.check(check) else { continue };
                self.set_path(DatagramPath::Trial)?;
                if self.race(&trial).await == TrialWinner::Ssh {
                    break;
                }
            }
            self.set_path(DatagramPath::Udp(addr))?;
            detector.restart(Instant::now());
        }
        self.report(Route::SshAfterThrottle);
        Ok(())
    }

    async fn check(&self, pinger: &mut SshPinger<'_>) -> io::Result<TrafficSample> {
        let asked_at = Instant::now();
        let pong = pinger.ping().await?;
        let at = Instant::now();
        Ok(TrafficSample { at, ping: at - asked_at, own: self.sent(), of_host: pong.sent })
    }

    async fn is_udp_silent(&self, pinger: &mut SshPinger<'_>) -> io::Result<bool> {
        let delivered = self.sent().delivered;
        let rpc = self.host.node().rpc();
        let echo = rpc.call_raw(self.tunnel.addr, ECHO, Bytes::new(), self.request.silence);
        tokio::select! {
            biased;
            Ok(_) = echo => Ok(false),
            overdue = pinger.until_overdue(SILENT) => {
                overdue.map(|()| self.sent().delivered == delivered)
            }
        }
    }

    async fn race(&self, trial: &SshTrial) -> TrialWinner {
        let before = self.delivered_bytes();
        // With a window full of dropped packets, ssh gets no data until a timer expires.
        let latest_start = Instant::now() + CHECK_INTERVAL;
        while self.delivered_bytes() == before && Instant::now() < latest_start {
            sleep(TRIAL_STEP).await;
        }

        let begun = Instant::now();
        loop {
            sleep(TRIAL_STEP).await;
            let bytes = self.delivered_bytes().saturating_sub(before);
            if let Some(winner) = trial.winner(bytes, begun.elapsed()) {
                return winner;
            }
        }
    }

    fn sent(&self) -> SentTotals {
        self.host.tunnels().sent_totals(self.tunnel.addr)
    }

    /// Returns the bytes that have arrived, in both directions.
    fn delivered_bytes(&self) -> u64 {
        self.sent().delivered + self.host.bytes_received()
    }

    /// Begins a trial, or returns to UDP.
    fn set_path(&self, path: DatagramPath) -> io::Result<()> {
        let news = if path == DatagramPath::Trial { Message::Try } else { Message::Return };
        queue(&self.tunnel.pipe, &news)?;
        self.host.tunnels().set_path(self.tunnel.addr, path);
        Ok(())
    }
}
