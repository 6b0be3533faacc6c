//! Compressed packs.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_testkit::simulated;
use octopii_transfer::{
    Digest, EntryOutcome, TransferError, TransferOptions, TransferPlan, TreeReport,
};
use octopii_transport::StreamKind;
use octopii_vfs::RealVfs;

use super::raw_tree::{READY, RawTree, content, content_with, end, file};
use super::{counts, put, read_tree};
use crate::compressed::{frame, text};
use crate::nodes::{Node, content as noise, endpoint, names, quick, quick_or_soak};
use crate::raw::message;
use crate::sending::{Adjust, Sending, plan_for, tree_plan};

const MIB: usize = 1 << 20;
/// Flag of the open message: the sender can compress packs.
const OFFERED: u8 = 8;
const PACK: u8 = 6;
const COMPRESSED: u8 = 13;

fn compressing() -> TransferPlan {
    plan_for("tree").with(|it| it.set_compress(Some(3)))
}

async fn send(a: &Node, b: &Node, options: TransferPlan) -> TreeReport {
    let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(read_tree(&b.inbox().join("tree")), read_tree(&a.tree()));
    report
}

/// Creates small files and a large one, all with text. Returns their total size.
fn create_files(a: &Node) -> u64 {
    let text = text(200 * 5500);
    (0..200)
        .zip(text.chunks(5500))
        .for_each(|(n, text)| put(&a.tree(), &format!("d{}/{n}", n % 7), text));
    put(&a.tree(), "large", &text);
    2 * text.len() as u64
}

#[simulated]
async fn what_shrinks_travels_smaller() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let bytes = create_files(&a);
    for level in [1, 3, quick_or_soak(6, 19)] {
        let report = send(&a, &b, compressing().with(|it| it.set_compress(Some(level)))).await;
        assert_eq!((report.stored, report.stored_bytes), (201, bytes));
        assert!(
            report.sent_bytes > bytes / 20 && report.sent_bytes < bytes / 2,
            "{}",
            report.sent_bytes
        );
        std::fs::remove_dir_all(b.inbox().join("tree")).unwrap();
    }
    // Compare with the bytes that the transport has sent.
    let before = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent;
    let plain = send(&a, &b, plan_for("tree")).await;
    assert_eq!(plain.sent_bytes, bytes);
    let between = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent;
    std::fs::remove_dir_all(b.inbox().join("tree")).unwrap();
    send(&a, &b, compressing()).await;
    let after = a.endpoint.connect(b.addr()).await.unwrap().stats().bytes_sent;
    assert!(after - between < (between - before) / 2, "{before} {between} {after}");
}

#[simulated]
async fn what_does_not_shrink_travels_as_it_is() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    for n in 0..30 {
        put(&a.tree(), &n.to_string(), &noise(50_000 + n));
    }
    put(&a.tree(), "empty", b"");
    let report = send(&a, &b, compressing()).await;
    assert_eq!(report.sent_bytes, report.stored_bytes);
    for level in [-1, 0, 20, i32::MAX] {
        let options = compressing().with(|it| it.set_compress(Some(level)));
        let error = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap_err();
        assert!(matches!(error, TransferError::InvalidOptions(_)), "{error}");
    }
}

#[simulated]
async fn a_receiver_need_not_decompress() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { decompress: false, ..quick() });
    b.open_trees(|inbox| inbox);
    let bytes = create_files(&a);
    assert_eq!(send(&a, &b, compressing()).await.sent_bytes, bytes);
    let (_, agreed) = RawTree::open_with(&a, &b, OFFERED, 7, "other").await;
    assert_eq!(agreed, 0);
}

/// Reads packs without the crate's decoder. The sender uses an uncompressed pack if compression was
/// not agreed.
#[simulated]
async fn packs_are_frames_of_packs() {
    let a = Node::new(1);
    put(&a.tree(), "noise", &noise(100_000));
    put(&a.tree(), "text", &text(100_000));
    for (agreed, packs) in [(1, COMPRESSED), (0, PACK)] {
        let receiver = endpoint(2);
        let mut acceptor = receiver.acceptor(StreamKind::Tree).unwrap();
        let receiving = async {
            let mut hand = RawTree::accept(&mut acceptor).await;
            let (_, opening) = hand.read().await;
            assert_eq!(opening[0], 128 | 32 | OFFERED);
            hand.write(&message(READY, &[&[agreed][..], b"\x04tree"].concat())).await;
            let (mut entries, mut manifest, mut packed) = (Vec::new(), Vec::new(), None);
            while manifest.is_empty() || packed.is_none() {
                let (tag, body) = hand.read().await;
                match tag {
                    16 => {
                        entries.extend_from_slice(&body[2..]);
                        hand.write(&super::raw_tree::verdicts(0, &[2, 2, 2])).await;
                    }
                    8 => manifest = body[8..40].to_vec(),
                    PACK | COMPRESSED => packed = Some((tag, body)),
                    other => panic!("{other}"),
                }
            }
            assert_eq!(Digest::of(&entries).0[..], manifest);
            let (tag, body) = packed.unwrap();
            assert_eq!(tag, packs);
            let pack = match tag {
                COMPRESSED => {
                    let mut pack =
                        vec![0; u32::from_le_bytes(body[..4].try_into().unwrap()) as usize];
                    assert_eq!(zstd_safe::decompress(&mut pack[..], &body[4..]), Ok(pack.len()));
                    pack
                }
                _ => body,
            };
            let files = [content(0, &noise(100_000)), content(1, &text(100_000))].concat();
            assert_eq!(pack, [&2u16.to_le_bytes()[..], &files].concat());
            hand.write(&super::raw_tree::results(&[0, 1, 2])).await;
            let counts = [2u64, 200_000, 0, 1, 0, 0].map(u64::to_le_bytes).concat();
            hand.write(&message(9, &[&counts[..], &manifest].concat())).await;
            hand
        };
        let sending = a.transfer.send_tree(receiver.local_addr(), a.tree(), compressing());
        let (report, _hand) = tokio::join!(sending, receiving);
        assert_eq!(counts(&report.unwrap()), (2, 0, 1, 0));
    }
    // The receiver accepts compression that was not offered.
    let receiver = endpoint(3);
    let mut acceptor = receiver.acceptor(StreamKind::Tree).unwrap();
    let receiving = async {
        let mut hand = RawTree::accept(&mut acceptor).await;
        hand.read().await;
        hand.write(&message(READY, b"\x01\x04tree")).await;
        hand
    };
    let sending = a.transfer.send_tree(receiver.local_addr(), a.tree(), tree_plan("tree"));
    let (result, _hand) = tokio::join!(sending, receiving);
    let error = result.unwrap_err();
    assert!(matches!(error, TransferError::Protocol(_)), "{error}");
}

/// Returns a pack with one record.
fn pack(record: &[u8]) -> Vec<u8> {
    [&1u16.to_le_bytes()[..], record].concat()
}

#[simulated]
async fn invalid_frame_ends_the_transfer() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let text = text(100_000);
    let good = pack(&content(0, &text));
    let small = frame(&good);
    let bomb = frame(&vec![0; 32 * MIB]);
    // The frame header states the size of a valid pack.
    let mut lying = bomb.clone();
    let at = lying.windows(4).position(|bytes| bytes == ((32 * MIB) as u32).to_le_bytes()).unwrap();
    lying[at..at + 4].copy_from_slice(&(2 * MIB as u32).to_le_bytes());
    let most = 2 + 4096 * 45 + 2 * MIB;
    let cases = [
        ("truncated", good.len(), small[..small.len() - 1].to_vec()),
        ("garbage", good.len(), vec![0xa5; 1000]),
        ("a byte too few", good.len() - 1, small.clone()),
        ("a byte too many", good.len() + 1, small.clone()),
        ("a bomb", 2 * MIB, bomb.clone()),
        ("an honest bomb", 32 * MIB, bomb),
        ("a lying bomb", 2 * MIB, lying),
        ("as much as a pack, but none", most, frame(&vec![1; most])),
        ("4 GiB", u32::MAX as usize, small.clone()),
        ("nothing", 0, small.clone()),
        ("less than a pack", 1, small.clone()),
        ("two frames", good.len(), [frame(&good[..9]), frame(&good[9..])].concat()),
        ("no frame", good.len(), Vec::new()),
        ("another file", good.len(), frame(&pack(&content(1, &text)))),
    ];
    for (id, (what, len, bad)) in (100..).zip(cases) {
        let (mut hand, agreed) = RawTree::open_with(&a, &b, OFFERED, id, &id.to_string()).await;
        assert_eq!(agreed, 1, "{what}");
        hand.page(&[file(b"f", text.len() as u64), end()]).await;
        hand.compressed(len, &bad).await;
        hand.expect_fail(7).await;
        assert_eq!(names(&b.inbox().join(id.to_string())), [""; 0], "{what}");
    }
    // A valid frame without agreed compression.
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[file(b"f", text.len() as u64), end()]).await;
    hand.compressed(good.len(), &small).await;
    hand.expect_fail(7).await;
    // The same frame with agreed compression. In the second frame, one file has a wrong digest.
    // Only this file fails.
    let (mut hand, _) = RawTree::open_with(&a, &b, OFFERED, 8, "good").await;
    hand.page(&[file(b"f", text.len() as u64), file(b"g", 1000), end()]).await;
    hand.compressed(good.len(), &small).await;
    let wrong = pack(&content_with(1, &[7; 1000], Digest::of(b"other")));
    hand.compressed(wrong.len(), &frame(&wrong)).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [1, text.len() as u64, 0, 1, 1]);
    assert_eq!(std::fs::read(b.inbox().join("good/f")).unwrap(), text);
    // A pack over the size limit, and a frame that is not smaller than its content.
    let (mut hand, _) = RawTree::open_with(&a, &b, OFFERED, 10, "long").await;
    let names: [&[u8]; 3] = [b"a", b"b", b"c"];
    hand.page(&names.map(|name| file(name, MIB as u64))).await;
    let files: Vec<u8> = (0..3).flat_map(|n| content(n, &vec![0; MIB])).collect();
    let long = [&3u16.to_le_bytes()[..], &files].concat();
    assert!(long.len() > most);
    hand.compressed(long.len(), &frame(&long)).await;
    hand.expect_fail(7).await;
    let (mut hand, _) = RawTree::open_with(&a, &b, OFFERED, 11, "noise").await;
    hand.page(&[file(b"f", 1000)]).await;
    let noisy = pack(&content(0, &noise(1000)));
    assert!(frame(&noisy).len() >= noisy.len());
    hand.compressed(noisy.len(), &frame(&noisy)).await;
    hand.expect_fail(7).await;
    // A reserved flag.
    let opening = super::raw_tree::opening_with(16, 9, b"flags");
    let mut hand = RawTree::silent(&a.endpoint, &b).await;
    hand.write(&opening).await;
    hand.expect_fail(7).await;
}

/// The next attempt agrees compression again, and does not send the stored files again.
#[simulated]
async fn compressed_transfer_resumes() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    let bytes = create_files(&a);
    let (endpoint, to, done) = (a.endpoint.clone(), b.addr(), AtomicBool::new(false));
    let rate_limit = NonZeroU64::new(256 << 10);
    let options =
        compressing().with(|it| it.set_retries(5).set_rate_limit(rate_limit)).with(|it| {
            it.on_entry(Arc::new(move |_, _, outcome| {
                if matches!(outcome, EntryOutcome::Stored { .. })
                    && !done.swap(true, Ordering::Relaxed)
                {
                    let endpoint = endpoint.clone();
                    tokio::spawn(async move { endpoint.connect(to).await.unwrap().close("cut") });
                }
            }))
        });
    let report = send(&a, &b, options).await;
    assert!(report.retries >= 1 && report.stored_before >= 1, "{report:?}");
    assert_eq!((report.stored + report.unchanged, report.directories), (201, 8), "{report:?}");
    assert!(report.sent_bytes < bytes / 2, "{}", report.sent_bytes);
}
