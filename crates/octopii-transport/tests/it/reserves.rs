//! Bulk streams leave streams and windows to consensus and unary calls.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use octopii_testkit::{loopback, simulated};
use octopii_transport::{
    Acceptor, ClusterAuthority, Connection, Endpoint, EndpointOptions, Limits, RecvStream,
    SendStream, StreamError, StreamKind,
};
use tokio::time::timeout;

use crate::{endpoint, endpoint_with, pattern};

const SOON: Duration = Duration::from_secs(30);

/// Returns node 1 with these limits, node 2 with the default ones, and a connection from node 2.
async fn connected(limits: Limits) -> (Endpoint, Endpoint, Connection) {
    let authority = ClusterAuthority::generate().unwrap();
    let a = endpoint_with(&authority, 1, EndpointOptions { limits, ..EndpointOptions::default() });
    let b = endpoint(&authority, 2);
    let connection = b.connect(a.local_addr()).await.unwrap();
    (a, b, connection)
}

fn small_windows() -> Limits {
    Limits {
        stream_window: 256 << 10,
        connection_window: 2 << 20,
        streams_per_connection: 64,
        ..Limits::default()
    }
}

/// Sends `len` bytes on a new stream, and reads them at the peer.
async fn pass(connection: &Connection, kind: StreamKind, acceptor: &mut Acceptor, len: usize) {
    let content = pattern(len);
    let passing = async {
        let (mut send, _recv) = connection.open(kind).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        let (sent, received) =
            tokio::join!(send.write_frame(&content), incoming.recv.read_frame(len));
        sent.unwrap();
        assert!(received.unwrap().unwrap() == content);
    };
    timeout(SOON, passing).await.unwrap_or_else(|_| panic!("a {kind:?} stream is stuck"));
}

/// Writes until the stream takes no more. Returns the number of bytes.
async fn fill(send: &mut SendStream) -> usize {
    let mut written = 0;
    while timeout(Duration::from_millis(30), send.write_all(&[7; 1024]))
        .await
        .is_ok_and(|sent| sent.is_ok())
    {
        written += 1024;
    }
    written
}

#[simulated]
async fn unread_streams_stop_no_other_stream() {
    let (a, _b, connection) = connected(small_windows()).await;
    let kinds = [StreamKind::Raft, StreamKind::Rpc, StreamKind::Tree];
    let mut acceptors = kinds.map(|kind| a.acceptor(kind).unwrap());
    let _unread = [StreamKind::Message, StreamKind::Transfer].map(|kind| a.acceptor(kind).unwrap());
    pass(&connection, StreamKind::Raft, &mut acceptors[0], 1).await;
    let mut stalled = Vec::new();
    for kind in [StreamKind::Message, StreamKind::Transfer].repeat(8) {
        let (mut send, recv) =
            timeout(SOON, connection.open(kind)).await.expect("there is room").unwrap();
        assert!(fill(&mut send).await <= 256 << 10);
        // The bytes of a finished stream stay unread too.
        send.finish().unwrap();
        stalled.push(recv);
    }
    pass(&connection, StreamKind::Raft, &mut acceptors[0], 3 << 20).await;
    pass(&connection, StreamKind::Rpc, &mut acceptors[1], 3 << 20).await;
    pass(&connection, StreamKind::Tree, &mut acceptors[2], 20_000).await;
}

/// The reader keeps the stream, so it reports no room.
#[simulated]
async fn write_that_waits_for_room_ends_with_its_stream_or_its_connection() {
    let (a, _b, connection) = connected(Limits { stream_window: 2 << 20, ..small_windows() }).await;
    let mut acceptor = a.acceptor(StreamKind::Message).unwrap();
    for is_stopped in [true, false] {
        let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        let ending = async {
            tokio::time::sleep(Duration::from_millis(2500)).await;
            if is_stopped { incoming.recv.stop(7) } else { incoming.connection.close("") }
        };
        let writing = timeout(SOON, send.write_chunk(vec![0; 4 << 20].into()));
        let error = tokio::join!(writing, ending).0.unwrap().unwrap_err();
        assert_eq!(matches!(error, StreamError::Stopped(7)), is_stopped, "{error}");
    }
}

#[simulated]
async fn unread_messages_leave_window_for_transfers_and_streams_for_calls() {
    let limits = small_windows();
    let (a, _b, connection) = connected(limits.clone()).await;
    let _unread = [StreamKind::Message, StreamKind::Transfer, StreamKind::Rpc]
        .map(|kind| a.acceptor(kind).unwrap());
    let mut stalled = Vec::new();
    for _ in 0..limits.streams_per_connection / 2 {
        let (mut send, recv) =
            timeout(SOON, connection.open(StreamKind::Message)).await.unwrap().unwrap();
        if stalled.len() < 8 {
            fill(&mut send).await;
        }
        stalled.push((send, recv));
    }
    assert!(
        timeout(Duration::from_millis(50), connection.open(StreamKind::Message)).await.is_err()
    );
    connection.open_lasting(StreamKind::Rpc, b"").await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
    let sixteenth = vec![7; limits.connection_window as usize / 16];
    timeout(SOON, send.write_all(&sixteenth))
        .await
        .expect("the transfer has only its floor")
        .unwrap();
}

#[simulated]
async fn short_backlog_waits_for_the_reader_before_the_window_is_full() {
    let (a, b, connection) = connected(Limits::default()).await;
    let mut acceptor = a.acceptor(StreamKind::Tree).unwrap();
    // Only a short path has a short backlog.
    loopback::set_link(
        a.local_addr(),
        loopback::Link { latency: Duration::ZERO, ..Default::default() },
    );
    pass(&connection, StreamKind::Tree, &mut acceptor, 400_000).await;
    assert!(b.connections()[0].min_rtt < Duration::from_millis(2));
    let content = Bytes::from(pattern(12 << 20));
    for is_limited in [true, false] {
        let (mut send, _recv) = connection.open(StreamKind::Tree).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        if is_limited {
            send.limit_backlog();
        }
        let mut writing = Box::pin(send.write_chunk(content.clone())).shared();
        assert_eq!(
            timeout(Duration::from_millis(200), &mut writing.clone()).await.is_err(),
            is_limited
        );
        let mut read = vec![0; content.len()];
        let both = async { tokio::try_join!(&mut writing, incoming.recv.read_exact(&mut read)) };
        timeout(SOON, both).await.unwrap().unwrap();
        assert!(read == content);
    }
}

/// Each way in which a stream can end returns its part of the window.
#[simulated]
async fn ended_streams_return_their_window() {
    let (a, _b, connection) = connected(small_windows()).await;
    let mut acceptor = a.acceptor(StreamKind::Transfer).unwrap();
    let content = Bytes::from(vec![7; 200 << 10]);
    let rounds = async {
        let mut kept = Vec::new();
        for round in 0..40 {
            let (mut send, recv) = connection.open(StreamKind::Transfer).await.unwrap();
            let mut incoming = acceptor.accept().await.unwrap();
            send.write_chunk(content.clone()).await.unwrap();
            incoming.send.write_chunk(content.clone()).await.unwrap();
            match round % 4 {
                0 => send.reset(5),
                _ => send.finish().unwrap(),
            }
            incoming.send.finish().unwrap();
            if round % 2 == 0 {
                kept.push(recv);
            }
        }
    };
    timeout(SOON, rounds).await.expect("no write waits for an ended stream");
}

#[simulated]
async fn a_writer_that_waits_for_its_share_notices_the_end() {
    let limits = Limits { connection_window: 256 << 10, ..Limits::default() };
    let (a, _b, connection) = connected(limits).await;
    let mut acceptor = a.acceptor(StreamKind::Transfer).unwrap();
    for closes in [false, true] {
        let (mut send, _recv) = connection.open(StreamKind::Transfer).await.unwrap();
        let mut incoming = acceptor.accept().await.unwrap();
        fill(&mut send).await;
        let ending = async { if closes { a.close_now() } else { incoming.recv.stop(9) } };
        let (written, ()) = tokio::join!(timeout(SOON, send.write_all(&[7; 1 << 18])), ending);
        let error = written.expect("the write ends").unwrap_err();
        assert_eq!(matches!(error, StreamError::ConnectionLost(_)), closes, "{error}");
        assert_eq!(error == StreamError::Stopped(9), !closes, "{error}");
    }
}

#[simulated]
async fn each_class_leaves_streams_to_the_next() {
    let (a, _b, connection) = connected(small_windows()).await;
    let mut raft = a.acceptor(StreamKind::Raft).unwrap();
    let kinds = [StreamKind::Message, StreamKind::Transfer, StreamKind::Rpc];
    let _unread = kinds.map(|kind| a.acceptor(kind).unwrap());
    let mut open: Vec<(SendStream, RecvStream)> = Vec::new();
    for _ in 0..40 {
        open.push(connection.open_lasting(StreamKind::Rpc, b"").await.unwrap());
    }
    let refused = connection.open_lasting(StreamKind::Rpc, b"").await;
    assert_eq!(refused.unwrap_err(), StreamError::TooMany { limit: 40 });
    for kind in kinds {
        for _ in 0..4 {
            open.push(timeout(SOON, connection.open(kind)).await.unwrap().unwrap());
        }
        assert!(
            timeout(Duration::from_millis(50), connection.open(kind)).await.is_err(),
            "{kind:?}"
        );
    }
    // The peer announces its free streams in batches, so one round would prove little.
    for _ in 0..50 {
        pass(&connection, StreamKind::Raft, &mut raft, 10).await;
    }
    open.swap_remove(0);
    timeout(SOON, connection.open_lasting(StreamKind::Rpc, b"")).await.unwrap().unwrap();
    open.push(connection.open(StreamKind::Message).await.unwrap());
    let (waited, ()) = tokio::join!(connection.open(StreamKind::Message), async { a.close_now() });
    assert!(matches!(waited, Err(StreamError::ConnectionLost(_))), "{waited:?}");
}

/// The test never yields, so no acknowledgement frees the send window.
#[tokio::test]
async fn a_full_send_window_has_room_for_calls_and_consensus() {
    let authority = ClusterAuthority::generate().unwrap();
    let limits = Limits { send_window: 64 << 10, ..Limits::default() };
    let a = endpoint_with(&authority, 1, EndpointOptions { limits, ..EndpointOptions::default() });
    let b = endpoint(&authority, 2);
    let connection = a.connect(b.local_addr()).await.unwrap();
    let mut open = Vec::new();
    for kind in [StreamKind::Transfer, StreamKind::Rpc, StreamKind::Raft] {
        let (mut send, recv) =
            connection.open(kind).now_or_never().expect("there is room").unwrap();
        send.write_all(&[7; 4000]).now_or_never().expect("there is room").unwrap();
        assert!(send.write_all(&[7; 64 << 10]).now_or_never().is_none());
        open.push((send, recv));
    }
}
