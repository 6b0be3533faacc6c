//! Local nodes in separate processes.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use octopii::{Client, NodeId, OctopiiRuntime};
use octopii_ssh::internal::MustFinish;
use tokio::time::{Instant, sleep};

use crate::context::{HTTP_ANNOUNCEMENT, PORT_ANNOUNCEMENT};
use crate::exit::Failure;
use crate::identity::issue_temporary;

/// A node in its own process, started from this executable. Dropping the handle sends SIGKILL. It
/// also stops if this process ends for any reason.
pub(crate) struct NodeProcess {
    pub(crate) id: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) data_dir: PathBuf,
    process: Child,
    log: PathBuf,
    // Start of this process's lines in the log.
    log_start: u64,
}

/// The nodes of a local cluster, and a client of them.
pub(crate) struct LocalCluster {
    pub(crate) dir: PathBuf,
    pub(crate) members: BTreeMap<NodeId, SocketAddr>,
    /// Directory with the authority of these nodes. `None` uses the authority of the user.
    authority_dir: Option<PathBuf>,
    /// Addresses of the HTTP ports, for all nodes or none.
    pub(crate) http: BTreeMap<NodeId, SocketAddr>,
    pub(crate) client: Client,
    pub(crate) processes: BTreeMap<NodeId, NodeProcess>,
}

/// Time limit for the first answer of a started node.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Time in which the nodes must shut down. They are killed after it.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

impl LocalCluster {
    /// Starts no node yet.
    pub(crate) fn new(
        runtime: &OctopiiRuntime,
        dir: PathBuf,
        addresses: Vec<SocketAddr>,
        authority_dir: Option<PathBuf>,
    ) -> Result<Self, Failure> {
        let identity = issue_temporary(authority_dir.as_deref(), None)?;
        let members = (1..).zip(addresses.clone()).collect();
        let client = Client::new(runtime, &identity, addresses, Duration::from_secs(5))
            .map_err(Failure::failed)?;
        Ok(Self {
            dir,
            members,
            authority_dir,
            http: BTreeMap::new(),
            client,
            processes: BTreeMap::new(),
        })
    }

    pub(crate) fn data_dir(&self, id: NodeId) -> PathBuf {
        self.dir.join(format!("node{id}"))
    }

    /// Starts the process of a member. Use [`wait_until_ready`](Self::wait_until_ready) to wait for
    /// it.
    pub(crate) fn start(&mut self, id: NodeId) -> Result<(), Failure> {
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
        for name in
            std::env::vars_os().map(|(name, _)| name).filter(|name| is_foreign_variable(name))
        {
            command.env_remove(name);
        }
        let process = command
            .stdin(Stdio::piped())
            .stdout(out.try_clone().map_err(failed)?)
            .stderr(out)
            .spawn()
            .map_err(failed)?;
        self.processes.insert(
            id,
            NodeProcess { id, addr, data_dir: self.data_dir(id), process, log, log_start },
        );
        Ok(())
    }

    /// Waits until every process answers, and updates the addresses of the HTTP ports.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<(), Failure> {
        for process in self.processes.values_mut() {
            let last_line =
                if self.http.is_empty() { PORT_ANNOUNCEMENT } else { HTTP_ANNOUNCEMENT };
            process.wait_until_ready(&self.client, last_line).await?;
            if let Some(addr) = self.http.get_mut(&process.id) {
                *addr = process.http_addr()?;
            }
        }
        Ok(())
    }

    /// Asks the nodes to shut down by closing their standard input, all at once because each may
    /// need a few seconds.
    pub(crate) async fn stop(mut self) {
        let _stopping = MustFinish::begin();
        self.processes.values_mut().for_each(|node| drop(node.process.stdin.take()));
        let end = Instant::now() + STOP_TIMEOUT;
        while !self.processes.values_mut().all(NodeProcess::has_ended) && Instant::now() < end {
            sleep(Duration::from_millis(20)).await;
        }
        self.client.close().await;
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

    /// Waits until the node has printed `last_line` and answers. Fails with the reason if it ends
    /// or is too late.
    async fn wait_until_ready(&mut self, client: &Client, last_line: &str) -> Result<(), Failure> {
        let end = Instant::now() + START_TIMEOUT;
        loop {
            if self.has_ended() {
                let output = self.output();
                let reason = output.lines().next_back();
                let reason =
                    reason.map_or_else(|| format!("see {}", self.log.display()), str::to_owned);
                return Err(Failure::failed(format!("node {} exited: {reason}", self.id)));
            }
            // Until the node has opened its port, a node of another program may answer at this
            // address.
            if !self.output().contains(last_line) && Instant::now() < end {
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

    /// Returns the address of the HTTP port, which the node has printed.
    fn http_addr(&self) -> Result<SocketAddr, Failure> {
        let parse = |line: &str| {
            line.strip_prefix(HTTP_ANNOUNCEMENT)?.strip_prefix("http://")?.parse().ok()
        };
        let missing = || {
            Failure::failed(format!(
                "node {} has no HTTP port: see {}",
                self.id,
                self.log.display()
            ))
        };
        self.output().lines().find_map(parse).ok_or_else(missing)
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
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // An error means that the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns free UDP addresses on loopback. All of them are bound at the same time, so that they
/// differ.
pub(crate) fn free_addresses(n: usize) -> Result<Vec<SocketAddr>, Failure> {
    let sockets: Result<Vec<_>, _> = (0..n).map(|_| UdpSocket::bind("127.0.0.1:0")).collect();
    sockets
        .and_then(|sockets| sockets.iter().map(UdpSocket::local_addr).collect())
        .map_err(|e| Failure::failed(format!("no free port on 127.0.0.1: {e}")))
}
