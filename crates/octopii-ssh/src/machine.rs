//! What the command and its remote sides take from the machine that they run on, apart from files.

pub(crate) mod askpass;
pub(crate) mod login;
mod process_names;
pub(crate) mod processes;
pub(crate) mod questions;
pub(crate) mod real;
pub(crate) mod resources;
pub(crate) mod ssh;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use octopii_files::internal::{FileNodeBuilder, FileNodeOptions};
use octopii_transport::Executor;

use self::login::{LoginOptions, LoginProgram};
use self::resources::Resources;

/// The machine of one process. The simulator has another implementation than
/// `this_machine`.
pub trait Machine: Send + Sync {
    /// Returns the program that logs in to hosts.
    fn login_program(&self, options: LoginOptions) -> Arc<dyn LoginProgram>;

    /// Returns the threads for the logins. Call it within a runtime.
    fn executor(&self) -> Executor;

    /// Returns a node with the socket and the disk of this machine.
    fn node_builder(&self, options: FileNodeOptions) -> io::Result<FileNodeBuilder>;

    /// Returns whether this process can bind a UDP socket to `addr`.
    fn can_bind(&self, addr: SocketAddr) -> bool;

    /// Returns what this process can still take, after it has tried to make room for this number
    /// of files.
    fn free_resources(&self, _wanted_files: u64) -> Resources {
        Resources::UNLIMITED
    }

    /// Returns the variable `SSH_CONNECTION` of this process.
    fn ssh_connection(&self) -> Option<String>;

    /// Gives this process a `name`, until it exits. If a process without a higher `rank` has the
    /// name, asks it to end, and waits until it has. Returns `None` if the holder ranks higher.
    fn take_name(&self, name: &str, rank: u64) -> BoxFuture<'_, io::Result<Option<Superseded>>>;
}

/// Completes when a later process asks for the name of this one.
pub type Superseded = BoxFuture<'static, ()>;

impl dyn Machine + '_ {
    /// Returns the address at which sshd has accepted the login, if this process can bind it. The
    /// node listens on no other address, except loopback.
    pub(crate) fn login_address(&self) -> Option<IpAddr> {
        let ip = self.address_of_sshd(2)?;
        self.can_bind(SocketAddr::new(ip, 0)).then_some(ip)
    }

    /// Returns the address from which the login came.
    pub(crate) fn client_address(&self) -> Option<IpAddr> {
        self.address_of_sshd(0)
    }

    /// Returns a word of `SSH_CONNECTION`. The address and port of the client come first, and then
    /// those of the server.
    fn address_of_sshd(&self, position: usize) -> Option<IpAddr> {
        let ip: IpAddr = self.ssh_connection()?.split(' ').nth(position)?.parse().ok()?;
        Some(ip.to_canonical())
    }
}
