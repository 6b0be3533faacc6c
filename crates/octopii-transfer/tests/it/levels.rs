//! Acknowledgement levels. The receiver reaches the requested level or a higher one, and reports
//! it.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, seeds, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Destination, Digest, Existing, FailureCode, Location, Offer,
    ReceivePolicy, ReceivedChunk, Refusal, Topology, TransferError, TransferId, TransferOptions,
    TransferPlan, TransferStatus,
};
use octopii_transport::StreamKind;
use octopii_vfs::{RealVfs, Vfs};

use crate::nodes::{BLOCK, Node, content, endpoint, names, next_event, quick, read, sha256};
use crate::raw::acknowledge;
use crate::recording::{Op, RecordingVfs};
use crate::sending::{Adjust, Sending, plan_for};

/// A policy that records its calls. If it has a `door`, it waits there for a signal.
struct Noting {
    vfs: RecordingVfs,
    destination: Destination,
    least: AckLevel,
    heard: Sender<ReceivedChunk>,
    door: Option<Arc<Mutex<Receiver<()>>>>,
}

impl ReceivePolicy for Noting {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(self.destination.clone())
    }

    fn received(&self, received: ReceivedChunk) {
        if let Some(door) = &self.door {
            door.lock().unwrap().recv_timeout(DEADLINE).unwrap();
        }
        self.vfs.note(Op::Received);
        let _ = self.heard.send(received);
    }

    fn least_ack(&self) -> AckLevel {
        self.least
    }
}

struct Scene {
    vfs: RecordingVfs,
    a: Node,
    b: Node,
    heard: Receiver<ReceivedChunk>,
    door: Sender<()>,
}

fn scene(least: AckLevel, replace: bool, closed: bool) -> Scene {
    let vfs = RecordingVfs::default();
    let (a, b) = (Node::new(1), Node::with(2, vfs.shared(), quick()));
    RealVfs.create_dir_all(&b.inbox()).unwrap();
    let (tx, heard) = channel();
    let (door, behind) = channel();
    let existing = if replace { Existing::Replace } else { Existing::KeepBoth };
    let destination = Destination::File { dir: b.inbox(), name: "f".into(), existing };
    let door_of_policy = closed.then(|| Arc::new(Mutex::new(behind)));
    b.transfer.receive(
        "file",
        Noting { vfs: vfs.clone(), destination, least, heard: tx, door: door_of_policy },
    );
    Scene { vfs, a, b, heard, door }
}

fn asking(level: impl Into<Option<AckLevel>>) -> TransferPlan {
    plan_for("file").with(|it| it.set_ack(level.into()))
}

/// Lower levels omit only the syncs. At every level, the file gets its name after its digest was
/// verified.
#[simulated]
async fn ack_level_determines_syncs() {
    use AckLevel::{Durable, Received, Verified};
    let synced = [
        Op::Allocate,
        Op::Write,
        Op::SyncData,
        Op::Rename,
        Op::SyncDir,
        Op::Received,
        Op::Acknowledged,
    ];
    let named = [Op::Allocate, Op::Write, Op::Rename, Op::Received, Op::Acknowledged];
    let cases = [
        (None, Received, false, Durable, &synced[..]),
        (Some(Durable), Received, false, Durable, &synced),
        (Some(Verified), Received, false, Verified, &named),
        // The policy requires a higher level.
        (Some(Verified), Durable, false, Durable, &synced),
        (Some(Received), Durable, false, Durable, &synced),
        (Some(Received), Verified, false, Verified, &named),
        // A file that replaces another could be lost together with the old one.
        (Some(Verified), Received, true, Durable, &synced),
        (Some(Received), Received, true, Durable, &synced),
    ];
    for (wanted, least, replace, reached, expected) in cases {
        // The larger chunk would also be synced in the background. One case of each level has it.
        let is_plain = wanted.is_some() && least == Received && !replace;
        let sizes: &[usize] = if is_plain || seeds::is_soak() { &[1, 18] } else { &[1] };
        for &blocks in sizes {
            let scene = scene(least, replace, false);
            let data = content(blocks * BLOCK);
            let source = ChunkSource::Memory(data.clone().into());
            let receipt =
                scene.a.transfer.send(scene.b.addr(), &source, asking(wanted)).await.unwrap();
            scene.vfs.note(Op::Acknowledged);
            assert_eq!(
                (receipt.level, receipt.digest),
                (reached, sha256(&data)),
                "{wanted:?} {least:?}"
            );
            let mut record = scene.vfs.record();
            if blocks > 1 && reached == Durable {
                let last = record.iter().rposition(|op| *op == Op::Write).unwrap();
                let mut at = 0..;
                record.retain(|op| at.next() >= Some(last) || *op != Op::SyncData);
                record.dedup();
            }
            assert_eq!(record, expected, "{wanted:?} {least:?} {replace} {blocks}");
            assert_eq!(next_event(&scene.heard).await.level, reached);
            assert!(read(&scene.b.inbox().join("f")) == data);
        }
    }
}

/// The receiver acknowledges the chunk before it renames the file and calls the policy. Both still
/// follow, and the status reports the result.
#[tokio::test(flavor = "multi_thread")]
async fn received_is_acknowledged_before_the_policy_returns() {
    let scene = scene(AckLevel::Received, false, true);
    let id = TransferId(9);
    let options = asking(AckLevel::Received).with(|it| it.set_id(Some(id)));
    let source = ChunkSource::Memory(content(3 * BLOCK).into());
    let receipt = scene.a.transfer.send(scene.b.addr(), &source, options.clone()).await.unwrap();
    assert_eq!((receipt.level, receipt.bytes), (AckLevel::Received, 3 * BLOCK as u64));
    assert!(!scene.vfs.record().contains(&Op::Received), "it is still behind the door");
    let status = scene.a.transfer.status(scene.b.addr(), id).await.unwrap();
    assert_eq!(status, TransferStatus::Receiving { verified: receipt.bytes });
    scene.door.send(()).unwrap();
    assert_eq!(next_event(&scene.heard).await.level, AckLevel::Verified);
    let finished = async || match scene.a.transfer.status(scene.b.addr(), id).await.unwrap() {
        TransferStatus::Finished(ack) => Some(ack),
        _ => None,
    };
    let ack = eventually("the final status", finished).await;
    assert_eq!((ack.level, ack.digest), (AckLevel::Verified, receipt.digest));
    assert_eq!(names(&scene.b.inbox()), ["f"]);
}

/// If storing fails after the acknowledgement, the status reports the error. No file is left.
#[simulated]
async fn failure_after_received_is_recorded() {
    let scene = scene(AckLevel::Received, false, false);
    scene.vfs.fail(Op::Rename, 0, usize::MAX, std::io::ErrorKind::PermissionDenied);
    let id = TransferId(9);
    let options = asking(AckLevel::Received).with(|it| it.set_id(Some(id)));
    let source = ChunkSource::Memory("abc".into());
    let receipt = scene.a.transfer.send(scene.b.addr(), &source, options).await.unwrap();
    assert_eq!(receipt.level, AckLevel::Received);
    let inbox = scene.b.inbox();
    eventually("the end", async || names(&inbox).is_empty()).await;
    let refusal = eventually("the final status", async || {
        match scene.a.transfer.status(scene.b.addr(), id).await.unwrap() {
            TransferStatus::Failed(refusal) => Ok(refusal),
            other => Err(other),
        }
    })
    .await;
    assert_eq!(refusal.code, FailureCode::Io);
}

/// Chunks in memory are never durable. If the sender requires that, the receiver refuses the offer.
#[simulated]
async fn memory_is_never_durable() {
    let (a, b) = (Node::new(1), Node::new(2));
    let events = b.receive_into("file", Destination::Memory { limit: 100 });
    let source = ChunkSource::Memory("abc".into());
    for (wanted, reached) in [
        (None, AckLevel::Verified),
        (Some(AckLevel::Verified), AckLevel::Verified),
        (Some(AckLevel::Received), AckLevel::Received),
    ] {
        let receipt = a.transfer.send(b.addr(), &source, asking(wanted)).await.unwrap();
        assert_eq!(receipt.level, reached);
        let chunk = next_event(&events).await.received();
        assert_eq!(
            (chunk.level, chunk.location),
            (AckLevel::Verified, Location::Memory("abc".into()))
        );
    }
    let error = a.transfer.send(b.addr(), &source, asking(AckLevel::Durable)).await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::AckLevel),
        "{error}"
    );
    assert!(events.try_recv().is_err());
}

/// An acknowledgement below the requested level is an error.
#[simulated]
async fn insufficient_ack_level_is_an_error() {
    use AckLevel::{Durable, Received, Verified};
    for (wanted, told, is_enough) in [
        (None, 1, false),
        (None, 2, true),
        (Some(Durable), 2, false),
        (Some(Verified), 1, false),
        (Some(Verified), 3, true),
        (Some(Received), 1, true),
        (Some(Received), 0, false),
        (Some(Received), 4, false),
    ] {
        let (a, receiver) = (Node::new(1), endpoint(2));
        let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
        let body = [&[told][..], &3u64.to_le_bytes(), &Digest::of(b"abc").0].concat();
        tokio::spawn(async move { acknowledge(&mut acceptor, &body).await });
        let source = ChunkSource::Memory("abc".into());
        let sent = a.transfer.send(receiver.local_addr(), &source, asking(wanted)).await;
        match sent {
            Ok(receipt) => assert!(is_enough, "{wanted:?} {told}: {receipt:?}"),
            Err(TransferError::Protocol(_)) => assert!(!is_enough, "{wanted:?} {told}"),
            Err(error) => panic!("{error}"),
        }
    }
}

/// This applies to chains too.
#[simulated]
async fn every_receiver_of_many_is_asked() {
    let a = Node::new(1);
    let receivers: Vec<_> = (2..5).map(Node::new).collect();
    let heard: Vec<_> = receivers.iter().map(Node::open_inbox).collect();
    for (topology, name) in [(Topology::Direct, "direct"), (Topology::Chain, "chain")] {
        let source = ChunkSource::File(a.source(name, &content(BLOCK)));
        let how = asking(AckLevel::Verified).with(|it| it.set_topology(topology));
        let peers = receivers.iter().map(Node::addr).collect();
        for result in a.transfer.send_to_all(&source, peers, how).await {
            let level = result.receipt.as_ref().map(|receipt| receipt.level);
            assert_eq!(level, Some(AckLevel::Verified), "{:?}", result.error);
        }
        for heard in &heard {
            assert_eq!(next_event(heard).await.level, AckLevel::Verified);
        }
    }
}

/// After a restart, the receiver remembers only durable transfers. Other files can be lost in a
/// power cut.
#[simulated]
async fn restarted_receiver_reports_durable_chunks_only() {
    let state = tempfile::tempdir().unwrap();
    let options = || TransferOptions { state_dir: Some(state.path().to_owned()), ..quick() };
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), options());
    b.open_inbox();
    let levels = [AckLevel::Received, AckLevel::Verified, AckLevel::Durable];
    for (id, level) in (0..).map(TransferId).zip(levels) {
        let send = asking(level).with(|it| it.set_id(Some(id)).set_name(Some(level.to_string())));
        a.transfer.send(b.addr(), &ChunkSource::Memory("abc".into()), send).await.unwrap();
    }
    b.endpoint.close(Duration::from_secs(5)).await;
    drop(b);
    let b = Node::with(2, RealVfs::shared(), options());
    for (id, level) in (0..).map(TransferId).zip(levels) {
        let status = a.transfer.status(b.addr(), id).await.unwrap();
        match level {
            AckLevel::Durable => {
                assert!(matches!(status, TransferStatus::Finished(_)), "{status:?}");
            }
            _ => assert_eq!(status, TransferStatus::Unknown),
        }
    }
}
