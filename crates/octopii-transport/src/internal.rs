//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use crate::arrival::{ARRIVAL_PERIOD, keeps_arriving, time_on_slow_link, total_limit};
pub use crate::backoff::Backoff;
pub use crate::blocking_pool::BlockingPool;
#[cfg(feature = "fuzzing")]
pub use crate::bulk::fuzzing;
pub use crate::bulk::{BulkRoute, MemoryLink};
pub use crate::congestion::load::LinkLoad;
pub use crate::connection::queue::{InFlight, RequestQueue};
pub use crate::connection::stream::BulkGauge;
pub use crate::connection::stream::backlog::DetourStatus;
pub use crate::error::RUNS_OLDER_VERSION;
pub use crate::expiry::Expiry;
pub use crate::identity::pem::normalize as normalize_pem;
pub use crate::identity::renewal::{check_server_renewal, expiry_of, expiry_of_chain, renewal_of};
pub use crate::identity::revocation::split_revocations;
pub use crate::join::{join_over, join_with_ticket, join_with_ticket_over};
pub use crate::monitor::Traffic;
pub use crate::monitor::bulk::{BulkTotals, BulkTraffic};
pub use crate::monitor::latency::{Sample, Sampler};
pub use crate::socket::descriptors::DescriptorPermit;
pub use crate::socket::pipe;
pub use crate::socket::tcp::HEAD_START;
pub use crate::socket::tunnels::{
    DatagramPath, ProbeSize, ProbeToken, SentTotals, Tunnels, UdpProbe,
};
pub use crate::work_class::{PerClass, WorkClass};
