//! Chunks of all sizes, and errors of invalid sources and options.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, FailureCode, Location, SourceError, TransferError,
};
use octopii_transport::{ConnectError, StreamKind};
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use crate::nodes::{
    BLOCK, Node, backdate, content, endpoint, names, quick, quick_or_soak, read, sha256,
};
use crate::sending::{Adjust, Sending, plan_for};

#[tokio::test(flavor = "multi_thread")]
async fn files_of_all_sizes_are_verified_and_durable() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    for len in [0, 1, BLOCK - 1, BLOCK, BLOCK + 1, 18 * BLOCK] {
        let data = content(len);
        let name = format!("f{len}");
        let source = ChunkSource::File(a.source(&name, &data));
        let receipt = a.transfer.send(b.addr(), &source, plan_for("file")).await.unwrap();
        assert_eq!(receipt.digest, sha256(&data));
        assert_eq!((receipt.bytes, receipt.level), (len as u64, AckLevel::Durable));
        let chunk = arrived
            .try_recv()
            .expect("the policy gets the chunk before the sender gets the receipt");
        assert_eq!((chunk.digest, chunk.size), (receipt.digest, receipt.bytes));
        assert_eq!(chunk.offer.peer.node_id, 1);
        assert_eq!(chunk.location, Location::File(b.inbox().join(&name)));
        assert!(read(&b.inbox().join(&name)) == data, "{len} bytes differ");
    }
    assert_eq!(names(&b.inbox()).len(), 6, "unexpected files: {:?}", names(&b.inbox()));
}

/// Another node can get an address later. It must not receive a file that was meant for the
/// previous node.
#[simulated]
async fn content_is_sent_only_to_the_expected_node() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    let source = ChunkSource::File(a.source("secret", &content(BLOCK)));
    let meant = |node| plan_for("file").with(|it| it.set_node_id(Some(node)));
    let error = a.transfer.send(b.addr(), &source, meant(3)).await.unwrap_err();
    assert!(
        matches!(
            error,
            TransferError::Connect(ConnectError::WrongNode { expected: 3, found: 2, .. })
        ),
        "{error}"
    );
    assert!(arrived.try_recv().is_err() && names(&b.inbox()).is_empty());
    let error = a.transfer.send_tree(b.addr(), a.dir.path(), meant(3)).await.unwrap_err();
    assert!(matches!(error, TransferError::Connect(ConnectError::WrongNode { .. })), "{error}");
    a.transfer.send(b.addr(), &source, meant(2)).await.unwrap();
    assert_eq!(names(&b.inbox()), ["secret"]);
}

#[simulated]
async fn memory_is_received_into_memory() {
    let (a, b) = (Node::new(1), Node::new(2));
    let events = b.receive_into("blob", Destination::Memory { limit: 8 << 20 });
    for len in [0, 1, BLOCK, 3 * BLOCK + 17] {
        let data = content(len);
        let options =
            plan_for("blob").with(|it| it.set_meta("hello".into()).set_name(Some("../x".into())));
        let source = ChunkSource::Memory(data.clone().into());
        let receipt = a.transfer.send(b.addr(), &source, options).await.unwrap();
        assert_eq!((receipt.digest, receipt.level), (sha256(&data), AckLevel::Verified));
        let chunk = events.try_recv().unwrap().received();
        assert_eq!(&chunk.offer.meta[..], b"hello");
        assert_eq!(
            chunk.offer.name.as_deref(),
            Some("../x"),
            "the policy gets the proposed name unchanged"
        );
        assert!(chunk.location == Location::Memory(data.into()));
    }
}

#[simulated]
async fn memory_destination_limits_the_size() {
    let (a, b) = (Node::new(1), Node::new(2));
    let _events = b.receive_into("blob", Destination::Memory { limit: 1000 });
    let source = ChunkSource::Memory(vec![0; 1001].into());
    let error = a.transfer.send(b.addr(), &source, plan_for("blob")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::TooLarge),
        "{error}"
    );
    let source = ChunkSource::Memory(vec![0; 1000].into());
    a.transfer.send(b.addr(), &source, plan_for("blob")).await.unwrap();
}

#[simulated]
async fn all_memory_destinations_share_a_limit() {
    let a = Node::new(1);
    let b = Node::with(
        2,
        RealVfs::shared(),
        octopii_transfer::TransferOptions { max_memory: 1000, ..quick() },
    );
    let _events = b.receive_into("blob", Destination::Memory { limit: 1 << 20 });
    let source = ChunkSource::Memory(vec![0; 1001].into());
    let error = a.transfer.send(b.addr(), &source, plan_for("blob")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::TooLarge),
        "{error}"
    );
    for _ in 0..3 {
        let source = ChunkSource::Memory(vec![0; 900].into());
        a.transfer
            .send(b.addr(), &source, plan_for("blob"))
            .await
            .expect("earlier chunks no longer use the memory");
    }
}

#[simulated]
async fn unknown_purpose_is_refused() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let source = ChunkSource::Memory("x".into());
    let error = a.transfer.send(b.addr(), &source, plan_for("other")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::UnknownPurpose),
        "{error}"
    );
}

#[simulated]
async fn node_without_the_service_refuses_transfers() {
    let (a, b) = (Node::new(1), endpoint(2));
    let source = ChunkSource::Memory(content(BLOCK * 5).into());
    let error = a.transfer.send(b.local_addr(), &source, plan_for("file")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::UnknownPurpose),
        "{error}"
    );
    assert!(b.acceptor(StreamKind::Transfer).is_ok());
}

#[simulated]
async fn only_regular_files_are_sent() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let missing = ChunkSource::File(a.dir.path().join("missing"));
    let error = a.transfer.send(b.addr(), &missing, plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::NotFound(_))), "{error}");
    let directory = ChunkSource::File(a.dir.path().to_owned());
    let error = a.transfer.send(b.addr(), &directory, plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::Directory(_))), "{error}");
    let socket = a.dir.path().join("socket");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let error =
        a.transfer.send(b.addr(), &ChunkSource::File(socket), plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::Source(SourceError::NotAFile(_))), "{error}");
    assert!(names(&b.inbox()).is_empty());
}

#[simulated]
async fn link_to_a_file_is_sent_as_the_file() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let target = a.source("target", b"content");
    let link = a.dir.path().join("link");
    std::os::unix::fs::symlink(&target, &link).unwrap();
    a.transfer.send(b.addr(), &ChunkSource::File(link), plan_for("file")).await.unwrap();
    assert_eq!(read(&b.inbox().join("link")), b"content");
}

/// Truncates, extends or rewrites the source during the transfer. It must never arrive as if it
/// were whole.
///
/// After the rewrite, only the time of modification differs.
#[simulated]
async fn source_changed_during_the_transfer_is_an_error() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    for len_after in [BLOCK as u64, 11 * BLOCK as u64, 10 * BLOCK as u64] {
        let path = a.source("changing", &content(10 * BLOCK));
        backdate(&path);
        let file = RealVfs.open(&path, OpenMode::ReadWrite).unwrap();
        let once = Mutex::new(Some(file));
        let progress = Arc::new(move |_| {
            if let Some(file) = once.lock().unwrap().take() {
                file.set_len(len_after).unwrap();
                file.write_all_at(b"changed", 0).unwrap();
            }
        });
        let options = plan_for("file").with(|it| it.on_progress(progress));
        let error = a.transfer.send(b.addr(), &ChunkSource::File(path), options).await.unwrap_err();
        assert!(matches!(error, TransferError::SourceChanged(_)), "{error}");
        eventually("removal of the partial file", async || names(&b.inbox()).is_empty()).await;
    }
}

#[simulated]
async fn last_progress_reports_all_content_as_verified() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let (sent, verified) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (s, v) = (Arc::clone(&sent), Arc::clone(&verified));
    let progress = Arc::new(move |p: octopii_transfer::Progress| {
        assert_eq!(p.total, Some(5 * BLOCK as u64));
        assert!(s.swap(p.sent, Ordering::Relaxed) <= p.sent);
        v.store(p.verified, Ordering::Relaxed);
    });
    let options = plan_for("file").with(|it| it.on_progress(progress));
    let source = ChunkSource::Memory(content(5 * BLOCK).into());
    a.transfer.send(b.addr(), &source, options).await.unwrap();
    assert_eq!(sent.load(Ordering::Relaxed), 5 * BLOCK as u64);
    assert_eq!(verified.load(Ordering::Relaxed), 5 * BLOCK as u64);
}

#[simulated]
async fn invalid_options_are_refused_before_connecting() {
    let a = Node::new(1);
    let nowhere = "127.0.0.1:9".parse().unwrap();
    let source = ChunkSource::Memory("x".into());
    for options in [
        plan_for(""),
        plan_for("p".repeat(65)),
        plan_for("p").with(|it| it.set_name(Some("n".repeat(1025)))),
        plan_for("p").with(|it| it.set_meta(vec![0; (64 << 10) + 1].into())),
        plan_for("p").with(|it| it.set_idle_timeout(Duration::ZERO)),
    ] {
        let error = a.transfer.send(nowhere, &source, options).await.unwrap_err();
        assert!(matches!(error, TransferError::InvalidOptions(_)), "{error}");
    }
}

#[simulated]
async fn second_service_on_an_endpoint_is_an_error() {
    let a = Node::new(1);
    assert!(octopii_transfer::Transfer::start(&a.endpoint, RealVfs::shared(), quick()).is_err());
}

/// Runs on one thread, with blocking work in place, as in the simulator. No part of a transfer may
/// block while it waits for another part.
#[simulated]
async fn transfers_work_on_one_thread() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let data = content(quick_or_soak(8, 40) * BLOCK);
    let source = ChunkSource::File(a.source("f", &data));
    let results = a.transfer.send_to_all(&source, vec![b.addr(), b.addr()], plan_for("file")).await;
    assert!(results.iter().all(|r| r.success), "{results:?}");
    assert_eq!(names(&b.inbox()), ["f"]);
    assert!(read(&b.inbox().join("f")) == data);
}
