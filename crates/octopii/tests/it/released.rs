//! Tests that programs of earlier releases still compile, and that their names keep their meaning.

mod examples;
mod names_1835c72;
mod names_2a6c048;
mod names_3d68cae;
mod names_5af57d0;
mod names_5c5066d;
mod names_6830065;
mod names_ed3d945;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use octopii::transfer::{Digest, FetchError, NotADigest, TransferError};
use octopii::{
    Advice, ClusterAuthority, Config, EntryFailure, ExistingTree, INBOX, IdentitySource, Links,
    OctopiiNode, OctopiiRuntime, RealVfs, Revoked, Settings, Status, TreeInbox, TreeOptions,
    TreeReport, Vfs,
};
use octopii_vfs::OpenMode;
use tempfile::tempdir;

#[test]
fn first_release_sends_directories() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    let (photos, inbox) = (home.path().join("photos"), home.path().join("inbox"));
    fs::create_dir(&photos).unwrap();
    fs::write(photos.join("a"), "photo").unwrap();
    symlink("a", photos.join("link")).unwrap();
    fs::create_dir_all(inbox.join("photos")).unwrap();
    let authority = ClusterAuthority::generate().unwrap();
    let config = |id: u64| Config {
        identity: IdentitySource::Given(authority.issue(id).unwrap()),
        consensus: false,
        ..Config::new(home.path().join(id.to_string()))
    };
    runtime.block_on(async {
        let sender = OctopiiNode::start(config(1), &runtime).await.unwrap();
        let policy = TreeInbox::new(&inbox).existing(ExistingTree::Update).links(true);
        let receiver = OctopiiNode::builder(config(2))
            .receive_trees(INBOX, policy)
            .start(&runtime)
            .await
            .unwrap();
        let peer = sender.peer(receiver.local_addr());

        let sent = peer.send_tree(&photos).await.unwrap();
        assert_eq!((sent.stored, sent.not_done, sent.travelled), (1, 1, sent.sent_bytes));
        assert_eq!(
            (&*sent.undone[0].path, sent.undone[0].error.reason),
            (Path::new("link"), EntryFailure::Link)
        );
        let options = TreeOptions { links: Links::Inside, ..TreeOptions::new(INBOX) };
        let report: &TreeReport = &peer.send_tree_with(&photos, options).await.unwrap();
        assert!(report.is_complete());
        assert_eq!(fs::read(inbox.join("photos/link")).unwrap(), b"photo");
        sender.shutdown().await;
        receiver.shutdown().await;
    });
}

#[test]
fn setting_of_bulk_connections_keeps_its_name() {
    let home = tempdir().unwrap();
    let file = home.path().join("octopii.toml");
    fs::write(&file, "[endpoint]\nbulk_tcp = false").unwrap();
    assert!(!Settings::load(Some(&file)).unwrap().endpoint.bulk_tcp);
}

#[test]
fn earlier_methods_and_variants_keep_their_meaning() {
    let revocation = ClusterAuthority::generate().unwrap().revoke(Revoked::Node(7), 1234).unwrap();
    assert!(matches!((revocation.what(), revocation.at()), (Revoked::Node(7), 1234)));
    let response = octopii::KvResponse::Value(Some(b"value".into()));
    assert_eq!(octopii::KvResponse::decode(&response.encode()).unwrap(), response);
    assert!(matches!(Advice::default(), Advice::AsCodeSays));
    assert!(matches!(ExistingTree::default(), ExistingTree::UpdateOwn));
    assert_eq!(EntryFailure::Clash.to_string(), "something else has this name");
    assert_eq!(EntryFailure::Special.to_string(), "not a regular file");

    let home = tempdir().unwrap();
    let file = RealVfs.open(&home.path().join("file"), OpenMode::CreateNew).unwrap();
    file.write_all_at(b"content", 0).unwrap();
    assert_eq!(file.content_from(2).unwrap(), Some(2..7));
}

/// A program can keep these futures in a type that must be `Sync`, such as the body of a response.
#[expect(dead_code, reason = "it only has to compile")]
fn waits_for_a_signal_are_send_and_sync(node: &OctopiiNode, lock: &octopii::kv::Lock) {
    fn check(_: impl Future + Send + Sync) {}
    check(node.joined());
    check(lock.lost());
}

/// Commit 2a6c048 has added these implementations of traits, which no path names.
#[expect(dead_code, reason = "it only has to compile")]
fn calls_carry_chunks_and_their_errors(transfer: TransferError, fetch: FetchError) -> [Status; 2] {
    fn has_serde<T: serde::Serialize + serde::de::DeserializeOwned>() {}
    fn parses<T: std::str::FromStr<Err = NotADigest>>() {}
    has_serde::<Digest>();
    has_serde::<bytes::Bytes>();
    parses::<Digest>();
    [transfer.into(), fetch.into()]
}
