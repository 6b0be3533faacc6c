//! Options of an endpoint.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::{Admission, Congestion, DatagramSocket, Limits, Profile, Resolve, RevocationStore};

/// Options of [`Endpoint::bind`](crate::Endpoint::bind).
#[derive(Clone)]
pub struct EndpointOptions {
    /// UDP address to bind. Default: `127.0.0.1:0`, any free port on loopback.
    pub bind: SocketAddr,
    /// Socket to use instead of a new one on `bind`. For simulated networks. Default: none.
    pub socket: Option<Arc<dyn DatagramSocket>>,
    /// Resolver for host names. Default: that of the operating system (`/etc/hosts`, DNS).
    pub resolver: Option<Arc<dyn Resolve>>,
    /// Type of the network; see [`Profile::options`]. Default: [`Profile::Loopback`] on a loopback
    /// address, otherwise [`Profile::Lan`].
    pub profile: Option<Profile>,
    /// Largest UDP payload that path MTU discovery tries, from 1,200 to 65,000 bytes. Default:
    /// 1,452, or 6,500 with [`Profile::Loopback`]. On Linux, the default rises to 8,952 on a
    /// route with jumbo frames, if a round trip takes at most 10 ms.
    ///
    /// Larger payloads need support from the network and from both endpoints. A value that is too
    /// large does no harm, because discovery finds the actual limit.
    pub mtu: Option<u16>,
    /// Congestion control algorithm. Default: [`Congestion::Cubic`].
    pub congestion: Congestion,
    /// Seed for connection ids and other random numbers of the protocol. For reproducible
    /// simulations. Default: random.
    pub rng_seed: Option<[u8; 32]>,
    /// Secret for stateless resets. With it, a restarted node can end its old connections at once.
    ///
    /// It must be the same after every restart, and unknown to others. Default: derived from the
    /// key of the identity, which works until the key changes.
    pub reset_secret: Option<[u8; 32]>,
    /// Issues certificates for join tokens. For nodes with the key of the authority. Default: none,
    /// which refuses join requests.
    pub admission: Option<Arc<dyn Admission>>,
    /// Stored revocations: the latest argument of [`RevocationStore::store`]. Default: none.
    pub revocations: Vec<u8>,
    /// Stores revocations. Default: none. After a restart, the endpoint then has no revocations
    /// until a peer sends them.
    pub revocation_store: Option<Arc<dyn RevocationStore>>,
    /// Limits on the resources that peers can use.
    pub limits: Limits,
    /// Timeout of a dial. Default: 5 s.
    pub connect_timeout: Duration,
    /// Interval of pings on a connection without other traffic. Default: 2 s.
    pub keep_alive: Duration,
    /// Time without packets from the peer after which a connection is lost. The lower value of both
    /// sides applies. Default: 10 s.
    pub idle_timeout: Duration,
    /// Closes a connection after this time without open streams. The next use dials a new one.
    /// Default: none; connections stay open, which costs occasional pings.
    pub close_unused: Option<Duration>,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self {
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            socket: None,
            resolver: None,
            profile: None,
            mtu: None,
            congestion: Congestion::default(),
            rng_seed: None,
            reset_secret: None,
            admission: None,
            revocations: Vec::new(),
            revocation_store: None,
            limits: Limits::default(),
            connect_timeout: Duration::from_secs(5),
            keep_alive: Duration::from_secs(2),
            idle_timeout: Duration::from_secs(10),
            close_unused: None,
        }
    }
}

// Keeps secrets out of logs.
impl fmt::Debug for EndpointOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndpointOptions")
            .field("bind", &self.bind)
            .field("profile", &self.profile())
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl EndpointOptions {
    pub(crate) fn profile(&self) -> Profile {
        let on_loopback = self.socket.is_none() && self.bind.ip().is_loopback();
        self.profile.unwrap_or(if on_loopback { Profile::Loopback } else { Profile::Lan })
    }

    pub(crate) fn largest_payload(&self) -> u16 {
        self.mtu.unwrap_or(self.profile().mtu()).clamp(1_200, 65_000)
    }
}

impl Profile {
    /// Returns the options for this profile.
    pub fn options(self) -> EndpointOptions {
        let defaults = EndpointOptions {
            profile: Some(self),
            limits: self.limits(),
            ..EndpointOptions::default()
        };
        match self {
            Self::Lan | Self::Loopback => defaults,
            Self::Wan => EndpointOptions {
                connect_timeout: Duration::from_secs(10),
                keep_alive: Duration::from_secs(5),
                idle_timeout: Duration::from_secs(30),
                ..defaults
            },
        }
    }

    /// Returns the limits for this profile. Only timeouts differ between profiles.
    pub fn limits(self) -> Limits {
        match self {
            Self::Lan | Self::Loopback => Limits::default(),
            Self::Wan => Limits {
                handshake_timeout: Duration::from_secs(10),
                stream_header_timeout: Duration::from_secs(10),
                ..Limits::default()
            },
        }
    }
}
