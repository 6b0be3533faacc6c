//! The socket that quinn sees: UDP and all tunnels in one.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use super::switch::DatagramPath;
use super::{Tunnels, is_carried};
use crate::socket::{MAX_RECEIVE_BYTES, canonical};

#[derive(Debug)]
pub(super) struct CombinedSocket {
    pub(super) udp: Arc<dyn AsyncUdpSocket>,
    pub(super) tunnels: Tunnels,
    pub(super) is_ipv6: bool,
    /// Size of the largest datagram that the endpoint accepts.
    pub(super) largest: u16,
}

impl CombinedSocket {
    /// Sends a datagram over UDP that belongs to no connection.
    pub(super) fn send_plain(&self, contents: &[u8], to: SocketAddr) -> io::Result<()> {
        let destination = self.in_own_family(to);
        let transmit =
            Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
        self.udp.try_send(&transmit)
    }

    /// Returns `addr` in the form in which the UDP socket reports it. quinn compares that form.
    fn in_own_family(&self, addr: SocketAddr) -> SocketAddr {
        match addr {
            SocketAddr::V4(v4) if self.is_ipv6 => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            addr => addr,
        }
    }

    /// Fills buffers from the tunnels. Returns their number.
    fn receive_tunnelled(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut filled = 0;
        let mut busy = None;
        for _ in 0..bufs.len() {
            let (addr, tunnel) = {
                let mut state = self.tunnels.0.lock();
                state.ready.extend(busy.take());
                let Some(addr) = state.ready.pop_front() else {
                    state.receiver.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
                    return Ok(filled);
                };
                let tunnel = state.tunnels.get(&addr);
                (addr, tunnel.map(|tunnel| (Arc::clone(&tunnel.socket), tunnel.signal.clone())))
            };
            if let Some((socket, signal)) = tunnel
                && let Poll::Ready((len, _)) =
                    socket.poll_recv(&mut Context::from_waker(&signal), &mut bufs[filled])?
            {
                busy = Some(addr);
                let addr = self.in_own_family(addr);
                meta[filled] = RecvMeta { addr, len, stride: len, ecn: None, dst_ip: None };
                filled += 1;
            }
        }
        self.tunnels.0.lock().ready.extend(busy);
        cx.waker().wake_by_ref();
        Ok(filled)
    }

    /// Inspects what has arrived over UDP. Passes probes to their readers, and gives the datagrams
    /// of a tunnel's peer the address of that tunnel.
    fn sort_udp(&self, bufs: &[IoSliceMut<'_>], meta: &mut [RecvMeta]) {
        let mut state = self.tunnels.0.lock();
        state.has_received_udp = true;

        for (buf, meta) in bufs.iter().zip(meta) {
            let from = canonical(meta.addr);
            // quinn gets the probes too, and discards them as packets of no connection.
            let mut has_packet = false;
            for datagram in buf[..meta.len].chunks(meta.stride.max(1)) {
                has_packet |= !state.probe_readers.deliver(datagram, from);
            }
            if !has_packet {
                continue;
            }

            let Some(addr) = state.udp_sources.get(&from) else { continue };
            meta.addr = self.in_own_family(*addr);
            if let Some(tunnel) = state.tunnels.get(addr)
                && tunnel.switch.path() == DatagramPath::Undecided
            {
                // The peer has moved, so this side follows.
                tunnel.switch.set(DatagramPath::Udp(from));
            }
        }
    }
}

impl AsyncUdpSocket for CombinedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.udp).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let to = canonical(transmit.destination);
        let Some((socket, switch)) = self.tunnels.socket_and_switch(to) else {
            // The last datagrams for a closed tunnel must not reach the network.
            return if is_carried(to) { Ok(()) } else { self.udp.try_send(transmit) };
        };

        let (path, limit) = switch.path_and_limit();
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        if size > limit {
            switch.record_dropped_probe(size);
            return Ok(());
        }
        match path {
            DatagramPath::Udp(addr) => {
                let destination = self.in_own_family(addr);
                self.udp.try_send(&Transmit { destination, ..transmit.clone() })
            }
            DatagramPath::Undecided | DatagramPath::Trial | DatagramPath::Tunnel => {
                transmit.contents.chunks(size).try_for_each(|it| socket.try_send(it, to))
            }
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // Busy tunnels leave half of the buffers to UDP.
        let share = bufs.len().div_ceil(2);
        let tunnelled = self.receive_tunnelled(cx, &mut bufs[..share], meta)?;
        if tunnelled < bufs.len()
            && let Poll::Ready(direct) =
                self.udp.poll_recv(cx, &mut bufs[tunnelled..], &mut meta[tunnelled..])?
        {
            let filled = tunnelled + direct;
            self.sort_udp(&bufs[tunnelled..filled], &mut meta[tunnelled..filled]);
            return Poll::Ready(Ok(filled));
        }
        if tunnelled == 0 { Poll::Pending } else { Poll::Ready(Ok(tunnelled)) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        // quinn multiplies this by the size of the largest datagram, for each of its buffers.
        MAX_RECEIVE_BYTES.div_ceil(self.largest.into())
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}
