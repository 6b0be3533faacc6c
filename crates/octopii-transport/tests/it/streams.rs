//! Streams reach the acceptor of their kind, complete and in order.

use std::time::Duration;

use bytes::Bytes;
use octopii_testkit::simulated;
use octopii_transport::{ClusterAuthority, StreamError, StreamKind};
use tokio::time::timeout;

use crate::{endpoint, pattern};

#[tokio::test]
async fn each_kind_reaches_its_own_acceptor() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptors: Vec<_> =
        StreamKind::ALL.iter().map(|k| (*k, b.acceptor(*k).unwrap())).collect();
    let connection = a.connect(b.local_addr()).await.unwrap();
    assert_eq!(connection.peer().node_id, 2);

    // Opens the streams in reverse order, on one connection.
    let mut open = Vec::new();
    for kind in StreamKind::ALL.iter().rev() {
        let (mut send, recv) = connection.open(*kind).await.unwrap();
        send.write_frame(format!("{kind:?}").as_bytes()).await.unwrap();
        send.finish().unwrap();
        open.push((send, recv));
    }
    for (kind, acceptor) in &mut acceptors {
        let mut incoming = acceptor.accept().await.unwrap();
        let frame = incoming.recv.read_frame(100).await.unwrap().unwrap();
        assert_eq!(frame, format!("{kind:?}").as_bytes());
        assert_eq!(incoming.recv.read_frame(100).await.unwrap(), None);
        assert_eq!(incoming.connection.peer().node_id, 1);
    }
}

#[test]
fn stream_kinds_match_the_wire_format() {
    use StreamKind::{Message, Raft, Rpc, Transfer};
    assert_eq!([Message, Rpc, Transfer, Raft].map(|kind| kind as u8), [1, 2, 3, 4]);
}

#[tokio::test]
async fn a_kind_without_an_acceptor_is_refused() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let (_send, mut recv) =
        a.connect(b.local_addr()).await.unwrap().open(StreamKind::Rpc).await.unwrap();
    assert_eq!(recv.read_frame(100).await, Err(StreamError::Reset(1)));
}

#[tokio::test]
async fn an_abandoned_frame_is_an_error() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = b.acceptor(StreamKind::Message).unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();

    let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
    send.write_all(&[10, 0, 0, 0, b'x']).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    drop(send);
    assert_eq!(incoming.recv.read_frame(100).await, Err(StreamError::Reset(0)));

    // The stream is finished in the middle of a frame.
    let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
    send.write_all(&[10, 0, 0, 0, b'x']).await.unwrap();
    send.finish().unwrap();
    let mut incoming = acceptor.accept().await.unwrap();
    assert_eq!(incoming.recv.read_frame(100).await, Err(StreamError::UnexpectedEnd));
}

#[simulated]
async fn large_frame_survives_cancelled_reads_and_reports_how_its_stream_ends() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = b.acceptor(StreamKind::Message).unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();
    let content = pattern(200_000);
    let frame = [&200_000_u32.to_le_bytes()[..], &content].concat();
    for end in [StreamError::UnexpectedEnd, StreamError::Reset(7)] {
        let (mut send, _recv) = connection.open(StreamKind::Message).await.unwrap();
        let mut recv = acceptor.accept().await.unwrap().recv;
        for part in frame[..150_000].chunks(30_001) {
            send.write_all(part).await.unwrap();
            timeout(Duration::from_millis(10), recv.read_frame(1 << 20)).await.unwrap_err();
        }
        send.write_all(&[&frame[150_000..], &frame[..50_000]].concat()).await.unwrap();
        assert!(recv.read_frame(1 << 20).await.unwrap().unwrap() == content);
        assert_eq!(recv.frame_len(1 << 20).await, Ok(Some(content.len())));
        match end {
            StreamError::Reset(code) => send.reset(code),
            _ => send.finish().unwrap(),
        }
        assert_eq!(recv.read_frame(1 << 20).await, Err(end));
    }
}

#[tokio::test]
async fn frames_and_raw_bytes_share_a_stream() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = b.acceptor(StreamKind::Transfer).unwrap();
    let (mut send, _recv) =
        a.connect(b.local_addr()).await.unwrap().open(StreamKind::Transfer).await.unwrap();
    let bulk = Bytes::from(vec![7; 300_000]);
    send.write_frame(b"head").await.unwrap();
    send.write_chunk(bulk.clone()).await.unwrap();
    send.write_frame(b"tail").await.unwrap();
    send.finish().unwrap();

    let mut incoming = acceptor.accept().await.unwrap();
    assert_eq!(incoming.recv.read_frame(10).await.unwrap().unwrap(), &b"head"[..]);
    let mut got = Vec::new();
    while got.len() < bulk.len() {
        got.extend_from_slice(
            &incoming.recv.read_chunk(bulk.len() - got.len()).await.unwrap().unwrap(),
        );
    }
    assert_eq!(got, bulk);
    assert_eq!(incoming.recv.read_frame(10).await.unwrap().unwrap(), &b"tail"[..]);
    assert_eq!(incoming.recv.read_frame(10).await.unwrap(), None);
}

#[simulated]
async fn a_stream_does_not_keep_the_buffer_of_a_long_frame() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = b.acceptor(StreamKind::Rpc).unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();
    let (mut send, _recv) = connection.open(StreamKind::Rpc).await.unwrap();
    let mut incoming = acceptor.accept().await.unwrap();

    let long = pattern(3 << 20);
    let (written, read) = tokio::join!(send.write_frame(&long), incoming.recv.read_frame(4 << 20));
    written.unwrap();
    let frame = read.unwrap().unwrap();
    assert!(frame == long && frame.is_unique());
}
