//! Processes of `octopii node`.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use octopii::identity::{ClusterAuthority, PeerRole};
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::{Client, OctopiiRuntime};
use octopii_bench::Outcome;

use crate::hosts::Daemon;
use crate::process::octopii_command;

/// A cluster. The id of a node is its position. One more address is free for a new member.
pub(super) struct Nodes {
    pub(super) processes: Vec<Daemon>,
    pub(super) addresses: Vec<SocketAddr>,
    /// Addresses of the HTTP ports, for the nodes that have one.
    http: Vec<SocketAddr>,
    authority: ClusterAuthority,
    runtime: OctopiiRuntime,
    dir: tempfile::TempDir,
}

impl Nodes {
    pub(super) fn start(runtime: &OctopiiRuntime, parent: &Path, count: usize) -> Outcome<Self> {
        Self::start_with_http(runtime, parent, count, Vec::new())
    }

    pub(super) fn start_with_http(
        runtime: &OctopiiRuntime,
        parent: &Path,
        count: usize,
        http: Vec<SocketAddr>,
    ) -> Outcome<Self> {
        let sockets =
            (0..=count).map(|_| UdpSocket::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
        let addresses =
            sockets.into_iter().map(|socket| socket.local_addr()).collect::<Result<_, _>>()?;
        let (authority, dir) = (ClusterAuthority::generate()?, tempfile::tempdir_in(parent)?);
        for id in 0..=count as u64 {
            create_file_durable(
                &RealVfs,
                &dir.path().join(format!("{id}.pem")),
                authority.issue(id)?.to_pem().as_bytes(),
            )?;
        }
        let mut nodes = Self {
            processes: Vec::new(),
            addresses,
            http,
            authority,
            runtime: runtime.clone(),
            dir,
        };
        (0..count).try_for_each(|id| nodes.start_node(id))?;
        Ok(nodes)
    }

    pub(super) fn start_node(&mut self, id: usize) -> Outcome<()> {
        let (mut command, members) =
            (Command::new(octopii_command()?), 0..self.addresses.len() - 1);
        command.args(
            format!("node --data-dir {id} --identity {id}.pem --bind {}", self.addresses[id])
                .split(' '),
        );
        command.args(self.http.get(id).map(|addr| format!("--http={addr}")));
        if members.contains(&id) {
            command.args(members.map(|n| format!("--member={n}={}", self.addresses[n])));
        }
        self.processes.insert(id, Daemon::start(command.current_dir(&self.dir))?);
        Ok(())
    }

    /// Returns whether a file of a snapshot is arriving at node `id`.
    pub(super) fn is_receiving(&self, id: usize) -> Outcome<bool> {
        let files = std::fs::read_dir(self.dir.path().join(format!("{id}/state/incoming")))?;
        let files = files.collect::<Result<Vec<_>, _>>()?;
        Ok(files
            .iter()
            .any(|file| file.path().extension().is_none_or(|extension| extension != "snap")))
    }

    pub(super) fn store_bytes(&self, id: usize) -> Outcome<u64> {
        // `du` fails if a compaction removes a file meanwhile, but still prints the total.
        let output = Command::new("du")
            .arg("-sB1")
            .arg(self.dir.path().join(format!("{id}/state/store")))
            .output()?;
        Ok(String::from_utf8(output.stdout)?
            .split_whitespace()
            .next()
            .ok_or("du prints no size")?
            .parse()?)
    }

    /// Returns a client of one node.
    pub(super) fn client(&self, id: usize) -> Outcome<Client> {
        self.client_of(&[id])
    }

    /// Returns a client that asks these nodes, in this order.
    pub(super) fn client_of(&self, ids: &[usize]) -> Outcome<Client> {
        let identity =
            self.authority.issue_as(rand::random_range(10..1 << 40), PeerRole::Operator)?;
        Ok(Client::new(
            &self.runtime,
            &identity,
            ids.iter().map(|id| self.addresses[*id]),
            Duration::from_secs(30),
        )?)
    }

    /// Waits until node `id` answers a linearizable read, and returns its leader.
    pub(super) async fn serving(&self, id: usize) -> Outcome<usize> {
        // A new member needs its snapshot first.
        let deadline = Instant::now() + Duration::from_secs(300);
        loop {
            let client = self.client(id)?;
            match client.kv().revision().await {
                Ok(_) => {
                    return Ok(client
                        .status_of(self.addresses[id])
                        .await?
                        .leader
                        .ok_or("no leader")? as usize);
                }
                Err(error) if Instant::now() > deadline => return Err(error.into()),
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
