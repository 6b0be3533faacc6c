//! Tests of the HTTP port, with real nodes on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and use real files"
)]

mod access;
mod calls;
mod conditions;
mod files;
mod fixture_0_1_1;
mod hostile;
mod locks;
mod monitoring;
mod reference;
mod releases;
mod retries;
mod rights;
mod simulated;
mod store;
mod support;
