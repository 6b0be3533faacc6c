//! Queries after a lost acknowledgement, and invalid acknowledgements.

use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Digest, Existing, FailureCode, Offer, ReceivePolicy,
    ReceivedChunk, Refusal, TransferError, TransferId, TransferOptions, TransferStatus,
};
use octopii_transport::{Acceptor, StreamKind};

use octopii_vfs::RealVfs;

use crate::nodes::{Node, content, endpoint, names, next_event, quick, sha256};
use crate::raw::{
    ACCEPT, ACK, Raw, accept_body, ack_body, acknowledge, answer_status, data, done, message,
    opening, query, read_offer,
};
use crate::sending::{Adjust, Sending, plan_for};

/// The sender loses its connection after the last byte. The status must report that the
/// receiver has the whole chunk.
#[simulated]
async fn status_of_lost_transfer_is_finished() {
    let (a, b) = (Node::new(1), Node::new(2));
    let arrived = b.open_inbox();
    let id = TransferId(77);
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&opening(id.0, "file", Some(3), 4096)).await;
    raw.expect_accept().await;
    let under_way = a.transfer.status(b.addr(), id).await.unwrap();
    assert_eq!(under_way, TransferStatus::Receiving { verified: 0 });
    raw.write(&[data(b"", b"abc"), done(3, Digest::of(b"abc"))].concat()).await;
    raw.send.finish().unwrap();
    // All content is delivered, but the connection is closed before the acknowledgement.
    let _ = raw.send.stopped().await;
    raw.connection.close("cut");
    next_event(&arrived).await;
    let ack = eventually("the final status", async || {
        match a.transfer.status(b.addr(), id).await.unwrap() {
            TransferStatus::Finished(ack) => Ok(ack),
            other => Err(other),
        }
    })
    .await;
    assert_eq!((ack.level, ack.size, ack.digest), (AckLevel::Durable, 3, Digest::of(b"abc")));
    assert_eq!(names(&b.inbox()), ["f"]);

    assert_eq!(a.transfer.status(b.addr(), TransferId(78)).await.unwrap(), TransferStatus::Unknown);
    let c = Node::new(3);
    assert_eq!(
        c.transfer.status(b.addr(), id).await.unwrap(),
        TransferStatus::Unknown,
        "the transfer of another sender"
    );
    let source = ChunkSource::Memory("other".into());
    let options = plan_for("file").with(|it| it.set_id(Some(id)));
    let error = a.transfer.send(b.addr(), &source, options).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::DuplicateId),
        "{error}"
    );
}

/// The acknowledgement can be lost because the receiver ends after it has stored the file.
#[simulated]
async fn finished_status_survives_restart() {
    let state = tempfile::tempdir().unwrap();
    let options = || TransferOptions { state_dir: Some(state.path().to_owned()), ..quick() };
    let (a, c) = (Node::new(1), Node::new(3));
    let b = Node::with(2, RealVfs::shared(), options());
    b.open_inbox();
    let id = TransferId(77);
    let send = plan_for("file").with(|it| it.set_id(Some(id)));
    let receipt =
        a.transfer.send(b.addr(), &ChunkSource::Memory("abc".into()), send).await.unwrap();
    b.endpoint.close(Duration::from_secs(5)).await;
    drop(b);
    let b = Node::with(2, RealVfs::shared(), options());
    let status = a.transfer.status(b.addr(), id).await.unwrap();
    let TransferStatus::Finished(ack) = status else { panic!("{status:?}") };
    assert_eq!((ack.level, ack.size, ack.digest), (AckLevel::Durable, 3, receipt.digest));
    assert_eq!(
        c.transfer.status(b.addr(), id).await.unwrap(),
        TransferStatus::Unknown,
        "the transfer of another sender"
    );
}

/// The file is stored. If the sender got an error, it would send the file again.
#[simulated]
async fn chunk_is_acknowledged_if_policy_panics() {
    octopii_testkit::expect_panics();
    struct Panics(Destination);
    impl ReceivePolicy for Panics {
        fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
            Ok(self.0.clone())
        }
        fn received(&self, chunk: ReceivedChunk) {
            panic!("on purpose, over {} bytes", chunk.size);
        }
    }
    let state = tempfile::tempdir().unwrap();
    let options = || TransferOptions { state_dir: Some(state.path().to_owned()), ..quick() };
    let (a, b) = (Node::new(1), Node::with(2, RealVfs::shared(), options()));
    let inbox = b.inbox();
    let destination =
        Destination::File { dir: inbox.clone(), name: "f".into(), existing: Existing::KeepBoth };
    b.transfer.receive("file", Panics(destination));
    let id = TransferId(77);
    let send = plan_for("file").with(|it| it.set_id(Some(id)).set_retries(2));
    let receipt =
        a.transfer.send(b.addr(), &ChunkSource::Memory("abc".into()), send).await.unwrap();
    assert_eq!(names(&inbox), ["f"]);
    let finished = |status: TransferStatus| matches!(status, TransferStatus::Finished(ack) if ack.digest == receipt.digest);
    assert!(finished(a.transfer.status(b.addr(), id).await.unwrap()));
    b.endpoint.close(Duration::from_secs(5)).await;
    let b = Node::with(2, RealVfs::shared(), options());
    assert!(finished(a.transfer.status(b.addr(), id).await.unwrap()));
}

/// Records of refused offers would displace the records of accepted transfers.
#[simulated]
async fn refused_offers_are_not_recorded() {
    let (a, c) = (Node::new(1), Node::new(3));
    let b = Node::with(2, RealVfs::shared(), TransferOptions { max_finished: 2, ..quick() });
    b.transfer.receive("file", |offer: &Offer| match offer.name.as_deref() {
        Some("f") => Ok(Destination::Memory { limit: 100 }),
        _ => Err(Refusal::rejected("no")),
    });
    let named = |id, name: &str| {
        plan_for("file").with(|it| it.set_id(Some(id)).set_name(Some(name.into())))
    };
    let source = ChunkSource::Memory("abc".into());
    for sender in [&a, &c] {
        sender.transfer.send(b.addr(), &source, named(TransferId(1), "f")).await.unwrap();
    }
    for id in 2..6 {
        c.transfer.send(b.addr(), &source, named(TransferId(id), "g")).await.unwrap_err();
        assert_eq!(
            c.transfer.status(b.addr(), TransferId(id)).await.unwrap(),
            TransferStatus::Unknown
        );
    }
    for sender in [&a, &c] {
        let status = sender.transfer.status(b.addr(), TransferId(1)).await.unwrap();
        assert!(matches!(status, TransferStatus::Finished(_)), "{status:?}");
    }
}

#[simulated]
async fn failed_status_is_recorded() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_inbox();
    let id = TransferId(5);
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&opening(id.0, "file", Some(3), 4096)).await;
    raw.expect_accept().await;
    raw.send.reset(0);
    eventually("the receiver's cleaning up", async || names(&b.inbox()).is_empty()).await;
    let refusal = eventually("the final status", async || {
        match a.transfer.status(b.addr(), id).await.unwrap() {
            TransferStatus::Failed(refusal) => Ok(refusal),
            other => Err(other),
        }
    })
    .await;
    assert_eq!(refusal.code, FailureCode::Cancelled);
    let options = plan_for("file").with(|it| it.set_id(Some(id)));
    a.transfer.send(b.addr(), &ChunkSource::Memory("again".into()), options).await.unwrap();
}

/// Receives a whole transfer, and closes the connection instead of sending an acknowledgement.
async fn take_and_cut(acceptor: &mut Acceptor) -> TransferId {
    let mut raw = Raw::accept(acceptor).await;
    let id = read_offer(&mut raw).await;
    raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
    assert_eq!(raw.read().await.0, 4);
    assert_eq!(raw.read().await.0, 5);
    raw.connection.close("cut");
    id
}

#[simulated]
async fn lost_acknowledgement_is_queried() {
    let receiving = [&[1][..], &0u64.to_le_bytes()].concat();
    let digest = Digest::of(b"abc");
    let finished = [&[2][..], &ack_body(3, digest)].concat();
    let other = [&[2][..], &ack_body(3, Digest::of(b"abd"))].concat();
    let failed = [&[3, 10, 0, 2, 0][..], b"no"].concat();
    type Check = fn(Result<octopii_transfer::Receipt, TransferError>);
    let cases: [(&[u8], Check); 4] = [
        (&finished, |r| assert_eq!(r.unwrap().digest, Digest::of(b"abc"))),
        (&other, |r| assert!(matches!(r, Err(TransferError::DigestMismatch(_))))),
        (&failed, |r| assert!(matches!(r, Err(TransferError::DigestMismatch(_))))),
        (&[0], |r| assert!(matches!(r, Err(TransferError::OutcomeUnknown { .. })))),
    ];
    for (answer, check) in cases {
        let (a, receiver) = (Node::new(1), endpoint(2));
        let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
        let (answer, receiving) = (answer.to_vec(), receiving.clone());
        let taking = tokio::spawn(async move {
            let id = take_and_cut(&mut acceptor).await;
            assert_eq!(answer_status(&mut acceptor, &receiving).await, id);
            assert_eq!(answer_status(&mut acceptor, &answer).await, id);
        });
        let source = ChunkSource::Memory("abc".into());
        check(a.transfer.send(receiver.local_addr(), &source, plan_for("file")).await);
        taking.await.unwrap();
    }
}

/// If the caller has chosen the id, a retry can arrive before the receiver has ended the first
/// attempt.
#[simulated]
async fn retry_waits_for_end_of_previous_attempt() {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let id = TransferId(77);
    let refused = [&8u16.to_le_bytes()[..], &2u16.to_le_bytes(), b"no"].concat();
    let receiving = async {
        for attempt in 0..3 {
            let mut raw = Raw::accept(&mut acceptor).await;
            assert_eq!(read_offer(&mut raw).await, id);
            if attempt == 0 {
                // Ends the attempt before any content was sent. After all content, the
                // sender would query the status.
                raw.send.reset(0);
            } else {
                raw.write(&message(3, &refused)).await;
                let _ = raw.send.finish();
                let _ = raw.send.stopped().await;
            }
        }
        acknowledge(&mut acceptor, &ack_body(3, Digest::of(b"abc"))).await;
    };
    let options = plan_for("file").with(|it| it.set_id(Some(id)).set_retries(5));
    let source = ChunkSource::Memory("abc".into());
    let (sent, ()) =
        tokio::join!(a.transfer.send(receiver.local_addr(), &source, options), receiving);
    assert_eq!(sent.unwrap().id, id);
}

/// An acknowledgement is invalid before all content was sent.
#[simulated]
async fn early_acknowledgement_is_rejected() {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let content = content(16 << 20);
    let digest = sha256(&content);
    tokio::spawn(async move {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(
            &[message(ACCEPT, &accept_body(0, b"")), message(ACK, &ack_body(16 << 20, digest))]
                .concat(),
        )
        .await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        drop(raw);
    });
    let source = ChunkSource::Memory(content.into());
    let error =
        a.transfer.send(receiver.local_addr(), &source, plan_for("file")).await.unwrap_err();
    assert!(matches!(error, TransferError::Protocol(_)), "{error}");
}

#[simulated]
async fn query_without_transfer_returns_unknown() {
    let (a, b) = (Node::new(1), Node::new(2));
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    raw.write(&query(TransferId(1))).await;
    assert_eq!(raw.read().await, (10, vec![0]));
}
