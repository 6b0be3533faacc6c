//! Transfers of a file that replaces an older version. Only changes are sent.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Existing, InboxPolicy, Receipt, TransferPlan};

use crate::nodes::{BLOCK, Node, content, names, quick_or_soak, read, sha256};
use crate::sending::{Adjust, Sending, plan_for};
use crate::tree::put;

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
