//! The host names of the machines.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use octopii::Address;
use octopii::network::Resolve;
use octopii_testkit::Machine;

use super::plan::{Plan, all_nodes};
use crate::member::PORT;

#[derive(Debug)]
pub(super) struct NameServer(BTreeMap<&'static str, IpAddr>);

impl NameServer {
    pub(super) fn new(machine: &Machine) -> Self {
        Self(all_nodes().map(|name| (name, machine.lookup(name, PORT).ip())).collect())
    }
}

impl Resolve for NameServer {
    fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let ip = self.0.get(host).ok_or(io::ErrorKind::NotFound)?;
        Ok(vec![SocketAddr::new(*ip, port)])
    }
}

/// Returns the address by which the transfers and fetches of this plan name a node.
pub(super) fn address(machine: &Machine, plan: &Plan, node: &str) -> Address {
    if plan.uses_host_names {
        format!("{node}:{PORT}").parse().unwrap()
    } else {
        machine.lookup(node, PORT).into()
    }
}
