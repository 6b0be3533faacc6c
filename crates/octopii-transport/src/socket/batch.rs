//! Sends the datagrams of a busy connection with few system calls.
//!
//! quinn hands over at most ten datagrams at once, but the kernel takes 45 of the usual size for
//! nearly the same cost. A batch collects them while the task of a connection runs, and leaves
//! before that task waits. No datagram is therefore delayed, and quinn's pacer still limits the
//! bursts on slow paths. Ten jumbo datagrams are too much for one call, so they take two.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::udp::{EcnCodepoint, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime};

use crate::Executor;
use crate::socket::MAX_SEND_BYTES;

/// Datagrams in a transmit of quinn when it has more to send.
const FULL: usize = 10;

type QuinnTask = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// One batch for each thread, because one for each connection would take too much memory.
    static BATCH: RefCell<DatagramBatch> = RefCell::default();
}

/// Datagrams for one system call. All but the last one have the same size.
#[derive(Debug, Default)]
struct DatagramBatch {
    /// Whether the running task sends this batch when it ends its turn.
    is_open: bool,
    /// Present if there are datagrams.
    header: Option<BatchHeader>,
    contents: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BatchHeader {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    src_ip: Option<IpAddr>,
    segment_size: usize,
}

impl BatchHeader {
    fn send(self, socket: &dyn AsyncUdpSocket, contents: &[u8]) -> io::Result<()> {
        let Self { destination, ecn, src_ip, segment_size } = self;
        let segment_size = Some(segment_size);
        socket.try_send(&Transmit { destination, ecn, src_ip, segment_size, contents })
    }
}

/// Sends `transmit` on `socket`, or adds it to the batch of the running task.
pub(crate) fn send(socket: &dyn AsyncUdpSocket, transmit: &Transmit<'_>) -> io::Result<()> {
    BATCH.with_borrow_mut(|batch| batch.send(socket, transmit))
}

impl DatagramBatch {
    fn send(&mut self, socket: &dyn AsyncUdpSocket, transmit: &Transmit<'_>) -> io::Result<()> {
        let &Transmit { destination, ecn, src_ip, segment_size, contents } = transmit;
        if !self.is_open || (segment_size.is_none() && self.header.is_none()) {
            return socket.try_send(transmit);
        }
        let segment_size = segment_size.unwrap_or(contents.len());
        let header = BatchHeader { destination, ecn, src_ip, segment_size };
        let limit = MAX_SEND_BYTES.min(socket.max_transmit_segments() * segment_size);
        let fits = self.header == Some(header)
            && self.contents.len().is_multiple_of(segment_size)
            && self.contents.len() + contents.len() <= limit;
        if !fits {
            self.flush(socket)?;
        }
        let can_grow = contents.len() == FULL * segment_size
            && self.contents.len() + 2 * contents.len() <= limit;
        if self.header.is_none() && !can_grow {
            return self.send_in_pieces(socket, header, contents);
        }
        self.header = Some(header);
        self.contents.extend_from_slice(contents);
        if can_grow {
            return Ok(());
        }
        match self.flush(socket) {
            // The datagrams are in the batch, so quinn must not repeat them.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            sent => sent,
        }
    }

    /// Sends `contents` without a copy, in as many calls as it takes. The batch must be empty.
    fn send_in_pieces(
        &mut self,
        socket: &dyn AsyncUdpSocket,
        header: BatchHeader,
        contents: &[u8],
    ) -> io::Result<()> {
        let datagrams_per_call = MAX_SEND_BYTES / header.segment_size;
        let mut sent = 0;
        for piece in contents.chunks(datagrams_per_call * header.segment_size) {
            match header.send(socket, piece) {
                // quinn would repeat the earlier pieces too, so the batch keeps the rest.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && sent > 0 => {
                    self.header = Some(header);
                    self.contents.extend_from_slice(&contents[sent..]);
                    break;
                }
                result => result?,
            }
            sent += piece.len();
        }
        Ok(())
    }

    /// Sends the datagrams. They stay only if the socket is full.
    fn flush(&mut self, socket: &dyn AsyncUdpSocket) -> io::Result<()> {
        let Some(header) = self.header else {
            return Ok(());
        };
        let sent = header.send(socket, &self.contents);
        if !sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.header = None;
            self.contents.clear();
        }
        sent
    }
}

/// Closes the batch of this thread when it is dropped, also after a panic.
struct BatchGuard;

impl BatchGuard {
    fn begin() -> Self {
        BATCH.with_borrow_mut(|batch| batch.is_open = true);
        Self
    }

    /// Polls `task` until it has no more datagrams for the batch.
    fn poll(&self, task: &mut QuinnTask, cx: &mut Context<'_>) -> Poll<()> {
        let mut collected = 0;
        loop {
            let polled = task.as_mut().poll(cx);
            // quinn yields after two full transmits.
            let before =
                std::mem::replace(&mut collected, BATCH.with_borrow(|batch| batch.contents.len()));
            if polled.is_ready() || collected <= before {
                return polled;
            }
        }
    }

    /// Sends the datagrams that are left. Returns them if that fails.
    fn end(self, socket: &dyn AsyncUdpSocket) -> Option<DatagramBatch> {
        let mut batch = BATCH.take();
        if let Err(error) = batch.flush(socket) {
            tracing::trace!("cannot send datagrams now: {error}");
            return Some(batch);
        }
        // The thread keeps its buffer.
        BATCH.set(batch);
        None
    }
}

impl Drop for BatchGuard {
    fn drop(&mut self) {
        BATCH.with_borrow_mut(|batch| {
            batch.is_open = false;
            batch.header = None;
            batch.contents.clear();
        });
    }
}

/// Runs a task of quinn, and sends its batch after each turn.
async fn drive(mut task: QuinnTask, socket: Arc<dyn AsyncUdpSocket>) {
    let mut is_done = false;
    while !is_done {
        let left = poll_fn(|cx| {
            let turn = BatchGuard::begin();
            is_done = turn.poll(&mut task, cx).is_ready();
            match turn.end(&*socket) {
                None if !is_done => Poll::Pending,
                left => Poll::Ready(left),
            }
        });
        let Some(mut batch) = left.await else { continue };
        if let Err(error) = flush_when_writable(&mut batch, &socket).await {
            tracing::debug!("cannot send datagrams: {error}");
        }
    }
}

async fn flush_when_writable(
    batch: &mut DatagramBatch,
    socket: &Arc<dyn AsyncUdpSocket>,
) -> io::Result<()> {
    loop {
        match batch.flush(&**socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let mut poller = Arc::clone(socket).create_io_poller();
                poll_fn(|cx| poller.as_mut().poll_writable(cx)).await?;
            }
            sent => return sent,
        }
    }
}

/// The runtime for an endpoint of quinn. Its socket must send through [`send`].
#[derive(Debug)]
pub(crate) struct BatchingRuntime {
    pub(crate) executor: Executor,
    pub(crate) socket: Arc<dyn AsyncUdpSocket>,
}

impl Runtime for BatchingRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.executor.new_timer(deadline)
    }

    fn spawn(&self, task: QuinnTask) {
        self.executor.spawn(drive(task, Arc::clone(&self.socket)));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.executor.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        Runtime::now(&self.executor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io::IoSliceMut;
    use std::sync::Mutex;

    use quinn::UdpPoller;
    use quinn::udp::RecvMeta;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::socket::AlwaysWritable;

    const SIZE: usize = 1_452;
    const JUMBO: usize = 8_952;

    /// The port of the destination, the size of the segments, and their contents.
    type Call = (u16, usize, Vec<u8>);

    /// Records the system calls. Is full for this share of them.
    #[derive(Debug)]
    struct Kernel(Mutex<(Vec<Call>, StdRng)>, f64);

    impl AsyncUdpSocket for Kernel {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(AlwaysWritable)
        }

        fn try_send(&self, sent: &Transmit<'_>) -> io::Result<()> {
            let (calls, random) = &mut *self.0.lock().unwrap();
            if random.random_bool(self.1) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let size = sent.segment_size.unwrap_or(sent.contents.len());
            assert!(sent.contents.len() <= MAX_SEND_BYTES.min(45 * size));
            calls.push((sent.destination.port(), size, sent.contents.to_vec()));
            Ok(())
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn max_transmit_segments(&self) -> usize {
            45
        }
    }

    /// Sends like quinn: two transmits in a turn. Returns the system calls before the task waits.
    async fn calls_for(transmits: &[Call], full: f64) -> Vec<Call> {
        let kernel = Arc::new(Kernel(Mutex::new((Vec::new(), StdRng::seed_from_u64(1))), full));
        let (socket, mut left) = (Arc::clone(&kernel), VecDeque::from(transmits.to_vec()));
        let task = poll_fn(move |cx| {
            for _ in 0..2 {
                let Some((port, size, contents)) = left.pop_front() else { return Poll::Pending };
                let (destination, segment_size) =
                    (([127, 0, 0, 1], port).into(), (contents.len() > size).then_some(size));
                let transmit = Transmit {
                    destination,
                    ecn: None,
                    src_ip: None,
                    segment_size,
                    contents: &contents,
                };
                while send(&*socket, &transmit).is_err() {}
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        });
        let mut driving = Box::pin(drive(Box::pin(task), kernel.clone()));
        for _ in 0..=transmits.len() {
            assert!(poll_fn(|cx| Poll::Ready(driving.as_mut().poll(cx))).await.is_pending());
        }
        std::mem::take(&mut kernel.0.lock().unwrap().0)
    }

    #[tokio::test]
    async fn full_transmits_share_a_system_call() {
        let calls = calls_for(&vec![(1, SIZE, vec![7; FULL * SIZE]); 9], 0.0).await;
        assert_eq!(calls.iter().map(|call| call.2.len() / SIZE).collect::<Vec<_>>(), [40, 40, 10]);
    }

    #[tokio::test]
    async fn ten_jumbo_datagrams_take_two_system_calls() {
        let calls = calls_for(&[(1, JUMBO, vec![7; FULL * JUMBO])], 0.0).await;
        assert_eq!(calls.iter().map(|call| call.2.len() / JUMBO).collect::<Vec<_>>(), [7, 3]);
    }

    #[tokio::test]
    async fn datagrams_leave_once_unchanged_and_in_order() {
        let mut random = StdRng::seed_from_u64(2);
        let mut transmit = |n: usize| {
            let usual = if n < 300 { SIZE } else { JUMBO };
            let size = if random.random_bool(0.9) { usual } else { 1_200 };
            let len = if random.random_bool(0.7) {
                FULL * size
            } else {
                random.random_range(1..FULL * size)
            };
            (1 + u16::from(random.random_bool(0.1)), size, vec![n as u8; len])
        };
        let transmits: Vec<Call> = (0..500).map(&mut transmit).collect();
        let datagrams = |calls: &[Call]| -> Vec<(u16, Vec<u8>)> {
            calls
                .iter()
                .flat_map(|(port, size, all)| all.chunks(*size).map(|one| (*port, one.to_vec())))
                .collect()
        };
        for full in [0.0, 0.5] {
            assert!(
                datagrams(&calls_for(&transmits, full).await) == datagrams(&transmits),
                "full: {full}"
            );
        }
    }
}
