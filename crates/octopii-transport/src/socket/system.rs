//! The UDP socket of the operating system. On Linux, it also reports closed ports.
//!
//! quinn's own socket cannot be used with `IP_RECVERR`. An error for one peer fails the next call
//! for any peer, and quinn would drop that datagram. After the first error, tokio also takes the
//! socket as writable for ever, so a sender with a full buffer would spin.

use std::fmt;
use std::io::{self, ErrorKind, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse};
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use socket2::{SockRef, Socket};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Sleep, sleep};

use super::closed_ports::ClosedPorts;
use super::{AlwaysWritable, MAX_RECEIVE_BYTES, MAX_SEND_BYTES};
use crate::Executor;

/// Number of failed calls after which the error belongs to the datagram itself, and not to earlier
/// ones.
const SEND_RETRIES: usize = 3;

/// Approximate number of bytes for one call that receives.
///
/// quinn copies all of them into new buffers before a connection reads the first one. A few buffers
/// stay in the processor's cache, and the allocator reuses them. The 2 MiB that quinn asks for
/// would cost a page fault for every 6 KiB.
const RECEIVE_STEP: usize = 2 * MAX_RECEIVE_BYTES;

pub(super) struct SystemSocket {
    io: Arc<UdpSocket>,
    state: UdpSocketState,
    /// For batches of jumbo datagrams. After the MTU of a device has shrunk, Linux before 6.14
    /// refuses them with `EINVAL`. quinn then turns batches off for good, but only in this state.
    jumbo_state: UdpSocketState,
    executor: Executor,
    closed_ports: ClosedPorts,
    /// Empties the queue of errors, which counts against the receive buffer. A task would delay the
    /// release of the port.
    reading_errors: Mutex<Fuse<BoxFuture<'static, io::Result<()>>>>,
    /// Whether the send buffer had no room for the latest datagram.
    is_full: AtomicBool,
    /// Number of buffers that the next call fills at most, from the lengths of the latest ones.
    buffers: AtomicUsize,
    mtu: usize,
}

impl SystemSocket {
    pub(super) fn new(
        socket: std::net::UdpSocket,
        mtu: u16,
        executor: &Executor,
        closed_ports: ClosedPorts,
    ) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let jumbo_state = UdpSocketState::new((&socket).into())?;
        let _entered = executor.handle().enter();
        let io = Arc::new(UdpSocket::from_std(socket)?);
        if let Err(error) = errors::enable(&io) {
            tracing::debug!(
                "cannot enable ICMP error reports, so only timeouts reveal a dead peer: {error}"
            );
        }
        let failing = Arc::clone(&io);
        let ports = closed_ports.clone();
        let reading_errors = async move {
            let read = || {
                errors::read(&failing, &ports);
                Err(ErrorKind::WouldBlock.into())
            };
            failing.async_io(Interest::ERROR, read).await
        };
        let reading_errors = Mutex::new(reading_errors.boxed().fuse());
        let is_full = AtomicBool::new(false);
        Ok(Self {
            io,
            state,
            jumbo_state,
            executor: executor.clone(),
            closed_ports,
            reading_errors,
            is_full,
            buffers: AtomicUsize::new(usize::MAX),
            mtu: mtu.into(),
        })
    }

    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(size) = transmit.segment_size.filter(|size| *size > self.mtu) else {
            return self.send_with(&self.state, transmit);
        };
        if self.jumbo_state.max_gso_segments() > 1 {
            return self.send_with(&self.jumbo_state, transmit);
        }
        // After a full buffer, quinn repeats them all, and the peer discards the duplicates.
        transmit.contents.chunks(size).try_for_each(|contents| {
            self.send_with(&self.state, &Transmit { contents, segment_size: None, ..*transmit })
        })
    }

    fn send_with(&self, state: &UdpSocketState, transmit: &Transmit<'_>) -> io::Result<()> {
        let socket = &*self.io;
        for _ in 0..SEND_RETRIES {
            match state.try_send(socket.into(), transmit) {
                // The queue of the network device has dropped the datagram. That is ordinary loss.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(()),
                Err(error) if error.kind() != ErrorKind::WouldBlock => {
                    errors::read(socket, &self.closed_ports);
                }
                sent => return sent,
            }
        }
        // Logs the error, and treats it as loss.
        state.send(socket.into(), transmit)
    }
}

impl SystemSocket {
    /// Makes one system call. If that leaves buffers empty, it has drained the socket, which then
    /// counts as not ready without a second call.
    fn receive(&self, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        let mut last_batch = None;
        let received = self.io.try_io(Interest::READABLE, || {
            let filled = self.state.recv((&self.io).into(), bufs, meta)?;
            // Other systems return one datagram for each call.
            if cfg!(target_os = "linux") && filled < bufs.len() {
                last_batch = Some(filled);
                return Err(ErrorKind::WouldBlock.into());
            }
            Ok(filled)
        });
        last_batch.map_or(received, Ok)
    }
}

impl AsyncUdpSocket for SystemSocket {
    /// Returns a poller for one wait.
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        if !self.is_full.load(Relaxed) {
            return Box::pin(AlwaysWritable);
        }
        let _entered = self.executor.handle().enter();
        Box::pin(SendBufferPoller::new(SockRef::from(&self.io).try_clone()))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.send(transmit);
        self.is_full.store(sent.is_err(), Relaxed);
        sent
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = self.buffers.load(Relaxed).min(bufs.len());
        let bufs = &mut bufs[..count];
        while self.io.poll_recv_ready(cx)?.is_ready() {
            match self.receive(bufs, meta) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => errors::read(&self.io, &self.closed_ports),
                Ok(count) => {
                    let longest = meta[..count].iter().fold(1, |longest, it| it.len.max(longest));
                    self.buffers.store((RECEIVE_STEP / longest).max(1), Relaxed);
                    return Poll::Ready(Ok(count));
                }
            }
        }
        // The future ends only with the runtime.
        let _ = self.reading_errors.lock().poll_unpin(cx);
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        // quinn treats the kernel's "message too long" as packet loss.
        self.state.max_gso_segments().min((MAX_SEND_BYTES / self.mtu).clamp(1, 64))
    }

    fn max_receive_segments(&self) -> usize {
        // quinn allocates 32 buffers of this size, and the kernel never fills a larger one.
        self.state.gro_segments().min(MAX_RECEIVE_BYTES.div_ceil(self.mtu).clamp(1, 64))
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

impl fmt::Debug for SystemSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.io.fmt(f)
    }
}

/// Waits for room in the send buffer.
#[derive(Debug)]
enum SendBufferPoller {
    /// A copy of the socket, with a registration that no earlier error has spoiled.
    Reported(UdpSocket),
    /// A pause, for a process that has no descriptor left for a copy.
    Assumed(Pin<Box<Sleep>>),
}

impl SendBufferPoller {
    fn new(copy: io::Result<Socket>) -> Self {
        let pause = |_| Self::Assumed(Box::pin(sleep(Duration::from_millis(1))));
        copy.and_then(|copy| UdpSocket::from_std(copy.into())).map_or_else(pause, Self::Reported)
    }
}

impl UdpPoller for SendBufferPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Reported(copy) => copy.poll_send_ready(cx),
            Self::Assumed(pause) => pause.poll_unpin(cx).map(Ok),
        }
    }
}

#[cfg(target_os = "linux")]
mod errors {
    use std::io::IoSliceMut;
    use std::net::SocketAddr;
    use std::os::fd::AsRawFd;

    use nix::sys::socket::ControlMessageOwned::{Ipv4RecvErr, Ipv6RecvErr};
    use nix::sys::socket::{MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};

    use super::{ClosedPorts, UdpSocket, io};

    /// Room for the cause of an error, and for the other control messages that quinn has asked for.
    #[repr(align(8))]
    struct ControlBuffer([u8; 512]);

    pub(super) fn enable(socket: &UdpSocket) -> io::Result<()> {
        if socket.local_addr()?.is_ipv6() {
            setsockopt(socket, sockopt::Ipv6RecvErr, &true)?;
        }
        // A socket on `[::]` has peers of both families.
        Ok(setsockopt(socket, sockopt::Ipv4RecvErr, &true)?)
    }

    /// Empties the queue of errors, and reports the closed ports.
    ///
    /// Each entry carries its own cause. The error that a call returns belongs to the newest entry,
    /// so it proves nothing about others.
    pub(super) fn read(socket: &UdpSocket, closed_ports: &ClosedPorts) {
        let mut control = ControlBuffer([0; _]);
        // The content is not needed. But without a buffer, qemu-user fills in no message.
        let mut byte = [0];
        while let Ok(entry) = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut [IoSliceMut::new(&mut byte)],
            Some(&mut control.0),
            MsgFlags::MSG_ERRQUEUE,
        ) {
            // An unreachable network or too large a datagram says nothing about the peer's process.
            let is_refused = entry.cmsgs().into_iter().flatten().any(|message| match message {
                Ipv4RecvErr(cause, _) | Ipv6RecvErr(cause, _) => {
                    cause.ee_errno == libc::ECONNREFUSED.unsigned_abs()
                }
                _ => false,
            });
            if is_refused && let Some(destination) = entry.address.as_ref().and_then(socket_addr) {
                closed_ports.report(destination);
            }
        }
    }

    fn socket_addr(address: &SockaddrStorage) -> Option<SocketAddr> {
        match address.as_sockaddr_in() {
            Some(v4) => Some((*v4).into()),
            None => address.as_sockaddr_in6().map(|v6| (*v6).into()),
        }
    }
}

/// Other systems report errors only to connected sockets.
#[cfg(not(target_os = "linux"))]
mod errors {
    use super::{ClosedPorts, UdpSocket, io};

    pub(super) fn enable(_: &UdpSocket) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn read(_: &UdpSocket, _: &ClosedPorts) {}
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::future::poll_fn;
    use std::net::UdpSocket;

    use tokio::time::timeout;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn socket(addr: &str) -> io::Result<Arc<SystemSocket>> {
        let executor = Executor::new(tokio::runtime::Handle::current());
        let socket = crate::socket::open(addr.parse().unwrap(), 1 << 16)?;
        SystemSocket::new(socket, 1_452, &executor, ClosedPorts::default()).map(Arc::new)
    }

    /// Returns a socket whose port refuses all other senders. No other test can take that port.
    fn closed_port(addr: &str) -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind(addr).unwrap();
        let addr = socket.local_addr().unwrap();
        socket.connect(addr).unwrap();
        (socket, addr)
    }

    fn send(socket: &SystemSocket, destination: SocketAddr, contents: &[u8]) {
        socket
            .try_send(&Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: None,
                src_ip: None,
            })
            .unwrap();
    }

    async fn receive(socket: &SystemSocket) -> u8 {
        let (mut buf, mut meta) = ([0; 16], [RecvMeta::default()]);
        poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buf)], &mut meta))
            .await
            .unwrap();
        buf[0]
    }

    #[tokio::test]
    async fn large_datagrams_are_read_in_steps_and_small_ones_together() {
        let (socket, peer) =
            (socket("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (mut memory, mut meta) = (vec![0; 8 << 16], [RecvMeta::default(); 8]);
        let mut bufs: Vec<_> = memory.chunks_mut(1 << 16).map(IoSliceMut::new).collect();
        for (lengths, expected) in [(&[60_000][..], 1), (&[10; 8], 2), (&[], 6)] {
            for len in lengths {
                peer.send_to(&vec![0; *len], socket.local_addr().unwrap()).unwrap();
            }
            assert_eq!(
                poll_fn(|cx| socket.poll_recv(cx, &mut bufs, &mut meta)).await.unwrap(),
                expected
            );
        }
    }

    #[tokio::test]
    async fn idle_socket_reports_a_closed_port_of_each_family() {
        for (own, peer) in
            [("127.0.0.1:0", "127.0.0.1:0"), ("[::]:0", "127.0.0.1:0"), ("[::1]:0", "[::1]:0")]
        {
            if own.starts_with('[') && UdpSocket::bind("[::1]:0").is_err() {
                continue;
            }
            let (socket, (_held, closed)) = (socket(own).unwrap(), closed_port(peer));
            send(&socket, closed, b"lost");
            tokio::select! {
                byte = receive(&socket) => panic!("the error arrived as the datagram {byte}"),
                taken = timeout(PATIENCE, socket.closed_ports.take()) => assert_eq!(taken, Ok([closed].into())),
            }
        }
    }

    /// The errors would fill the receive buffer many times.
    #[tokio::test]
    async fn errors_cost_other_peers_no_datagram() {
        let (own, peer) = (socket("127.0.0.1:0").unwrap(), socket("127.0.0.1:0").unwrap());
        let (_held, closed) = closed_port("127.0.0.1:0");
        for round in 0..=u8::MAX {
            send(&own, closed, &[0; 1_200]);
            send(&own, peer.local_addr().unwrap(), &[round]);
            assert_eq!(timeout(PATIENCE, receive(&peer)).await, Ok(round));
            send(&own, closed, &[0; 1_200]);
            send(&peer, own.local_addr().unwrap(), &[round]);
            assert_eq!(timeout(PATIENCE, receive(&own)).await, Ok(round));
        }
    }

    #[tokio::test]
    #[ignore = "needs IPv6: just system-tests"]
    async fn refusal_of_another_port_does_not_explain_an_earlier_error() {
        let own = socket("[::1]:0").unwrap();
        let live = socket("[::1]:0").unwrap();
        let (_held, closed) = closed_port("[::1]:0");
        let raw = SockRef::from(&*own.io);
        // Together with its headers, this exceeds the MTU of the loopback device.
        raw.send_to(&vec![0; 65_500], &live.local_addr().unwrap().into()).unwrap_err();
        raw.send_to(b"lost", &closed.into()).unwrap();
        tokio::select! {
            byte = receive(&own) => panic!("the error arrived as the datagram {byte}"),
            taken = timeout(PATIENCE, own.closed_ports.take()) => assert_eq!(taken, Ok([closed].into())),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sender_without_a_free_descriptor_pauses() {
        let mut room =
            Box::pin(SendBufferPoller::new(Err(io::Error::from_raw_os_error(libc::EMFILE))));
        let mut waiting = poll_fn(|cx| room.as_mut().poll_writable(cx));
        assert!((&mut waiting).now_or_never().is_none());
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn full_socket_wakes_its_sender_when_it_has_room() {
        let own = socket("127.0.0.1:0").unwrap();
        own.is_full.store(true, Relaxed);
        let mut poller = Arc::clone(&own).create_io_poller();
        let mut polls = 0;
        let waiting = poll_fn(|cx| {
            polls += 1;
            poller.as_mut().poll_writable(cx)
        });
        timeout(PATIENCE, waiting).await.unwrap().unwrap();
        assert_eq!(polls, 2, "the poller must ask the system");
    }
}
