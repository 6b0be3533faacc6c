//! The queue of blocks, with a source that needs no reading or hashing.

use tokio::time::timeout;

use super::*;

const MIB: u64 = 1 << 20;

/// Returns the number of blocks that leave the queue before it waits.
async fn drain(queue: &mut dyn MessageFeed) -> u64 {
    let mut count = 0;
    while let Ok(next) = timeout(Duration::from_secs(1), queue.next()).await {
        assert!(matches!(next, Ok(FeedItem::Block(_))));
        count += 1;
    }
    count
}

/// Holes take no room on the network, so nothing else would stop their sender.
#[tokio::test(start_paused = true)]
async fn queue_waits_two_gib_ahead_of_the_receiver() {
    let hole = Bytes::from(vec![0; MIB as usize]);
    let read = |blocks: mpsc::Sender<Block>| async move {
        for n in 0..3000 {
            let block = Block::new(n * MIB, hole.clone(), Digest([0; 32]));
            blocks.reserve().await.unwrap().send(block);
        }
        pending().await
    };
    let executor = Executor::simulated(tokio::runtime::Handle::current());
    let verified = watch::Sender::new(0);
    let mut queue = BlockQueue::start(&executor, read, None, verified.subscribe());

    assert_eq!(drain(&mut *queue).await, 2048);
    verified.send_replace(MIB);
    assert_eq!(drain(&mut *queue).await, 1);
}
