//! Streams of unknown length, rate limits and progress.

use std::io;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use octopii_testkit::{eventually, loopback, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Digest, Location, Phase, ProgressStream, TransferError,
    TransferOptions,
};
use octopii_transport::EndpointOptions;
use octopii_vfs::RealVfs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::time::Instant;

use crate::nodes::{
    BLOCK, CHECKPOINT, Node, content, endpoint_with, impatient, names, next_event, quick,
    quick_or_soak, read, send_and_cut, sha256, slowly,
};
use crate::sending::{Adjust, Sending, plan_for};

#[simulated]
async fn stream_of_unknown_length_arrives() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    for len in [0, 1, BLOCK, 3 * BLOCK + 5, quick_or_soak(17, 40) * BLOCK] {
        let data = content(len);
        // In pieces that do not match the blocks.
        let (mut write, read_half) = tokio::io::duplex(70_000);
        let feeding = data.clone();
        tokio::spawn(async move { write.write_all(&feeding).await });
        let options = plan_for("file").with(|it| it.set_name(Some(format!("s{len}"))));
        let receipt = a.transfer.send_stream(b.addr(), read_half, options).await.unwrap();
        assert_eq!((receipt.bytes, receipt.digest), (len as u64, sha256(&data)));
        let chunk = arrived.try_recv().unwrap();
        assert_eq!(chunk.offer.size, None);
        let Location::File(path) = chunk.location else { panic!("into a file") };
        assert!(read(&path) == data);
    }
}

/// Small amounts of data are sent without waiting for a full block.
#[simulated]
async fn slow_stream_arrives_without_delay() {
    let a = Node::new(1);
    let idle_timeout = Duration::from_secs(2);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { idle_timeout, ..quick() });
    b.open_inbox();
    let (mut write, read_half) = tokio::io::duplex(100);
    let feeding = async move {
        for n in 0..8 {
            write.write_all(&[n]).await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    let options = plan_for("file").with(|it| it.set_name(Some("s".into())));
    let (sent, ()) = tokio::join!(a.transfer.send_stream(b.addr(), read_half, options), feeding);
    assert_eq!(sent.unwrap().digest, Digest::of(&[0, 1, 2, 3, 4, 5, 6, 7]));
    assert_eq!(read(&b.inbox().join("s")), [0, 1, 2, 3, 4, 5, 6, 7]);
}

/// The second pause exceeds the ten idle timeouts that a sender waits for progress.
#[simulated]
async fn silent_source_keeps_its_stream() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), impatient());
    b.open_inbox();
    let idle_timeout = Duration::from_secs(1);
    let (mut write, read_half) = tokio::io::duplex(100);
    let feeding = async move {
        tokio::time::sleep(2 * idle_timeout).await;
        write.write_all(b"head ").await?;
        tokio::time::sleep(13 * idle_timeout).await;
        write.write_all(b"tail").await
    };
    let options =
        plan_for("file").with(|it| it.set_name(Some("s".into())).set_idle_timeout(idle_timeout));
    let (sent, fed) = tokio::join!(a.transfer.send_stream(b.addr(), read_half, options), feeding);
    assert_eq!((sent.unwrap().bytes, fed.ok()), (9, Some(())));
    assert_eq!(read(&b.inbox().join("s")), b"head tail");
}

/// The sender neither closes its connection nor answers pings.
#[simulated]
async fn dead_sender_of_a_silent_stream_is_detected() {
    let (keep_alive, idle_timeout) = (Duration::from_millis(200), Duration::from_secs(3));
    let options = EndpointOptions { keep_alive, idle_timeout, ..EndpointOptions::default() };
    let b = Node::on(endpoint_with(2, options), RealVfs::shared(), impatient());
    let events = b.receive_into("file", Destination::Memory { limit: 100 });
    let a = Node::new(1);
    let (progress, mut reports) = ProgressStream::new();
    let (mut write, read_half) = tokio::io::duplex(100);
    write.write_all(b"head").await.unwrap();
    let options = plan_for("file").with(|it| it.on_progress(Arc::new(progress)));

    let dying = async {
        while reports.next().await.unwrap().verified < 4 {}
        loopback::drop_where(|_, _, _| true);
        next_event(&events).await.failed()
    };
    let (sent, error) = tokio::join!(a.transfer.send_stream(b.addr(), read_half, options), dying);
    sent.unwrap_err();
    assert!(matches!(error, TransferError::Lost(_)), "{error}");
}

#[simulated]
async fn asking_a_receiver_keeps_its_partial_file() {
    let (a, b, c) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_inbox();
    let data = content(6 * BLOCK);
    let options = slowly().with(|it| it.set_digest(Some(sha256(&data))));

    let path = a.source("big", &data);
    send_and_cut(&a, &path, &b, CHECKPOINT, options.clone()).await;
    let source = ChunkSource::File(path);
    assert!(
        c.transfer
            .would_execute((&source).into(), vec![b.addr()], options.clone())
            .await
            .remove(0)
            .unwrap()
    );
    assert!(c.transfer.send(b.addr(), &source, options.clone()).await.unwrap().resumed > 0);
    assert!(
        !c.transfer
            .would_execute((&source).into(), vec![b.addr()], options)
            .await
            .remove(0)
            .unwrap()
    );
}

/// No space can be reserved for a stream of unknown length.
#[simulated]
async fn stream_does_not_fill_the_disk() {
    let a = Node::new(1);
    let b =
        Node::with(2, RealVfs::shared(), TransferOptions { min_free_space: 1 << 60, ..quick() });
    b.open_inbox();
    let error = a.transfer.send_stream(b.addr(), &b"abc"[..], plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::StorageFull(_)), "{error}");
    eventually("the cleaning", async || names(&b.inbox()).is_empty()).await;
}

struct Broken;

impl AsyncRead for Broken {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
    }
}

#[simulated]
async fn broken_stream_leaves_no_file() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let broken = io::Cursor::new(content(5 * BLOCK)).chain(Broken);
    let error = a.transfer.send_stream(b.addr(), broken, plan_for("file")).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Stream(e) if e.kind() == io::ErrorKind::BrokenPipe),
        "{error}"
    );
    eventually("the cleaning", async || names(&b.inbox()).is_empty()).await;
}

#[simulated]
async fn rate_limit_is_kept() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let source = ChunkSource::Memory(content(2 * BLOCK).into());
    let rate_limit = NonZeroU64::new(4 * BLOCK as u64);
    let options = plan_for("file").with(|it| it.set_rate_limit(rate_limit));
    let begun = Instant::now();
    a.transfer.send(b.addr(), &source, options).await.unwrap();
    assert!((440..600).contains(&begun.elapsed().as_millis()), "{:?}", begun.elapsed());
}

#[simulated]
async fn progress_stream_ends_with_transfer() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let (progress, mut stream) = ProgressStream::new();
    let options = plan_for("file").with(|it| it.on_progress(Arc::new(progress)));
    let total = 5 * BLOCK as u64;
    let sending = async {
        let source = ChunkSource::Memory(content(5 * BLOCK).into());
        a.transfer.send(b.addr(), &source, options).await.unwrap();
    };
    let watching = async {
        let mut last = None;
        while let Some(progress) = stream.next().await {
            assert_eq!(
                (progress.peer, progress.total, progress.resumed),
                (b.addr(), Some(total), 0)
            );
            last = Some(progress);
        }
        last.unwrap()
    };
    let ((), last) = tokio::join!(sending, watching);
    assert_eq!((last.phase, last.sent, last.verified), (Phase::Finishing, total, total));
}
