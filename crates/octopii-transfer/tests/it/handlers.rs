//! The receiving application gives the acknowledgement.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use octopii_testkit::simulated;
use octopii_transfer::{
    AckLevel, Destination, FailureCode, INBOX, InboxPolicy, Location, Offer, Receipt,
    ReceivePolicy, ReceivedChunk, Refusal, TransferError, TransferId, TransferOptions,
    TransferPlan,
};
use octopii_vfs::RealVfs;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::nodes::{Node, names, quick, read};

fn in_memory(_: &Offer) -> Result<Destination, Refusal> {
    Ok(Destination::Memory { limit: 1 << 20 })
}

async fn send(
    from: &Node,
    to: &Node,
    content: &'static str,
    ack: Option<AckLevel>,
) -> Result<Receipt, TransferError> {
    let mut plan = TransferPlan::push();
    plan.set_name(Some("chunk".into())).set_ack(ack);
    from.transfer.execute(Bytes::from(content).into(), vec![to.addr()], plan).await.remove(0)
}

async fn upload(to: &Node, content: &'static str) -> Result<ReceivedChunk, Refusal> {
    let connection = Node::new(9).endpoint.connect(to.addr()).await.unwrap();
    let offer = Offer {
        id: TransferId::random(),
        purpose: INBOX.into(),
        name: Some("chunk".into()),
        size: None,
        meta: Bytes::new(),
        peer: *connection.peer(),
        remote_addr: to.addr(),
    };
    to.transfer.receive_local(false, offer, None, stream::iter([Ok(content.into())]).boxed()).await
}

fn refusal_of(error: &TransferError) -> &Refusal {
    let TransferError::PeerFailed { refusal, .. } = error else { panic!("{error:?}") };
    refusal
}

#[simulated]
async fn the_sender_gets_the_verdict_of_the_handler_at_every_level() {
    octopii_testkit::expect_panics();
    let (sender, receiver) = (Node::new(1), Node::new(2));
    receiver.transfer.receive_with(INBOX, in_memory, |chunk| async move {
        // This is longer than the idle timeout.
        sleep(Duration::from_secs(100)).await;
        let Location::Memory(content) = chunk.location else { unreachable!() };
        match &content[..] {
            b"good" => Ok(()),
            b"bad" => Err(Refusal::rejected("no such tenant")),
            b"early" => Err(Refusal::new(FailureCode::Busy, "the database is down")),
            _ => panic!("a secret"),
        }
    });

    for ack in [None, Some(AckLevel::Received)] {
        let begun = Instant::now();
        assert_eq!(send(&sender, &receiver, "good", ack).await.unwrap().level, AckLevel::Verified);
        assert!(begun.elapsed() >= Duration::from_secs(100));

        let error = send(&sender, &receiver, "bad", ack).await.unwrap_err();
        assert_eq!((&*refusal_of(&error).message, error.is_retryable()), ("no such tenant", false));
        let error = send(&sender, &receiver, "early", ack).await.unwrap_err();
        assert_eq!(refusal_of(&error).message, "the database is down");
        assert!(error.is_retryable());
        let error = send(&sender, &receiver, "other", ack).await.unwrap_err().to_string();
        assert!(error.contains("panicked") && !error.contains("secret"), "{error}");
    }
    assert_eq!(upload(&receiver, "bad").await.unwrap_err().message, "no such tenant");
}

#[simulated]
async fn a_retry_reaches_the_handler_although_the_file_exists() {
    let (sender, receiver) = (Node::new(1), Node::new(2));
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    receiver.transfer.receive_with(INBOX, InboxPolicy::new(receiver.inbox()), move |chunk| {
        let Location::File(path) = chunk.location else { unreachable!() };
        assert_eq!((read(&path), chunk.level), (b"content".to_vec(), AckLevel::Durable));
        let is_down = counted.fetch_add(1, SeqCst) < 6;
        ready(if is_down {
            Err(Refusal::new(FailureCode::Busy, "the database is down"))
        } else {
            Ok(())
        })
    });

    let error = send(&sender, &receiver, "content", None).await.unwrap_err();
    assert_eq!(refusal_of(&error).message, "the database is down");
    let error = send(&sender, &receiver, "content", None).await.unwrap_err();
    assert_eq!(refusal_of(&error).message, "the database is down");
    assert_eq!(calls.load(SeqCst), 2, "nobody has asked for a retry");

    let mut plan = TransferPlan::push();
    plan.set_name(Some("chunk".into())).set_retries(5);
    let sending =
        sender.transfer.execute(Bytes::from("content").into(), vec![receiver.addr()], plan);
    sending.await.remove(0).unwrap();
    assert_eq!(calls.load(SeqCst), 7);
    assert_eq!(names(&receiver.inbox()), ["chunk"]);
}

#[simulated]
async fn a_slow_handler_holds_its_senders_back() {
    let options = TransferOptions { max_incoming: 4, ..quick() };
    let (sender, receiver) = (Node::new(1), Node::with(2, RealVfs::shared(), options));
    let room = Arc::new(Semaphore::new(4));
    receiver.transfer.receive_with(INBOX, in_memory, move |_| {
        let permit = Arc::clone(&room).try_acquire_owned().unwrap();
        async move {
            sleep(Duration::from_secs(20)).await;
            drop(permit);
            Ok(())
        }
    });

    let sending = (0..50).map(|_| send(&sender, &receiver, "chunk", Some(AckLevel::Received)));
    for result in join_all(sending).await {
        result.unwrap();
    }
}

#[simulated]
async fn a_handler_that_hangs_frees_its_slot() {
    let options = TransferOptions { max_incoming: 1, ..quick() };
    let (sender, receiver) = (Node::new(1), Node::with(2, RealVfs::shared(), options));
    receiver.transfer.receive_with(INBOX, in_memory, |chunk| async move {
        if chunk.size > 1 { pending().await } else { Ok(()) }
    });

    assert!(send(&sender, &receiver, "hangs", None).await.unwrap_err().is_retryable());
    send(&sender, &receiver, "1", None).await.unwrap();
}

#[simulated]
async fn a_chunk_in_memory_is_not_acknowledged_if_its_consumer_panics() {
    octopii_testkit::expect_panics();
    struct Panicking;
    impl ReceivePolicy for Panicking {
        fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
            in_memory(offer)
        }

        fn received(&self, _: ReceivedChunk) {
            panic!("the database is down");
        }
    }
    let (sender, receiver) = (Node::new(1), Node::new(2));
    receiver.transfer.receive(INBOX, Panicking);

    let error = send(&sender, &receiver, "chunk", None).await.unwrap_err();
    assert_eq!(refusal_of(&error).code, FailureCode::Io);
    assert_eq!(upload(&receiver, "chunk").await.unwrap_err().code, FailureCode::Io);
    send(&sender, &receiver, "chunk", Some(AckLevel::Received)).await.unwrap();
}
