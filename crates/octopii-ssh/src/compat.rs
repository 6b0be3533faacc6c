//! Fallbacks for an older command, and for a host that lacks one of the
//! [`HostCapabilities`](crate::protocol::capabilities::HostCapabilities).

mod file_path;
mod throttle;
mod udp_search;

pub(super) use self::throttle::{LegacyThrottleDetector, pad};
pub(super) use self::udp_search::find_udp_by_dialling;
