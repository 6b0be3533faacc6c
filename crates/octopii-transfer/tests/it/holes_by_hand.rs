//! Blocks with holes, written byte by byte.

use std::time::Duration;

use octopii_testkit::simulated;
use octopii_transfer::{Digest, FailureCode, TransferError, TransferOptions};
use octopii_transport::StreamKind;
use sha2::{Digest as _, Sha256};

use crate::holes::{PAGE, SLACK, in_pages, is_zero, send, send_to, sparse, taken};
use crate::nodes::{BLOCK, Node, content, endpoint, names, quick, read, sha256};
use crate::raw::{
    ACCEPT, ACK, AGAIN, FAIL, REFUSE, Raw, accept_body, data, done, message, opening, read_offer,
    repair,
};
use crate::recording::{Op, RecordingVfs};

const SPARSE: u8 = 19;

/// Version and offer of a file "f" with holes. It has `stored` bytes outside them.
fn sparse_opening(id: u128, size: usize, block: usize, stored: u64) -> Vec<u8> {
    let mut bytes = opening(id, "file", Some(size as u64), block as u32);
    bytes[6] |= 128;
    let extension = bytes.len() - 1;
    bytes.splice(extension..extension, stored.to_le_bytes());
    let len = bytes.len() as u32 - 6;
    bytes[2..6].copy_from_slice(&len.to_le_bytes());
    bytes
}

fn block_body(offset: usize, len: usize, map: &[u8], content: &[u8], prefix: Digest) -> Vec<u8> {
    [&(offset as u64).to_le_bytes()[..], &(len as u32).to_le_bytes(), map, content, &prefix.0]
        .concat()
}

/// The sparse message for the block behind `before`.
fn block(before: &[u8], content: &[u8]) -> Vec<u8> {
    let mut map = vec![0; content.len().div_ceil(PAGE).div_ceil(8)];
    let mut rest = Vec::new();
    for (n, page) in content.chunks(PAGE).enumerate() {
        if !is_zero(page) {
            map[n / 8] |= 1 << (n % 8);
            rest.extend_from_slice(page);
        }
    }
    let prefix = sha256(&[before, content].concat());
    message(SPARSE, &block_body(before.len(), content.len(), &map, &rest, prefix))
}

#[simulated]
async fn sparse_blocks_follow_the_documented_format() {
    let a = Node::new(1);
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let mut whole = content(8 * BLOCK + 5000);
    whole[..BLOCK].fill(0);
    whole[2 * BLOCK..2 * BLOCK + PAGE].fill(0);
    whole[4 * BLOCK - PAGE..6 * BLOCK + 3 * PAGE].fill(0);
    whole[8 * BLOCK..8 * BLOCK + PAGE].fill(0);
    let mut messages = Vec::new();
    for (n, next) in whole.chunks(BLOCK).enumerate() {
        let before = &whole[..n * BLOCK];
        // A block with pages of zeroes can also be sent as data.
        let is_sparse = n % 4 != 1 && n != 7;
        messages.extend(if is_sparse { block(before, next) } else { data(before, next) });
    }
    messages.extend(done(whole.len() as u64, sha256(&whole)));

    // With holes in the source, without holes, and with an unknown size.
    for (id, opening) in [
        (1, sparse_opening(1, whole.len(), BLOCK, 0)),
        (2, opening(2, "file", Some(whole.len() as u64), BLOCK as u32)),
        (3, opening(3, "file", None, BLOCK as u32)),
    ] {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&opening).await;
        raw.expect_accept().await;
        raw.write(&messages).await;
        assert_eq!(raw.read().await.0, ACK, "{id}");
        let name = if id == 1 { "f".to_owned() } else { format!("f ({})", id - 1) };
        let stored = b.inbox().join(name);
        assert!(read(&stored) == whole, "{id}");
        match id {
            1 => assert!(taken(&stored) <= in_pages(&whole) + SLACK, "{}", taken(&stored)),
            _ => assert!(taken(&stored) >= whole.len() as u64, "{id}: {}", taken(&stored)),
        }
    }
}

/// If an omitted page is not zero, its block is damaged like any other.
#[simulated]
async fn omitted_content_damages_its_block() {
    let a = Node::new(1);
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let mut whole = content(6 * BLOCK);
    whole[2 * BLOCK..3 * BLOCK].fill(0);
    whole[5 * BLOCK..].fill(0);
    let at = |n: usize| n * BLOCK..(n + 1) * BLOCK;
    let good = |n: usize| block_or_data(&whole[..n * BLOCK], &whole[at(n)]);
    let lie = |n: usize| {
        let prefix = sha256(&whole[..(n + 1) * BLOCK]);
        message(SPARSE, &block_body(n * BLOCK, BLOCK, &[0; 32], b"", prefix))
    };
    // Content in place of a hole.
    let other = |n: usize| {
        let prefix = sha256(&whole[..(n + 1) * BLOCK]);
        let body = [&((n * BLOCK) as u64).to_le_bytes()[..], &whole[at(0)], &prefix.0];
        message(4, &body.concat())
    };
    let asked = |n: usize| {
        [&((n * BLOCK) as u64).to_le_bytes()[..], &(BLOCK as u32).to_le_bytes()].concat()
    };
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(1, whole.len(), BLOCK, 0)).await;
    raw.expect_accept().await;
    for bytes in [good(0), lie(1), other(2), lie(3), good(4), other(5)] {
        raw.write(&bytes).await;
    }
    raw.write(&done(whole.len() as u64, sha256(&whole))).await;
    for n in [1, 2, 3, 5] {
        assert_eq!(raw.read().await, (AGAIN, asked(n)));
        raw.write(&repair(n * BLOCK, &whole[at(n)])).await;
    }
    assert_eq!(raw.read().await.0, ACK);
    let stored = b.inbox().join("f");
    assert!(read(&stored) == whole, "the file contains the content before the repair");
    assert!(
        taken(&stored) <= in_pages(&whole) + SLACK,
        "the repaired holes take disk space: {}",
        taken(&stored)
    );
    // A block that stays damaged.
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(2, BLOCK, BLOCK, 0)).await;
    raw.expect_accept().await;
    raw.write(&lie(0)).await;
    for _ in 0..3 {
        assert_eq!(raw.read().await, (AGAIN, asked(0)));
        raw.write(&repair(0, &vec![0; BLOCK])).await;
    }
    raw.expect_failure(FAIL, 10).await;
    assert_eq!(names(&b.inbox()), ["f"]);
}

/// During a repair, gigabytes of holes can arrive.
#[simulated]
async fn holes_of_any_length_wait_for_a_repair() {
    let a = Node::new(1);
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    // At most 64 MiB of other content can wait.
    let mut whole = vec![0; 68 * BLOCK];
    whole[..BLOCK].copy_from_slice(&content(BLOCK));
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(1, whole.len(), BLOCK, 0)).await;
    raw.expect_accept().await;
    let mut damaged = data(b"", &whole[..BLOCK]);
    damaged[99] ^= 1;
    raw.write(&damaged).await;
    let mut hasher = Sha256::new_with_prefix(&whole[..BLOCK]);
    for n in 1..68 {
        hasher.update(&whole[n * BLOCK..(n + 1) * BLOCK]);
        let prefix = Digest(hasher.clone().finalize().into());
        raw.write(&message(SPARSE, &block_body(n * BLOCK, BLOCK, &[0; 32], b"", prefix))).await;
    }
    raw.write(&done(whole.len() as u64, Digest(hasher.finalize().into()))).await;
    assert_eq!(raw.read().await.0, AGAIN);
    raw.write(&repair(0, &whole[..BLOCK])).await;
    assert_eq!(raw.read().await.0, ACK);
    assert!(read(&b.inbox().join("f")) == whole);
}

/// A sender must not send holes without limit to a receiver that reports no progress.
///
/// A unit test of `BlockQueue` checks the same limit without a file.
#[simulated]
#[ignore = "hashes 2 GiB: just soak"]
async fn sender_waits_for_progress_of_the_receiver() {
    const AHEAD: usize = 2 << 30;
    let (a, by_hand) = (Node::new(1), endpoint(2));
    let source = sparse(&a, "f", AHEAD + 10 * BLOCK, &[]);
    let mut acceptor = by_hand.acceptor(StreamKind::Transfer).unwrap();
    let receiving = async {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
        for n in 0..AHEAD / BLOCK {
            let (tag, body) = raw.read().await;
            assert_eq!((tag, &body[..8]), (SPARSE, &((n * BLOCK) as u64).to_le_bytes()[..]));
            assert_eq!(body.len(), 8 + 4 + 32 + 32);
        }
        let more =
            tokio::time::timeout(Duration::from_millis(500), raw.recv.read_exact(&mut [0])).await;
        assert!(more.is_err(), "the sender did not wait");
        raw.write(&message(6, &(BLOCK as u64).to_le_bytes())).await;
        assert_eq!(raw.read().await.0, SPARSE);
        raw.connection.close("enough");
    };
    let path = source.clone();
    let (sent, ()) =
        tokio::join!(async { send_to(&a, by_hand.local_addr(), &path).await }, receiving);
    assert!(matches!(sent, Err(TransferError::Lost(_))), "{sent:?}");
}

fn block_or_data(before: &[u8], content: &[u8]) -> Vec<u8> {
    if content.chunks(PAGE).any(is_zero) { block(before, content) } else { data(before, content) }
}

#[simulated]
async fn invalid_sparse_blocks_end_the_transfer() {
    let a = Node::new(1);
    let b = Node::new(2).on_disk();
    let _arrived = b.open_inbox();
    let page = content(PAGE);
    let zeroes = Digest::of(&[0; PAGE]);
    let body =
        |offset, len, map: &[u8], content: &[u8]| block_body(offset, len, map, content, zeroes);
    let cases = [
        ("of length 0", body(0, 0, &[], b""), 7),
        ("of length 0, with a map", body(0, 0, &[0], b""), 7),
        ("longer than a block", body(0, 2 * PAGE, &[0], b""), 7),
        ("longer than any block", body(0, 2 * BLOCK, &[0; 32], b""), 7),
        ("of 4 GiB", body(0, u32::MAX as usize, &[0; 32], b""), 7),
        ("without a map", body(0, PAGE, &[], b""), 7),
        ("with half a map", body(0, 100 * PAGE, &[0; 12], b""), 7),
        ("with too much of a map", body(0, PAGE, &[0, 0], b""), 7),
        ("with a page beyond the end", body(0, PAGE, &[2], &page), 7),
        ("without a page of zeroes", body(0, PAGE, &[1], &page), 7),
        ("with content that the map omits", body(0, PAGE, &[0], &page), 7),
        ("without the content in the map", body(0, 2 * PAGE, &[1], b""), 7),
        ("with less content than in the map", body(0, 2 * PAGE, &[1], &page[1..]), 7),
        ("at another offset", body(PAGE, PAGE, &[0], b""), 7),
        ("at the maximum offset", body(usize::MAX - PAGE + 1, PAGE, &[0], b""), 7),
        ("too short", vec![0; 44], 7),
        ("too long", vec![0; (8 + 4 + 32 + 32 + BLOCK) + 1], 7),
    ];
    for (id, (what, body, code)) in (0..).zip(cases) {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&sparse_opening(id, 3 * PAGE, PAGE, 0)).await;
        raw.expect_accept().await;
        raw.write(&message(SPARSE, &body)).await;
        let (tag, answer) = raw.read().await;
        assert_eq!((tag, u16::from_le_bytes([answer[0], answer[1]])), (FAIL, code), "{what}");
    }
    let hole = |n: usize| block(&vec![0; n * PAGE], &[0; PAGE]);
    let sequences = [
        ("more than announced", [hole(0), hole(1), hole(2), hole(3)].concat(), 11),
        ("a short block before another one", [block(b"", &[0; 100]), hole(0)].concat(), 7),
        (
            "after the end",
            [hole(0), hole(1), hole(2), done(3 * PAGE as u64, Digest::of(&[0; 3 * PAGE])), hole(3)]
                .concat(),
            7,
        ),
        ("fewer than announced", [hole(0), done(PAGE as u64, zeroes)].concat(), 11),
        (
            "a message of relays",
            message(20, &[&[0; 8][..], &(PAGE as u32).to_le_bytes(), &[0]].concat()),
            7,
        ),
    ];
    for (id, (what, bytes, code)) in (100..).zip(sequences) {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&sparse_opening(id, 3 * PAGE, PAGE, 0)).await;
        raw.expect_accept().await;
        raw.write(&bytes).await;
        let (tag, answer) = raw.read().await;
        if what == "after the end" && tag == ACK {
            // The transfer had succeeded before the last message arrived.
            continue;
        }
        assert_eq!((tag, u16::from_le_bytes([answer[0], answer[1]])), (FAIL, code), "{what}");
    }
    let mut openings =
        vec![("more content than bytes", sparse_opening(1000, PAGE, PAGE, PAGE as u64 + 1))];
    let mut without_size = sparse_opening(1001, 0, PAGE, 0);
    without_size[6] &= !1;
    openings.push(("of unknown size", without_size));
    let mut cut = opening(1002, "file", Some(5), PAGE as u32);
    cut[6] |= 128;
    openings.push(("without the length of the content", cut));
    for (what, opening) in openings {
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&opening).await;
        let (tag, answer) = raw.read().await;
        assert_eq!((tag, answer[0]), (REFUSE, 7), "{what}");
    }
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&[&[1][..], &hole(0)].concat()).await;
    raw.expect_failure(REFUSE, 7).await;
    let left: Vec<_> =
        names(&b.inbox()).into_iter().filter(|name| !name.starts_with('f')).collect();
    assert_eq!(left, [""; 0]);
}

/// A file with holes needs disk space only for its content.
#[simulated]
async fn sparse_file_needs_space_for_its_content_only() {
    let disk = RecordingVfs::default();
    let options = TransferOptions { min_free_space: 1000, max_sparse_size: 6 << 20, ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), options));
    let _arrived = b.open_inbox();
    let source = sparse(&a, "f", 6 << 20, &[(2 * BLOCK, &content(3 * BLOCK))]);
    disk.set_free(taken(&source) + 999);
    let error = send(&a, &b, &source).await.unwrap_err();
    assert!(matches!(error, TransferError::StorageFull(_)), "{error}");
    let bytes_sent = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent;
    assert!(
        bytes_sent < BLOCK as u64,
        "the receiver refused the file only after {bytes_sent} bytes"
    );
    assert_eq!(names(&b.inbox()), [""; 0]);
    disk.set_free(taken(&source) + 1000);
    send(&a, &b, &source).await.unwrap();
    assert!(!disk.record().contains(&Op::Allocate));
    // Holes cost their sender nothing, so the size of such a file is limited.
    let long = sparse(&a, "long", (6 << 20) + 1, &[]);
    let error = send(&a, &b, &long).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::TooLarge),
        "{error}"
    );
    // The limit does not apply if the disk has space for the whole file.
    disk.set_free(1 << 40);
    send(&a, &b, &long).await.unwrap();
    // The sender announces holes, but sends content.
    disk.set_free(1000 + 2 * BLOCK as u64 - 1);
    let whole = content(2 * BLOCK);
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(7, whole.len(), 2 * BLOCK / 2, 0)).await;
    raw.expect_accept().await;
    disk.set_free(1000 + BLOCK as u64 - 1);
    raw.write(&data(b"", &whole[..BLOCK])).await;
    raw.expect_failure(FAIL, 5).await;
    // On a file system without holes, a longer file takes more space.
    disk.set_free(1000);
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(8, whole.len(), BLOCK, 0)).await;
    raw.expect_accept().await;
    disk.set_free(999);
    raw.write(&block(b"", &vec![0; BLOCK])).await;
    raw.expect_failure(FAIL, 5).await;
    let hidden: Vec<_> =
        names(&b.inbox()).into_iter().filter(|name| name.starts_with('.')).collect();
    assert_eq!(hidden, [""; 0]);
}

/// The disk returns an error when the receiver makes a hole.
#[simulated]
async fn failed_hole_leaves_no_file() {
    let disk = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, disk.shared(), quick()));
    let _arrived = b.open_inbox();
    let whole = [content(BLOCK), vec![0; BLOCK]].concat();
    disk.fail(Op::PunchHole, 0, 1, std::io::ErrorKind::Other);
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&sparse_opening(1, whole.len(), BLOCK, 0)).await;
    raw.expect_accept().await;
    // The wrong block is stored without verification. Its repair must replace it with a hole.
    let prefix = sha256(&whole);
    let mut damaged = data(b"", &whole[..BLOCK]);
    damaged[99] ^= 1;
    let wrong = [&(BLOCK as u64).to_le_bytes()[..], &whole[..BLOCK], &prefix.0].concat();
    raw.write(&[damaged, message(4, &wrong)].concat()).await;
    for n in 0..2 {
        assert_eq!(raw.read().await.0, AGAIN);
        raw.write(&repair(n * BLOCK, &whole[n * BLOCK..(n + 1) * BLOCK])).await;
    }
    raw.expect_failure(FAIL, 12).await;
    assert_eq!(names(&b.inbox()), [""; 0]);
}
