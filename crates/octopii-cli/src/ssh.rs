//! Transfers to and from hosts that ssh reaches.
//!
//! The command logs in to each host and starts `octopii remote` there, after an upload if
//! necessary. It gives that *remote side* a certificate and one task. Both sides then run an
//! ordinary node. Their datagrams travel over UDP, or in frames on the ssh connection.
//!
//! The host listens and the command dials, because laptops are behind NAT. Hosts can relay to each
//! other, but not send or read.

mod address;
mod bootstrap;
mod channel;
mod host;
mod login;
mod message;
mod node;
mod process;
pub(crate) mod remote;
mod session;
mod throttle;

pub(crate) use self::address::HostPath;
pub(crate) use self::bootstrap::{LOGIN_HOME, Launch};
pub(crate) use self::login::Hosts;
pub(crate) use self::message::{SILENCE, Task};
pub(crate) use self::node::private_dir;
pub(crate) use self::session::{Session, start_alone};
