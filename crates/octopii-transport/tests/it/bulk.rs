//! A stream continues on a bulk connection, and loses no byte if that fails.

mod middlebox;
mod plain_frames;

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use octopii_testkit::{DEADLINE, eventually, world};
use octopii_transport::internal::{BulkRoute, BulkTotals, MemoryLink};
use octopii_transport::{
    ClusterAuthority, Connection, Endpoint, PeerRole, RecvStream, RevocationSubject, Rights,
    SendStream, StreamError, StreamKind, Transport,
};
use rand::{Rng, SeedableRng};
use tokio::time::timeout;

use self::middlebox::{Fault, Middlebox};
use crate::{bind_real, endpoint};

/// Bytes that a test writes before its stream moves.
const ON_QUIC: usize = 100_000;

static CONTENT: LazyLock<Bytes> = LazyLock::new(|| {
    // The period is prime, so a misplaced piece shows.
    let mut period = vec![0; 1_000_003];
    rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut period);
    Bytes::from(period.repeat(13)).slice(..12 << 20)
});

struct Pair {
    authority: ClusterAuthority,
    sender: Endpoint,
    receiver: Endpoint,
}

struct Stream {
    connection: Connection,
    send: SendStream,
    recv: RecvStream,
    _other_halves: (SendStream, RecvStream),
}

impl Pair {
    fn new(at_sender: BulkRoute, at_receiver: BulkRoute) -> Self {
        let authority = ClusterAuthority::generate().unwrap();
        let [sender, receiver] = [(1, at_sender), (2, at_receiver)].map(|(id, route)| {
            let node = endpoint(&authority, id);
            node.set_bulk_route(route);
            node.force_bulk_from(ON_QUIC as u64 + 1);
            node
        });
        Self { authority, sender, receiver }
    }

    fn with_node_port() -> Self {
        let mut pairs = std::iter::repeat_with(|| Self::new(BulkRoute::Dial, BulkRoute::Dial));
        pairs.find(|pair| pair.receiver.listen_on_tcp().is_ok()).unwrap()
    }

    async fn open(&self) -> Stream {
        self.open_via(self.receiver.local_addr()).await
    }

    async fn open_via(&self, addr: SocketAddr) -> Stream {
        let mut acceptor = self.receiver.acceptor(StreamKind::Transfer).unwrap();
        let connection = self.sender.connect(addr).await.unwrap();
        let (send, unused) = connection.open(StreamKind::Transfer).await.unwrap();
        let incoming = acceptor.accept().await.unwrap();
        Stream { connection, send, recv: incoming.recv, _other_halves: (incoming.send, unused) }
    }

    fn totals(&self) -> BulkTotals {
        BulkTotals {
            received: self.receiver.monitor().bulk.totals().received,
            ..self.sender.monitor().bulk.totals()
        }
    }
}

impl Stream {
    /// Sends `len` bytes, and checks that they arrive while the sender no longer touches its
    /// stream.
    async fn carry(&mut self, len: usize) {
        let mut arrived = vec![0; len];
        let both = async {
            tokio::try_join!(write(&mut self.send, len), self.recv.read_exact(&mut arrived))
        };
        timeout(DEADLINE, both).await.unwrap().unwrap();
        assert!(arrived == CONTENT[..len], "other bytes have arrived");
    }

    async fn finish(mut self) {
        self.send.finish().unwrap();
        assert_eq!(self.read_to_end().await, Ok(0));
        assert_eq!(self.send.stopped().await, Ok(None));
    }

    async fn read_to_end(&mut self) -> Result<usize, StreamError> {
        read_to_end(&mut self.recv).await
    }

    async fn write_until_error(&mut self) -> StreamError {
        loop {
            if let Err(error) = timeout(DEADLINE, write(&mut self.send, 1 << 20)).await.unwrap() {
                return error;
            }
        }
    }
}

async fn write(send: &mut SendStream, len: usize) -> Result<(), StreamError> {
    send.write_chunk(CONTENT.slice(..ON_QUIC)).await?;
    send.write_chunk(CONTENT.slice(ON_QUIC..len)).await
}

async fn read_to_end(recv: &mut RecvStream) -> Result<usize, StreamError> {
    let mut len = 0;
    while let Some(chunk) = timeout(DEADLINE, recv.read_chunk(usize::MAX)).await.unwrap()? {
        len += chunk.len();
    }
    Ok(len)
}

#[tokio::test]
async fn stream_moves_if_either_side_listens() {
    use BulkRoute::{Dial, Listen};
    for pair in [
        Pair::new(Listen, Dial),
        Pair::new(Dial, Listen),
        Pair::new(Listen, Listen),
        Pair::with_node_port(),
    ] {
        let mut stream = pair.open().await;
        stream.carry(CONTENT.len()).await;
        let connection = stream.connection.clone();
        stream.finish().await;
        assert!(pair.totals().received > CONTENT.len() as u64 / 2, "{:?}", pair.totals());
        assert!(connection.stats().bytes_sent > CONTENT.len() as u64);
        assert!(pair.receiver.connections()[0].bytes_received > CONTENT.len() as u64);
        eventually("both sides have closed their streams", async || {
            connection.streams_open() == 0 && pair.receiver.connections()[0].streams_open == 0
        })
        .await;
    }
}

#[tokio::test]
async fn stream_stays_on_quic_without_a_port_or_without_consent() {
    use BulkRoute::{Dial, Listen, Off};
    let [only_udp, in_tunnel] = [Transport::Udp, Transport::Tcp].map(|transport| {
        let pair = Pair::with_node_port();
        pair.sender.set_transport(transport);
        pair
    });
    in_tunnel.sender.set_bulk_route(Listen);
    for pair in
        [Pair::new(Dial, Dial), Pair::new(Listen, Off), Pair::new(Off, Listen), only_udp, in_tunnel]
    {
        let mut stream = pair.open().await;
        stream.carry(1 << 20).await;
        stream.finish().await;
        assert_eq!(pair.totals().sent, 0);
    }
}

#[tokio::test]
async fn stream_continues_on_quic_after_each_fault_of_tcp() {
    // The short stream is written completely before its fault.
    for (len, at) in [(CONTENT.len(), 3 << 20), (300_000, 150_000)] {
        for fault in [Fault::Cut(at), Fault::Stall(at), Fault::Change(at)] {
            let pair = Pair::with_node_port();
            let middlebox = Middlebox::start(pair.receiver.local_addr(), fault).await;
            let mut stream = pair.open_via(middlebox.addr).await;
            stream.carry(len).await;
            stream.finish().await;
            assert!(pair.totals().fallbacks > 0, "{fault:?}");
        }
    }
}

#[tokio::test]
async fn finished_stream_arrives_after_a_stall_although_it_is_dropped() {
    let pair = Pair::with_node_port();
    let middlebox = Middlebox::start(pair.receiver.local_addr(), Fault::Stall(150_000)).await;
    let mut stream = pair.open_via(middlebox.addr).await;
    write(&mut stream.send, 300_000).await.unwrap();
    stream.send.finish().unwrap();
    drop(stream.send);
    assert_eq!(read_to_end(&mut stream.recv).await, Ok(300_000));
}

#[tokio::test]
async fn tcp_carries_no_plain_text_and_strangers_cannot_keep_it_out() {
    for fault in [Fault::None, Fault::Crowd] {
        let pair = Pair::with_node_port();
        let middlebox = Middlebox::start(pair.receiver.local_addr(), fault).await;
        pair.open_via(middlebox.addr).await.carry(300_000).await;
        assert!(pair.totals().sent > 0, "{fault:?}");
        assert!(!middlebox.seen.lock().windows(16).any(|seen| *seen == CONTENT[ON_QUIC..][..16]));
    }
}

#[tokio::test]
async fn reader_that_pauses_holds_the_sender_up_and_keeps_its_connection() {
    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    let writing = timeout(Duration::from_secs(2), stream.send.write_chunk(CONTENT.clone()));
    writing.await.unwrap_err();
    let totals = pair.totals();
    assert!(totals.sent - totals.received < 5 << 20 && totals.received < 2 << 20, "{totals:?}");
    assert_eq!(totals.fallbacks, 0);
}

#[tokio::test]
async fn idle_stream_frees_its_connection_and_moves_again() {
    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    // The other one is the control stream.
    eventually("the bulk connection ends", async || stream.connection.streams_open() == 1).await;
    let before = pair.totals().sent;
    stream.carry(1 << 20).await;
    stream.finish().await;
    assert!(pair.totals().sent > before);
}

#[tokio::test]
async fn reset_and_stop_keep_their_codes() {
    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    stream.send.reset(7);
    assert_eq!(stream.read_to_end().await, Err(StreamError::Reset(7)));

    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    stream.recv.stop(8);
    assert_eq!(stream.write_until_error().await, StreamError::Stopped(8));
    assert_eq!(stream.send.stopped().await, Ok(Some(8)));
}

#[tokio::test]
async fn dropped_stream_does_not_look_complete() {
    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    drop(stream.send);
    assert_eq!(read_to_end(&mut stream.recv).await, Err(StreamError::Reset(0)));
}

#[tokio::test]
async fn revoked_peer_gets_no_further_byte() {
    let pair = Pair::new(BulkRoute::Listen, BulkRoute::Dial);
    let mut stream = pair.open().await;
    stream.carry(1 << 20).await;
    let before = pair.totals().sent;
    let revocation = pair.authority.revoke(RevocationSubject::Node(2), 0).unwrap();
    pair.sender.revoke(&revocation).await.unwrap();
    assert!(matches!(stream.write_until_error().await, StreamError::ConnectionLost(_)));
    assert!(matches!(stream.read_to_end().await, Err(StreamError::ConnectionLost(_))));
    assert_eq!(pair.totals().sent, before);
}

#[tokio::test]
async fn connection_from_before_a_renewal_still_moves_its_streams() {
    let pair = Pair::with_node_port();
    let mut stream = pair.open().await;
    for node in [&pair.sender, &pair.receiver] {
        node.set_identity(&pair.authority.issue(node.node_id()).unwrap()).unwrap();
    }
    stream.carry(1 << 20).await;
    assert!(pair.totals().sent > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn frames_keep_their_order_across_many_breaks() {
    let link = MemoryLink::breaking_after(70_001);
    let pair = Pair::new(BulkRoute::Memory(link.clone()), BulkRoute::Memory(link.clone()));
    let Stream { mut send, mut recv, _other_halves, .. } = pair.open().await;
    let frames = || (0..300).map(|number| &CONTENT[number..][..number * 7919 % 50_000]);
    tokio::spawn(async move {
        for frame in frames() {
            send.write_frame(frame).await.unwrap();
        }
        send.finish().unwrap();
    });
    for frame in frames() {
        let arrived = timeout(DEADLINE, recv.read_frame(usize::MAX)).await.unwrap();
        assert!(arrived.unwrap().unwrap() == frame);
    }
    assert_eq!(read_to_end(&mut recv).await, Ok(0));
    assert!(link.breaks() > 10, "{}", link.breaks());
    assert_eq!(pair.totals().sent, 0, "memory is no traffic");
}

#[tokio::test]
async fn a_stream_moves_after_the_certificate_of_its_handshake_was_renewed() {
    // The sockets and timers are real, but the test sets the calendar.
    let _calendar = world::enter(0);
    let hour = Duration::from_secs(3600);
    let authority = ClusterAuthority::generate().unwrap();
    let valid_for = |time: Duration| {
        let rights = Rights::default().until((world::EPOCH + time).as_secs());
        authority.issue_with(7, PeerRole::Client, &rights).unwrap()
    };
    let renewed = valid_for(3 * hour);
    let [sender, receiver] = [valid_for(hour), authority.issue(2).unwrap()].map(|identity| {
        let node = bind_real(&identity, Default::default());
        node.set_bulk_route(BulkRoute::Listen);
        node.force_bulk_from(ON_QUIC as u64 + 1);
        node
    });
    let pair = Pair { authority, sender, receiver };
    let mut stream = pair.open().await;
    let first = pair.sender.identity();
    pair.sender.set_identity(&renewed).unwrap();
    // The sender dials again after the receiver has read its proof.
    timeout(DEADLINE, stream.connection.doubted()).await.unwrap();

    world::set_elapsed(2 * hour);
    first.check_as_client().expect_err("the first certificate has expired");
    // Each endpoint checks its peers once a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    stream.carry(1 << 20).await;
    assert!(pair.totals().sent > 0, "the stream has stayed on QUIC");
}
