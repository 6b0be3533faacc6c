//! A hostile member exhausts each limit, while other nodes continue to make calls.

use std::time::Duration;

use octopii_rpc::{Client, Code, Context, ServerOptions, Shape};
use octopii_testkit::{eventually, simulated};
use octopii_transport::{Limits, StreamError, StreamKind};

use crate::{SOON, begin_call, endpoints, pair, request, serve, soon};

fn slow_and_echo(router: &mut octopii_rpc::Router) {
    router
        .register("slow", |_: Context, (): ()| {
            std::future::pending::<Result<(), octopii_rpc::Status>>()
        })
        .register("echo", |_: Context, n: u64| async move { Ok(n) });
}

/// An incomplete request occupies a stream and some memory of its sender's share, but no call.
#[simulated]
async fn incomplete_requests_do_not_count_as_calls() {
    let [evil, good, b] = endpoints([Limits::default(), Limits::default(), Limits::default()]);
    let options = ServerOptions {
        concurrent_calls: 4,
        request_memory: 1 << 20,
        request_memory_per_peer: 256 << 10,
        request_timeout: SOON,
        ..ServerOptions::default()
    };
    let server = serve(&b, options, slow_and_echo);
    let connection = evil.connect(b.local_addr()).await.unwrap();
    let (mut held, mut refused) = (Vec::new(), 0);
    for _ in 0..20 {
        let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
        // Announces 100,000 bytes, but sends only one.
        send.write_all(&[160, 134, 1, 0, 1]).await.unwrap();
        match tokio::time::timeout(Duration::from_millis(300), recv.read_frame(1000)).await {
            Err(_) => held.push((send, recv)),
            Ok(answer) => {
                assert_eq!(answer.unwrap().unwrap()[0], Code::ResourceExhausted as u8);
                refused += 1;
            }
        }
        if refused == 3 {
            break;
        }
    }
    assert_eq!((held.len(), refused), (2, 3), "two requests of 100,000 bytes fit into 256 KiB");
    assert_eq!(server.active_calls(), 0);
    // Small requests reserve no memory.
    for _ in 0..50 {
        let (mut send, recv) = connection.open(StreamKind::Rpc).await.unwrap();
        send.write_all(&[100, 0, 0, 0, 1]).await.unwrap();
        held.push((send, recv));
    }
    let client = Client::new(&good, StreamKind::Rpc);
    for n in 0..20u64 {
        assert_eq!(client.call::<_, u64>(b.local_addr(), "echo", &n, SOON).await.unwrap(), n);
    }
    let large = vec![7u8; 200_000];
    let status = client.call::<_, u64>(b.local_addr(), "echo", &large, SOON).await.unwrap_err();
    assert_eq!(status.code, Code::InvalidArgument, "a complete request is decoded: {status}");
}

#[simulated]
async fn one_peer_cannot_use_all_calls() {
    let [evil, good, b] = endpoints([Limits::default(), Limits::default(), Limits::default()]);
    let options = ServerOptions {
        concurrent_calls: 16,
        concurrent_calls_per_peer: 12,
        ..ServerOptions::default()
    };
    let server = serve(&b, options, slow_and_echo);
    let mut held = Vec::new();
    for _ in 0..40 {
        held.push(begin_call(&evil, &b, Shape::Unary, "slow", 60_000).await);
    }
    eventually("the peer has its whole share", async || server.active_calls() == 12).await;
    let client = Client::new(&good, StreamKind::Rpc);
    for n in 0..50u64 {
        assert_eq!(client.call::<_, u64>(b.local_addr(), "echo", &n, SOON).await.unwrap(), n);
    }
    assert_eq!(server.active_calls(), 12);
}

#[simulated]
async fn oversized_and_malformed_requests_return_errors() {
    let (a, b) = pair();
    let options = ServerOptions { max_request: 1000, ..ServerOptions::default() };
    let server = serve(&b, options, slow_and_echo);
    let mut endless = request(Shape::Unary, "echo", 1000, b"");
    let entries = [2, 3, 0, 1, b'x', b'y'].repeat(1000);
    let at = endless.len() - 2;
    endless[at..].copy_from_slice(&(entries.len() as u16).to_le_bytes());
    endless.extend(entries);
    let connection = a.connect(b.local_addr()).await.unwrap();
    for (bytes, code) in [
        // Announces 4 GiB, but sends nothing.
        (u32::MAX.to_le_bytes().to_vec(), Code::InvalidArgument),
        ([&(endless.len() as u32).to_le_bytes()[..], &endless].concat(), Code::InvalidArgument),
        (vec![0, 0, 0, 0], Code::InvalidArgument),
        (vec![10, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0], Code::Unimplemented),
        (vec![10, 0, 0, 0, 1, 255, 0, 0, 0, 0, 0, 0, 0, 0], Code::Unimplemented),
    ] {
        let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
        send.write_all(&bytes).await.unwrap();
        let answer =
            tokio::time::timeout(SOON, recv.read_frame(10_000)).await.expect("the server responds");
        assert_eq!(answer.unwrap().unwrap()[0], code as u8, "{:?}", &bytes[..bytes.len().min(14)]);
    }
    // An incomplete request was certainly not executed.
    let (mut send, mut recv) = connection.open(StreamKind::Rpc).await.unwrap();
    send.write_all(&[100, 0, 0, 0, 1]).await.unwrap();
    send.finish().unwrap();
    assert_eq!(recv.read_frame(1000).await, Err(StreamError::Reset(1)));
    soon("no call is active", || server.active_calls() == 0).await;
    let client = Client::new(&a, StreamKind::Rpc);
    assert_eq!(client.call::<_, u64>(b.local_addr(), "echo", &7u64, SOON).await.unwrap(), 7);
}

/// The caller sends a request one byte at a time and never completes it.
#[simulated]
async fn an_incomplete_stream_message_times_out() {
    let (a, b) = pair();
    let options =
        ServerOptions { request_timeout: Duration::from_millis(300), ..ServerOptions::default() };
    let server = serve(&b, options, |router| {
        router.register_bidirectional(
            "echo",
            |_: Context, n: octopii_rpc::Requests<u64>| async move { Ok(n) },
        );
    });
    let (mut send, mut recv) = begin_call(&a, &b, Shape::Bidirectional, "echo", 60_000).await;
    send.write_all(&[100, 0, 0, 0]).await.unwrap();
    let dripping = tokio::spawn(async move {
        while send.write_all(&[0]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let answer =
        tokio::time::timeout(SOON, recv.read_frame(1000)).await.expect("the server responds");
    assert_eq!(answer.unwrap().unwrap()[0], Code::DeadlineExceeded as u8);
    soon("no call is active", || server.active_calls() == 0).await;
    dripping.await.unwrap();
}
