//! Chunks that are received into a writer.

use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Digest, Offer, Pipe, ReceivePolicy, ReceivedChunk, Refusal,
    TransferError, TransferOptions,
};
use octopii_vfs::RealVfs;
use tokio::io::{AsyncReadExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::nodes::{BLOCK, Node, content, endpoint, impatient, names, quick, sha256};
use crate::raw::{
    ACCEPT, ACK, AGAIN, FAIL, Raw, accept_body, data, done, opening, opening_with, repair,
};
use crate::sending::{Adjust, Sending, plan_for};

const SMALL: usize = 4096;

struct IntoPipe(Pipe);

impl ReceivePolicy for IntoPipe {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::Memory { limit: u64::MAX })
    }

    fn pipe(&self, _: &Offer) -> Option<Pipe> {
        Some(self.0.clone())
    }

    fn received(&self, _: ReceivedChunk) {}
}

/// Returns a node that receives the purpose "pipe", and the reading end of its pipe.
fn receiver(options: TransferOptions) -> (Node, Pipe, DuplexStream) {
    // A pipe takes nothing from the memory for chunks.
    let node = Node::with(2, RealVfs::shared(), TransferOptions { max_memory: 0, ..options });
    let (writer, reader) = duplex(64 << 10);
    let pipe = Pipe::new(writer);
    node.transfer.receive("pipe", IntoPipe(pipe.clone()));
    (node, pipe, reader)
}

fn read_all(mut reader: DuplexStream) -> JoinHandle<Vec<u8>> {
    tokio::spawn(async move {
        let mut all = Vec::new();
        reader.read_to_end(&mut all).await.unwrap();
        all
    })
}

/// Sends the blocks in the range `from..to`, and the end after the last one.
async fn send_part(raw: &mut Raw, content: &[u8], block: usize, (from, to): (usize, usize)) {
    for at in (from..to).step_by(block) {
        raw.write(&data(&content[..at], &content[at..to.min(at + block)])).await;
    }
    if to == content.len() {
        raw.write(&done(to as u64, Digest::of(content))).await;
    }
}

/// Ends a transfer after the pipe has written `bytes`.
async fn interrupt(raw: Raw, pipe: &Pipe, bytes: usize) {
    eventually("the write", async || pipe.written() == bytes as u64).await;
    drop(raw);
    pipe.released().await;
}

#[simulated]
async fn every_kind_of_content_reaches_the_writer() {
    let sender = Node::new(1);
    for (len, compress) in [(0, None), (1, None), (3 * BLOCK + 5, None), (2 * BLOCK, Some(1))] {
        let (node, _, reader) = receiver(quick());
        let content = if compress.is_some() { vec![7; len] } else { content(len) };
        let (read, source) = (read_all(reader), ChunkSource::File(sender.source("f", &content)));
        let options = plan_for("pipe").with(|it| it.set_compress(compress));
        let receipt = sender.transfer.send(node.addr(), &source, options).await.unwrap();
        assert_eq!((receipt.level, receipt.digest), (AckLevel::Verified, sha256(&content)));
        assert!(read.await.unwrap() == content, "{len}");
        assert_eq!(names(node.dir.path()), [""; 0]);
    }
}

#[simulated]
async fn damaged_block_and_those_behind_it_wait_for_the_repair() {
    let (sender, (node, pipe, reader)) = (endpoint(1), receiver(quick()));
    let (content, read) = (content(10_000), read_all(reader));
    let mut raw = Raw::open(&sender, node.addr()).await;
    raw.write(&opening(1, "pipe", Some(10_000), SMALL as u32)).await;
    raw.expect_accept().await;
    send_part(&mut raw, &content, SMALL, (0, SMALL)).await;
    let mut damaged = data(&content[..SMALL], &content[SMALL..2 * SMALL]);
    damaged[100] ^= 1;
    raw.write(&damaged).await;
    send_part(&mut raw, &content, SMALL, (2 * SMALL, 10_000)).await;
    assert_eq!(raw.read().await.0, AGAIN);
    raw.write(&repair(SMALL, &[0; SMALL])).await;
    assert_eq!(raw.read().await.0, AGAIN);
    assert!(pipe.written() <= SMALL as u64);
    raw.write(&repair(SMALL, &content[SMALL..2 * SMALL])).await;
    assert_eq!(raw.read().await.0, ACK);
    assert!(read.await.unwrap() == content);
}

/// The second attempt has other content, the third one less, and the fourth one another size of
/// blocks.
#[simulated]
async fn later_attempts_add_only_the_rest_of_the_same_content() {
    let (sender, (node, pipe, reader)) = (endpoint(1), receiver(quick()));
    let (content, read) = (content(30_000), read_all(reader));
    let attempt = async |id, content: &[u8], block: usize, to| {
        let mut raw = Raw::open(&sender, node.addr()).await;
        raw.write(&opening(id, "pipe", Some(content.len() as u64), block as u32)).await;
        raw.expect_accept().await;
        send_part(&mut raw, content, block, (0, to)).await;
        raw
    };
    interrupt(attempt(1, &content, SMALL, 3 * SMALL).await, &pipe, 3 * SMALL).await;
    let mut other = content.clone();
    other[5] ^= 1;
    attempt(2, &other, SMALL, other.len()).await.expect_failure(FAIL, 2).await;
    attempt(3, &content[..SMALL], SMALL, SMALL).await.expect_failure(FAIL, 2).await;
    assert_eq!(pipe.written(), 3 * SMALL as u64);
    assert_eq!(attempt(4, &content, 2 * SMALL, content.len()).await.read().await.0, ACK);
    // Nothing follows the end.
    let longer = [&content[..], b"more"].concat();
    attempt(5, &longer, SMALL, longer.len()).await.expect_failure(FAIL, 2).await;
    assert!(read.await.unwrap() == content);
}

#[simulated]
async fn sender_resumes_at_the_last_checkpoint() {
    let (sender, (node, pipe, reader)) = (endpoint(1), receiver(quick()));
    let (content, read) = (content(6 * BLOCK), read_all(reader));
    let offer =
        |id| opening_with(id, Some([7; 16]), "pipe", Some(content.len() as u64), BLOCK as u32);
    let mut raw = Raw::open(&sender, node.addr()).await;
    raw.write(&offer(1)).await;
    raw.expect_accept().await;
    send_part(&mut raw, &content, BLOCK, (0, 5 * BLOCK)).await;
    interrupt(raw, &pipe, 5 * BLOCK).await;
    let mut raw = Raw::open(&sender, node.addr()).await;
    raw.write(&offer(2)).await;
    assert_eq!(raw.read().await, (ACCEPT, accept_body(4 * BLOCK as u64, &content[..4 * BLOCK])));
    send_part(&mut raw, &content, BLOCK, (4 * BLOCK, content.len())).await;
    assert_eq!(raw.read().await.0, ACK);
    assert!(read.await.unwrap() == content);
}

/// Without the reader's wait, the receiver would give up after 0.8 s, and the sender after 7 s.
#[simulated]
async fn stalled_reader_stops_the_sender_without_a_timeout() {
    let (sender, (node, pipe, reader)) = (Node::new(1), receiver(impatient()));
    let content = content(16 * BLOCK);
    let source = ChunkSource::Memory(content.clone().into());
    let (reports, progress) = tokio::sync::watch::channel(0);
    let options = plan_for("pipe").with(|it| {
        it.set_idle_timeout(Duration::from_millis(700)).on_progress(std::sync::Arc::new(
            move |now| {
                reports.send_modify(|sent| *sent = now.sent);
            },
        ))
    });
    let stalling = async {
        eventually("a full pipe", async || pipe.written() > 0).await;
        sleep(Duration::from_secs(9)).await;
    };
    let mut sending = std::pin::pin!(sender.transfer.send(node.addr(), &source, options));
    tokio::select! {
        ended = &mut sending => panic!("{ended:?}"),
        () = stalling => assert!(*progress.borrow() < content.len() as u64, "the sender did not wait"),
    }
    let read = read_all(reader);
    sending.await.unwrap();
    assert!(read.await.unwrap() == content);
}

#[simulated]
async fn closed_reader_fails_the_sender() {
    let (sender, (node, _, mut reader)) = (Node::new(1), receiver(quick()));
    let source = ChunkSource::Memory(content(20 * BLOCK).into());
    let closing = async move { reader.read_u8().await.unwrap() };
    let options = plan_for("pipe").with(|it| it.set_retries(5));
    let (sent, _) = tokio::join!(sender.transfer.send(node.addr(), &source, options), closing);
    let error = sent.unwrap_err();
    assert!(matches!(error, TransferError::PeerFailed { .. }), "{error}");
    assert!(error.to_string().contains("has closed it"), "{error}");
}
