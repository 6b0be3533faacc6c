//! The sending side of a stream that can move. It alternates between QUIC and detours.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::control::{BulkPort, ControlMessage, unexpected};
use super::detour::{BulkConnection, DetourOutcome, DetourSender, IDLE};
use super::gauge::{FAST_LINK, MUCH_LEFT, QuicSample, SAMPLE};
use super::handshake::BulkHandshake;
use super::link::BulkWriter;
use super::meeting::{BulkRole, Rendezvous};
use super::{BulkPermit, BulkRoute, BulkSecret, BulkShared, FIRST_BYTE, MAX_CONNECTIONS, plain_id};
use crate::connection::BulkDiverterFactory;
use crate::connection::slots::StreamClass;
use crate::connection::stream::backlog::{BacklogChannels, PIECE, SendBacklog};
use crate::connection::stream::quic_send::QuicSend;
use crate::connection::stream::{BulkDiverter, lost};
use crate::internal::Backoff;
use crate::socket::pipe::plain::PlainWriter;
use crate::work_class::WorkClass;
use crate::{Connection, StreamError, StreamKind, congestion};

/// Time for which no stream of a connection dials after a failure. Running detours continue.
const PAUSE: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// A stream of a local copy moves when it exceeds this length.
const IN_MEMORY_FROM: u64 = 64 << 10;

/// A dial beside the stream.
type BulkDial = AbortOnDropHandle<io::Result<BulkConnection>>;

#[derive(Debug)]
struct BulkSender {
    bulk: Arc<BulkShared>,
    connection: Connection,
    /// Whether the stream moves on any path, and waits for its dial.
    is_forced: bool,
    /// The stream stays on QUIC up to this offset.
    next_check: u64,
    expected_end: u64,
    sample_start: Option<ConnectionCounters>,
    first_sample_start: Option<ConnectionCounters>,
    /// A lane of calls lasts, and tries again and again. So it must not take one lucky sample for
    /// a clean path, nor the bulk connections that transfers need.
    is_for_calls: bool,
    rate_to_beat: f64,
    /// Whether the stream has taken a detour, and the latest one has not failed.
    has_gained: bool,
}

/// Counters of the connection at one time.
#[derive(Debug, Clone, Copy)]
struct ConnectionCounters {
    at: Instant,
    bytes: u64,
    packets: u64,
    lost: u64,
}

impl BulkDiverterFactory for BulkShared {
    fn for_stream(
        self: Arc<Self>,
        connection: &Connection,
        kind: StreamKind,
    ) -> Option<Box<dyn BulkDiverter>> {
        let by_test = *self.forced_from.lock();
        let forced_from = match self.route(connection) {
            BulkRoute::Off => return None,
            BulkRoute::Dial | BulkRoute::Listen | BulkRoute::Pipe(_) => by_test,
            BulkRoute::Memory(_) => by_test.or(Some(IN_MEMORY_FROM)),
        };
        Some(Box::new(BulkSender {
            bulk: self,
            connection: connection.clone(),
            is_forced: forced_from.is_some(),
            next_check: forced_from.unwrap_or(SAMPLE),
            expected_end: u64::MAX,
            sample_start: None,
            first_sample_start: None,
            is_for_calls: kind == StreamKind::Rpc,
            rate_to_beat: 0.0,
            has_gained: false,
        }))
    }
}

impl BulkDiverter for BulkSender {
    fn expect_end(&mut self, end: u64) {
        self.expected_end = end;
    }

    fn pays_at(&self, rate: u64) -> bool {
        self.is_forced || rate as f64 > FAST_LINK
    }

    fn check_path(&mut self, offset: u64) -> bool {
        if offset <= self.next_check {
            return false;
        }
        self.next_check = offset + PIECE as u64;
        let now = self.bulk.executor.now();
        if self.connection.state().bulk.is_paused(now) {
            return false;
        }
        if self.is_forced {
            return true;
        }
        let is_in_pipe = matches!(self.bulk.route(&self.connection), BulkRoute::Pipe(_));
        if !is_in_pipe && !self.bulk.path(&self.connection).is_udp() {
            return false;
        }
        if self.is_for_calls && self.bulk.places.available_permits() <= MAX_CONNECTIONS / 2 {
            return false;
        }
        if self.expected_end.saturating_sub(offset) < MUCH_LEFT {
            return false;
        }
        let Some(sample) = self.take_sample(now) else { return false };
        let verdict =
            if is_in_pipe { sample.rate_to_keep_in_pipe() } else { sample.rate_to_beat() };
        tracing::trace!(peer = %self.connection.remote_addr(), ?sample, "{}", verdict.err().unwrap_or("trying a bulk connection"));
        let Ok(rate) = verdict else { return false };
        // Beside another bulk connection, the sample has the rate of TCP, which TCP cannot beat.
        let is_alone = self.connection.state().bulk.load().is_none();
        self.rate_to_beat = if is_alone { rate } else { rate.min(FAST_LINK) };
        true
    }

    fn take_over(self: Box<Self>, quic: QuicSend, backlog: SendBacklog, owner: BacklogChannels) {
        let executor = self.bulk.executor.clone();
        executor.spawn(self.run(quic, backlog, owner));
    }
}

impl BulkSender {
    /// Returns a sample whenever the connection has sent enough for one.
    fn take_sample(&mut self, at: Instant) -> Option<QuicSample> {
        let quinn::ConnectionStats { udp_tx, path, .. } = self.connection.all_stats();
        let end = ConnectionCounters {
            at,
            bytes: udp_tx.bytes,
            packets: path.sent_packets,
            lost: path.lost_packets,
        };
        let start = *self.sample_start.get_or_insert(end);
        if end.bytes - start.bytes < SAMPLE {
            return None;
        }
        self.sample_start = None;
        let first = *self.first_sample_start.get_or_insert(start);
        let loss_since = |start: ConnectionCounters| {
            (end.lost - start.lost) as f64 / (end.packets - start.packets).max(1) as f64
        };
        let earlier_loss = if self.is_for_calls { loss_since(first) } else { 0.0 };
        Some(QuicSample {
            rate: (end.bytes - start.bytes) as f64 / (end.at - start.at).as_secs_f64(),
            loss: loss_since(start).max(earlier_loss),
            min_rtt: path.min_rtt,
            load: self.connection.link_load(),
            proven_rate: congestion::proven_rate(self.connection.quic()),
        })
    }

    /// Sends the stream, until the peer has received or stopped it, or its owner resets it.
    async fn run(mut self, mut quic: QuicSend, mut backlog: SendBacklog, owner: BacklogChannels) {
        let outcome = tokio::select! {
            biased;
            Ok(code) = owner.reset => {
                quic.reset(code);
                Ok(None)
            }
            () = quic.ended() => quic.stopped().await,
            Err(error) = self.send_all(&mut quic, &mut backlog) => match error {
                StreamError::Stopped(code) => Ok(Some(code)),
                error => Err(error),
            },
        };
        if self.has_gained {
            self.connection.state().bulk.succeeded();
        }
        owner.outcome.send_replace(Some(outcome));
    }

    async fn send_all(
        &mut self,
        quic: &mut QuicSend,
        backlog: &mut SendBacklog,
    ) -> Result<(), StreamError> {
        let mut dial = self.dial(quic.id());
        while let Some(link) = self.send_on_quic(quic, backlog, dial.take()).await? {
            self.has_gained = true;
            let detour = DetourSender::new(link, &self.connection, &self.bulk.monitor, backlog);
            match detour.run(quic.written(), self.rate_to_beat).await {
                Ok(DetourOutcome::Complete) => break,
                Ok(DetourOutcome::Retired) => self.connection.state().bulk.succeeded(),
                Ok(DetourOutcome::Failed) if self.is_forced => {}
                Ok(DetourOutcome::Failed) => self.pause(),
                Err(error) => return Err(self.explain(&error)),
            }
        }
        quic.finish()
    }

    /// Sends on QUIC until a bulk connection is ready. Returns `None` at the end of the stream.
    async fn send_on_quic(
        &mut self,
        quic: &mut QuicSend,
        backlog: &mut SendBacklog,
        mut dial: Option<BulkDial>,
    ) -> Result<Option<BulkConnection>, StreamError> {
        loop {
            let may_send = !self.is_forced || dial.is_none();
            tokio::select! {
                biased;
                Some(dialled) = OptionFuture::from(dial.as_mut()) => {
                    match dialled.map_err(io::Error::other).flatten() {
                        Ok(link) => return Ok(Some(link)),
                        Err(error) => tracing::debug!("a stream stays on QUIC: {error}"),
                    }
                    dial = None;
                    self.pause();
                }
                piece = backlog.next(), if may_send => {
                    let Some(piece) = piece else { return Ok(None) };
                    if let Some(priority) = backlog.take_priority() {
                        quic.set_priority(priority);
                    }
                    write_beside(&mut dial, quic, piece).await?;
                    if dial.is_none() && self.check_path(backlog.offset()) {
                        dial = self.dial(quic.id());
                    }
                }
            }
        }
    }

    /// Returns `None` if there are too many bulk connections now.
    fn dial(&self, stream: u64) -> Option<BulkDial> {
        let permit = self.bulk.take_permit(&self.connection)?;
        let establishing =
            establish(Arc::clone(&self.bulk), self.connection.clone(), stream, permit);
        let limit = self.bulk.setup_limit();
        let task = self.bulk.executor.spawn(async move { timeout(limit, establishing).await? });
        Some(AbortOnDropHandle::new(task))
    }

    fn pause(&mut self) {
        self.has_gained = false;
        self.connection.state().bulk.failed(PAUSE, Instant::now());
    }

    /// Returns the error of a stream whose control stream has failed.
    fn explain(&self, error: &io::Error) -> StreamError {
        match self.connection.quic().close_reason() {
            Some(reason) => lost(&reason),
            None => StreamError::ConnectionLost(error.to_string()),
        }
    }
}

/// Writes a piece to QUIC. If the reader pauses for long, the dial gives its connection up.
async fn write_beside(
    dial: &mut Option<BulkDial>,
    quic: &mut QuicSend,
    piece: Bytes,
) -> Result<(), StreamError> {
    let mut pieces = [piece];
    let mut writing = pin!(quic.write_chunks(&mut pieces));
    if let Ok(written) = timeout(IDLE, &mut writing).await {
        return written;
    }
    *dial = None;
    writing.await
}

/// Asks the peer for a bulk connection for `stream`, and waits until both sides have verified one.
async fn establish(
    bulk: Arc<BulkShared>,
    connection: Connection,
    stream: u64,
    permit: BulkPermit,
) -> io::Result<BulkConnection> {
    let (mut control, mut reports) = connection
        .open_untyped(Some(StreamClass::Transfer), WorkClass::Application)
        .await
        .map_err(io::Error::other)?;
    control.set_reporting();
    control.write_all(&[FIRST_BYTE]).await.map_err(io::Error::other)?;
    let secret: BulkSecret = rand::random();
    let writer = match bulk.route(&connection) {
        BulkRoute::Off => {
            return Err(io::Error::other("the peer is no longer reached directly over UDP"));
        }
        BulkRoute::Memory(link) => {
            let queue = link.offer(secret);
            ControlMessage::Request { stream, secret, port: BulkPort::None }
                .write(&mut control)
                .await?;
            BulkWriter::Memory(Some(queue))
        }
        BulkRoute::Pipe(pipe) => {
            ControlMessage::Request { stream, secret, port: BulkPort::None }
                .write(&mut control)
                .await?;
            BulkWriter::Pipe(PlainWriter::new(pipe, plain_id(&secret)))
        }
        BulkRoute::Dial | BulkRoute::Listen => {
            let mut rendezvous = Rendezvous::open(&bulk, &connection, &secret, BulkRole::Sender)?;
            ControlMessage::Request { stream, secret, port: rendezvous.port() }
                .write(&mut control)
                .await?;
            let ControlMessage::Answer { port } = ControlMessage::read(&mut reports).await? else {
                return Err(unexpected());
            };
            rendezvous.dial(port)?;
            let handshake = BulkHandshake::beside(&connection);
            let mut writer = rendezvous.first(|socket| handshake.as_sender(socket)).await;
            writer.push(&Bytes::copy_from_slice(&secret))?;
            writer.flush().await?;
            writer
        }
    };
    let ControlMessage::Connected = ControlMessage::read(&mut reports).await? else {
        return Err(unexpected());
    };
    Ok(BulkConnection { writer, control, reports, _permit: permit })
}
