//! The environment of the software on a simulated machine.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use octopii_transport::{DatagramSocket, Executor};
use octopii_vfs::Vfs;

use super::Uplink;
use super::socket::{BootSockets, ClosedPorts, PacketFaults, SimSocket};
use crate::{Power, Rng, SimDisk, Trace};

/// One boot of a simulated machine.
#[derive(Debug, Clone)]
pub struct Machine {
    pub(crate) name: String,
    pub(crate) boot: u64,
    pub(crate) seed: u64,
    pub(crate) disk: SimDisk,
    pub(crate) power: Power,
    pub(crate) trace: Trace,
    pub(crate) packet_faults: PacketFaults,
    pub(crate) ports: BootSockets,
    pub(crate) closed_ports: Arc<Mutex<ClosedPorts>>,
}

impl Machine {
    /// Returns the name of the machine.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number of earlier boots; 0 at the first one.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Returns whether the machine has power.
    pub fn is_on(&self) -> bool {
        self.power.is_on()
    }

    /// Returns the file system of the machine's disk.
    pub fn vfs(&self) -> Arc<dyn Vfs> {
        self.disk.vfs()
    }

    /// Returns the IP address of the machine. Must be called from the machine's own software.
    pub fn ip(&self) -> IpAddr {
        turmoil::lookup(self.name.as_str())
    }

    /// Returns the address of `port` on the machine called `name`. Must be called from the software
    /// of a machine.
    pub fn lookup(&self, name: &str, port: u16) -> SocketAddr {
        SocketAddr::new(turmoil::lookup(name), port)
    }

    /// Binds a UDP port. Must be called from the machine's own software.
    pub async fn bind(&self, port: u16) -> io::Result<Arc<dyn DatagramSocket>> {
        self.bind_behind(port, self.packet_faults.uplink).await
    }

    /// Like [`bind`](Self::bind), with another uplink than that of the scenario.
    pub async fn bind_behind(
        &self,
        port: u16,
        uplink: Option<Uplink>,
    ) -> io::Result<Arc<dyn DatagramSocket>> {
        let (power, trace, rng) = (self.power.clone(), self.trace.clone(), self.rng("network"));
        let faults =
            (PacketFaults { uplink, ..self.packet_faults }, Arc::clone(&self.closed_ports));
        let socket = Arc::new(
            SimSocket::bind(self.ip(), port, power, &self.name, trace, faults, rng).await?,
        );
        self.ports.add(&socket);
        Ok(socket)
    }

    /// Returns an executor that runs all tasks and blocking work on the simulation's thread. Must
    /// be called from the machine's own software.
    pub fn executor(&self) -> Executor {
        Executor::simulated(tokio::runtime::Handle::current())
    }

    /// Returns a random number generator that is specific to this machine, this boot and `purpose`.
    pub fn rng(&self, purpose: &str) -> Rng {
        Rng::labelled(self.seed, &format!("{} {} {purpose}", self.name, self.boot))
    }

    /// Returns seed bytes for the random number generator of a protocol.
    pub fn rng_seed(&self, purpose: &str) -> [u8; 32] {
        let mut seed = [0; 32];
        self.rng(purpose).fill(&mut seed);
        seed
    }

    /// Records an event of the software in the trace. Has no effect after the power was cut.
    pub fn record(&self, description: fmt::Arguments<'_>, payload: &[u8]) {
        if self.power.is_on() {
            self.trace.record(&self.name, description, payload);
        }
    }
}
