//! Calls to several servers.
//!
//! `servers` has the addresses. For each client, a `pool` holds a `member` for each server, and
//! picks one for a call. The task of `monitor` runs a `prober` for each member, so that no call
//! waits for a dial. `call` repeats a call at other members.

mod call;
mod ejection;
mod listing;
mod load;
mod member;
mod monitor;
mod pool;
mod prober;
mod servers;

pub(super) use self::call::Choice;
pub(super) use self::member::Lease;
pub(super) use self::servers::Target;
pub use self::servers::{Registry, Servers, changing_servers};
