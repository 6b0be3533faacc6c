//! Transfers of a file that replaces an older version. Only changes are sent.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Digest, Existing, InboxPolicy, Receipt, TransferPlan};

use crate::nodes::{BLOCK, Node, content, names, quick_or_soak, read, sha256};
use crate::raw::{ACCEPT, ACK, AGAIN, FAIL, Raw, ack_body, data, done, message, opening, repair};
use crate::sending::{Adjust, Sending, plan_for};
use crate::tree::put;

/// The longest piece in a list for version 0.1.0.
const PIECE: usize = 256 << 10;

/// A change costs at most this number of bytes on both sides of it.
const MARGIN: usize = 4 << 10;

/// Returns a sender, and a receiver that replaces its file `f` with this content.
pub(crate) fn nodes(old: &[u8]) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
    fs::create_dir(b.inbox()).unwrap();
    fs::write(b.inbox().join("f"), old).unwrap();
    (a, b)
}

async fn send(old: &[u8], new: &[u8], options: TransferPlan) -> Receipt {
    let (a, b) = nodes(old);
    let source = ChunkSource::File(a.source("f", new));
    let receipt = a.transfer.send(b.addr(), &source, options).await.unwrap();
    assert_eq!(receipt.digest, sha256(new));
    assert!(read(&b.inbox().join("f")) == new);
    assert_eq!(names(&b.inbox()), ["f"]);
    receipt
}

fn file() -> TransferPlan {
    plan_for("file")
}

/// 1 % of the file changes, in parts of 100 KiB.
#[simulated]
async fn changes_of_one_percent_send_at_most_three() {
    let places = quick_or_soak(1, 6);
    let old = content(places * 10 * BLOCK);
    let mut new = old.clone();
    for place in 0..places {
        let at = (place * 10 + 3) * BLOCK + 12_345;
        new[at..at + (100 << 10)].copy_from_slice(&content(100 << 10));
    }
    let receipt = send(&old, &new, file()).await;
    assert!(
        (places as u64 * (100 << 10)..new.len() as u64 * 3 / 100).contains(&receipt.sent_bytes),
        "{}",
        receipt.sent_bytes
    );
}

#[simulated]
async fn insertion_at_the_start_sends_only_itself() {
    let old = content(quick_or_soak(10, 64) * BLOCK);
    let new = [content(BLOCK), old.clone()].concat();
    let receipt = send(&old, &new, file()).await;
    assert!(receipt.sent_bytes <= (BLOCK + 2 * MARGIN) as u64, "{}", receipt.sent_bytes);
}

#[simulated]
async fn large_files_of_updated_directories_send_only_changes() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let old = content(4 * BLOCK);
    put(&a.tree(), "sub/large", &old);
    a.send_tree(&b).await.unwrap();
    let new = [&old[..BLOCK], b"new", &old[BLOCK..]].concat();
    put(&a.tree(), "sub/large", &new);
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((report.stored, report.is_complete()), (1, true));
    assert!(report.sent_bytes <= 2 * MARGIN as u64, "{}", report.sent_bytes);
    assert!(read(&b.inbox().join("tree/sub/large")) == new);
}

#[simulated]
async fn edited_files_arrive_as_they_are() {
    // The shortest case must exceed 1 MiB, or the sender would not look for differences.
    let unit = quick_or_soak(160 << 10, BLOCK);
    let old = content(24 * unit + 777);
    let part = |from: usize, to: usize| &old[from * unit + 99..to * unit + 99];
    let added = content(2 * unit + 5);
    let zeroes = vec![0; 3 * unit];
    let cases: [(&str, Vec<&[u8]>, usize); 7] = [
        ("inserted", vec![part(0, 9), &added, part(9, 24)], added.len()),
        ("removed", vec![part(0, 5), part(12, 24)], 0),
        ("moved", vec![part(0, 3), part(6, 20), part(3, 6), part(20, 24)], 0),
        ("longer", vec![&old, &added], added.len()),
        ("shorter", vec![part(0, 7)], 0),
        ("twice", vec![&old, &old], 0),
        ("with zeroes", vec![part(0, 5), &zeroes, part(8, 24)], 0),
    ];
    for (what, parts, changed) in cases {
        let new = parts.concat();
        for compress in [None, Some(1)] {
            let receipt = send(&old, &new, file().with(|it| it.set_compress(compress))).await;
            let most = changed + parts.len() * 2 * MARGIN;
            assert!(receipt.sent_bytes <= most as u64, "{what}: {} of {most}", receipt.sent_bytes);
        }
    }
}

#[simulated]
async fn other_content_is_sent_whole() {
    let new = content(quick_or_soak(10, 40) * BLOCK);
    let receipt = send(&content(new.len() + 1), &new, file()).await;
    assert_eq!(receipt.sent_bytes, new.len() as u64);
}

#[simulated]
async fn older_version_can_change_during_the_transfer() {
    // The sender gives up the older version after 32 damaged blocks.
    let old = content(44 * BLOCK);
    let new = [content(3 * BLOCK), old.clone()].concat();
    let (a, b) = nodes(&old);
    let (path, is_cut) = (b.inbox().join("f"), AtomicBool::new(false));
    let cutting = move |progress: octopii_transfer::Progress| {
        if progress.sent > 8 * BLOCK as u64 && !is_cut.swap(true, Ordering::Relaxed) {
            fs::File::options().write(true).open(&path).unwrap().set_len(9 * BLOCK as u64).unwrap();
        }
    };
    let options = file().with(|it| it.on_progress(Arc::new(cutting)));
    let source = ChunkSource::File(a.source("f", &new));
    let receipt = a.transfer.send(b.addr(), &source, options).await.unwrap();
    assert!(receipt.sent_bytes > 35 * BLOCK as u64, "{}", receipt.sent_bytes);
    assert!(read(&b.inbox().join("f")) == new);
}

/// Version 2 and an offer of the file `f` that allows references, as version 0.1.0 sends it.
pub(crate) fn offer(id: u128, size: usize) -> Vec<u8> {
    let mut bytes = opening(id, "file", Some(size as u64), BLOCK as u32);
    bytes[0] = 2;
    bytes.push(4);
    let len = bytes.len() as u32 - 6;
    bytes[2..6].copy_from_slice(&len.to_le_bytes());
    bytes
}

/// A block at the offset 0. A part is its offset in the older version, or `u64::MAX`, and its
/// length.
fn block(parts: &[(u64, u32)], sent: &[u8], whole: &[u8]) -> Vec<u8> {
    let parts: Vec<u8> = parts
        .iter()
        .flat_map(|(at, len)| [&at.to_le_bytes()[..], &len.to_le_bytes()].concat())
        .collect();
    let count = (parts.len() / 12) as u16;
    let (len, prefix) = ((whole.len() as u32).to_le_bytes(), Digest::of(whole).0);
    message(22, &[&[0; 8][..], &len, &count.to_le_bytes(), &parts, sent, &prefix].concat())
}

/// Opens a transfer of a file with `size` bytes, and reads the list of pieces.
async fn begin(a: &Node, b: &Node, id: u128, size: usize, old: &[u8]) -> Raw {
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&offer(id, size)).await;
    assert_eq!(raw.read().await, (ACCEPT, vec![8, 0, 0, 0, 0, 0, 0, 0, 0]));
    let mut at = 0;
    loop {
        let (tag, body) = raw.read().await;
        let (offset, pieces) = body.split_first_chunk().unwrap();
        assert_eq!((tag, u64::from_le_bytes(*offset)), (21, at as u64));
        if pieces.is_empty() {
            break;
        }
        for piece in pieces.chunks(12) {
            let len = u32::from_le_bytes(piece[8..].try_into().unwrap()) as usize;
            assert!(len <= PIECE);
            let (first, second) = old[at..at + len].split_at(len / 2);
            assert_eq!(piece[..4], crc32c::crc32c(first).to_le_bytes());
            assert_eq!(piece[4..8], crc32c::crc32c(second).to_le_bytes());
            at += len;
        }
    }
    assert_eq!(at, old.len());
    raw
}

/// The digest of a composed block decides, not the reference.
#[simulated]
async fn composed_block_is_verified() {
    let old = content(3 * BLOCK + 5);
    let new = [&old[7..4007], b"new", &old[5000..5093]].concat();
    for (id, changes) in [(1, false), (2, true)] {
        let (a, b) = nodes(&old);
        let mut raw = begin(&a, &b, id, new.len(), &old).await;
        if changes {
            fs::write(b.inbox().join("f"), vec![1; old.len()]).unwrap();
        }
        raw.write(&block(&[(7, 4000), (u64::MAX, 3), (5000, 93)], b"new", &new)).await;
        if changes {
            let span = [&[0; 8][..], &(new.len() as u32).to_le_bytes()].concat();
            assert_eq!(raw.read().await, (AGAIN, span));
            raw.write(&repair(0, &new)).await;
        }
        raw.write(&done(new.len() as u64, Digest::of(&new))).await;
        let ack = [&ack_body(new.len() as u64, Digest::of(&new))[..], b"f"].concat();
        assert_eq!(raw.read().await, (ACK, ack));
        assert!(read(&b.inbox().join("f")) == new);
    }
}

/// Name, parts and literal content of a block.
type Case<'a> = (&'static str, &'a [(u64, u32)], &'a [u8]);

#[simulated]
async fn hostile_references_are_refused() {
    let old = content(2 * BLOCK);
    let end = old.len() as u64;
    let (sent, whole) = (u64::MAX, &old[..100]);
    let many = vec![(0, 1); 257];
    let cases: [Case<'_>; 10] = [
        ("outside the file", &[(end - 99, 100)], b""),
        ("an overflow", &[(u64::MAX - 50, 100)], b""),
        ("an empty part", &[(0, 100), (0, 0)], b""),
        ("too short", &[(0, 99)], b""),
        ("too long", &[(0, 101)], b""),
        ("a sum that overflows", &[(0, u32::MAX), (0, 101)], b""),
        ("too little content", &[(0, 90), (sent, 10)], b"123456789"),
        ("too much content", &[(0, 90), (sent, 10)], b"12345678901"),
        ("no reference", &[(sent, 100)], &old[..100]),
        ("too many parts", &many, b""),
    ];
    let (a, b) = nodes(&old);
    for (id, (what, parts, sent)) in (0..).zip(cases) {
        let mut raw = begin(&a, &b, id, whole.len(), &old).await;
        let whole = if parts.len() > 100 { &old[..257] } else { whole };
        raw.write(&block(parts, sent, whole)).await;
        println!("{what}");
        raw.expect_failure(FAIL, 7).await;
    }
    // Without an older version, no reference is valid.
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&opening(99, "file", Some(100), BLOCK as u32)).await;
    raw.expect_accept().await;
    raw.write(&block(&[(0, 100)], b"", whole)).await;
    raw.expect_failure(FAIL, 7).await;
    assert!(read(&b.inbox().join("f")) == old);
    // The connection still works.
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&opening(100, "file", Some(3), BLOCK as u32)).await;
    raw.expect_accept().await;
    raw.write(&[data(b"", b"new"), done(3, Digest::of(b"new"))].concat()).await;
    assert_eq!(raw.read().await.0, ACK);
}
