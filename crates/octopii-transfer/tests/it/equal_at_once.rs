//! Equal content that arrives at the same time gives the same result as in turn.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii_testkit::simulated;
use octopii_transfer::{
    Existing, INBOX, InboxPolicy, Receipt, Source, TransferError, TransferPlan,
};
use tokio::time::sleep;

use crate::nodes::{BLOCK, CHECKPOINT, Node, content, names, read, sha256};

const POLICIES: [Existing; 4] =
    [Existing::KeepBoth, Existing::Replace, Existing::Skip, Existing::Refuse];

/// Returns a plan with which content of this size takes two seconds.
fn overlapping(len: usize) -> TransferPlan {
    let mut plan = TransferPlan::push();
    plan.set_name(Some("chunk".into())).set_rate_limit(NonZeroU64::new(len as u64 / 2));
    plan
}

async fn send(
    from: &Node,
    source: Source,
    to: &Node,
    plan: TransferPlan,
) -> Result<Receipt, TransferError> {
    from.transfer.execute(source, vec![to.addr()], plan).await.remove(0)
}

/// Two services on one directory stand for two processes.
#[simulated]
async fn equal_uploads_are_stored_once() {
    let chunk = Bytes::from(content(BLOCK / 4));
    for existing in POLICIES {
        let (sender, receivers) = (Node::new(1), [Node::new(2), Node::new(3)]);
        let inbox = receivers[0].inbox();
        for receiver in &receivers {
            receiver.transfer.receive(INBOX, InboxPolicy::new(&inbox).existing(existing));
        }

        // Some begin when others end.
        let upload = async |n: u32| {
            sleep(n * Duration::from_millis(100)).await;
            let receiver = &receivers[n as usize % 2];
            send(&sender, chunk.clone().into(), receiver, overlapping(chunk.len())).await
        };
        for result in join_all((0..40).map(upload)).await {
            assert_eq!(result.unwrap().name, Some("chunk".into()), "{existing:?}");
        }
        assert_eq!(names(&inbox), ["chunk"], "{existing:?}");
        assert!(read(&inbox.join("chunk")) == chunk);
    }
}

#[simulated]
async fn different_uploads_still_conflict() {
    // The versions differ where the sample does not look.
    let first = content(BLOCK);
    let mut second = first.clone();
    second[BLOCK / 3] ^= 1;
    let versions = [Bytes::from(first), Bytes::from(second)];
    for (existing, files, successes) in [(Existing::KeepBoth, 2, 4), (Existing::Refuse, 1, 2)] {
        let (sender, receiver) = (Node::new(1), Node::new(2));
        receiver.transfer.receive(INBOX, InboxPolicy::new(receiver.inbox()).existing(existing));
        let upload = |n: usize| {
            send(&sender, versions[n / 2].clone().into(), &receiver, overlapping(BLOCK << (n / 2)))
        };

        let results = join_all((0..4).map(upload)).await;
        assert_eq!(results.iter().flatten().count(), successes, "{results:?}");
        assert_eq!(names(&receiver.inbox()).len(), files);
        for receipt in results.into_iter().flatten() {
            let stored = read(&receiver.inbox().join(receipt.name.unwrap()));
            assert_eq!(sha256(&stored), receipt.digest);
        }
    }
}

/// Their known digest gives all of them the same resume key.
#[simulated]
async fn resumable_uploads_do_not_stop_each_other() {
    let chunk = Bytes::from(content(2 * CHECKPOINT));
    let (senders, receiver) = ([Node::new(1), Node::new(2)], Node::new(3));
    receiver.transfer.receive(INBOX, InboxPolicy::new(receiver.inbox()));
    let mut plan = overlapping(chunk.len());
    plan.set_digest(Some(sha256(&chunk)));

    let upload = |n: usize| send(&senders[n % 2], chunk.clone().into(), &receiver, plan.clone());
    for result in join_all((0..3).map(upload)).await {
        result.unwrap();
    }
    assert_eq!(names(&receiver.inbox()), ["chunk"]);
}

#[simulated]
async fn an_upload_does_not_wait_for_the_handler_of_an_equal_one() {
    let chunk = Bytes::from(content(2 * CHECKPOINT));
    let (sender, receiver) = (Node::new(1), Node::new(2));
    receiver.transfer.receive_with(INBOX, InboxPolicy::new(receiver.inbox()), |_| async {
        sleep(Duration::from_secs(20)).await;
        Ok(())
    });
    let mut plan = overlapping(chunk.len());
    plan.set_digest(Some(sha256(&chunk)));

    let upload = async |n: u32| {
        sleep(n * Duration::from_secs(4)).await;
        send(&sender, chunk.clone().into(), &receiver, plan.clone()).await
    };
    for result in join_all((0..3).map(upload)).await {
        result.unwrap();
    }
    assert_eq!(names(&receiver.inbox()), ["chunk"]);
}
