//! The receiving side of a detour. It passes the bytes to the reader of the stream, and confirms
//! them over QUIC.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::control::{BulkPort, ControlMessage, unexpected};
use super::handshake::BulkHandshake;
use super::link::BulkReader;
use super::meeting::{BulkRole, Rendezvous};
use super::{BulkRoute, BulkSecret, BulkShared, plain_id};
use crate::connection::stream::detours::DetourAnnouncer;
use crate::{Connection, RecvStream, SendStream};

/// A report leaves after this number of new bytes, or this time after any change.
const REPORT_STEP: u64 = 1 << 20;
const REPORT_DELAY: Duration = Duration::from_millis(20);

struct BulkReceiver<'a> {
    bulk: &'a Arc<BulkShared>,
    connection: &'a Connection,
}

#[derive(Debug, Clone, Copy, Default)]
struct DetourProgress {
    /// Bytes that the reader has, or that wait in its queue.
    received: u64,
    /// Whether the receiver waits for the reader now, and how many such waits have ended.
    is_waiting: bool,
    waits: u64,
}

/// Serves a control stream that the peer has opened.
pub(crate) async fn receive(
    bulk: &Arc<BulkShared>,
    connection: &Connection,
    mut reports: SendStream,
    control: RecvStream,
) {
    reports.set_reporting();
    let receiver = BulkReceiver { bulk, connection };
    if let Err(error) = receiver.run(reports, control).await {
        tracing::debug!(peer = %connection.remote_addr(), "no bulk connection: {error}");
    }
}

impl BulkReceiver<'_> {
    async fn run(&self, mut reports: SendStream, mut control: RecvStream) -> io::Result<()> {
        let limit = self.bulk.setup_limit();
        let request = timeout(limit, ControlMessage::read(&mut control)).await??;
        let ControlMessage::Request { stream, secret, port } = request else {
            return Err(unexpected());
        };
        let announcer = self.connection.state().bulk.detours.announcer(stream);
        let announcer = announcer.ok_or_else(|| {
            io::Error::other("this stream cannot switch to the TCP connection for large transfers")
        })?;
        let _permit = self
            .bulk
            .take_permit(self.connection)
            .ok_or_else(|| io::Error::other("too many bulk connections"))?;
        let reader = tokio::select! {
            biased;
            // The sender has given up, or the connection has ended.
            early = ControlMessage::read(&mut control) => return Err(early.err().unwrap_or_else(unexpected)),
            reader = timeout(limit, self.connect(&secret, port, &mut reports)) => reader??,
        };
        ControlMessage::Connected.write(&mut reports).await?;
        let ControlMessage::Switch { at } = ControlMessage::read(&mut control).await? else {
            return Err(unexpected());
        };

        let (progress, changes) = watch::channel(DetourProgress::default());
        let passing = async {
            let ended = tokio::select! {
                biased;
                // The sender finishes or resets the control stream to end the detour.
                _ = ControlMessage::read(&mut control) => Ok(()),
                ended = self.pass_on(reader, &announcer, at, progress) => ended,
            };
            tracing::debug!(?ended, "a bulk connection has ended");
            Ok(())
        };
        tokio::try_join!(passing, report(changes, &mut reports))?;
        reports.finish().map_err(io::Error::other)
    }

    async fn connect(
        &self,
        secret: &BulkSecret,
        port: BulkPort,
        reports: &mut SendStream,
    ) -> io::Result<BulkReader> {
        match self.bulk.route(self.connection) {
            BulkRoute::Off => {
                Err(io::Error::other("the peer is no longer reached directly over UDP"))
            }
            BulkRoute::Memory(link) => {
                link.claim(secret).map(BulkReader::Memory).ok_or_else(unexpected)
            }
            BulkRoute::Pipe(pipe) => Ok(BulkReader::Pipe(pipe.read_plain(plain_id(secret)))),
            BulkRoute::Dial | BulkRoute::Listen => {
                let mut rendezvous =
                    Rendezvous::open(self.bulk, self.connection, secret, BulkRole::Receiver)?;
                rendezvous.dial(port)?;
                ControlMessage::Answer { port: rendezvous.port() }.write(reports).await?;
                let handshake = BulkHandshake::beside(self.connection);
                Ok(rendezvous.first(|socket| handshake.as_receiver(socket, secret)).await)
            }
        }
    }

    /// Passes bytes to the reader until the bulk connection ends. Whenever the future is dropped,
    /// `progress` has their number.
    ///
    /// A reader that is gone has stopped its stream, and the sender then resets the control stream.
    /// An end from this side could overtake that stop, and would look like a broken connection.
    async fn pass_on(
        &self,
        mut reader: BulkReader,
        announcer: &DetourAnnouncer,
        at: u64,
        progress: watch::Sender<DetourProgress>,
    ) -> io::Result<()> {
        let peer = self.connection.remote_addr();
        let Some(queue) = wait_for_reader(&progress, announcer.begin(at)).await else {
            return pending().await;
        };
        while let Some(chunk) = reader.read().await? {
            let place = match queue.try_reserve() {
                Ok(place) => Ok(place),
                Err(_) => wait_for_reader(&progress, queue.reserve()).await,
            };
            let Ok(place) = place else { return pending().await };
            let len = chunk.len() as u64;
            self.connection.state().bulk.received.fetch_add(len, Relaxed);
            if matches!(reader, BulkReader::Tcp(_)) {
                self.bulk.monitor.count_bulk_received(peer, len);
            }
            place.send(chunk);
            progress.send_modify(|progress| progress.received += len);
            // The reader copies the chunk while it is in the processor's cache, and calls get their
            // turn.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Tells the sender about a wait, so that it does not take a slow reader for a stalled connection.
async fn wait_for_reader<T>(
    progress: &watch::Sender<DetourProgress>,
    wait: impl Future<Output = T>,
) -> T {
    progress.send_modify(|progress| progress.is_waiting = true);
    let result = wait.await;
    progress.send_modify(|progress| {
        progress.is_waiting = false;
        progress.waits += 1;
    });
    result
}

/// Reports the progress. When it can change no more, sends the final count.
async fn report(
    mut progress: watch::Receiver<DetourProgress>,
    reports: &mut SendStream,
) -> io::Result<()> {
    let mut reported = DetourProgress::default();
    while progress.changed().await.is_ok() {
        let step = progress.wait_for(|now| now.received >= reported.received + REPORT_STEP);
        // A report is due however this wait ends.
        let _ = timeout(REPORT_DELAY, step).await;
        let now = *progress.borrow_and_update();
        let has_waited = now.waits != reported.waits;
        if has_waited {
            // A further report says that the wait is over, even if nothing else arrives.
            progress.mark_changed();
        }
        ControlMessage::Report { received: now.received, is_behind: now.is_waiting || has_waited }
            .write(reports)
            .await?;
        reported = now;
    }
    let received = progress.borrow().received;
    ControlMessage::Ended { received }.write(reports).await
}
