//! Limits on the resources of an endpoint.

use std::time::Duration;

/// Limits on the resources that peers can use at an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Concurrent handshakes of unverified peers. Default: 256.
    ///
    /// - From a quarter of this limit on, peers must first prove their address with a retry packet.
    /// - From half of it on, a source that already has a quarter of the handshakes cannot start
    ///   more. A source is an IPv4 address or an IPv6 network of 64 bits.
    /// - At the limit, the endpoint answers no dial. The dial goes on until its timeout, or for
    ///   up to a third of it if only TCP is allowed.
    pub handshakes: usize,
    /// Timeout of a handshake. Default: 5 s.
    pub handshake_timeout: Duration,
    /// Bytes buffered for one connection before its handshake starts. Default: 16 KiB.
    pub incoming_buffer: u64,
    /// Bytes buffered for all connections before their handshakes start. Default: 4 MiB.
    pub incoming_buffer_total: u64,
    /// Concurrent requests of joining nodes (see [`Admission`](crate::Admission)). They do not
    /// count as [`handshakes`](Self::handshakes). Default: 16.
    ///
    /// A joining node must first prove its address. It then has
    /// [`handshake_timeout`](Self::handshake_timeout) for the whole request, and at most 1 KiB of
    /// unread data. From half of this limit on, a source gets at most a quarter.
    pub joins: usize,
    /// Open verified connections of members, and again of all other peers. Default: 4,096.
    pub connections: usize,
    /// Open verified connections with the same node id. Default: 64, because several programs can
    /// share the identity of a client. A certificate that names a release gets 16 times as many.
    ///
    /// The limits for one connection apply to each of these connections.
    pub connections_per_peer: usize,
    /// Streams that a peer can have open on one connection. Default: 1,664, which leaves more than
    /// 1,024 to calls.
    ///
    /// The peer divides them, so that its application cannot take the streams that consensus needs:
    ///
    /// | streams | share | default | beyond it |
    /// |---|---|---|---|
    /// | calls with streams | 10/16 | 1,040 | fail at once |
    /// | messages | 8/16 | 832 | wait |
    /// | both | 11/16 | 1,144 | calls fail, and messages wait |
    /// | these and transfers | 12/16 | 1,248 | wait |
    /// | these and unary calls | 13/16 | 1,352 | wait |
    ///
    /// Commands and queries, fetches, releases, lease renewals and administration each have
    /// reserves beyond these shares: 1/256 for calls, and as much for directories and for other
    /// transfers. A limit below 128 leaves no room for them.
    pub streams_per_connection: u32,
    /// Timeout for the first byte of a new stream, and then for a free place in its
    /// [`accept_queue`](Self::accept_queue). Default: 5 s.
    pub stream_header_timeout: Duration,
    /// Streams that wait for their acceptor, per kind. Default: 1,024.
    pub accept_queue: usize,
    /// Unread bytes of one stream. This also limits the bytes that a peer can have in flight on it.
    /// Default: 16 MiB, which allows 1 Gbit/s at a round trip of 130 ms.
    ///
    /// Transfers leave less unread: their senders do not run ahead of a slow disk.
    pub stream_window: u32,
    /// Unread bytes of one connection. Default: 416 MiB.
    ///
    /// Messages, transfers and calls with streams share half of it, and one of them takes at most a
    /// quarter. A quarter of that half is only for transfers. Each also has a small part of its
    /// own, 32 KiB by default, so that unread streams never stop it. The rest stays free for
    /// consensus and unary calls.
    ///
    /// Four connections of a node id get this window. Its further connections get two stream
    /// windows each.
    pub connection_window: u32,
    /// Unacknowledged bytes that one connection holds for sending. The last 3/16 are for
    /// consensus and unary calls. Default: 64 MiB.
    pub send_window: u64,
}

impl Limits {
    /// Returns the window with which every connection starts.
    pub(crate) fn initial_window(&self) -> u32 {
        self.connection_window.min(self.stream_window.saturating_mul(2))
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshakes: 256,
            handshake_timeout: Duration::from_secs(5),
            incoming_buffer: 16 << 10,
            incoming_buffer_total: 4 << 20,
            joins: 16,
            connections: 4096,
            connections_per_peer: 64,
            streams_per_connection: 1664,
            stream_header_timeout: Duration::from_secs(5),
            accept_queue: 1024,
            stream_window: 16 << 20,
            connection_window: 416 << 20,
            send_window: 64 << 20,
        }
    }
}
