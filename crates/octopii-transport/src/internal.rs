//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use crate::arrival::{ARRIVAL_PERIOD, keeps_arriving, time_on_slow_link, total_limit};
#[cfg(feature = "fuzzing")]
pub use crate::bulk::fuzzing;
pub use crate::bulk::{BulkRoute, MemoryLink};
pub use crate::expiry::Expiry;
pub use crate::identity::renewal::{check_server_renewal, expiry_of, expiry_of_chain, renewal_of};
pub use crate::identity::revocation::split_revocations;
pub use crate::join::{join_over, join_with_ticket_over};
pub use crate::monitor::Traffic;
pub use crate::monitor::bulk::{BulkTotals, BulkTraffic};
pub use crate::released_text::claims_revocation;
pub use crate::socket::descriptors::DescriptorPermit;
pub use crate::socket::pipe;
pub use crate::socket::tcp::HEAD_START;
pub use crate::socket::tunnels::{DatagramPath, ProbeSize, ProbeToken, SentTotals, UdpProbe};
pub use crate::work_class::{PerClass, WorkClass};

/// The end of an error about a peer that lacks a part of a protocol.
pub const RUNS_OLDER_VERSION: &str =
    "runs an older version of Octopii: upgrade it, to 0.1.6 first if it is older than that";
