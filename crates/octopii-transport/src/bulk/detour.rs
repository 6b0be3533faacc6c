//! Sends a stream over a bulk connection, and keeps each byte until the receiver has confirmed it.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::time::{Instant, sleep};

use super::BulkPermit;
use super::control::{ControlMessage, unexpected};
use super::gauge::{PERIOD, TcpSample};
use super::link::BulkWriter;
use crate::connection::stream::backlog::{PIECE, SendBacklog};
use crate::{Connection, Monitor, RecvStream, SendStream, congestion};

/// Unconfirmed bytes at which the sender waits. They last for 2 ms at 12 Gbit/s, the rate of
/// SHA-256, and for one report.
const WINDOW: u64 = 4 << 20;

/// A connection that has carried this number of bytes was worth its dial, however it ends.
const WORTHWHILE: u64 = 1 << 30;

/// After this time without a confirmed byte, a stream with a silent source or a paused reader frees
/// its connection.
pub(super) const IDLE: Duration = Duration::from_secs(10);

/// A verified bulk connection, with its control stream.
#[derive(Debug)]
pub(super) struct BulkConnection {
    pub(super) writer: BulkWriter,
    pub(super) control: SendStream,
    pub(super) reports: RecvStream,
    pub(super) _permit: BulkPermit,
}

/// How a detour has ended. The backlog then begins with the first byte that the receiver lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DetourOutcome {
    /// The stream is finished, and the receiver has all of it.
    Complete,
    /// The connection was idle, or has served for long. The stream can dial another one at once.
    Retired,
    /// The connection broke, or was no faster than QUIC.
    Failed,
}

/// The sending side of a detour.
pub(super) struct DetourSender<'a> {
    link: BulkConnection,
    connection: &'a Connection,
    peer: SocketAddr,
    /// `None` unless the connection is one of TCP.
    monitor: Option<&'a Monitor>,
    backlog: &'a mut SendBacklog,
    unconfirmed: VecDeque<Bytes>,
    sent: u64,
    confirmed: u64,
    confirmed_at: Instant,
    has_sent_all: bool,
    has_ended: bool,
    /// Whether the receiver waits for its reader, by its latest report.
    is_behind: bool,
    waited_since_report: Duration,
    period: SamplePeriod,
}

/// The start of the current [`PERIOD`], and what has happened since.
struct SamplePeriod {
    begun: Instant,
    sent: u64,
    sent_to_peer: u64,
    waited: Duration,
    was_behind: bool,
}

enum DetourEvent {
    Message(ControlMessage),
    PeriodEnded,
    Flushed(io::Result<()>),
    Piece(Bytes),
    Finished,
}

impl SamplePeriod {
    fn begin(connection: &Connection, sent: u64, was_behind: bool) -> Self {
        let sent_to_peer = connection.stats().bytes_sent;
        Self { begun: Instant::now(), sent, sent_to_peer, waited: Duration::ZERO, was_behind }
    }
}

impl<'a> DetourSender<'a> {
    pub(super) fn new(
        link: BulkConnection,
        connection: &'a Connection,
        monitor: &'a Monitor,
        backlog: &'a mut SendBacklog,
    ) -> Self {
        Self {
            monitor: matches!(link.writer, BulkWriter::Tcp(_)).then_some(monitor),
            link,
            connection,
            peer: connection.remote_addr(),
            backlog,
            unconfirmed: VecDeque::new(),
            sent: 0,
            confirmed: 0,
            confirmed_at: Instant::now(),
            has_sent_all: false,
            has_ended: false,
            is_behind: false,
            waited_since_report: Duration::ZERO,
            period: SamplePeriod::begin(connection, 0, false),
        }
    }

    /// Leaves QUIC after `at` bytes, and sends until the stream or the bulk connection ends.
    ///
    /// Fails only with the control stream. Nobody then knows what the receiver has, so the stream
    /// must be reset.
    pub(super) async fn run(mut self, at: u64, rate_to_beat: f64) -> io::Result<DetourOutcome> {
        ControlMessage::Switch { at }.write(&mut self.link.control).await?;
        tracing::debug!(peer = %self.peer, at, "a stream continues on a bulk connection");
        self.backlog.set_on_detour(true);
        let sent = self.send(rate_to_beat).await;
        self.backlog.set_on_detour(false);
        sent?;
        let was_idle = self.confirmed_at.elapsed() >= IDLE;
        self.link.control.finish().map_err(io::Error::other)?;
        while !self.has_ended {
            let message = ControlMessage::read(&mut self.link.reports).await?;
            self.handle(message)?;
        }
        if self.has_sent_all && self.unconfirmed.is_empty() {
            return Ok(DetourOutcome::Complete);
        }
        if let Some(monitor) = self.monitor {
            monitor.bulk.take_back(self.peer, self.sent - self.confirmed);
            if !was_idle {
                monitor.bulk.count_fallback();
            }
        }
        self.backlog.put_back(self.unconfirmed);
        Ok(if was_idle || self.confirmed >= WORTHWHILE {
            DetourOutcome::Retired
        } else {
            DetourOutcome::Failed
        })
    }

    /// Sends until the receiver ends the detour, or this side gives the connection up.
    async fn send(&mut self, rate_to_beat: f64) -> io::Result<()> {
        let mut period_end = pin!(sleep(PERIOD));
        while !self.has_ended {
            let outcome = match self.next_event(period_end.as_mut()).await? {
                DetourEvent::Message(message) => {
                    self.handle(message)?;
                    self.make_way_for_calls()
                }
                DetourEvent::PeriodEnded => {
                    period_end.set(sleep(PERIOD));
                    self.judge_period(rate_to_beat)
                }
                DetourEvent::Flushed(flushed) => {
                    // Calls and heartbeats share this thread.
                    tokio::task::yield_now().await;
                    flushed
                }
                DetourEvent::Piece(first) => self.push_batch(first),
                DetourEvent::Finished => {
                    self.has_sent_all = true;
                    self.link.writer.push_end()
                }
            };
            if let Err(reason) = outcome {
                tracing::debug!(peer = %self.peer, "a stream returns to QUIC: {reason}");
                break;
            }
        }
        Ok(())
    }

    /// Waits for the next event, and measures the time for which the connection holds the stream
    /// up.
    async fn next_event(
        &mut self,
        period_end: impl Future<Output = ()>,
    ) -> io::Result<DetourEvent> {
        let needs_flush = self.link.writer.needs_flush();
        let is_held_up = needs_flush || self.sent - self.confirmed >= WINDOW;
        let begun = Instant::now();
        let event = tokio::select! {
            biased;
            message = ControlMessage::read(&mut self.link.reports) => DetourEvent::Message(message?),
            () = period_end => DetourEvent::PeriodEnded,
            flushed = self.link.writer.flush(), if needs_flush => DetourEvent::Flushed(flushed),
            piece = self.backlog.next(), if !is_held_up && !self.has_sent_all => {
                piece.map_or(DetourEvent::Finished, DetourEvent::Piece)
            }
        };
        if is_held_up {
            self.waited_since_report += begun.elapsed();
        }
        Ok(event)
    }

    /// Encrypts `first` and the pieces that wait behind it, for one write.
    fn push_batch(&mut self, first: Bytes) -> io::Result<()> {
        let enough = self.sent + PIECE as u64;
        self.push(first)?;
        while self.sent < enough
            && let Some(piece) = self.backlog.try_next()
        {
            self.push(piece)?;
        }
        Ok(())
    }

    fn push(&mut self, piece: Bytes) -> io::Result<()> {
        let len = piece.len() as u64;
        self.sent += len;
        self.connection.state().bulk.sent.fetch_add(len, Relaxed);
        if let Some(monitor) = self.monitor {
            monitor.count_bulk_sent(self.peer, len);
        }
        self.unconfirmed.push_back(piece.clone());
        self.link.writer.push(&piece)
    }

    fn handle(&mut self, message: ControlMessage) -> io::Result<()> {
        match message {
            ControlMessage::Report { received, is_behind } => {
                let delivered = self.confirm(received)?;
                let waited = std::mem::take(&mut self.waited_since_report);
                // A slow disk or a full pipe says nothing about the link.
                let for_link = if is_behind { Duration::ZERO } else { waited };
                self.period.waited += for_link;
                self.connection.state().bulk.add_load(
                    self.connection.link_load(),
                    delivered,
                    for_link,
                );
                self.is_behind = is_behind;
                self.period.was_behind |= is_behind;
            }
            ControlMessage::Ended { received } => {
                self.confirm(received)?;
                self.has_ended = true;
            }
            _ => return Err(unexpected()),
        }
        Ok(())
    }

    /// Drops the bytes that the receiver has taken since its previous message. Returns their
    /// number.
    fn confirm(&mut self, received: u64) -> io::Result<u64> {
        if !(self.confirmed..=self.sent).contains(&received) {
            return Err(unexpected());
        }
        let delivered = received - self.confirmed;
        self.confirmed = received;
        if delivered > 0 {
            self.confirmed_at = Instant::now();
        }
        let mut left = delivered as usize;
        while let Some(piece) = self.unconfirmed.pop_front_if(|piece| piece.len() <= left) {
            left -= piece.len();
        }
        if let Some(piece) = self.unconfirmed.front_mut() {
            piece.advance(left);
        }
        Ok(delivered)
    }

    fn make_way_for_calls(&self) -> io::Result<()> {
        if congestion::is_busy(self.connection.quic()) {
            self.link.writer.keep_queue_short()?;
        }
        Ok(())
    }

    /// Begins a new period. Fails if the past one shows that QUIC would do as well.
    fn judge_period(&mut self, rate_to_beat: f64) -> io::Result<()> {
        if self.has_sent_all && self.unconfirmed.is_empty() {
            return Err(io::Error::other(
                "all data is confirmed, but the bulk connection has not closed yet",
            ));
        }
        if self.confirmed_at.elapsed() >= IDLE {
            return Err(io::Error::other("the stream is idle"));
        }
        let next = SamplePeriod::begin(self.connection, self.sent, self.is_behind);
        let past = std::mem::replace(&mut self.period, next);
        let seconds = past.begun.elapsed().as_secs_f64();
        let sample = TcpSample {
            rate: (self.period.sent_to_peer - past.sent_to_peer) as f64 / seconds,
            waiting: past.waited.as_secs_f64() / seconds,
            has_overdue_bytes: self.confirmed < past.sent,
            was_behind: past.was_behind,
        };
        tracing::trace!(?sample, rate_to_beat, "measured the throughput of a bulk connection");
        sample.reason_to_return(rate_to_beat).map_or(Ok(()), |reason| Err(io::Error::other(reason)))
    }
}
