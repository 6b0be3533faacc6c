//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

#[cfg(feature = "fuzzing")]
pub use crate::api::fuzzing;
pub use crate::monitoring::prometheus::prometheus_text;
pub use crate::server::HttpPort;
