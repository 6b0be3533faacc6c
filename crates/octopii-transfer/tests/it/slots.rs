//! Who can take the slots and the memory of a receiver, and for how long.

use std::time::Duration;

use futures_util::future::try_join_all;
use octopii_testkit::{Gate, eventually, simulated};
use octopii_transfer::internal::{FETCH, RELEASE, SNAPSHOT};
use octopii_transfer::{
    AckLevel, Destination, FailureCode, INBOX, InboxPolicy, Offer, Receipt, ReceivePolicy,
    ReceivedChunk, Refusal, Source, TransferError, TransferOptions, TransferPlan,
};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;
use tokio::io::DuplexStream;

use crate::nodes::{Node, content, operators_endpoint, quick};

fn receiver(options: TransferOptions) -> Node {
    Node::with(2, RealVfs::shared(), options)
}

fn plan(purpose: &str) -> TransferPlan {
    let mut plan = TransferPlan::push();
    plan.set_purpose(purpose.to_owned());
    plan
}

async fn send(from: &Node, to: &Node, plan: &TransferPlan) -> Result<Receipt, TransferError> {
    from.transfer.execute(content(1000).into(), vec![to.addr()], plan.clone()).await.remove(0)
}

/// Waits until the receiver turns a further chunk away.
async fn assert_busy(from: &Node, to: &Node, plan: &TransferPlan) {
    let hits = || to.endpoint.monitor().limit_hits()["transfers"];
    let before = hits();
    tokio::select! {
        biased;
        result = send(from, to, plan) => panic!("the chunk has not waited: {result:?}"),
        () = eventually("a refusal", async || hits() > before) => {}
    }
}

/// Takes chunks into memory, and calls a function for each.
struct Consumer<F>(F);

impl<F: Fn() + Send + Sync + 'static> ReceivePolicy for Consumer<F> {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: 1 << 20 })
    }

    fn received(&self, _: ReceivedChunk) {
        self.0();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn early_acknowledgements_free_neither_slots_nor_memory() {
    let few_slots = TransferOptions { max_incoming: 2, ..quick() };
    let little_memory = TransferOptions { max_memory: 2000, ..quick() };
    for options in [few_slots, little_memory] {
        let (a, b, gate) = (Node::new(1), receiver(options), Gate::default());
        b.transfer.receive(INBOX, Consumer(gate.blocker()));
        let mut plan = plan(INBOX);
        plan.set_ack(Some(AckLevel::Received));
        for _ in 0..2 {
            send(&a, &b, &plan).await.unwrap();
        }
        gate.until_blocked(2).await;
        assert_busy(&a, &b, &plan).await;

        drop(gate);
        send(&a, &b, &plan).await.unwrap();
    }
}

/// Otherwise, each retry of the sender would take a further thread.
#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_policy_keeps_its_slot_after_the_sender_has_left() {
    let (a, gate) = (Node::new(1), Gate::default());
    let b = receiver(TransferOptions { max_incoming: 1, ..quick() });
    let hang = gate.blocker();
    b.transfer.receive(INBOX, move |_: &Offer| {
        hang();
        Ok(Destination::Memory { limit: 1 << 20 })
    });
    let plan = plan(INBOX);
    tokio::select! {
        biased;
        result = send(&a, &b, &plan) => panic!("{result:?}"),
        () = gate.until_blocked(1) => {}
    }
    let connection = b.endpoint.connect(a.addr()).await.unwrap();
    eventually("the receiver gives the offer up", async || connection.streams_open() == 0).await;
    assert_busy(&a, &b, &plan).await;

    drop(gate);
    send(&a, &b, &plan).await.unwrap();
}

/// Starts a transfer that keeps its slot until the result is dropped.
async fn open_stream(from: &Node, to: &Node, purpose: &str) -> DuplexStream {
    let (writer, reader) = tokio::io::duplex(1);
    let (transfer, peers, plan) = (from.transfer.clone(), vec![to.addr()], plan(purpose));
    let before = to.transfer.stats().running.len();
    tokio::spawn(async move { transfer.execute(Source::stream(reader), peers, plan).await });
    eventually("the stream runs", async || to.transfer.stats().running.len() > before).await;
    writer
}

#[simulated]
async fn each_class_has_its_own_slots_and_only_members_those_of_snapshots() {
    let a = Node::new(1);
    let b = receiver(TransferOptions { max_incoming: 1, ..quick() });
    let mut open = Vec::new();
    for purpose in [INBOX, FETCH, RELEASE, SNAPSHOT] {
        b.transfer.receive(purpose, InboxPolicy::new(b.inbox()));
        open.push(open_stream(&a, &b, purpose).await);
    }
    send(&a, &b, &plan(SNAPSHOT)).await.unwrap();

    let operator = Node::on(operators_endpoint(3), RealVfs::shared(), quick());
    let mut impatient = plan(SNAPSHOT);
    impatient.set_idle_timeout(Duration::from_secs(1));
    let error = send(&operator, &b, &impatient).await.unwrap_err();
    let TransferError::Refused { refusal, .. } = &error else { panic!("{error}") };
    assert_eq!(refusal.code, FailureCode::Busy);
}

/// No chunk is ever in flight while the others wait, but the receiver is serving their sender.
#[tokio::test(flavor = "multi_thread")]
async fn a_sender_waits_for_its_own_early_acknowledged_chunks() {
    let (a, other) = (Node::new(1), Node::new(3));
    let b = receiver(TransferOptions { max_incoming: 1, ..quick() });
    let gate = Gate::default();
    b.transfer.receive(INBOX, Consumer(gate.blocker()));
    let mut plan = plan(INBOX);
    plan.set_ack(Some(AckLevel::Received)).set_idle_timeout(Duration::from_secs(3));
    send(&a, &b, &plan).await.unwrap();

    let opening = async {
        for _ in 0..2 {
            let error = send(&other, &b, &plan).await.unwrap_err();
            assert!(error.to_string().contains("at its limit of 1"), "{error}");
        }
        drop(gate);
    };
    let (sent, ()) = tokio::join!(send(&a, &b, &plan), opening);
    sent.unwrap();
}

#[simulated]
async fn silent_streams_of_one_peer_delay_only_that_peer() {
    let (a, honest) = (Node::new(1), Node::new(3));
    let b = receiver(quick());
    b.transfer.receive(INBOX, Consumer(|| ()));
    let connection = a.endpoint.connect(b.addr()).await.unwrap();
    let silent = try_join_all((0..300).map(|_| connection.open(StreamKind::Transfer))).await;
    let _silent = silent.unwrap();

    let (plan, offer_timeout) = (plan(INBOX), quick().offer_timeout);
    assert!(send(&honest, &b, &plan).await.unwrap().duration < offer_timeout / 2);
    assert!(send(&a, &b, &plan).await.unwrap().duration > offer_timeout / 2);
}
