//! Integration tests of the HTTP port on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and use real time"
)]

mod monitoring;
