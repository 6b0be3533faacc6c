//! The command's end of the tunnel to one host. It outlives the ssh connections that carry it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use octopii_files::internal::FileNode;
use octopii_transport::internal::pipe::Pipe;
use octopii_transport::internal::{DatagramPath, Tunnels};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::node;
use crate::protocol::transport::Transport;

pub(crate) struct Tunnel {
    node: FileNode,
    tunnels: Tunnels,
    /// The node knows the host under this address, whatever carries the data.
    pub(crate) addr: SocketAddr,
    pub(crate) pipe: Arc<Pipe>,
    /// Whether the host stays on ssh for the rest of the command.
    pub(crate) is_final: bool,
    /// Whether `--transport` lets the data use ssh.
    carries_data: bool,
    /// Whether the handshake begins together with the request to the host.
    dials_early: bool,
    early_dial: JoinSet<io::Result<()>>,
}

impl Tunnel {
    /// Returns the tunnel for the host at this position of the command. If it `chooses_first`, no
    /// connection begins before UDP is tested.
    pub(crate) fn new(
        node: FileNode,
        tunnels: Tunnels,
        index: usize,
        transport: Transport,
        chooses_first: bool,
    ) -> Self {
        // The real address is not known yet. Hosts at two sites can also have the same one, and
        // only one of them would then get the files.
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(127, 22, 0, 1).to_bits() + index as u32);
        let carries_data = matches!(transport, Transport::Auto | Transport::Ssh);
        Self {
            node,
            tunnels,
            addr: SocketAddr::new(ip.into(), 22),
            pipe: Arc::default(),
            is_final: transport == Transport::Ssh,
            carries_data,
            dials_early: carries_data && !chooses_first,
            early_dial: JoinSet::new(),
        }
    }

    /// Opens the tunnel for a new remote side. Returns the frames that follow the request.
    pub(crate) async fn open(&mut self) -> Vec<u8> {
        self.early_dial.shutdown().await;
        self.pipe.restart();
        let path = if self.is_final { DatagramPath::Tunnel } else { DatagramPath::Undecided };
        // A pipe without a stream drops all datagrams.
        let socket = if self.carries_data { Arc::clone(&self.pipe) } else { Arc::default() };
        self.tunnels.open_with(self.addr, socket, path);
        // A transfer may have dialled the lost remote side again, which can still run.
        self.node.endpoint().disconnect(self.addr);
        if !self.dials_early {
            return Vec::new();
        }

        let node = self.node.clone();
        let addr = self.addr;
        self.early_dial.spawn(async move { node::connect(&node, addr).await });
        tokio::select! {
            frames = self.pipe.take_frames() => frames,
            () = self.node.disconnecting() => Vec::new(),
        }
    }

    /// Lets long streams bypass QUIC in the ssh connection of the latest [`open`](Self::open).
    pub(crate) fn allow_plain_frames(&self) {
        self.tunnels.allow_plain_frames(self.addr, Arc::clone(&self.pipe));
    }

    /// Takes the dial that [`open`](Self::open) has begun. Dropping the future ends that dial.
    pub(crate) fn take_early_dial(
        &mut self,
        limit: Duration,
    ) -> Option<impl Future<Output = io::Result<()>> + use<>> {
        if self.early_dial.is_empty() {
            return None;
        }
        let mut dial = std::mem::take(&mut self.early_dial);
        Some(async move {
            let ended = timeout(limit, dial.join_next()).await?;
            ended.ok_or(io::ErrorKind::Interrupted)??
        })
    }

    /// Opens a connection that is made for the current path. New streams use it.
    pub(crate) async fn dial(&self, limit: Duration) -> io::Result<()> {
        timeout(limit, node::connect(&self.node, self.addr)).await?
    }
}
