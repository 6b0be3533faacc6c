//! Chunks of packs, with messages written by hand.

use std::fs;

use octopii_testkit::simulated;
use octopii_transfer::{
    AckLevel, ChunkSource, Digest, FailureCode, Receipt, TransferError, TransferId,
};

use super::raw_tree::{
    RawTree, content, content_with, end, file, given_up, large_meta, packs, unpack,
};
use crate::compressed::frame;
use crate::nodes::{Node, names, quick};
use crate::raw::{REFUSE, Raw, message, opening_with_meta};
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, plan_for};

const MIB: usize = 1 << 20;

fn nodes() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    (a, b)
}

/// Sends a chunk of packs for the directory transfer with the id `tree`.
async fn ship(
    a: &Node,
    b: &Node,
    tree: u128,
    number: u64,
    chunk: Vec<u8>,
) -> Result<Receipt, TransferError> {
    let meta = large_meta(TransferId(tree), number);
    let options = plan_for("octopii.packs")
        .with(|it| it.set_meta(meta).set_ack(Some(AckLevel::Verified)).set_resume(false));
    a.transfer.send(b.addr(), &ChunkSource::Memory(chunk.into()), options).await
}

fn refused(result: Result<Receipt, TransferError>) -> FailureCode {
    match result.unwrap_err() {
        TransferError::Refused { refusal, .. } => refusal.code,
        other => panic!("{other}"),
    }
}

/// Returns the names of hidden files in the inbox.
fn beside(b: &Node) -> Vec<String> {
    b.hidden(false)
}

#[simulated]
async fn unpack_assigns_files_to_entries() {
    let (a, b) = nodes();
    let (mut hand, _) = RawTree::open_with(&a, &b, 8, 7, "tree").await;
    let told =
        [file(b"a", 3), file(b"b", 3), file(b"c", 1000), file(b"d", 3), file(b"e", 3), end()];
    hand.page(&told).await;
    // The second pack is compressed. This receiver needs no file of the third one.
    let first = packs(&[content(0, b"one"), content(1, b"not"), content(2, b"two")]);
    let zeroes = [&1u16.to_le_bytes()[..], &content(0, &[0; 1000])].concat();
    let second = message(13, &[&(zeroes.len() as u32).to_le_bytes()[..], &frame(&zeroes)].concat());
    let chunk = [&first[..], &second, &packs(&[content(0, b"other")])].concat();
    ship(&a, &b, 7, 5, chunk.clone()).await.unwrap();
    let wrong = packs(&[content_with(0, b"bad", Digest::of(b"good")), given_up(1)]);
    ship(&a, &b, 7, 6, wrong).await.unwrap();
    assert_eq!(beside(&b).len(), 2);
    // The receiver accepts no further chunk before these are unpacked, and no number twice.
    for number in [5, 6, 7] {
        let meta = large_meta(TransferId(7), number);
        let offer =
            opening_with_meta(number.into(), None, "octopii.packs", Some(1), 1 << 16, &meta);
        let mut raw = Raw::open(&a.endpoint, b.addr()).await;
        raw.write(&offer).await;
        raw.expect_failure(REFUSE, 6).await;
    }
    hand.write(&unpack(5, 0, false, &[0, u64::MAX, 1])).await;
    hand.write(&unpack(5, first.len() as u64, true, &[2])).await;
    hand.write(&unpack(6, 0, true, &[3, 4])).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [3, 1006, 0, 1, 2]);
    assert_eq!(names(&b.inbox().join("tree")), ["a", "b", "c"]);
    assert_eq!(fs::read(b.inbox().join("tree/b")).unwrap(), b"two");
    assert_eq!(fs::read(b.inbox().join("tree/c")).unwrap(), [0; 1000]);
    assert!(beside(&b).is_empty(), "{:?}", beside(&b));
}

#[simulated]
async fn only_a_chunk_can_omit_the_digest_of_a_file() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[file(b"a", 3), file(b"b", 3), end()]).await;
    let without_digest = |entry| [content_with(entry, b"one", Digest([0; 32]))];
    ship(&a, &b, 7, 1, packs(&without_digest(0))).await.unwrap();
    hand.write(&unpack(1, 0, true, &[0])).await;
    hand.pack(&without_digest(1)).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [1, 3, 0, 1, 1]);
    assert_eq!(names(&b.inbox().join("tree")), ["a"]);
}

#[simulated]
async fn chunk_is_synced_where_only_its_handle_reports_a_lost_write() {
    let fuse = RecordingVfs::default();
    fuse.ignore_file_system_syncs();
    for (vfs, level) in [(RecordingVfs::default(), AckLevel::Verified), (fuse, AckLevel::Durable)] {
        let a = Node::new(1);
        let b = Node::with(2, vfs.shared(), quick());
        b.open_trees(|inbox| inbox);
        let mut hand = RawTree::open(&a, &b).await;
        hand.page(&[file(b"a", 3), end()]).await;
        let receipt = ship(&a, &b, 7, 1, packs(&[content(0, b"one")])).await.unwrap();
        assert_eq!(receipt.level, level);
    }
}

#[simulated]
async fn unrequested_packs_are_refused() {
    let (a, b) = nodes();
    let c = Node::new(3);
    let chunk = packs(&[content(0, b"one")]);
    let rejected = FailureCode::Rejected;
    assert_eq!(refused(ship(&a, &b, 7, 1, chunk.clone()).await), rejected, "no tree");
    let mut hand = RawTree::open(&a, &b).await;
    assert_eq!(refused(ship(&a, &b, 7, 1, chunk.clone()).await), rejected, "nothing was asked for");
    hand.page(&[file(b"a", 3), file(b"b", 3)]).await;
    assert_eq!(refused(ship(&c, &b, 7, 1, chunk.clone()).await), rejected, "of somebody else");
    assert_eq!(refused(ship(&a, &b, 8, 1, chunk.clone()).await), rejected, "of another tree");
    assert_eq!(refused(ship(&a, &b, 7, 1, vec![0; 32 * MIB + 1]).await), FailureCode::TooLarge);
    let endless = plan_for("octopii.packs").with(|it| it.set_meta(large_meta(TransferId(7), 1)));
    let stream = a.transfer.send_stream(b.addr(), std::io::Cursor::new(chunk.clone()), endless);
    assert_eq!(refused(stream.await), FailureCode::TooLarge, "of unknown length");
    // At the end of the transfer, the receiver removes all remaining chunks.
    ship(&a, &b, 7, 1, chunk.clone()).await.unwrap();
    ship(&a, &b, 7, 2, chunk).await.unwrap();
    hand.write(&unpack(2, 0, false, &[1])).await;
    hand.pack(&[content(0, b"one")]).await;
    hand.page(&[end()]).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [2, 6, 0, 1, 0]);
    assert!(beside(&b).is_empty(), "{:?}", beside(&b));
}

#[simulated]
async fn invalid_unpack_ends_the_transfer() {
    let (a, b) = nodes();
    let one = packs(&[content(0, b"one")]);
    let len = one.len() as u64;
    let zeroes = [&1u16.to_le_bytes()[..], &content(0, &[0; 1000])].concat();
    let compressed =
        message(13, &[&(zeroes.len() as u32).to_le_bytes()[..], &frame(&zeroes)].concat());
    let cut = one[..one.len() - 1].to_vec();
    let lies = [&[6][..], &1_000_000u32.to_le_bytes(), &[0; 100]].concat();
    let cases: [(&str, Vec<u8>, Vec<u8>); 14] = [
        ("another chunk", one.clone(), unpack(2, 0, true, &[0])),
        (
            "a chunk that is gone",
            one.clone(),
            [unpack(1, 0, true, &[0]), unpack(1, 0, true, &[1])].concat(),
        ),
        ("too few", one.clone(), unpack(1, 0, true, &[0, 1])),
        ("too many", packs(&[content(0, b"one"), content(1, b"two")]), unpack(1, 0, true, &[0])),
        ("behind the end", one.clone(), unpack(1, len, true, &[0])),
        ("far behind the end", one.clone(), unpack(1, u64::MAX, true, &[0])),
        ("near the end", one.clone(), unpack(1, len - 4, true, &[0])),
        ("in the middle", one.clone(), unpack(1, 7, true, &[0])),
        ("cut off", cut, unpack(1, 0, true, &[0])),
        ("a lie about its length", lies, unpack(1, 0, true, &[0])),
        ("something else", message(4, &[0; 100]), unpack(1, 0, true, &[0])),
        ("compressed, and not agreed on", compressed, unpack(1, 0, true, &[0])),
        ("not asked for", one.clone(), unpack(1, 0, true, &[2])),
        (
            "one file twice",
            packs(&[content(0, b"one"), content(1, b"one")]),
            unpack(1, 0, true, &[0, 0]),
        ),
    ];
    for (id, (what, chunk, message)) in (100..).zip(cases) {
        let mut hand = RawTree::open_as(&a, &b, id, &id.to_string()).await;
        hand.page(&[file(b"a", 3), file(b"b", 3), end()]).await;
        ship(&a, &b, id, 1, chunk).await.unwrap();
        hand.write(&message).await;
        hand.expect_fail(7).await;
        let left = names(&b.inbox().join(id.to_string()));
        assert!(left.is_empty() || left == ["a"], "{what}: {left:?}");
        assert!(beside(&b).is_empty(), "{what}");
    }
    for bad in
        [vec![0; 18], unpack(1, 0, true, &[0])[5..31].to_vec(), [&[0; 16][..], &[2, 0, 0]].concat()]
    {
        let mut hand = RawTree::open(&a, &b).await;
        hand.write(&message(14, &bad)).await;
        hand.expect_fail(7).await;
    }
}
