//! Starts nodes and clients with the public API on simulated machines.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use octopii::wal::WalSettings;
use octopii::{Client, Config, IdentitySource, NodeBuilder, OctopiiNode, OctopiiRuntime};
use octopii_testkit::Machine;
use octopii_transport::{Address, DatagramSocket, Endpoint, EndpointOptions, Identity};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::member::{self, NODES, PORT};

/// Returns the configuration of a node. Only the machines in [`NODES`] form a cluster.
pub(super) fn config(machine: &Machine, identity: Identity) -> Config {
    let mut members = member::members(machine);
    if !NODES.contains(&machine.name()) {
        members.clear();
    }
    Config {
        bind: machine.lookup(machine.name(), PORT),
        members: members.into_iter().map(|(id, addr)| (id, addr.into())).collect(),
        identity: IdentitySource::Identity(identity),
        ..Config::new("/data")
    }
}

/// Returns the settings of a log that suit a simulated disk.
pub(super) fn small_log() -> WalSettings {
    let mut settings = WalSettings::default();
    settings.segment_size = Some(64 << 10);
    settings
}

/// Starts a node on the disk and the thread of the machine.
pub(super) async fn start(
    machine: &Machine,
    builder: NodeBuilder,
    socket: Arc<dyn DatagramSocket>,
) -> Result<OctopiiNode, Box<dyn Error>> {
    let builder = builder.vfs(machine.vfs()).socket(socket, machine.rng_seed("quic"));
    Ok(builder.start(&OctopiiRuntime::from_executor(machine.executor())).await?)
}

/// Starts a client of `nodes` on a port of the machine.
pub(super) async fn client(
    machine: &Machine,
    identity: &Identity,
    port: u16,
    nodes: Vec<Address>,
) -> Result<Client, Box<dyn Error>> {
    let options = EndpointOptions {
        socket: Some(machine.bind(port).await?),
        rng_seed: Some(machine.rng_seed(&format!("quic {port}"))),
        ..EndpointOptions::default()
    };
    let endpoint = Endpoint::bind(&machine.executor(), identity, options)?;
    Ok(Client::on_endpoint(endpoint, nodes, Duration::from_secs(5), &Config::default()))
}

/// Prints the steps of a scenario and the warnings of its nodes, which a failed seed shows.
pub(super) fn log() -> impl Drop {
    let filter = std::env::var("OCTOPII_LOG").unwrap_or_else(|_| "it=info,octopii=warn".to_owned());
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing::subscriber::set_default(
        tracing_subscriber::registry().with(lines).with(filter.parse::<Targets>().unwrap()),
    )
}
