//! Repairs. The receiver requests only the damaged blocks again.

use std::time::Duration;

use octopii_testkit::{eventually, simulated};
use octopii_transfer::{
    ChunkSource, Destination, Digest, Existing, FailureCode, TransferError, TransferId,
};
use octopii_transport::StreamKind;
use octopii_vfs::{OpenMode, RealVfs, Vfs};
use sha2::{Digest as _, Sha256};

use crate::nodes::{BLOCK, Node, content, endpoint, names, read, sha256};
use crate::raw::{
    ACCEPT, ACK, AGAIN, FAIL, Raw, accept_body, ack_body, data, done, message, opening,
    opening_with, query, read_offer, repair,
};
use crate::sending::{Adjust, Sending, plan_for};

const SMALL: usize = 4096;

fn ask(offset: usize, len: usize) -> Vec<u8> {
    [&(offset as u64).to_le_bytes()[..], &(len as u32).to_le_bytes()].concat()
}

/// Encodes `content` in small blocks. The blocks in `damaged` have a flipped bit.
fn blocks(content: &[u8], damaged: &[usize]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut hasher = Sha256::new();
    for (i, block) in content.chunks(SMALL).enumerate() {
        hasher.update(block);
        let offset = ((i * SMALL) as u64).to_le_bytes();
        let prefix = hasher.clone().finalize();
        let mut bytes = message(4, &[&offset[..], block, &prefix[..]].concat());
        if damaged.contains(&i) {
            bytes[5 + 8 + block.len() / 2] ^= 1;
        }
        out.extend_from_slice(&bytes);
    }
    out
}

fn receiver() -> Node {
    let node = Node::new(2);
    node.receive_into("blob", Destination::Memory { limit: 100_000 });
    node.receive_into(
        "file",
        Destination::File { dir: node.inbox(), name: "f".into(), existing: Existing::KeepBoth },
    );
    node
}

#[simulated]
async fn only_damaged_blocks_are_requested_again() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(10_000);
    for (n, damaged) in [&[0][..], &[1], &[2], &[0, 1, 2], &[0, 2]].into_iter().enumerate() {
        for purpose in ["file", "blob"] {
            let id = n as u128 * 2 + u128::from(purpose == "file");
            let mut raw = Raw::open(&hostile, node.addr()).await;
            raw.write(&opening(id, purpose, Some(10_000), SMALL as u32)).await;
            raw.expect_accept().await;
            raw.write(&blocks(&content, damaged)).await;
            raw.write(&done(10_000, sha256(&content))).await;
            for &i in damaged {
                let block = &content[i * SMALL..content.len().min((i + 1) * SMALL)];
                assert_eq!(
                    raw.read().await,
                    (AGAIN, ask(i * SMALL, block.len())),
                    "{purpose} {damaged:?}"
                );
                // The first repair is wrong too.
                raw.write(&repair(i * SMALL, &vec![0; block.len()])).await;
                assert_eq!(raw.read().await, (AGAIN, ask(i * SMALL, block.len())));
                raw.write(&repair(i * SMALL, block)).await;
            }
            let (tag, body) = raw.read().await;
            assert_eq!(tag, ACK);
            assert_eq!(body[1..41], ack_body(10_000, sha256(&content))[1..]);
        }
        let name = if n == 0 { "f".to_owned() } else { format!("f ({n})") };
        assert!(read(&node.inbox().join(name)) == content);
    }
}

#[simulated]
async fn repeatedly_damaged_block_ends_the_transfer() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(10_000);
    let mut raw = Raw::open(&hostile, node.addr()).await;
    raw.write(&opening(1, "file", Some(10_000), SMALL as u32)).await;
    raw.expect_accept().await;
    raw.write(&blocks(&content, &[1])).await;
    for _ in 0..3 {
        assert_eq!(raw.read().await.0, AGAIN);
        raw.write(&repair(SMALL, &[0; SMALL])).await;
    }
    raw.expect_failure(FAIL, 10).await;
    assert_eq!(names(&node.inbox()), [""; 0]);
}

#[simulated]
async fn unrequested_repairs_end_the_transfer() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(10_000);
    let unasked = [
        ("before any damage", repair(0, &content[..SMALL])),
        (
            "of another offset",
            [blocks(&content, &[0]), repair(SMALL, &content[SMALL..2 * SMALL])].concat(),
        ),
        ("of another length", [blocks(&content, &[0]), repair(0, &content[..SMALL - 1])].concat()),
        ("of a length out of range", message(17, &[0; 8])),
    ];
    for (i, (what, bytes)) in unasked.into_iter().enumerate() {
        let mut raw = Raw::open(&hostile, node.addr()).await;
        raw.write(&opening(i as u128, "file", Some(10_000), SMALL as u32)).await;
        raw.expect_accept().await;
        raw.write(&bytes).await;
        let mut answer = raw.read().await;
        if answer.0 == AGAIN {
            answer = raw.read().await;
        }
        assert_eq!((answer.0, answer.1[0]), (FAIL, 7), "{what}");
        assert_eq!(names(&node.inbox()), [""; 0], "{what}");
    }
}

/// The number of repairs in one transfer is limited.
#[simulated]
async fn repairs_are_limited() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(300 * SMALL);
    let mut raw = Raw::open(&hostile, node.addr()).await;
    raw.write(&opening(1, "file", None, SMALL as u32)).await;
    raw.expect_accept().await;
    raw.write(&blocks(&content, &(0..300).collect::<Vec<_>>())).await;
    let mut asked = 0;
    loop {
        let (tag, body) = raw.read().await;
        if tag == FAIL {
            assert_eq!(body[0], 10);
            break;
        }
        assert_eq!((tag, &body[..]), (AGAIN, &ask(asked * SMALL, SMALL)[..]));
        raw.write(&repair(asked * SMALL, &content[asked * SMALL..(asked + 1) * SMALL])).await;
        asked += 1;
    }
    assert_eq!(asked, 256);
    assert_eq!(names(&node.inbox()), [""; 0]);
}

/// A receiver by hand requests blocks that it has received.
#[simulated]
async fn sender_repairs_requested_blocks() {
    let (a, by_hand) = (Node::new(1), endpoint(2));
    let content = content(3 * BLOCK + 10);
    let mut acceptor = by_hand.acceptor(StreamKind::Transfer).unwrap();
    let expected = content.clone();
    let receiving = tokio::spawn(async move {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(2, &accept_body(0, b""))).await;
        let mut before = 0;
        for len in [BLOCK, BLOCK, BLOCK, 10] {
            let (tag, body) = raw.read().await;
            assert_eq!((tag, body.len()), (4, 8 + len + 32));
            before += len;
        }
        assert_eq!(raw.read().await.0, 5);
        for (offset, len) in [(BLOCK, BLOCK), (3 * BLOCK, 10), (0, BLOCK)] {
            raw.write(&message(AGAIN, &ask(offset, len))).await;
            let (tag, body) = raw.read().await;
            assert_eq!((tag, &body[..8]), (17, &(offset as u64).to_le_bytes()[..]));
            assert!(body[8..] == expected[offset..offset + len]);
        }
        raw.write(&message(ACK, &ack_body(before as u64, Digest::of(&expected)))).await;
        raw.send.finish().unwrap();
        let _ = raw.send.stopped().await;
    });
    let source = ChunkSource::File(a.source("f", &content));
    a.transfer.send(by_hand.local_addr(), &source, plan_for("file")).await.unwrap();
    receiving.await.unwrap();
}

#[simulated]
async fn source_changed_before_a_repair_is_an_error() {
    let content = content(2 * BLOCK);
    for case in ["same modification time", "beyond the end"] {
        let (a, by_hand) = (Node::new(1), endpoint(2));
        let path = a.source("f", &content);
        let mut acceptor = by_hand.acceptor(StreamKind::Transfer).unwrap();
        let changing = path.clone();
        tokio::spawn(async move {
            let mut raw = Raw::accept(&mut acceptor).await;
            read_offer(&mut raw).await;
            raw.write(&message(2, &accept_body(0, b""))).await;
            while raw.read().await.0 != 5 {}
            let mut offset = 0;
            if case == "beyond the end" {
                offset = 2 * BLOCK;
            } else {
                let modified =
                    RealVfs.open(&changing, OpenMode::Read).unwrap().modified().unwrap().unwrap();
                let file = RealVfs.open(&changing, OpenMode::ReadWrite).unwrap();
                file.write_all_at(b"X", 7).unwrap();
                let hiding = std::fs::OpenOptions::new().write(true).open(&changing).unwrap();
                hiding.set_modified(modified).unwrap();
            }
            raw.write(&message(AGAIN, &ask(offset, BLOCK))).await;
            let _ = raw.send.stopped().await;
        });
        let error = a
            .transfer
            .send(by_hand.local_addr(), &ChunkSource::File(path), plan_for("file"))
            .await
            .unwrap_err();
        match case {
            "beyond the end" => assert!(matches!(error, TransferError::Protocol(_)), "{error}"),
            _ => assert!(matches!(error, TransferError::SourceChanged(_)), "{error}"),
        }
    }
}

/// The connection is lost before a repair, and the transfer cannot be resumed. No file may be left.
#[simulated]
async fn irreparable_damage_leaves_no_file() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(10_000);
    let mut raw = Raw::open(&hostile, node.addr()).await;
    raw.write(&opening(1, "file", Some(10_000), SMALL as u32)).await;
    raw.expect_accept().await;
    raw.write(&blocks(&content, &[1])).await;
    raw.write(&done(10_000, sha256(&content))).await;
    assert_eq!(raw.read().await.0, AGAIN);
    raw.connection.close("cut");
    eventually("removal of the partial file", async || names(&node.inbox()).is_empty()).await;
    let honest = Node::new(3);
    let source = ChunkSource::Memory("abc".into());
    let options = plan_for("file").with(|it| it.set_timeout(Some(Duration::from_secs(20))));
    honest.transfer.send(node.addr(), &source, options).await.unwrap();
    let refused = honest.transfer.send(node.addr(), &source, plan_for("none")).await.unwrap_err();
    assert!(
        matches!(&refused, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::UnknownPurpose)
    );
}

/// The connection is lost before a repair, but the transfer can be resumed. The verified blocks
/// stay, and the status reports that a retry is useful.
#[simulated]
async fn verified_blocks_stay_if_the_connection_is_lost_before_a_repair() {
    let (hostile, node) = (endpoint(1), receiver());
    let content = content(6 * BLOCK);
    let (key, id) = (Some([7; 16]), TransferId(1));
    let offer = |id| opening_with(id, key, "file", Some(content.len() as u64), BLOCK as u32);
    let mut raw = Raw::open(&hostile, node.addr()).await;
    raw.write(&offer(id.0)).await;
    raw.expect_accept().await;
    for (i, block) in content.chunks(BLOCK).enumerate() {
        let mut bytes = data(&content[..i * BLOCK], block);
        bytes[100] ^= u8::from(i == 5);
        raw.write(&bytes).await;
    }
    raw.write(&done(content.len() as u64, sha256(&content))).await;
    assert_eq!(raw.read().await, (AGAIN, ask(5 * BLOCK, BLOCK)));
    raw.connection.close("cut");
    let failed = eventually("the end of the transfer", async || {
        let mut asking = Raw::open(&hostile, node.addr()).await;
        asking.write(&query(id)).await;
        let (tag, body) = asking.read().await;
        assert_eq!(tag, 10);
        (body[0] == 3).then_some(body)
    })
    .await;
    let reason = String::from_utf8_lossy(&failed[5..]);
    assert_eq!(failed[1], 13, "stalled: {reason}");
    assert!(reason.contains("connection was lost"), "{reason}");
    let mut raw = Raw::open(&hostile, node.addr()).await;
    raw.write(&offer(2)).await;
    let kept = &content[..4 * BLOCK];
    assert_eq!(raw.read().await, (ACCEPT, accept_body(kept.len() as u64, kept)));
}

/// The sender has passed all content to the network, but the connection is lost before it was
/// delivered.
#[simulated]
async fn sender_retries_if_the_connection_is_lost_after_the_last_block() {
    let (a, by_hand) = (Node::new(1), endpoint(2));
    let content = content(BLOCK);
    let mut acceptor = by_hand.acceptor(StreamKind::Transfer).unwrap();
    let digest = sha256(&content);
    let receiving = tokio::spawn(async move {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(2, &accept_body(0, b""))).await;
        while raw.read().await.0 != 5 {}
        raw.connection.close("cut");
        let mut asked = Raw::accept(&mut acceptor).await;
        asked.recv.read_exact(&mut [0]).await.unwrap();
        assert_eq!(asked.read().await.0, 9);
        let refusal = [&[13, 0, 4, 0][..], b"lost"].concat();
        asked.write(&message(10, &[&[3][..], &refusal].concat())).await;
        asked.send.finish().unwrap();
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(2, &accept_body(0, b""))).await;
        while raw.read().await.0 != 5 {}
        raw.write(&message(ACK, &ack_body(BLOCK as u64, digest))).await;
        raw.send.finish().unwrap();
        let _ = raw.send.stopped().await;
    });
    let options = plan_for("file").with(|it| it.set_retries(1));
    let source = ChunkSource::Memory(content.into());
    a.transfer.send(by_hand.local_addr(), &source, options).await.unwrap();
    receiving.await.unwrap();
}
