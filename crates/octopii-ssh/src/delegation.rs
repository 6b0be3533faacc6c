//! `send --from`: the command delegates its transfers to the source host, and keeps the logins.
//!
//! The source host runs an ordinary session with the destinations, except that it cannot log in. It
//! asks the command. There, a [`LoginBroker`] runs ssh, gives the destination its certificate and
//! its permits, and then joins the two connections. From there on, the source host tests UDP as any
//! command does. Without UDP, its tunnel leads through the user's machine.

mod broker;
mod destination;
mod message;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::Identity;
use tokio::io::DuplexStream;

pub use self::broker::LoginBroker;
use self::message::{GrantedLogin, LoginRequest, SourceHostConfig};
use super::error::Error;
use super::login::bootstrap::LaunchMethod;
use super::login::silence::LoginTimeout;
use super::login::{Login, SessionPlan};
use super::machine::Machine;
use super::machine::login::SshHostConfig;
use super::paths::address::HostPath;
use super::protocol::channel::SshChannel;
use super::protocol::message::{ReceivePermissions, SILENCE, Task};
use super::protocol::probe::ProbeTokens;
use super::protocol::streams::{StreamMultiplexer, read_value, write_value};

/// What a source host has got from its command.
#[derive(Clone)]
pub struct Delegation {
    config: Arc<SourceHostConfig>,
    streams: StreamMultiplexer,
    machine: Arc<dyn Machine>,
}

impl Delegation {
    /// Reads the first value on the stream of the `job`.
    pub(crate) async fn receive(
        job: &mut DuplexStream,
        streams: StreamMultiplexer,
        machine: Arc<dyn Machine>,
    ) -> io::Result<Self> {
        Ok(Self { config: Arc::new(read_value(job).await?), streams, machine })
    }

    /// Returns the destinations, without anything that only their logins need.
    pub fn hosts(&self) -> SessionPlan {
        let config = &self.config;
        SessionPlan {
            machine: Arc::clone(&self.machine),
            paths: config.destinations.iter().cloned().map(HostPath::from).collect(),
            task: Task::ReceiveFrom(ReceivePermissions::default()),
            file: None,
            shared: Vec::new(),
            links: config.links,
            suspects: Vec::new(),
            job: Vec::new(),
            launch: LaunchMethod::Script,
            program: Default::default(),
            may_upload: false,
            timeout: LoginTimeout::Default,
            silence: SILENCE,
            items: 0,
            transport: config.transport,
            data_port: config.data_port,
            retries: config.retries,
            patience: Duration::ZERO,
            is_watch: config.is_watch,
            is_stream: false,
            revisits_hosts: false,
        }
    }

    /// Returns the number of destinations to which the command can log in at the same time.
    pub(crate) fn hosts_at_once(&self) -> usize {
        self.config.hosts_at_once
    }

    /// Returns the certificate and the key of the source host.
    pub(crate) fn pem(&self) -> &str {
        &self.config.identity
    }

    pub(crate) fn identity(&self) -> Result<Identity, Error> {
        Identity::from_pem(self.pem()).map_err(Error::failed)
    }

    /// Returns the port that the user has opened on this host if it is free, and otherwise 0.
    pub(crate) fn free_port(&self) -> u16 {
        let port = self.config.source_port;
        if self.machine.can_bind((Ipv4Addr::UNSPECIFIED, port).into()) { port } else { 0 }
    }

    /// Lets the command start a remote side on the destination at `index`. The command limits the
    /// time. `is_first` is whether no login there has worked yet.
    pub(crate) async fn log_in(
        &self,
        index: usize,
        probe: Option<ProbeTokens>,
        is_first: bool,
    ) -> Result<Login, Error> {
        let login_request =
            LoginRequest { index, is_first, probe, ip: self.machine.login_address() };
        let mut stream = self.streams.open();
        write_value(&mut stream, &login_request).await.map_err(Error::lost)?;
        let answer: Result<GrantedLogin, Error> =
            read_value(&mut stream).await.map_err(Error::lost)?;
        let GrantedLogin { started, host_name, answer_time } = answer?;

        let (reader, writer) = tokio::io::split(stream);
        Ok(Login {
            process: None,
            channel: SshChannel::new(reader, writer),
            started,
            // The destination knocks at the source host directly, also after a jump host.
            settings: SshHostConfig { host_name, is_direct: true, ..SshHostConfig::default() },
            // A knock is requested through two ssh connections.
            answer_time: 2 * answer_time,
        })
    }
}
