//! Replaces a connection over UDP when UDP stops, and one over TCP when UDP works again. A client
//! also replaces a silent connection if another node answers at its address, as behind a balancer.
//!
//! A change of the path is a new connection, because QUIC fixes the size of the datagrams, and only
//! a client can migrate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::dial::DialledConnection;
use super::shared::EndpointShared;
use crate::connection::stream::lost;
use crate::internal::Backoff;
use crate::socket::tunnels::is_carried;
use crate::{Connection, PeerRole, RecvStream, SendStream, StreamError, Transport};

/// First byte of a stream that echoes one frame of [`PROBE`].
pub(super) const PROBE_STREAM: u8 = 0xfe;

/// Some firewalls pass the first packets of a flow, and so a handshake. This takes about 55 in each
/// direction.
static PROBE: [u8; 64 << 10] = [0; _];

/// Least time without an acknowledgement after which a path can be dead.
const SILENCE: Duration = Duration::from_millis(500);

/// Pause before the next attempt with UDP.
const RETURN: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));

/// Returns a connection over the other path, if that has to replace `connection`. Ends with
/// `connection`.
pub(super) async fn find_better(
    shared: Arc<EndpointShared>,
    connection: Connection,
) -> Option<Connection> {
    let addr = connection.remote_addr();
    let is_tcp = connection.is_tcp();
    // Only the dialling side can replace it. A member dials from its listening port, so that can be
    // either side.
    let can_dial =
        connection.state().dialled || !is_tcp && connection.peer().role == PeerRole::Member;
    let is_auto = shared.transport(addr) == Transport::Auto;
    let can_leave = is_auto && !is_tcp || shared.is_client.load(Relaxed);
    if !can_dial || is_carried(addr) || !(is_auto || can_leave) {
        return None;
    }
    tokio::select! {
        () = connection.closed() => None,
        better = return_to_udp(&shared, &connection), if is_auto && is_tcp => Some(better),
        better = leave_silent(&shared, &connection), if can_leave => Some(better),
    }
}

async fn leave_silent(shared: &EndpointShared, connection: &Connection) -> Connection {
    let counts = || {
        let quinn::ConnectionStats { frame_tx: sent, frame_rx, path, .. } =
            connection.quic().stats();
        (sent.stream + sent.ping + sent.immediate_ack, frame_rx.acks, SILENCE.max(4 * path.rtt))
    };
    loop {
        let (asked, answered, period) = counts();
        let is_silent = || counts().1 == answered;
        sleep(period).await;
        if !is_silent() || counts().0 == asked {
            continue;
        }
        // The question can have left at the very end of the first period.
        sleep(period).await;
        if is_silent()
            && shared.is_in_use(connection)
            && let Some(dialled) = Box::pin(dial_replacement(shared, connection)).await
            // Otherwise the peer has only paused.
            && is_silent()
            && let Ok(better) = shared.admit(dialled)
        {
            let addr = connection.remote_addr();
            if better.is_tcp() && !connection.is_tcp() {
                tracing::info!("UDP no longer reaches {addr}: continuing over TCP");
                shared.tcp.iter().for_each(|tcp| _ = tcp.stalls.fetch_add(1, Relaxed));
            } else {
                tracing::info!(
                    "{addr} has gone silent: switching to a new connection to node {} at that \
                     address",
                    better.peer().node_id
                );
            }
            return better;
        }
    }
}

/// Dials the address of a silent connection over TCP, and from new ports.
async fn dial_replacement(
    shared: &EndpointShared,
    silent: &Connection,
) -> Option<DialledConnection> {
    let addr = silent.remote_addr();
    let can_use_tcp = !silent.is_tcp() && shared.transport(addr) == Transport::Auto;
    tokio::select! {
        biased;
        Ok(dialled) = shared.over_tcp(addr), if can_use_tcp => Some(dialled),
        Some(dialled) = shared.dial_other(silent) => Some(dialled),
        else => None,
    }
}

async fn return_to_udp(shared: &EndpointShared, connection: &Connection) -> Connection {
    // A path that has passed a probe and then failed must not interrupt the work every few seconds.
    let mut failures =
        shared.tcp.as_ref().map_or(0, |tcp| tcp.stalls.load(Relaxed).saturating_mul(2));
    loop {
        failures = failures.saturating_add(1);
        sleep(RETURN.jittered(failures)).await;
        if shared.is_in_use(connection)
            && let Some(better) = probe(shared, connection.remote_addr(), connection).await
        {
            tracing::info!("UDP reaches {} again", connection.remote_addr());
            return better;
        }
    }
}

/// Returns a connection over UDP if it carries data, and leads to the same process as `current`.
async fn probe(
    shared: &EndpointShared,
    addr: SocketAddr,
    current: &Connection,
) -> Option<Connection> {
    let dialled =
        shared.over_udp(addr).await.ok().filter(|it| Some(it.instance()) == current.instance())?;
    let echo = async {
        let (send, recv) = dialled.connection.quic().open_bi().await.map_err(|e| lost(&e))?;
        let mut send = SendStream::new(send);
        send.write_all(&[PROBE_STREAM]).await?;
        send.write_frame(&PROBE).await?;
        RecvStream::new(recv).read_frame(PROBE.len()).await
    };
    timeout(shared.options.connect_timeout, echo).await.ok()?.ok()??;
    shared.admit(dialled).ok()
}

/// Answers a probe.
pub(super) async fn echo(mut send: SendStream, mut recv: RecvStream) -> Result<(), StreamError> {
    let probe = recv.read_frame(PROBE.len()).await?;
    send.write_frame(&probe.unwrap_or_default()).await?;
    send.finish()
}
