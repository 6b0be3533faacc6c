//! Transfers that either side cancels, or that reach a time limit.

use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Existing, TransferError, TransferOptions, TransferPlan,
};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::nodes::{BLOCK, Node, content, deaf_socket, endpoint, names, next_event, quick};
use crate::raw::{ACCEPT, Raw, accept_body, message, read_offer};
use crate::sending::{Adjust, Sending, plan_for};

/// Returns options, and a signal for the first sent bytes.
fn noticing(purpose: &str) -> (TransferPlan, Arc<Notify>) {
    let moving = Arc::new(Notify::new());
    let notify = Arc::clone(&moving);
    let progress = Arc::new(move |p: octopii_transfer::Progress| {
        if p.sent > 0 {
            notify.notify_one();
        }
    });
    (plan_for(purpose).with(|it| it.on_progress(progress)), moving)
}

#[simulated]
async fn dropped_call_cleans_up_both_sides() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { max_incoming: 1, ..quick() });
    let events = b.receive_into(
        "file",
        Destination::File { dir: b.inbox(), name: "f".into(), existing: Existing::KeepBoth },
    );
    let source = ChunkSource::Memory(content(16 * BLOCK).into());
    let (options, moving) = noticing("file");
    tokio::select! {
        biased;
        () = moving.notified() => {}
        result = a.transfer.send(b.addr(), &source, options) => panic!("{result:?}"),
    }
    let started = Instant::now();
    assert!(matches!(next_event(&events).await.failed(), TransferError::Cancelled));
    assert!(
        started.elapsed() < quick().idle_timeout,
        "the receiver must get an error before the idle timeout"
    );
    assert_eq!(names(&b.inbox()), [""; 0]);
    // The only slot is free again.
    let small = ChunkSource::Memory("x".into());
    a.transfer.send(b.addr(), &small, plan_for("file")).await.unwrap();
}

#[simulated]
async fn closed_receiver_leaves_no_files() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let inbox = b.inbox();
    let Node { endpoint, transfer, dir } = b;
    let addr = endpoint.local_addr();
    let (options, moving) = noticing("file");
    let sending = tokio::spawn(async move {
        let source = ChunkSource::Memory(content(16 * BLOCK).into());
        (a.transfer.send(addr, &source, options).await, a)
    });
    moving.notified().await;
    drop(transfer);
    let (result, _a) = sending.await.unwrap();
    let error = result.unwrap_err();
    assert!(matches!(error, TransferError::Lost(_)) && error.is_retryable(), "{error}");
    eventually("the cleaning", async || names(&inbox).is_empty()).await;
    drop((endpoint, dir));
}

#[simulated]
async fn silent_receiver_times_out() {
    let (a, silent) = (Node::new(1), endpoint(2));
    let mut acceptor = silent.acceptor(StreamKind::Transfer).unwrap();
    tokio::spawn(async move {
        let mut held = Vec::new();
        loop {
            let mut raw = Raw::accept(&mut acceptor).await;
            read_offer(&mut raw).await;
            raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
            held.push(raw);
        }
    });
    let source = ChunkSource::Memory(content(32 * BLOCK).into());
    let limit = Duration::from_millis(300);
    let started = Instant::now();
    let options = plan_for("file").with(|it| it.set_timeout(Some(limit)));
    let error = a.transfer.send(silent.local_addr(), &source, options).await.unwrap_err();
    assert!(matches!(error, TransferError::Timeout { .. }), "{error}");
    assert!(started.elapsed() >= limit && started.elapsed() < plan_for("file").idle_timeout());

    let options = plan_for("file").with(|it| it.set_idle_timeout(limit));
    let error = a.transfer.send(silent.local_addr(), &source, options).await.unwrap_err();
    assert!(matches!(error, TransferError::Stalled { .. }), "{error}");

    // The content fits into the windows. The sender has sent everything, but does not get the
    // result.
    let options = plan_for("file").with(|it| it.set_timeout(Some(limit)));
    let small = ChunkSource::Memory("x".into());
    let error = a.transfer.send(silent.local_addr(), &small, options).await.unwrap_err();
    assert!(matches!(error, TransferError::OutcomeUnknown { .. }), "{error}");
}

#[simulated]
async fn unreachable_peer_is_a_connect_error() {
    let a = Node::new(1);
    let deaf = deaf_socket();
    let options = plan_for("file").with(|it| it.set_timeout(Some(Duration::from_millis(300))));
    let source = ChunkSource::Memory("x".into());
    let error = a.transfer.send(deaf.local_addr().unwrap(), &source, options).await.unwrap_err();
    assert!(matches!(error, TransferError::Connect(_)), "{error}");
}

/// Regression test: `octopii recv --count 1` stopped after it had stored the file and before it
/// sent the acknowledgement. The sender waited for half a minute, and got no result.
#[tokio::test(flavor = "multi_thread")]
async fn drained_receiver_reports_all_results() {
    for _ in 0..20 {
        let (a, b) = (Node::new(1), Node::new(2));
        let arrivals = b.open_inbox();
        let to = b.addr();
        let source = ChunkSource::Memory(content(10_000).into());
        let transfer = a.transfer.clone();
        let sending =
            tokio::spawn(async move { transfer.send(to, &source, plan_for("file")).await });
        // The receiver calls the policy before it sends the acknowledgement.
        tokio::task::spawn_blocking(move || arrivals.recv_timeout(DEADLINE).unwrap())
            .await
            .unwrap();
        b.transfer.drain(DEADLINE).await;
        b.transfer.drain(DEADLINE).await;
        b.endpoint.close(DEADLINE).await;
        sending.await.unwrap().expect("acknowledged");
        assert!(b.transfer.is_closed());
    }
}
