//! Compressed blocks. The receiver verifies, stores and resumes the uncompressed content.

use std::num::NonZeroU64;
use std::path::Path;

use octopii_testkit::simulated;
use octopii_transfer::{
    ChunkSource, Destination, Digest, Location, ReceivedChunk, TransferError, TransferOptions,
    TransferPlan,
};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;

use crate::nodes::{
    BLOCK, CHECKPOINT, Node, content, endpoint, names, next_event, quick, read, sha256,
};
use crate::raw::{
    ACCEPT, ACK, AGAIN, FAIL, Raw, ack_body, done, message, opening, read_offer, repair,
};
use crate::resume::Scene;
use crate::sending::{Adjust, Sending, plan_for};

const COMPRESSED: u8 = 18;

/// Lines that compress to about a third.
pub(crate) fn text(len: usize) -> Vec<u8> {
    let line =
        |n: u64| format!("{n:>12} took {} ns\n", n.wrapping_mul(0x9e37_79b9_7f4a_7c15) % 1_000_000);
    let mut text = Vec::new();
    let mut n = 0;
    while text.len() < len {
        text.extend_from_slice(line(n).as_bytes());
        n += 1;
    }
    text.truncate(len);
    text
}

fn path(chunk: &ReceivedChunk) -> &Path {
    match &chunk.location {
        Location::File(path) => path,
        Location::Memory(_) => panic!("a file was expected"),
    }
}

fn compressing() -> TransferPlan {
    plan_for("file").with(|it| it.set_compress(Some(3)))
}

/// `sent_bytes` counts the bytes that were passed to the network.
#[simulated]
async fn compressible_blocks_are_sent_compressed() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    let data = text(2 * BLOCK + 77);
    let source = ChunkSource::Memory(data.clone().into());
    let plain = a.transfer.send(b.addr(), &source, plan_for("file"));
    assert_eq!(plain.await.unwrap().sent_bytes, data.len() as u64);
    let whole = read(path(&next_event(&arrived).await));
    assert!(whole == data);
    // The receiver would not need the same content twice. The highest level is slow.
    for (level, len) in [(1, data.len()), (3, BLOCK + 1), (19, 100_000)] {
        let data = data[..len].to_vec();
        let options = plan_for("file").with(|it| it.set_compress(Some(level)));
        let source = ChunkSource::File(a.source("text", &data));
        let receipt = a.transfer.send(b.addr(), &source, options.clone()).await.unwrap();
        assert_eq!((receipt.bytes, receipt.digest), (data.len() as u64, sha256(&data)));
        assert!(receipt.sent_bytes < receipt.bytes / 2, "level {level}: {}", receipt.sent_bytes);
        let chunk = next_event(&arrived).await;
        assert!(read(path(&chunk)) == data);
    }
    let stream =
        a.transfer.send_stream(b.addr(), std::io::Cursor::new(data.clone()), compressing());
    let receipt = stream.await.unwrap();
    assert!(receipt.sent_bytes < receipt.bytes / 2 && receipt.digest == sha256(&data));
    assert!(read(path(&next_event(&arrived).await)) == data);
}

#[simulated]
async fn incompressible_blocks_are_sent_uncompressed() {
    let (a, b) = (Node::new(1), Node::new(2));
    let events = b.receive_into("file", Destination::Memory { limit: 64 << 20 });
    // One block of text between blocks that do not compress.
    let data = [content(2 * BLOCK), text(BLOCK), content(BLOCK + 5)].concat();
    let source = ChunkSource::Memory(data.clone().into());
    let receipt = a.transfer.send(b.addr(), &source, compressing()).await.unwrap();
    assert_eq!(receipt.digest, sha256(&data));
    let noise = 3 * BLOCK as u64 + 5;
    assert!(
        receipt.sent_bytes > noise && receipt.sent_bytes < noise + BLOCK as u64 / 2,
        "{}",
        receipt.sent_bytes
    );
    assert_eq!(next_event(&events).await.received().digest, receipt.digest);
    for small in [0, 1, 33] {
        let source = ChunkSource::Memory(content(small).into());
        let receipt = a.transfer.send(b.addr(), &source, compressing()).await.unwrap();
        assert_eq!(receipt.sent_bytes, small as u64);
    }
    for level in [-1, 0, 20, i32::MAX] {
        let options = compressing().with(|it| it.set_compress(Some(level)));
        let error = a.transfer.send(b.addr(), &source, options).await.unwrap_err();
        assert!(matches!(error, TransferError::InvalidOptions(_)), "{error}");
    }
}

#[simulated]
async fn receiver_can_decline_compression() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { decompress: false, ..quick() });
    let arrived = b.open_inbox();
    let data = text(2 * BLOCK);
    let source = ChunkSource::Memory(data.clone().into());
    let receipt = a.transfer.send(b.addr(), &source, compressing()).await.unwrap();
    assert_eq!(receipt.sent_bytes, receipt.bytes);
    assert_eq!(next_event(&arrived).await.digest, sha256(&data));
}

/// Version and offer, with the flag for compressed blocks.
fn compressed_opening(id: u128, size: usize) -> Vec<u8> {
    let mut opening = opening(id, "file", Some(size as u64), BLOCK as u32);
    opening[6] |= 16;
    opening
}

/// A compressed block behind `before`, with the stated length `len` and the digest of `content`.
fn block(before: &[u8], content: &[u8], len: usize, frame: &[u8]) -> Vec<u8> {
    let prefix = sha256(&[before, content].concat());
    let start = [&(before.len() as u64).to_le_bytes()[..], &(len as u32).to_le_bytes()].concat();
    message(COMPRESSED, &[&start, frame, &prefix.0].concat())
}

pub(crate) fn frame(content: &[u8]) -> Vec<u8> {
    let mut out = vec![0; zstd_safe::compress_bound(content.len())];
    let len = zstd_safe::compress(&mut out[..], content, 3).unwrap();
    out.truncate(len);
    out
}

/// Returns invalid frames. The receiver must request only their block again, and must not use more
/// memory than for a block.
fn bad_frames(content: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let good = frame(content);
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let bomb = frame(&vec![0; 32 << 20]);
    // The same frame, with the size of a block in its header.
    let mut wrong_len = bomb.clone();
    let size = (32u32 << 20).to_le_bytes();
    let at = wrong_len.windows(4).position(|bytes| bytes == size).unwrap();
    wrong_len[at..at + 4].copy_from_slice(&(BLOCK as u32).to_le_bytes());
    vec![
        ("a flipped bit", flipped),
        ("truncated", good[..good.len() - 1].to_vec()),
        ("garbage", vec![0xa5; 1000]),
        ("a byte too few", frame(&content[..BLOCK - 1])),
        ("a byte too many", frame(&[content, &b"x"[..]].concat())),
        ("a bomb", bomb),
        ("a bomb with a wrong length", wrong_len),
        ("two frames", [frame(&content[..9]), frame(&content[9..])].concat()),
        ("other content", frame(&vec![7; BLOCK])),
    ]
}

#[simulated]
async fn invalid_frame_is_repaired_as_one_block() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    let whole = text(3 * BLOCK);
    let (first, rest) = whole.split_at(BLOCK);
    let (second, third) = rest.split_at(BLOCK);
    let frames = bad_frames(second);
    let first_block = block(b"", first, BLOCK, &frame(first));
    let third_block = block(&whole[..2 * BLOCK], third, BLOCK, &frame(third));
    let end = done(whole.len() as u64, sha256(&whole));
    for (n, (what, bad)) in (0..).zip(&frames) {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&compressed_opening(n, whole.len())).await;
        let (tag, body) = raw.read().await;
        assert_eq!((tag, body[0]), (ACCEPT, 2), "the receiver declines compressed blocks");
        raw.write(&first_block).await;
        raw.write(&block(first, second, BLOCK, bad)).await;
        raw.write(&third_block).await;
        raw.write(&end).await;
        let (tag, body) = raw.read().await;
        let asked = [&(BLOCK as u64).to_le_bytes()[..], &(BLOCK as u32).to_le_bytes()].concat();
        assert_eq!((tag, body), (AGAIN, asked), "{what}");
        raw.write(&repair(BLOCK, second)).await;
        assert_eq!(raw.read().await.0, ACK, "{what}");
        let chunk = next_event(&arrived).await;
        assert!(read(path(&chunk)) == whole, "{what}");
    }
    // A block that stays damaged.
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&compressed_opening(99, BLOCK)).await;
    raw.read().await;
    raw.write(&block(b"", first, BLOCK, &frames[5].1)).await;
    for _ in 0..3 {
        assert_eq!(raw.read().await.0, AGAIN);
        raw.write(&repair(0, second)).await;
    }
    raw.expect_failure(FAIL, 10).await;
    assert_eq!(
        names(&b.inbox()).len(),
        frames.len(),
        "the inbox contains a file of the failed transfer"
    );
}

#[simulated]
async fn invalid_compressed_blocks_end_the_transfer() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let content = text(BLOCK);
    let small = frame(&content);
    let cases = [
        (
            "not accepted by the receiver",
            opening(1, "file", Some(BLOCK as u64), BLOCK as u32),
            block(b"", &content, BLOCK, &small),
        ),
        ("not smaller", compressed_opening(2, BLOCK), block(b"", &small, small.len(), &small)),
        (
            "longer than a block",
            compressed_opening(3, 2 * BLOCK),
            block(b"", &content, BLOCK + 1, &small),
        ),
        ("of length 0", compressed_opening(4, BLOCK), block(b"", b"", 0, &small)),
        ("of 4 GiB", compressed_opening(5, BLOCK), block(b"", &content, u32::MAX as usize, &small)),
    ];
    for (what, opening, block) in cases {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&opening).await;
        assert_eq!(raw.read().await.0, ACCEPT, "{what}");
        raw.write(&block).await;
        raw.expect_failure(FAIL, 7).await;
    }
    assert_eq!(names(&b.inbox()), [""; 0]);
}

#[simulated]
async fn repairs_are_uncompressed() {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let whole = text(2 * BLOCK);
    let sent = whole.clone();
    let receiving = tokio::spawn(async move {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(ACCEPT, &[&[2][..], &[0; 8]].concat())).await;
        for (n, block) in sent.chunks(BLOCK).enumerate() {
            let (tag, body) = raw.read().await;
            assert_eq!((tag, &body[..8]), (COMPRESSED, &((n * BLOCK) as u64).to_le_bytes()[..]));
            assert_eq!(body[8..12], (BLOCK as u32).to_le_bytes());
            let frame = &body[12..body.len() - 32];
            let mut out = vec![0; BLOCK];
            assert_eq!(zstd_safe::decompress(&mut out[..], frame), Ok(BLOCK));
            assert!(out == block);
            assert_eq!(body[body.len() - 32..], Digest::of(&sent[..(n + 1) * BLOCK]).0);
        }
        raw.write(&message(AGAIN, &[&[0; 8][..], &(BLOCK as u32).to_le_bytes()].concat())).await;
        let mut seen = [raw.read().await, raw.read().await];
        seen.sort();
        assert_eq!(seen[0].0, 5, "done");
        assert_eq!(seen[1], (17, [&[0; 8][..], &sent[..BLOCK]].concat()));
        raw.write(&message(ACK, &ack_body(sent.len() as u64, Digest::of(&sent)))).await;
        raw.send.finish().unwrap();
        let _ = raw.send.stopped().await;
    });
    let source = ChunkSource::Memory(whole.into());
    let receipt = a.transfer.send(receiver.local_addr(), &source, compressing()).await.unwrap();
    assert!(receipt.sent_bytes > BLOCK as u64, "`sent_bytes` omits the repair");
    receiving.await.unwrap();
}

/// Another process resumes the transfer. Offsets, digests and the partial file refer to
/// the uncompressed content.
#[simulated]
async fn compressed_transfer_resumes() {
    let scene = Scene::of(text(6 * BLOCK));
    let slowly = compressing().with(|it| it.set_rate_limit(NonZeroU64::new(256 << 10)));
    scene.cut_with(&scene.sender(1), CHECKPOINT, slowly).await;
    let source = ChunkSource::File(scene.path.clone());
    let receipt =
        scene.sender(3).transfer.send(scene.b.addr(), &source, compressing()).await.unwrap();
    assert!(receipt.resumed >= CHECKPOINT as u64, "{}", receipt.resumed);
    assert!(receipt.sent_bytes < (receipt.bytes - receipt.resumed) / 2, "{}", receipt.sent_bytes);
    scene.arrived_whole(&receipt);
}

/// A rate limit stands for a slow link.
#[simulated]
async fn automatic_level_compresses_for_a_slow_link() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    let data = [text(2 * BLOCK), content(BLOCK), text(2 * BLOCK)].concat();
    let (compress, rate_limit) = (Some(TransferPlan::COMPRESS_AUTO), NonZeroU64::new(BLOCK as u64));
    let options = plan_for("file").with(|it| it.set_compress(compress).set_rate_limit(rate_limit));
    let receipt = a
        .transfer
        .send(b.addr(), &ChunkSource::Memory(data.clone().into()), options)
        .await
        .unwrap();
    assert!(receipt.sent_bytes < 3 * BLOCK as u64, "{}", receipt.sent_bytes);
    assert!(read(path(&next_event(&arrived).await)) == data);
}
