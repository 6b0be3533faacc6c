//! `Ok` means that a whole directory has arrived.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use octopii::transfer::{FetchError, INBOX, TreeInbox};
use octopii::{Config, OctopiiNode, OctopiiRuntime, TransferError, testing};

/// Runs a test with a plain node, and a peer that has an `inbox` and shares `source`.
fn with_peer(test: impl AsyncFnOnce(&OctopiiNode, &OctopiiNode, &Path)) {
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(2));
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("source");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("v2.json"), "{}").unwrap();
    let builder = |n: usize| {
        let alone = Config { consensus: false, members: Default::default(), ..configs[n].clone() };
        OctopiiNode::builder(alone)
    };
    runtime.block_on(async {
        let own = builder(0).start(&runtime).await.unwrap();
        let peer = builder(1).receive_trees(INBOX, TreeInbox::new(dir.path().join("inbox")));
        let peer = peer.share(source).start(&runtime).await.unwrap();
        test(&own, &peer, dir.path()).await;
    });
}

#[test]
fn failed_file_is_an_error_with_the_report() {
    with_peer(async |own, peer, dir| {
        let source = dir.join("source");
        own.transfer(&source, peer.local_addr()).await.unwrap();
        fs::create_dir_all(dir.join("inbox/source/orders/2026")).unwrap();
        fs::write(source.join("orders"), "only copy").unwrap();
        fs::write(source.join("z"), "arrives").unwrap();

        let error = own.transfer(&source, peer.local_addr()).await.unwrap_err();
        assert!(error.to_string().contains("orders"), "{error}");
        let TransferError::Incomplete(report) = error else { panic!("{error}") };
        assert_eq!((report.failed, report.stored), (1, 1));
    });
}

#[test]
fn links_inside_arrive_and_others_are_an_error() {
    with_peer(async |own, peer, dir| {
        let source = dir.join("source");
        let send = || own.transfer(&source, peer.local_addr());
        let fetch = || own.fetch(peer.local_addr(), "source", dir.join("fetched/"));
        symlink("v2.json", source.join("config.json")).unwrap();
        send().await.unwrap();
        fetch().await.unwrap();
        for copy in ["inbox", "fetched"] {
            assert!(dir.join(copy).join("source/config.json").is_symlink());
        }

        symlink("../blobs/1", source.join("weights")).unwrap();
        assert!(matches!(send().await, Err(TransferError::Incomplete(_))));
        assert!(matches!(fetch().await, Err(FetchError::Incomplete(_))));
        send().no_links().await.unwrap();
        fetch().links(false).await.unwrap();
    });
}
