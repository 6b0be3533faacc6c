//! The tables of a [`Config`](crate::Config) that no other crate defines.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use octopii_transport::internal::BulkRoute;
use octopii_transport::{BindError, Congestion, Endpoint, EndpointOptions, Transport};
use octopii_wal::Options as WalOptions;

/// Settings of a member for releases.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReleaseSettings {
    /// Directory for all versions, for example on another disk. Each member needs its own. Default:
    /// `releases` in the data directory.
    pub dir: Option<PathBuf>,
}

/// Limits of the watches of the key-value store.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchSettings {
    /// Maximum number of watches that a node serves, for all clients together. It refuses further
    /// ones. Watches of one client for the same keys count once. Each KiB in the bounds of a range
    /// counts as one more. Default: 250,000.
    pub max: usize,
    /// Bytes of changes that can wait for the reader of a watch. Beyond that, the watch drops them,
    /// and reads them from the history of a node later. Default: 64 KiB.
    pub buffer: usize,
}

impl Default for WatchSettings {
    fn default() -> Self {
        Self { max: 250_000, buffer: 64 << 10 }
    }
}

/// Settings of the HTTP port, for the crate `octopii-http`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpSettings {
    /// TCP address to listen on. Any address but loopback needs a certificate and a key. Default:
    /// none.
    pub bind: Option<SocketAddr>,
    /// PEM file with the certificate chain for TLS. Default: none.
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key for TLS. Default: none.
    pub key: Option<PathBuf>,
    /// File with a bearer token for this node alone, which cannot use the store. The server creates
    /// a missing file. Default: none, or `http-token` in the data directory of a node without
    /// consensus.
    pub token_file: Option<PathBuf>,
    /// Further names in the header `Host`, such as that of a proxy. Default: none.
    pub hosts: Vec<String>,
    /// Maximum number of connections. Each takes a file descriptor, which the log and the store
    /// need too, so a low limit of open files allows fewer. Default: 512.
    pub connections: usize,
}

impl Default for HttpSettings {
    fn default() -> Self {
        Self {
            bind: None,
            certificate: None,
            key: None,
            token_file: None,
            hosts: Vec::new(),
            connections: 512,
        }
    }
}

/// Settings of connections. `None`, the default of an optional field, keeps the value of the
/// [profile](crate::Config::profile).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EndpointSettings {
    /// Largest UDP payload that path MTU discovery tries, from 1,200 to 65,000 bytes. By default,
    /// the profile decides, and a route with jumbo frames raises it to 8,952.
    pub mtu: Option<u16>,
    /// Congestion control algorithm.
    pub congestion: Option<Congestion>,
    /// Timeout of a dial. At least 100 ms.
    pub connect_timeout: Option<Duration>,
    /// Interval of pings on a connection without other traffic. At least 10 ms, and less than
    /// `idle_timeout`.
    pub keep_alive: Option<Duration>,
    /// Time without packets from the peer after which a connection is lost. The lower value of both
    /// sides applies. At least 100 ms.
    pub idle_timeout: Option<Duration>,
    /// Closes a connection after this time without open streams. At least 100 ms. With every
    /// profile, connections stay open.
    pub close_unused: Option<Duration>,
    /// Whether a node also accepts connections over TCP, at the same address. Default: false.
    pub tcp: bool,
    /// What carries the connections that the node or the client dials.
    pub transport: Transport,
    /// Whether large transfers and calls on a short and fast path can continue on a TCP connection
    /// of their own, which costs less CPU time. It needs [`Transport::Auto`]. Without
    /// [`tcp`](Self::tcp), the node opens a port for up to two seconds, only for the address of
    /// its peer. Default: true.
    pub bulk_tcp: bool,
}

impl Default for EndpointSettings {
    fn default() -> Self {
        Self {
            mtu: None,
            congestion: None,
            connect_timeout: None,
            keep_alive: None,
            idle_timeout: None,
            close_unused: None,
            tcp: false,
            transport: Transport::Auto,
            bulk_tcp: true,
        }
    }
}

/// Settings of a node's write-ahead log. `None`, the default of each field, keeps the default of
/// [`wal::Options`](crate::wal::Options).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalSettings {
    /// Size of a segment file, from 32 KiB to 1 GiB. With less than 1 GiB of free space, the
    /// default is 4 MiB.
    pub segment_size: Option<u64>,
    /// Bytes that can wait for the disk.
    pub max_pending_bytes: Option<usize>,
    /// Size of the largest entry, up to 64 MiB. Consensus needs 32 MiB for its largest commands.
    pub max_entry: Option<usize>,
}

impl WalSettings {
    /// Returns `options` with these settings.
    pub(crate) fn apply(&self, mut options: WalOptions) -> WalOptions {
        set(&mut options.segment_size, self.segment_size);
        set(&mut options.max_pending_bytes, self.max_pending_bytes);
        set(&mut options.max_entry, self.max_entry);
        options
    }
}

impl EndpointSettings {
    /// Selects what carries the connections and the large transfers of `endpoint`.
    pub(crate) fn select_paths(&self, endpoint: &Endpoint) {
        endpoint.set_transport(self.transport);
        if !self.bulk_tcp {
            endpoint.set_bulk_route(BulkRoute::Off);
        }
    }

    /// Returns `options` with these settings. Fails if connections cannot work with the result.
    pub(crate) fn apply(
        &self,
        mut options: EndpointOptions,
    ) -> Result<EndpointOptions, EndpointSettingsError> {
        /// Longer times would overflow the timers of a connection.
        const MOST: Duration = Duration::from_secs(365 * 24 * 3600);
        if self.mtu.is_some_and(|mtu| !(1_200..=65_000).contains(&mtu)) {
            return Err(EndpointSettingsError::Mtu);
        }
        for (name, time, least) in [
            ("connect_timeout", self.connect_timeout, 100),
            ("keep_alive", self.keep_alive, 10),
            ("idle_timeout", self.idle_timeout, 100),
            ("close_unused", self.close_unused, 100),
        ] {
            if time.is_some_and(|time| !(Duration::from_millis(least)..=MOST).contains(&time)) {
                return Err(EndpointSettingsError::Time { name, least });
            }
        }
        options.mtu = self.mtu.or(options.mtu);
        options.close_unused = self.close_unused.or(options.close_unused);
        set(&mut options.congestion, self.congestion);
        set(&mut options.connect_timeout, self.connect_timeout);
        set(&mut options.keep_alive, self.keep_alive);
        set(&mut options.idle_timeout, self.idle_timeout);
        if options.keep_alive >= options.idle_timeout {
            return Err(EndpointSettingsError::KeepAlive {
                keep_alive: options.keep_alive,
                idle_timeout: options.idle_timeout,
            });
        }
        Ok(options)
    }
}

/// A setting of the endpoint with which connections cannot work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndpointSettingsError {
    #[error("endpoint.mtu: must be between 1200 and 65000 bytes")]
    Mtu,
    #[error("endpoint.{name}: must be between {least}ms and a year")]
    Time { name: &'static str, least: u64 },
    #[error(
        "endpoint.keep_alive: {keep_alive:?} must be less than the endpoint.idle_timeout of \
         {idle_timeout:?}, or idle connections would time out"
    )]
    KeepAlive { keep_alive: Duration, idle_timeout: Duration },
}

impl EndpointSettingsError {
    pub(crate) fn into_bind_error(self) -> BindError {
        BindError::InvalidOption(self.to_string())
    }
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}
