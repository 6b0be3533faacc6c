//! Types of networks, and algorithms of congestion control.

use std::time::Duration;

/// Type of the network between an endpoint and its peers.
///
/// The profile determines the datagram size, the socket buffers and the first estimate of the
/// round-trip time. [`options`](Self::options) also returns matching timeouts, which the caller can
/// change. Transfers adapt to the distance with every profile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Profile {
    /// Short timeouts, for round trips of up to 50 ms. This is the default.
    #[default]
    Lan,
    /// Longer timeouts, for long or unreliable connections.
    Wan,
    /// Processes on the same machine. Uses datagrams of 6,500 bytes, because there is no physical
    /// network.
    Loopback,
}

/// Congestion control algorithm.
///
/// # Differences from the RFCs
///
/// An endpoint runs quinn's implementation of the algorithm, and departs from RFC 9438 (CUBIC) and
/// RFC 9002 (NewReno) in these ways:
///
/// - **Random loss is tolerated.** A loss reduces the window only if the round trip shows a queue,
///   or if more than 10 % of the bytes are lost for three round trips. Behind a policer or a queue
///   of less than 4 ms, a connection therefore takes more than a TCP flow. Losses are also ignored
///   while the application uses less than half of the window.
/// - **The window has a floor.** Unless the endpoint has detected other flows or a policer, losses
///   leave it about 90 % of the measured bandwidth-delay product. ECN and persistent congestion
///   always reduce the window, also below this floor.
/// - **The window has a limit**, which follows the measured bandwidth-delay product and keeps the
///   queue short. This limit ends the slow start, instead of HyStart++. It is higher beside other
///   flows, which the endpoint detects by nearly pausing for a round trip.
/// - **The slow start is repeated** when the endpoint discovers other flows, to regain what the
///   limit has yielded to them. It is not repeated while these flows are known to be present.
/// - **The initial window** is up to 32 datagrams instead of 10.
/// - **A few packets can exceed a full window**, such as acknowledgements and probes for the end of
///   an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Congestion {
    /// CUBIC (RFC 9438). This is the default.
    #[default]
    Cubic,
    /// NewReno (RFC 9002): older and more cautious. It gets less than CUBIC on a lossy link, and
    /// beside a CUBIC flow in a long queue.
    NewReno,
}

impl Profile {
    /// Returns the largest UDP payload that path MTU discovery tries, in bytes.
    pub(crate) fn mtu(self) -> u16 {
        match self {
            // An Ethernet frame minus the IPv6 and UDP headers.
            Self::Lan | Self::Wan => 1_452,
            // quinn sends at most ten datagrams in one call. Ten of these fill the limit of the
            // kernel.
            Self::Loopback => 6_500,
        }
    }

    /// Returns the requested size of each socket buffer, in bytes.
    pub(crate) fn socket_buffer(self) -> usize {
        match self {
            Self::Lan | Self::Loopback => 4 << 20,
            Self::Wan => 8 << 20,
        }
    }

    /// Returns the first estimate of the round-trip time. quinn resends a lost first packet after
    /// three times this value.
    pub(crate) fn initial_rtt(self) -> Duration {
        match self {
            Self::Lan | Self::Loopback => Duration::from_millis(100),
            // The default of RFC 9002, intended for the public internet.
            Self::Wan => Duration::from_millis(333),
        }
    }
}

impl std::str::FromStr for Profile {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text {
            "lan" => Ok(Self::Lan),
            "wan" => Ok(Self::Wan),
            "loopback" => Ok(Self::Loopback),
            _ => Err("a profile is \"lan\", \"wan\" or \"loopback\""),
        }
    }
}
