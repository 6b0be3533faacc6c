//! Calls to several servers.
//!
//! `servers` has the addresses. For each client, a `pool` holds a `pooled_server` for each server,
//! and picks one for a call. The task of `monitor` runs a `prober` for each server, so that no call
//! waits for a dial. `call` repeats a call at other servers.

mod call;
mod ejection;
mod listing;
mod load;
mod monitor;
mod pool;
mod pooled_server;
mod prober;
mod servers;

pub(super) use self::call::ChosenServer;
pub(super) use self::pooled_server::LoadGuard;
pub(super) use self::servers::CallTarget;
pub use self::servers::{ServerRegistry, Servers, changing_servers};
