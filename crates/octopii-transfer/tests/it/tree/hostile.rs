//! Senders and receivers that violate the format or access foreign files.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use octopii_testkit::simulated;
use octopii_transfer::{
    ChunkSource, Digest, Existing, FailureCode, TransferError, TransferId, TreeInbox, TreeLimits,
};
use octopii_transport::StreamKind;

use super::put;
use super::raw_tree::{
    self, FAIL, READY, RawTree, content, content_with, directory, end, file, file_with, link,
    opening, results, verdicts,
};
use crate::nodes::{Node, endpoint, impatient, names};
use crate::raw::message;
use crate::sending::{Adjust, Sending, plan_for, tree_plan};

/// Creates a sender and a receiver. The receiver has a file outside the inbox that must not change.
fn nodes() -> (Node, Node) {
    nodes_with(|inbox| inbox)
}

fn nodes_with(adjust: impl FnOnce(TreeInbox) -> TreeInbox) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(adjust);
    put(b.dir.path(), "outside/precious", b"precious");
    (a, b)
}

fn untouched(b: &Node) {
    assert_eq!(names(&b.dir.path().join("outside")), ["precious"]);
    assert_eq!(fs::read(b.dir.path().join("outside/precious")).unwrap(), b"precious");
    assert_eq!(names(b.dir.path()), ["inbox", "outside"]);
}

#[simulated]
async fn unsafe_names_are_refused() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    let mut hostile: Vec<&[u8]> = vec![
        b"",
        b".",
        b"..",
        b"/etc/passwd",
        b"../outside/precious",
        b"a/b",
        b"a\0b",
        b".octopii-trees",
        b".octopii-0.new",
        b"d/../../outside",
    ];
    hostile.sort_unstable();
    // The empty name is omitted, because names must be in ascending order.
    let first: Vec<_> = hostile[1..].iter().map(|name| file(name, 1)).collect();
    assert_eq!(hand.page(&first).await, vec![(3, 1); first.len()]);
    // The same names for directories with a file.
    let mut hand = RawTree::open_as(&a, &b, 8, "second").await;
    let entries: Vec<_> =
        hostile[1..].iter().flat_map(|name| [directory(name), file(b"f", 1), end()]).collect();
    let expected: Vec<_> = hostile[1..].iter().flat_map(|_| [(3, 1), (3, 11), (0, 0)]).collect();
    assert_eq!(hand.page(&entries).await, expected);
    assert_eq!(hand.page(&[file("\u{e9}".as_bytes(), 0), end()]).await, [(2, 0), (2, 0)]);
    hand.pack(&[content(entries.len() as u64, b"")]).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [1, 0, 0, 1, 2 * 9]);
    assert_eq!(names(&b.inbox().join("second")), ["\u{e9}"]);
    untouched(&b);
    for name in [&b".."[..], b".", b"", b"a/b", b"/tmp", b".octopii-trees"] {
        let mut hand = RawTree::silent(&a.endpoint, &b).await;
        hand.write(&opening(9, name)).await;
        hand.expect_fail(3).await;
    }
    untouched(&b);
}

#[simulated]
async fn format_violations_end_the_transfer() {
    let (a, b) = nodes();
    let wanted = [file(b"f", 3), end()];
    let long_second = file_with(b"f", 1, 0o644, [0xff; 12]);
    let pages: [&[Vec<u8>]; 10] = [
        &[file(b"b", 0), file(b"a", 0)],
        &[file(b"a", 0), file(b"a", 0)],
        &[file(b"a", 0), directory(b"a")],
        &[file(b"", 0)],
        &[end(), file(b"a", 0)],
        &[end(), end()],
        &[file(b"f", 1 << 63)],
        &[file(b"f", u64::MAX)],
        &[file_with(b"f", 1, 0o4755, [0; 12])],
        &[long_second],
    ];
    for (n, page) in (100..).zip(pages) {
        let mut hand = RawTree::open_as(&a, &b, n, &n.to_string()).await;
        hand.tell(page).await;
        hand.expect_fail(7).await;
    }
    let short = b"abc";
    let packs: [&[Vec<u8>]; 6] = [
        &[raw_tree::given_up(2)],
        &[raw_tree::given_up(u64::MAX)],
        &[content(1, short)],
        &[content(2, short)],
        &[content(0, short), content(0, short)],
        &[content(u64::MAX, short)],
    ];
    for (n, pack) in (200..).zip(packs) {
        let mut hand = RawTree::open_as(&a, &b, n, &n.to_string()).await;
        hand.page(&wanted).await;
        hand.pack(pack).await;
        hand.expect_fail(7).await;
    }
    let mut raw: Vec<Vec<u8>> = vec![
        message(99, b""),
        message(1, &[0; 55]),
        message(4, &[0, 0, 0]),
        message(4, &[255, 255, 0]),
        message(4, &[1, 0, 1, 200, b'x']),
        message(6, &[255, 255]),
        message(7, &[0, 0]),
        message(9, &[0; 80]),
        message(8, &[0; 41]),
    ];
    raw.push([&[6][..], &u32::MAX.to_le_bytes()].concat());
    for (n, bytes) in (300..).zip(raw) {
        let mut hand = RawTree::open_as(&a, &b, n, &n.to_string()).await;
        hand.write(&bytes).await;
        hand.expect_fail(7).await;
    }
    let mut other = RawTree::silent(&a.endpoint, &b).await;
    other.write(&[2]).await;
    other.expect_fail(9).await;
    // The end message contains a wrong digest of the manifest.
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[end()]).await;
    hand.write(&message(8, &[&1u64.to_le_bytes()[..], &[0; 33]].concat())).await;
    hand.expect_fail(10).await;
    assert_eq!(b.hidden(false), [""; 0]);
    untouched(&b);
}

#[simulated]
async fn wrong_content_fails_only_that_file() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    let entries = [
        file(b"a", 3),
        file(b"b", 3),
        file(b"c", 3),
        file(b"d", 3),
        file(b"e", 1 << 62),
        file(b"f", (1 << 20) + 1),
        end(),
    ];
    let verdicts = hand.page(&entries).await;
    assert_eq!(verdicts, [(2, 0), (2, 0), (2, 0), (2, 0), (3, 4), (2, 0), (2, 0)]);
    let oversized = vec![0; 1 << 20];
    hand.pack(&[
        content(0, b"four"),
        content(1, b""),
        content_with(2, b"abc", Digest::of(b"xyz")),
        content(3, b"abc"),
        content(5, &oversized),
    ])
    .await;
    let failed = hand.results().await;
    assert_eq!(failed, [(0, (1, 7)), (1, (1, 7)), (2, (1, 6)), (5, (1, 3))]);
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [1, 3, 0, 1, 5]);
    assert_eq!(names(&b.inbox().join("tree")), ["d"]);
    assert_eq!(b.hidden(false), [""; 0]);
}

#[simulated]
async fn depth_number_and_bytes_are_limited() {
    let limits = TreeLimits { entries: 40, bytes: 100, depth: 3 };
    let (a, b) = nodes_with(|inbox| inbox.limits(limits));
    let mut hand = RawTree::open(&a, &b).await;
    let mut entries: Vec<_> = (0..4).map(|_| directory(b"d")).collect();
    entries.extend([directory(b"e"), file(b"f", 0), end(), end(), end(), end(), end()]);
    let verdicts = hand.page(&entries).await;
    assert_eq!(verdicts[..7], [(0, 0), (0, 0), (0, 0), (3, 3), (3, 11), (3, 11), (0, 0)]);
    assert_eq!(verdicts[7..], [(0, 0), (2, 0), (2, 0), (2, 0)]);
    assert_eq!(
        hand.page(&[file(b"f", 90), file(b"g", 11), file(b"h", 10)]).await,
        [(2, 0), (3, 3), (2, 0)]
    );
    let many: Vec<_> = (0..30).map(|n| file(format!("x{n:02}").as_bytes(), 0)).collect();
    let verdicts = hand.page(&many).await;
    assert_eq!((verdicts[25], verdicts[26]), ((2, 0), (3, 3)), "14 were told before");
}

/// Refused directories take memory until their end, so their depth and length are limited too.
#[simulated]
async fn refused_directories_have_a_depth_limit() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    let mut nested = vec![directory(b".octopii-00.new")];
    nested.extend((1..1024).map(|_| directory(b"d")));
    let verdicts = hand.page(&nested).await;
    assert_eq!((verdicts[0], &verdicts[1..]), ((3, 1), &[(3, 11); 1023][..]));
    // The deepest path has 4,095 bytes.
    assert_eq!(hand.page(&vec![directory(b"d"); 1017]).await, [(3, 11); 1017]);
    assert_eq!(hand.page(&[file(b"f", 0)]).await, [(3, 11)]);
    hand.tell(&[directory(b"g")]).await;
    hand.expect_fail(7).await;

    let mut hand = RawTree::open_as(&a, &b, 8, "long").await;
    let mut nested = vec![directory(b".octopii-00.new")];
    nested.extend((0..15).map(|_| directory(&[b'd'; 255])));
    assert_eq!(hand.page(&nested).await.len(), 16);
    assert_eq!(hand.page(&[directory(&[b'd'; 239]), file(&[b'f'; 255], 0)]).await, [(3, 11); 2]);
    hand.tell(&[directory(&[b'd'; 255])]).await;
    hand.expect_fail(7).await;
    assert_eq!(b.hidden(false), [""; 0]);
    untouched(&b);
}

#[simulated]
async fn unsettled_entries_are_limited() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    for page in 0..33 {
        let entries: Vec<_> =
            (0..1024).map(|n| file(format!("{:06}", page * 1024 + n).as_bytes(), 1)).collect();
        if page < 32 {
            assert_eq!(hand.page(&entries).await, vec![(2, 0); 1024]);
        } else {
            hand.tell(&entries).await;
            hand.expect_fail(7).await;
        }
    }
}

/// Another user creates links in the destination during a transfer. The receiver must not write
/// through them.
#[simulated]
async fn links_created_during_transfer_are_not_followed() {
    let (a, b) = nodes_with(|inbox| inbox.existing(Existing::Replace));
    let (tree, outside) = (b.inbox().join("tree"), b.dir.path().join("outside"));
    // Replace a directory by a link before its files arrive.
    let mut hand = RawTree::open(&a, &b).await;
    let entries = [directory(b"d"), file(b"precious", 4), end(), file(b"f", 4), end()];
    assert_eq!(hand.page(&entries).await, [(0, 0), (2, 0), (2, 0), (2, 0), (2, 0)]);
    fs::remove_dir(tree.join("d")).unwrap();
    symlink(&outside, tree.join("d")).unwrap();
    // Create a link with the name of a file.
    symlink(outside.join("precious"), tree.join("f")).unwrap();
    hand.pack(&[content(1, b"evil"), content(3, b"good")]).await;
    hand.finish_manifest().await;
    let done = hand.expect_done().await;
    assert_eq!(done, [1, 4, 0, 1, 2], "the file and the mode of the directory were not done");
    assert_eq!(fs::read(tree.join("f")).unwrap(), b"good");
    assert!(!tree.join("f").is_symlink());
    assert_eq!(outside.metadata().unwrap().permissions().mode() & 0o7777, 0o755);
    untouched(&b);

    // The links exist before the transfer. The directory fails.
    let mut hand = RawTree::open_as(&a, &b, 8, "tree").await;
    let verdicts = hand.page(&[directory(b"d"), file(b"precious", 4), end(), file(b"f", 4)]).await;
    assert_eq!(verdicts, [(3, 2), (3, 11), (0, 0), (1, 0)]);
    hand.tell(&[end()]).await;
    hand.finish_manifest().await;
    hand.expect_done().await;
    assert!(tree.join("d").is_symlink());
    untouched(&b);

    // Replace the root by a link.
    let mut hand = RawTree::open_as(&a, &b, 9, "other").await;
    hand.page(&[file(b"precious", 4), end()]).await;
    fs::remove_dir(b.inbox().join("other")).unwrap();
    symlink(&outside, b.inbox().join("other")).unwrap();
    hand.pack(&[content(0, b"evil")]).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [0, 0, 0, 0, 2]);
    let mut hand = RawTree::silent(&a.endpoint, &b).await;
    hand.write(&opening(10, b"other")).await;
    hand.expect_fail(17).await;
    untouched(&b);
}

#[simulated]
async fn links_must_be_allowed_and_stay_inside() {
    let (a, b) = nodes_with(|inbox| inbox.links(false));
    let hostile: [&[u8]; 6] =
        [b"/etc/passwd", b"../outside", b"..", b"d/../../outside", b"", b"a\0b"];
    let targets = |good: &[u8]| -> Vec<_> {
        let all = hostile.iter().copied().chain([good]);
        (0..).zip(all).map(|(n, target): (u32, _)| link(n.to_string().as_bytes(), target)).collect()
    };
    let mut hand = RawTree::open(&a, &b).await;
    assert_eq!(hand.page(&targets(b"x")).await, vec![(3, 9); 7]);
    drop(hand);
    b.open_trees(|inbox| inbox.links(true));
    let mut hand = RawTree::open_as(&a, &b, 8, "with links").await;
    let verdicts = hand.page(&[&targets(b"x")[..], &[end()]].concat()).await;
    assert_eq!(verdicts, [&[(3, 9); 6][..], &[(2, 0), (2, 0)]].concat());
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [1, 0, 0, 1, 6]);
    assert_eq!(names(&b.inbox().join("with links")), ["6"]);
}

#[simulated]
async fn directory_with_content_is_not_replaced() {
    let (a, b) = nodes_with(|inbox| inbox.existing(Existing::Replace));
    put(&b.inbox(), "tree/dir/mine", b"");
    let mut hand = RawTree::open(&a, &b).await;
    let verdicts = hand.page(&[file(b"dir", 1), end()]).await;
    assert_eq!(verdicts, [(3, 2), (2, 0)]);
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [0, 0, 0, 1, 1]);
    assert_eq!(names(&b.inbox().join("tree/dir")), ["mine"]);
}

#[simulated]
async fn unrequested_large_files_are_refused() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    let size = (1 << 20) + 5;
    assert_eq!(hand.page(&[file(b"large", size), file(b"small", 5), end()]).await, [(2, 0); 3]);
    let send = |id: u128, entry, len: u64| {
        let meta = raw_tree::large_meta(TransferId(id), entry);
        let options = plan_for("octopii.tree").with(|it| it.set_meta(meta));
        let source = ChunkSource::Memory(vec![1; len as usize].into());
        let (transfer, addr) = (a.transfer.clone(), b.addr());
        async move { transfer.send(addr, &source, options).await }
    };
    for (id, entry, len) in
        [(8, 0, size), (7, 1, 5), (7, 2, size), (7, 9, size), (7, 0, size + 1), (7, 0, 5)]
    {
        let error = send(id, entry, len).await.unwrap_err();
        let refused = matches!(&error, TransferError::Refused { refusal, .. }
            if matches!(refusal.code, FailureCode::Rejected | FailureCode::SizeMismatch));
        assert!(refused, "{id} {entry} {len}: {error}");
    }
    send(7, 0, size).await.unwrap();
    assert!(send(7, 0, size).await.is_err(), "it came already");
    // The sender gives up the file, because it does not know that the file has arrived.
    hand.pack(&[raw_tree::given_up(0), content(1, b"small")]).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [2, size + 5, 0, 1, 0]);
    assert_eq!(fs::read(b.inbox().join("tree/large")).unwrap(), vec![1; size as usize]);
    assert_eq!(b.hidden(false), [""; 0]);
}

#[simulated]
async fn directory_in_transfer_is_busy() {
    let (a, b) = nodes();
    let mut hand = RawTree::open(&a, &b).await;
    let mut second = RawTree::silent(&a.endpoint, &b).await;
    second.write(&opening(8, b"tree")).await;
    second.expect_fail(6).await;
    hand.page(&[end()]).await;
    hand.finish_manifest().await;
    assert_eq!(hand.expect_done().await, [0, 0, 0, 1, 0]);
}

#[simulated]
async fn silent_sender_releases_the_directory() {
    let (a, b) = (Node::new(1), Node::with(2, octopii_vfs::RealVfs::shared(), impatient()));
    b.open_trees(|inbox| inbox);
    let mut hand = RawTree::open(&a, &b).await;
    hand.page(&[file(b"f", 3)]).await;
    hand.expect_fail(13).await;
    let mut second = RawTree::open_as(&a, &b, 9, "tree").await;
    second.page(&[end()]).await;
    second.finish_manifest().await;
    assert_eq!(second.expect_done().await, [0, 0, 0, 1, 0]);
}

/// The sender must detect contradictory answers.
#[simulated]
async fn contradictory_answers_are_rejected() {
    let a = Node::new(1);
    put(&a.tree(), "f", b"abc");
    let done = |counts: [u64; 5]| {
        let counts: Vec<u8> = counts.iter().flat_map(|n| n.to_le_bytes()).collect();
        message(9, &[&counts[..], &[0; 8 + 32]].concat())
    };
    // The manifest has two entries: the file and the end of the root.
    let answers: [Vec<u8>; 13] = [
        verdicts(1, &[2, 2]),
        verdicts(0, &[2, 2, 2]),
        verdicts(0, &[0, 2]),
        verdicts(0, &[2, 1]),
        results(&[2]),
        results(&[0]),
        [verdicts(0, &[2]), verdicts(0, &[2])].concat(),
        [verdicts(0, &[2]), verdicts(0, &[1])].concat(),
        [verdicts(0, &[2, 2]), verdicts(1, &[0])].concat(),
        [verdicts(0, &[2, 2]), results(&[0]), results(&[0])].concat(),
        done([1, 3, 0, 1, 0]),
        [verdicts(0, &[2, 2]), results(&[0, 1]), done([1, 3, 0, 1, 0])].concat(),
        message(FAIL, &[7, 0, 200, 0]),
    ];
    for answer in answers {
        let b = endpoint(2);
        let mut acceptor = b.acceptor(StreamKind::Tree).unwrap();
        let addr = b.local_addr();
        let answering = async {
            let mut hand = RawTree::accept(&mut acceptor).await;
            hand.read().await;
            hand.write(&message(READY, b"\0\x04tree")).await;
            // The page contains both entries.
            hand.read().await;
            hand.write(&answer).await;
            hand
        };
        let sending = a.transfer.send_tree(addr, a.tree(), tree_plan("tree"));
        let (result, _hand) = tokio::join!(sending, answering);
        let error = result.unwrap_err();
        assert!(matches!(error, TransferError::Protocol(_)), "{answer:?}: {error}");
    }
}

#[simulated]
async fn file_gets_only_one_new_version() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    for sizes in [&[u64::MAX][..], &[2 << 20, 3 << 20]] {
        let mut hand = RawTree::open(&a, &b).await;
        hand.page(&[file(b"f", 3)]).await;
        for size in sizes {
            let mode = 0o644_u16.to_le_bytes();
            let saved = [&[0; 8][..], &size.to_le_bytes(), &mode, &raw_tree::time(), &[0]].concat();
            hand.write(&message(18, &saved)).await;
        }
        hand.expect_fail(7).await;
    }
}
