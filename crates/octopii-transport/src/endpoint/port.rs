//! The endpoint's UDP port, which can be released while connections still refer to it.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use parking_lot::RwLock;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::Monitor;
use crate::congestion::EndpointSignals;
use crate::socket::jumbo::JumboPeers;
use crate::socket::{batch, canonical};

/// UDP socket of an endpoint, in the form that quinn requires.
///
/// Each connection keeps a reference until its last handle is dropped. Only
/// [`release`](Self::release) therefore determines when the port is free.
#[derive(Debug)]
pub(crate) struct UdpPort {
    // `None` after the release.
    socket: RwLock<Option<Arc<dyn AsyncUdpSocket>>>,
    local_addr: SocketAddr,
    monitor: Arc<Monitor>,
    pub(crate) signals: EndpointSignals,
    pub(crate) jumbo_peers: JumboPeers,
    /// Destinations that a test has cut off. An unspecified address stands for all with its port.
    blocked: RwLock<Vec<SocketAddr>>,
}

impl UdpPort {
    pub(crate) fn new(
        socket: Arc<dyn AsyncUdpSocket>,
        monitor: Arc<Monitor>,
    ) -> io::Result<Arc<Self>> {
        let local_addr = socket.local_addr()?;
        let socket = RwLock::new(Some(socket));
        let blocked = RwLock::default();
        Ok(Arc::new(Self {
            socket,
            local_addr,
            monitor,
            signals: EndpointSignals::default(),
            jumbo_peers: JumboPeers::default(),
            blocked,
        }))
    }

    /// Drops all datagrams to `addr` from now on.
    pub(super) fn block(&self, addr: SocketAddr) {
        self.blocked.write().push(addr);
    }

    pub(super) fn unblock_all(&self) {
        self.blocked.write().clear();
    }

    /// Closes the socket. From then on, drops all outgoing datagrams and receives none.
    pub(crate) fn release(&self) {
        let socket = self.socket.write().take();
        drop(socket);
    }

    fn with<T>(&self, released: T, call: impl FnOnce(&Arc<dyn AsyncUdpSocket>) -> T) -> T {
        match &*self.socket.read() {
            Some(socket) => call(socket),
            None => released,
        }
    }
}

impl AsyncUdpSocket for UdpPort {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(PortPoller { port: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = canonical(transmit.destination);
        let covers = |addr: &SocketAddr| {
            *addr == to || addr.ip().is_unspecified() && addr.port() == to.port()
        };
        if self.blocked.read().iter().any(covers) || self.jumbo_peers.is_barred(transmit) {
            return Ok(());
        }
        self.with(Ok(()), |socket| batch::send(&**socket, transmit))?;
        self.monitor.traffic.quic[0].fetch_add(transmit.contents.len() as u64, Relaxed);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.with(Poll::Pending, |socket| socket.poll_recv(cx, bufs, meta));
        if let Poll::Ready(Ok(count)) = received {
            let bytes = meta.iter().take(count).map(|it| it.len as u64).sum();
            self.signals.arrivals.count(bytes);
            self.monitor.traffic.quic[1].fetch_add(bytes, Relaxed);
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local_addr)
    }

    fn max_transmit_segments(&self) -> usize {
        self.with(1, |socket| socket.max_transmit_segments())
    }

    fn max_receive_segments(&self) -> usize {
        self.with(1, |socket| socket.max_receive_segments())
    }

    fn may_fragment(&self) -> bool {
        self.with(true, |socket| socket.may_fragment())
    }
}

#[derive(Debug)]
struct PortPoller {
    port: Arc<UdpPort>,
    // Refers to the socket, so it exists only while a connection waits.
    waiting: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for PortPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.waiting.is_none() {
            self.waiting =
                self.port.with(None, |socket| Some(Arc::clone(socket).create_io_poller()));
        }
        let Some(waiting) = &mut self.waiting else { return Poll::Ready(Ok(())) };
        let writable = waiting.as_mut().poll_writable(cx);
        if writable.is_ready() {
            self.waiting = None;
        }
        writable
    }
}
