//! Local nodes in separate processes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use octopii::{Client, NodeId};
use tokio::time::{Instant, sleep};

use crate::exit::Failure;
use crate::http::ANNOUNCEMENT;
use crate::output::CommandLine;

/// A node in its own process, started from this executable. Dropping the handle kills it. It also stops if
/// this process ends for any reason.
pub(crate) struct NodeProcess {
    pub(crate) id: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) data_dir: PathBuf,
    process: Child,
    log: PathBuf,
    // Start of this process's lines in the log.
    log_start: u64,
}

/// Configuration shared by the nodes of a local cluster.
pub(crate) struct LocalCluster {
    pub(crate) dir: PathBuf,
    pub(crate) members: BTreeMap<NodeId, SocketAddr>,
    /// Directory with the authority of these nodes. `None` uses the authority of the user.
    pub(crate) authority_dir: Option<PathBuf>,
    /// Addresses of the HTTP ports.
    pub(crate) http: BTreeMap<NodeId, SocketAddr>,
}

/// Time limit for the first answer of a started node.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);

impl LocalCluster {
    pub(crate) fn data_dir(&self, id: NodeId) -> PathBuf {
        self.dir.join(format!("node{id}"))
    }

    /// Returns the shell command that starts a node again. The data directory contains the other options.
    pub(crate) fn command_line(&self, id: NodeId) -> CommandLine {
        let line = CommandLine::new("node --data-dir").path(&self.data_dir(id));
        match self.http.get(&id) {
            Some(addr) => line.words("--http").arg(addr),
            None => line,
        }
    }

    /// Starts the process of a member. Use [`NodeProcess::wait_until_ready`] to wait for it.
    pub(crate) fn start(&self, id: NodeId) -> Result<NodeProcess, Failure> {
        let addr = *self.members.get(&id).expect("only members are started");
        let failed = |e: std::io::Error| Failure::failed(format!("cannot start node {id}: {e}"));
        let program = std::env::current_exe().map_err(failed)?;
        let log = self.dir.join(format!("node{id}.log"));
        let out = File::options().create(true).append(true).open(&log).map_err(failed)?;
        let log_start = out.metadata().map_err(failed)?.len();
        let mut command = Command::new(program);
        command.args(["node", "--until-eof", "--id", &id.to_string(), "--bind", &addr.to_string()]);
        command.arg("--data-dir").arg(self.data_dir(id));
        if let Some(dir) = &self.authority_dir {
            command.arg("--authority-dir").arg(dir);
        }
        if let Some(addr) = self.http.get(&id) {
            command.arg("--http").arg(addr.to_string());
        }
        for (id, addr) in &self.members {
            command.arg("--member").arg(format!("{id}={addr}"));
        }
        for name in std::env::vars_os().map(|(name, _)| name).filter(|name| is_foreign_variable(name)) {
            command.env_remove(name);
        }
        let process = command
            .stdin(Stdio::piped())
            .stdout(out.try_clone().map_err(failed)?)
            .stderr(out)
            .spawn()
            .map_err(failed)?;
        Ok(NodeProcess { id, addr, data_dir: self.data_dir(id), process, log, log_start })
    }
}

/// Returns whether an environment variable is meant for this command or for another node, such as
/// `OCTOPII_IDENTITY` and `OCTOPII_JOIN`.
fn is_foreign_variable(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.starts_with("OCTOPII_") && !["OCTOPII_LOG", "OCTOPII_STATE_DIR"].contains(&&*name)
}

impl NodeProcess {
    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Waits until the node answers. Returns an error with the reason if it ends or does not answer in time.
    pub(crate) async fn wait_until_ready(&mut self, client: &Client) -> Result<(), Failure> {
        let end = Instant::now() + START_TIMEOUT;
        loop {
            if self.has_ended() {
                let output = self.output();
                let reason = output.lines().next_back();
                let reason = reason.map_or_else(|| format!("see {}", self.log.display()), str::to_owned);
                return Err(Failure::failed(format!("node {} ended: {reason}", self.id)));
            }
            // Until the node has opened its port, a node of another program may answer at this address.
            if !self.output().contains(" listens on ") && Instant::now() < end {
                sleep(Duration::from_millis(20)).await;
                continue;
            }
            match client.status_of(self.addr).await {
                Ok(_) => return Ok(()),
                Err(status) if Instant::now() > end => {
                    return Err(Failure::failed(format!(
                        "node {} does not answer: {}",
                        self.id, status.message
                    )));
                }
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the address of the HTTP port, as soon as the node has printed it.
    pub(crate) async fn http_addr(&self) -> Result<SocketAddr, Failure> {
        let end = Instant::now() + START_TIMEOUT;
        let parse = |line: &str| line.strip_prefix(ANNOUNCEMENT)?.strip_prefix("http://")?.parse().ok();
        while Instant::now() < end {
            if let Some(addr) = self.output().lines().find_map(parse) {
                return Ok(addr);
            }
            sleep(Duration::from_millis(20)).await;
        }
        Err(Failure::failed(format!("node {} has no HTTP port: see {}", self.id, self.log.display())))
    }

    /// Returns the output of the process so far.
    fn output(&self) -> String {
        let mut bytes = Vec::new();
        // The output stays empty if the log cannot be read.
        let _ = File::open(&self.log).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.log_start))?;
            file.read_to_end(&mut bytes)
        });
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) {
        // An error means that the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Asks the node to shut down by closing its standard input.
    pub(crate) fn request_stop(&mut self) {
        drop(self.process.stdin.take());
    }

    /// Asks the node to shut down, and kills it after `limit`.
    pub(crate) async fn stop(&mut self, limit: Duration) {
        self.request_stop();
        let end = Instant::now() + limit;
        while !self.has_ended() && Instant::now() < end {
            sleep(Duration::from_millis(20)).await;
        }
        self.kill();
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns free UDP addresses on loopback. All of them are bound at the same time, so that they differ.
pub(crate) fn free_addresses(n: usize) -> Result<Vec<SocketAddr>, Failure> {
    let sockets: Result<Vec<_>, _> = (0..n).map(|_| UdpSocket::bind("127.0.0.1:0")).collect();
    sockets
        .and_then(|sockets| sockets.iter().map(UdpSocket::local_addr).collect())
        .map_err(|e| Failure::failed(format!("no free port on 127.0.0.1: {e}")))
}
