//! One-way messages.

use std::time::Duration;

use bytes::Bytes;
use octopii_rpc::{Code, Messenger, MessengerOptions};
use octopii_testkit::simulated;

use octopii_transport::{Limits, StreamKind};

use crate::{SOON, pair, pair_with};

#[simulated]
async fn send_returns_after_the_application_has_taken_the_message() {
    let (a, b) = pair();
    let (a, at_b) = (
        Messenger::start(&a, MessengerOptions::default()).unwrap(),
        Messenger::start(&b, MessengerOptions::default()).unwrap(),
    );
    let to = b.local_addr();
    let sending = tokio::spawn(async move { a.send(to, Bytes::from_static(b"hello"), SOON).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!sending.is_finished(), "acknowledged before the application took the message");
    let message = at_b.recv_from(1).await;
    assert_eq!((message.peer.node_id, &message.payload[..]), (1, &b"hello"[..]));
    sending.await.unwrap().unwrap();
}

#[simulated]
async fn a_cancelled_message_is_not_delivered() {
    let (a, b) = pair();
    let (a, at_b) = (
        Messenger::start(&a, MessengerOptions::default()).unwrap(),
        Messenger::start(&b, MessengerOptions::default()).unwrap(),
    );
    let status = a
        .send(b.local_addr(), Bytes::from_static(b"late"), Duration::from_millis(100))
        .await
        .unwrap_err();
    assert_eq!(status.code, Code::DeadlineExceeded);
    let (second, taken) =
        tokio::join!(a.send(b.local_addr(), Bytes::from_static(b"second"), SOON), async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            at_b.recv().await
        });
    second.unwrap();
    assert_eq!(taken.payload, &b"second"[..]);
}

#[simulated]
async fn a_full_inbox_applies_backpressure() {
    let (a, b) = pair();
    let options = MessengerOptions { queue: 2, ..MessengerOptions::default() };
    let (a, at_b) = (
        Messenger::start(&a, MessengerOptions::default()).unwrap(),
        Messenger::start(&b, options).unwrap(),
    );
    let to = b.local_addr();
    let sends: Vec<_> = (0..20u8)
        .map(|n| {
            let a = a.clone();
            tokio::spawn(async move { a.send(to, Bytes::from(vec![n]), SOON).await })
        })
        .collect();
    let mut got: Vec<u8> = Vec::new();
    for _ in 0..20 {
        got.push(at_b.recv().await.payload[0]);
    }
    for send in sends {
        send.await.unwrap().unwrap();
    }
    got.sort_unstable();
    assert_eq!(got, (0..20).collect::<Vec<_>>());
}

#[simulated]
async fn oversized_messages_and_missing_inboxes_return_errors() {
    let (a, b) = pair();
    let to = b.local_addr();
    let a = Messenger::start(&a, MessengerOptions::default()).unwrap();
    let status = a.send(to, Bytes::from_static(b"x"), SOON).await.unwrap_err();
    assert_eq!(status.code, Code::Unavailable, "{status}");
    let _b =
        Messenger::start(&b, MessengerOptions { max_message: 10, ..MessengerOptions::default() })
            .unwrap();
    let status = a.send(to, Bytes::from(vec![0; 11]), SOON).await.unwrap_err();
    assert_eq!(status.code, Code::InvalidArgument, "{status}");
}

/// A sender that does not read its acknowledgement must not occupy the place of the message, which
/// was already taken.
#[simulated]
async fn unread_acknowledgements_do_not_fill_the_inbox() {
    let (a, b) = pair_with(Limits { stream_window: 1, ..Limits::default() }, Limits::default());
    let options = MessengerOptions { queue: 1, ..MessengerOptions::default() };
    let at_b = Messenger::start(&b, options).unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();
    let mut unread = Vec::new();
    for n in 0..5 {
        let (mut send, recv) = connection.open(StreamKind::Message).await.unwrap();
        send.write_frame(&[n]).await.unwrap();
        let message = tokio::time::timeout(SOON, at_b.recv()).await.expect("the inbox has room");
        assert_eq!(message.payload, [n][..]);
        unread.push((send, recv));
    }
}

/// Otherwise, every stream of every peer could occupy memory for a whole message, in addition to
/// the inbox.
#[simulated]
async fn messages_are_read_only_if_the_inbox_has_room() {
    let (a, b) =
        pair_with(Limits::default(), Limits { stream_window: 64 << 10, ..Limits::default() });
    let options = MessengerOptions { queue: 1, ..MessengerOptions::default() };
    let at_b = Messenger::start(&b, options).unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();
    let whole = vec![7; 1 << 20];
    let (mut first, _recv) = connection.open(StreamKind::Message).await.unwrap();
    first.write_frame(&whole).await.unwrap();
    let (mut second, _recv) = connection.open(StreamKind::Message).await.unwrap();
    let mut writing = std::pin::pin!(second.write_frame(&whole));
    let early = tokio::time::timeout(Duration::from_millis(300), &mut writing).await;
    assert!(early.is_err(), "the full inbox accepted a message");
    at_b.recv().await;
    writing.await.unwrap();
    at_b.recv().await;
}

#[simulated]
async fn closing_the_inbox_fails_waiting_senders() {
    let (a, b) = pair();
    let a = Messenger::start(&a, MessengerOptions::default()).unwrap();
    let options = MessengerOptions { queue: 1, ..MessengerOptions::default() };
    let at_b = Messenger::start(&b, options).unwrap();
    let to = b.local_addr();
    // One message waits in the inbox, and the other one waits for room.
    let sends: Vec<_> = (0..2)
        .map(|_| {
            let a = a.clone();
            tokio::spawn(async move { a.send(to, Bytes::from_static(b"never taken"), SOON).await })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(200)).await;
    drop(at_b);
    for send in sends {
        let status = send.await.unwrap().unwrap_err();
        assert_eq!(status.code, Code::Unavailable, "{status}");
    }
}

#[simulated]
async fn an_incomplete_message_frees_its_place() {
    let (a, b) = pair();
    let receive_timeout = Duration::from_millis(100);
    let at_b = Messenger::start(
        &b,
        MessengerOptions { queue: 1, receive_timeout, ..MessengerOptions::default() },
    )
    .unwrap();
    let connection = a.connect(b.local_addr()).await.unwrap();
    let (mut half, _recv) = connection.open(StreamKind::Message).await.unwrap();
    half.write_all(&[100, 0, 0, 0, 1]).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let a = Messenger::start(&a, MessengerOptions::default()).unwrap();
    let (sent, taken) = tokio::join!(
        a.send(b.local_addr(), Bytes::from_static(b"whole"), SOON),
        tokio::time::timeout(SOON, at_b.recv())
    );
    sent.unwrap();
    assert_eq!(taken.unwrap().payload, &b"whole"[..]);
}
