//! Statistics of connections.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::connection::sampler::SAMPLE_EVERY;
use crate::{CertificateHash, Connection, PeerIdentity, Rights};

/// Statistics of one open connection, returned by
/// [`Endpoint::connections`](crate::Endpoint::connections).
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PeerStats {
    /// Identity of the peer.
    pub peer: PeerIdentity,
    /// Hash of the peer's certificate.
    pub certificate: CertificateHash,
    /// Permissions in the peer's certificate.
    pub rights: Rights,
    /// Address of the peer.
    pub remote: SocketAddr,
    /// Whether this node dialled the connection.
    pub dialled: bool,
    /// Whether TCP carries the connection.
    pub over_tcp: bool,
    /// Time since the connection was opened.
    pub open_for: Duration,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Shortest round-trip time on the current path. Unlike `rtt`, it does not grow under load.
    pub min_rtt: Duration,
    /// Congestion window: the maximum number of unacknowledged bytes in flight.
    pub congestion_window: u64,
    /// Largest UDP payload in use, in bytes.
    pub mtu: u16,
    /// Bytes sent, as UDP payload or on bulk connections.
    pub bytes_sent: u64,
    /// Bytes received, as UDP payload or on bulk connections.
    pub bytes_received: u64,
    /// Packets sent.
    pub packets_sent: u64,
    /// Packets declared lost.
    pub packets_lost: u64,
    /// Open streams, in both directions.
    pub streams_open: usize,
    /// Streams opened so far, in both directions.
    pub streams_total: u64,
    /// Send rate over the last second, in bytes per second.
    pub send_rate: u64,
    /// Receive rate over the last second, in bytes per second.
    pub receive_rate: u64,
    /// Share of the packets declared lost in the last second, from 0 to 1.
    pub loss: f64,
    /// Time since the last packet from the peer, with a resolution of one second.
    pub silent_for: Duration,
    /// Health of the connection, derived from `loss` and `silent_for`.
    pub health: Health,
}

/// Health of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// No problem was detected.
    Good,
    /// More than 5 % of the packets sent in the last second were lost.
    Lossy,
    /// No packet has arrived for more than two keep-alive intervals. The peer or the path may have
    /// failed.
    Silent,
}

const LOSSY: f64 = 0.05;

pub(crate) fn describe(connection: &Connection, now: Instant, keep_alive: Duration) -> PeerStats {
    let state = connection.state();
    let stats = connection.all_stats();
    let sample = state.sampler.latest();
    let silent_for = if stats.udp_rx.bytes == sample.received {
        now.duration_since(sample.last_received)
    } else {
        Duration::ZERO
    };
    let health = if silent_for > keep_alive.saturating_mul(2).saturating_add(SAMPLE_EVERY) {
        Health::Silent
    } else if sample.loss > LOSSY {
        Health::Lossy
    } else {
        Health::Good
    };
    PeerStats {
        peer: state.peer,
        certificate: state.certificate,
        // After a renewal, the connection ends with the new certificate.
        rights: state.latest.lock().rights().clone(),
        remote: connection.remote_addr(),
        dialled: state.dialled,
        over_tcp: connection.is_tcp(),
        open_for: now.duration_since(state.opened),
        rtt: stats.path.rtt,
        min_rtt: stats.path.min_rtt,
        congestion_window: stats.path.cwnd,
        mtu: stats.path.current_mtu,
        bytes_sent: stats.udp_tx.bytes,
        bytes_received: stats.udp_rx.bytes,
        packets_sent: stats.path.sent_packets,
        packets_lost: stats.path.lost_packets,
        streams_open: connection.streams_open(),
        streams_total: state.activity.total(),
        send_rate: sample.send_rate,
        receive_rate: sample.receive_rate,
        loss: sample.loss,
        silent_for,
        health,
    }
}
