//! TLS configurations of an endpoint. [`Endpoint::set_identity`](crate::Endpoint::set_identity)
//! replaces all of them at once.

use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig};

use crate::congestion::EndpointSignals;
use crate::connection::credit::shared_send_window;
use crate::identity::tls;
use crate::internal::Tunnels;
use crate::join::JoinServer;
use crate::socket::jumbo::PeerDistance;
use crate::socket::tunnels::{DatagramPath, MOVABLE_MTU, PathSwitch};
use crate::{EndpointOptions, Identity, IdentityError, Profile, congestion};

/// Precision of MTU discovery in a tunnel, in bytes, and the pause between two searches.
const DISCOVERY_STEP: u16 = 50;
const DISCOVERY_PAUSE: Duration = Duration::from_millis(200);

/// The peer acknowledges after this number of packets plus one, which saves processor time on a
/// fast link.
const ACK_THRESHOLD: u32 = 10;

/// Longest delay of an acknowledgement. On a slower link, this time ends first. A longer one would
/// stall a small window, cause bursts, and look like a queue.
const ACK_DELAY: Duration = Duration::from_millis(2);

/// A packet is lost if a later one has arrived, and it has not after this number of round trips, as
/// in TCP's RACK (RFC 8985). The number of later packets does not count: bonded links and some VPNs
/// reorder dozens of them.
const LOSS_ROUND_TRIPS: f32 = 1.25;

/// Identity of an endpoint, and the QUIC configurations made from it.
#[derive(Debug)]
pub(super) struct Credentials {
    pub(super) identity: Arc<Identity>,
    pub(super) client: quinn::ClientConfig,
    server: quinn::ServerConfig,
    /// For connections from a temporary port. They can leave the machine, even if the endpoint is
    /// on loopback.
    pub(super) from_temporary_port: Arc<TransportConfig>,
    /// For connections of joining nodes. `None` if this node issues no certificates.
    pub(super) join: Option<Arc<quinn::ServerConfig>>,
}

impl Credentials {
    /// Also returns the configuration for incoming connections, which quinn stores.
    pub(super) fn new(
        identity: &Identity,
        options: &EndpointOptions,
        mtu: u16,
        signals: &EndpointSignals,
    ) -> Result<(Self, quinn::ServerConfig), IdentityError> {
        let mut server = quinn::ServerConfig::with_crypto(tls::server(identity)?);
        server
            .transport_config(Arc::new(transport_config(options, mtu, signals)))
            .max_incoming(options.limits.handshakes)
            .incoming_buffer_size(options.limits.incoming_buffer)
            .incoming_buffer_size_total(options.limits.incoming_buffer_total);
        let mut client = quinn::ClientConfig::new(tls::client(identity)?);
        client.transport_config(Arc::new(transport_config(options, mtu, signals)));
        let join = match &options.admission {
            Some(_) => Some(JoinServer::config(identity, options.limits.handshake_timeout, mtu)?),
            None => None,
        };
        let credentials = Self {
            identity: Arc::new(identity.clone()),
            client,
            server: server.clone(),
            from_temporary_port: Arc::new(temporary_port_config(options, signals)),
            join,
        };
        Ok((credentials, server))
    }

    /// Returns the configuration for a connection to the peer of the tunnel with this `switch`. A
    /// dial uses only its transport settings.
    pub(super) fn with_tunnel(
        &self,
        options: &EndpointOptions,
        udp_mtu: u16,
        switch: Arc<PathSwitch>,
        signals: &EndpointSignals,
    ) -> quinn::ServerConfig {
        let mut server = self.server.clone();
        // Over UDP, a router can give the peer another port.
        server.migration(switch.path() != DatagramPath::Tunnel);
        server.transport_config(Arc::new(tunnel_config(options, udp_mtu, switch, signals)));
        server
    }

    /// Returns the configuration for a connection that tries datagrams of up to `payload` bytes. A
    /// dial uses only its transport settings.
    pub(super) fn with_jumbo_frames(
        &self,
        options: &EndpointOptions,
        payload: u16,
        distance: Arc<PeerDistance>,
        signals: &EndpointSignals,
    ) -> quinn::ServerConfig {
        // The first window keeps its size, because the rest of the path can be slow.
        let mtu = options.largest_payload();
        let mut config = transport_config(options, mtu, signals);
        let controller = congestion::jumbo_controller(options.congestion, mtu, distance, signals);
        config.congestion_controller_factory(controller);

        // If the path starts to drop large packets, quinn falls back to 1,200 bytes, and searches
        // again a minute later.
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(payload);
        config.mtu_discovery_config(Some(discovery));

        // The usual first window holds five jumbo datagrams. The peer must acknowledge before it is
        // full. The small one holds three, and grows after one delayed acknowledgement.
        config.ack_frequency_config(Some(ack_frequency(3)));

        let mut server = self.server.clone();
        server.transport_config(Arc::new(config));
        server
    }
}

fn temporary_port_config(options: &EndpointOptions, signals: &EndpointSignals) -> TransportConfig {
    let mut config = transport_config(options, Profile::Lan.mtu(), signals);
    // The system can split the datagrams of this socket, so a probe would prove nothing.
    config.mtu_discovery_config(None);
    config
}

/// Returns the settings for a connection to the peer of a tunnel.
fn tunnel_config(
    options: &EndpointOptions,
    udp_mtu: u16,
    switch: Arc<PathSwitch>,
    signals: &EndpointSignals,
) -> TransportConfig {
    let path = switch.path();
    let mtu = match path {
        DatagramPath::Udp(_) => udp_mtu,
        DatagramPath::Undecided | DatagramPath::Trial => MOVABLE_MTU,
        DatagramPath::Tunnel => Tunnels::MAX_DATAGRAM,
    };
    let mut config = transport_config(options, mtu, signals);
    let controller = congestion::tunnel_controller(options.congestion, mtu, switch, signals);
    config.congestion_controller_factory(controller);
    if path.is_udp() {
        return config;
    }

    // Only MTU discovery can change the size of the datagrams of a running connection. The socket
    // drops its large probes until the connection is sure to stay in the tunnel. Discovery also
    // restores the size after losses. A minimum size would do that too, but quinn pads the
    // handshake to it.
    let mut discovery = MtuDiscoveryConfig::default();
    discovery
        .upper_bound(Tunnels::MAX_DATAGRAM)
        .minimum_change(DISCOVERY_STEP)
        .interval(DISCOVERY_PAUSE)
        .black_hole_cooldown(DISCOVERY_PAUSE);
    config.mtu_discovery_config(Some(discovery));

    if path == DatagramPath::Tunnel {
        // Ten of these datagrams are most of the smallest window, so the peer acknowledges every
        // second one.
        config.initial_mtu(mtu).ack_frequency_config(None);
    }
    config
}

/// Asks the peer to acknowledge after `threshold` packets plus one.
fn ack_frequency(threshold: u32) -> AckFrequencyConfig {
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(threshold.into());
    acks.max_ack_delay(Some(ACK_DELAY));
    // A late packet is acknowledged at once, before its sender gives it up.
    acks.reordering_threshold(1u32.into());
    acks
}

fn transport_config(
    options: &EndpointOptions,
    mtu: u16,
    signals: &EndpointSignals,
) -> TransportConfig {
    let limits = &options.limits;
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu);
    let mut config = TransportConfig::default();
    if mtu == Profile::Loopback.mtu() && options.socket.is_none() && options.bind.ip().is_loopback()
    {
        // A binary search would cost each side 50 KB. With steps this large, the first probe has
        // the largest size. Without it, the size of an Ethernet stays.
        let initial = Profile::Lan.mtu();
        config.initial_mtu(initial);
        discovery.minimum_change((mtu - initial) / 2 + 1);
    }
    config
        .max_concurrent_bidi_streams(limits.streams_per_connection.into())
        // For the welcome of the peer.
        .max_concurrent_uni_streams(1u32.into())
        .datagram_receive_buffer_size(None)
        // quinn closes the connection if heavy loss leaves more than about 1,000 gaps in this
        // window. A retry resumes a transfer.
        .stream_receive_window(limits.stream_window.into())
        .receive_window(limits.initial_window().into())
        .send_window(shared_send_window(limits.send_window))
        // Without fairness, quinn completes a stream before it sends data of a higher priority.
        // Calls would wait for all buffered content of a transfer.
        .send_fairness(true)
        .mtu_discovery_config(Some(discovery))
        .ack_frequency_config(Some(ack_frequency(ACK_THRESHOLD)))
        .packet_threshold(u32::MAX)
        .time_threshold(LOSS_ROUND_TRIPS)
        .congestion_controller_factory(congestion::controller(options.congestion, mtu, signals))
        .initial_rtt(options.profile().initial_rtt())
        .keep_alive_interval(Some(options.keep_alive.min(crate::executor::Executor::LONGEST)))
        .max_idle_timeout(Some(
            options.idle_timeout.try_into().unwrap_or(quinn::IdleTimeout::from(quinn::VarInt::MAX)),
        ));
    config
}
