//! Tests of `OctopiiNode::transfer` and `transfer_to_all`.

use std::fs;
use std::sync::{Arc, Mutex};

use octopii::transfer::{ProgressStream, Source};
use octopii::{OctopiiNode, OctopiiRuntime, Receipt, TransferError};
use tempfile::tempdir;

use crate::config;

#[test]
fn one_call_sends_files_directories_memory_and_streams() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        let (file, site, inbox) =
            (home.path().join("f.bin"), home.path().join("site"), b.inbox_dir());
        fs::write(&file, vec![7; 1_200_000]).unwrap();
        fs::create_dir(&site).unwrap();
        fs::write(site.join("index.html"), "hello").unwrap();

        // Looks the host name up.
        let address = format!("localhost:{}", b.local_addr().port());
        let receipt = a.transfer(&file, &address).retries(1).await.unwrap();
        assert_eq!((receipt.bytes, receipt.is_complete()), (1_200_000, true));
        assert_eq!(fs::read(inbox.join("f.bin")).unwrap(), vec![7; 1_200_000]);

        let entries = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&entries);
        let receipt = a
            .transfer(&site, b.local_addr())
            .on_entry(move |peer, path, _| seen.lock().unwrap().push((peer, path.to_owned())))
            .await
            .unwrap();
        assert_eq!((receipt.bytes, receipt.failures().len()), (5, 0));
        assert!(entries.lock().unwrap().contains(&(b.local_addr(), "index.html".into())));
        assert_eq!(fs::read(inbox.join("site/index.html")).unwrap(), b"hello");

        let peer = a.peer(b.local_addr());
        peer.transfer(b"memory".to_vec()).name("m").compress(3).await.unwrap();
        let (progress, mut updates) = ProgressStream::new();
        peer.transfer(Source::stream(&b"stream"[..]))
            .name("s")
            .on_progress(progress)
            .await
            .unwrap();
        assert!(updates.next().await.is_some());
        assert_eq!(fs::read(inbox.join("m")).unwrap(), b"memory");
        assert_eq!(fs::read(inbox.join("s")).unwrap(), b"stream");
    });
}

#[test]
fn each_peer_has_a_result_of_its_own() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        let c = OctopiiNode::start(config(home.path(), "c"), &runtime).await.unwrap();
        let site = home.path().join("site");
        fs::create_dir(&site).unwrap();
        fs::write(site.join("index.html"), "hello").unwrap();
        let peers = [b.local_addr().to_string(), "no port".to_owned(), c.local_addr().to_string()];
        for source in [&site, &site.join("index.html")] {
            let results = a.transfer_to_all(source, &peers).await;
            let outcome =
                |result: &Result<Receipt, _>| result.as_ref().map(|receipt| receipt.bytes).ok();
            let results: Vec<_> =
                results.iter().map(|(peer, result)| (*peer, outcome(result))).collect();
            assert_eq!(results, [(&peers[0], Some(5)), (&peers[1], None), (&peers[2], Some(5))]);
        }
        for node in [&b, &c] {
            assert_eq!(fs::read(node.inbox_dir().join("site/index.html")).unwrap(), b"hello");
            assert_eq!(fs::read(node.inbox_dir().join("index.html")).unwrap(), b"hello");
        }
    });
}

/// A dry run that were ignored for a file would send it.
#[test]
fn options_for_directories_are_refused_for_other_content() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        let (file, peer) = (home.path().join("f"), a.peer(b.local_addr()));
        fs::write(&file, "x").unwrap();
        let error = peer.transfer(&file).dry_run().await.unwrap_err();
        assert!(matches!(error, TransferError::Source(_)), "{error}");
        let error = peer.transfer(b"x".to_vec()).name("m").dry_run().await.unwrap_err();
        assert!(matches!(error, TransferError::InvalidOptions(_)), "{error}");
        let error = peer.transfer("missing").await.unwrap_err();
        assert!(matches!(error, TransferError::Source(_)), "{error}");
        let received = fs::read_dir(b.inbox_dir()).map_or(0, Iterator::count);
        assert_eq!(received, 0);
    });
}
