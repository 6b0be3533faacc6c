//! One simulated process: a command, or a remote side.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_files::internal::{FileNodeBuilder, FileNodeOptions};
use octopii_ssh::internal::{LoginOptions, LoginProgram, Machine, Superseded};
use octopii_testkit::loopback::{self, Link};
use octopii_transport::{DatagramSocket, Executor};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::case::LostSide;
use super::disk::ProcessDisk;

/// The machine of a process.
#[derive(Clone)]
pub(super) struct Computer {
    pub(super) ip: IpAddr,
    pub(super) link: Link,
    pub(super) state_dir: PathBuf,
    pub(super) names: Arc<Mutex<BTreeMap<String, NameHolder>>>,
}

/// The process that has a name.
#[derive(Clone)]
pub(super) struct NameHolder {
    rank: u64,
    is_superseded: Arc<Notify>,
    has_exited: watch::Receiver<bool>,
}

pub(super) struct Process {
    computer: Computer,
    pub(super) disk: ProcessDisk,
    role: Role,
    pub(super) created: Instant,
    /// When it has started its node.
    pub(super) started: OnceLock<Instant>,
    socket: ProcessSocket,
    has_exited: watch::Sender<bool>,
}

pub(super) enum Role {
    Command(Arc<dyn LoginProgram>),
    RemoteSide { client: IpAddr, when_lost: LostSide },
}

/// A socket that closes at the exit of its process, even if a task still has it.
#[derive(Debug, Clone, Default)]
struct ProcessSocket(Arc<Mutex<Option<Arc<dyn DatagramSocket>>>>);

impl Process {
    pub(super) fn new(computer: &Computer, disk: ProcessDisk, role: Role) -> Arc<Self> {
        Arc::new(Self {
            computer: computer.clone(),
            disk,
            role,
            created: Instant::now(),
            started: OnceLock::new(),
            socket: ProcessSocket::default(),
            has_exited: watch::Sender::default(),
        })
    }

    pub(super) fn exit(&self) {
        let socket = self.socket.0.lock().take();
        drop(socket);
        self.disk.release_locks();
        self.has_exited.send_replace(true);
    }

    async fn take(&self, name: String, rank: u64, reaction: Duration) -> Option<Superseded> {
        loop {
            let holder = self.computer.names.lock().get(&name).cloned();
            let Some(mut holder) = holder.filter(|it| !*it.has_exited.borrow()) else { break };
            if holder.rank > rank {
                return None;
            }
            holder.is_superseded.notify_one();
            drop(holder.has_exited.wait_for(|has_exited| *has_exited).await);
        }

        let holder = NameHolder {
            rank,
            is_superseded: Arc::default(),
            has_exited: self.has_exited.subscribe(),
        };
        self.computer.names.lock().insert(name, holder.clone());
        Some(Box::pin(async move {
            holder.is_superseded.notified().await;
            sleep(reaction).await;
        }))
    }
}

impl Machine for Process {
    fn login_program(&self, _: LoginOptions) -> Arc<dyn LoginProgram> {
        let Role::Command(program) = &self.role else { panic!("a host logs in") };
        Arc::clone(program)
    }

    fn executor(&self) -> Executor {
        loopback::executor()
    }

    fn node_builder(&self, mut options: FileNodeOptions) -> io::Result<FileNodeBuilder> {
        let socket =
            loopback::bind(SocketAddr::new(self.computer.ip, options.endpoint.bind.port()))?;
        options.endpoint.bind = socket.local_addr()?;
        loopback::set_link(options.endpoint.bind, self.computer.link);
        loopback::set_downlink(
            options.endpoint.bind,
            Link { rate: self.computer.link.rate, ..Link::default() },
        );
        *self.socket.0.lock() = Some(socket);
        self.started.get_or_init(Instant::now);

        options.transfer.state_dir = Some(self.computer.state_dir.clone());
        let builder = FileNodeBuilder::new(options).vfs(Arc::new(self.disk.clone()));
        Ok(builder.socket(Arc::new(self.socket.clone()), rand::random()))
    }

    fn can_bind(&self, addr: SocketAddr) -> bool {
        loopback::bind(SocketAddr::new(self.computer.ip, addr.port())).is_ok()
    }

    fn ssh_connection(&self) -> Option<String> {
        let Role::RemoteSide { client, .. } = self.role else { return None };
        Some(format!("{client} 50000 {} 22", self.computer.ip))
    }

    fn take_name(&self, name: &str, rank: u64) -> BoxFuture<'_, io::Result<Option<Superseded>>> {
        let name = name.to_owned();
        Box::pin(async move {
            let Role::RemoteSide { when_lost, .. } = self.role else { panic!("it is a command") };
            match when_lost {
                LostSide::Ends => Ok(self.take(name, rank, Duration::ZERO).await),
                LostSide::Lingers(time) => Ok(self.take(name, rank, time).await),
                LostSide::Unreachable => Err(io::ErrorKind::Unsupported.into()),
            }
        })
    }
}

impl ProcessSocket {
    fn get(&self) -> Option<Arc<dyn DatagramSocket>> {
        self.0.lock().clone()
    }
}

impl DatagramSocket for ProcessSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.get().ok_or(io::ErrorKind::NotConnected)?.local_addr()
    }

    fn try_send(&self, payload: &[u8], to: SocketAddr) -> io::Result<()> {
        self.get().map_or(Ok(()), |socket| socket.try_send(payload, to))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        self.get().map_or(Poll::Pending, |socket| socket.poll_recv(cx, buf))
    }

    fn jumbo_payload(&self) -> Option<u16> {
        self.get()?.jumbo_payload()
    }
}
