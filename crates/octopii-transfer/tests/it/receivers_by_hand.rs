//! Receivers that speak the protocol by hand, correctly or not. Most tests send both directly and
//! in a chain.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use octopii_testkit::{loopback, simulated};
use octopii_transfer::{
    AckLevel, ChunkSource, Digest, Topology, TransferError, TransferId, TransferPlan,
    TransferResult,
};
use octopii_transport::{Acceptor, Endpoint, StreamKind};
use tokio::sync::Notify;

use crate::nodes::{Node, content, endpoint, sha256};
use crate::raw::{
    ACCEPT, ACK, AGAIN, Raw, accept_body, ack_body, answer_status, message, opening_with,
    read_offer,
};
use crate::sending::{Adjust, Sending, plan_for};

const DONE: u8 = 5;
const NEED: u8 = 13;
const SIZE: usize = 100;

const TOPOLOGIES: [Topology; 2] = [Topology::Direct, Topology::Chain];

/// A sender, and one receiver by hand.
struct Scene {
    a: Node,
    receiver: Endpoint,
    acceptor: Acceptor,
    topology: Topology,
}

fn scene(topology: Topology) -> Scene {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    Scene { a, receiver, acceptor, topology }
}

impl Scene {
    /// Sends a chunk of [`SIZE`] bytes, while `receiving` acts as the receiver.
    async fn send(
        self,
        options: TransferPlan,
        receiving: impl AsyncFnOnce(&mut Acceptor),
    ) -> (TransferResult, Acceptor) {
        let Self { a, receiver, mut acceptor, topology } = self;
        let source = ChunkSource::Memory(content(SIZE).into());
        let how = options.with(|it| it.set_topology(topology));
        let sending = a.transfer.send_to_all(&source, vec![receiver.local_addr()], how);
        let (mut results, ()) = tokio::join!(sending, receiving(&mut acceptor));
        (results.remove(0), acceptor)
    }
}

fn retrying(retries: u32) -> TransferPlan {
    plan_for("file").with(|it| it.set_retries(retries))
}

/// Accepts an offer, and reads until everything was sent.
async fn take(acceptor: &mut Acceptor) -> (Raw, TransferId) {
    let mut raw = Raw::accept(acceptor).await;
    let id = read_offer(&mut raw).await;
    raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
    while raw.read().await.0 != DONE {}
    (raw, id)
}

/// Receives everything, then closes the connection without a result.
async fn take_and_cut(acceptor: &mut Acceptor) -> TransferId {
    let (raw, id) = take(acceptor).await;
    raw.connection.close("cut");
    id
}

async fn take_and_acknowledge(acceptor: &mut Acceptor, body: &[u8]) {
    let (mut raw, _) = take(acceptor).await;
    raw.write(&message(ACK, body)).await;
    let _ = raw.send.finish();
    let _ = raw.send.stopped().await;
}

fn receiving(verified: u64) -> Vec<u8> {
    [&[1][..], &verified.to_le_bytes()].concat()
}

fn whole() -> Vec<u8> {
    ack_body(SIZE as u64, sha256(&content(SIZE)))
}

/// After the sender has lost a receiver, other receivers can supply the rest. The sender queries
/// the status until it is final. Meanwhile, it must not offer the chunk again.
#[simulated]
async fn lost_receiver_is_queried_before_retry() {
    for (topology, retries) in [(Topology::Direct, 3), (Topology::Chain, 0)] {
        let (result, _) = scene(topology)
            .send(retrying(retries), async |acceptor| {
                let id = take_and_cut(acceptor).await;
                // This takes longer than the time limit for a receiver that does not answer. The
                // sender sends only queries, and no offer.
                for verified in [0, 0, 0, 30, 30, 30, 60, 60] {
                    assert_eq!(answer_status(acceptor, &receiving(verified)).await, id);
                }
                assert_eq!(answer_status(acceptor, &[&[2][..], &whole()].concat()).await, id);
            })
            .await;
        assert!(result.success, "{result:?}");
    }
}

/// An unknown outcome must not be reported as a failure.
#[simulated]
async fn unresolved_result_is_outcome_unknown() {
    // The receiver has restarted, does not answer, or makes no progress.
    let cases = [
        (Topology::Chain, Some(vec![0])),
        (Topology::Direct, None),
        (Topology::Chain, Some(receiving(30))),
    ];
    for (topology, answer) in cases {
        let options = retrying(0).with(|it| it.set_idle_timeout(Duration::from_millis(1500)));
        let scene = scene(topology);
        let receiver = scene.receiver.clone();
        let (result, _acceptor) = scene
            .send(options, async |acceptor| {
                take_and_cut(acceptor).await;
                let Some(answer) = answer else {
                    return receiver.close(Duration::ZERO).await;
                };
                // Until the queries end.
                while let Ok(Some(incoming)) =
                    tokio::time::timeout(Duration::from_secs(1), acceptor.accept()).await
                {
                    let mut send = incoming.send;
                    let _ = send.write_all(&message(10, &answer)).await;
                    let _ = send.finish();
                }
            })
            .await;
        let error = result.error.expect("the receiver has not acknowledged the chunk");
        assert!(matches!(error, TransferError::OutcomeUnknown { .. }), "{error}");
    }
}

/// If the transfer failed at the receiver, the receiver does not have the chunk.
#[simulated]
async fn failed_transfer_is_offered_again() {
    // Both codes can report the lost connection: stalled and cancelled.
    for (topology, code) in
        TOPOLOGIES.into_iter().flat_map(|topology| [(topology, 13), (topology, 14)])
    {
        let failed = [&[3, code, 0, 2, 0][..], b"no"].concat();
        let (result, _) = scene(topology)
            .send(retrying(3), async |acceptor| {
                let id = take_and_cut(acceptor).await;
                assert_eq!(answer_status(acceptor, &failed).await, id);
                take_and_acknowledge(acceptor, &whole()).await;
            })
            .await;
        assert!(result.success, "{result:?}");
        let (result, _) = scene(topology)
            .send(retrying(0), async |acceptor| {
                take_and_cut(acceptor).await;
                answer_status(acceptor, &failed).await;
            })
            .await;
        let error = result.error.expect("the transfer must fail without a retry");
        assert!(matches!(error, TransferError::Lost(_)), "{error}");
    }
}

/// A receiver that had all content can have stored the chunk before its restart. With another
/// offer, it could store the chunk twice.
#[simulated]
async fn restarted_receiver_with_all_content_gets_no_other_offer() {
    for topology in TOPOLOGIES {
        let options = retrying(3).with(|it| it.set_idle_timeout(Duration::from_millis(1500)));
        let (result, _acceptor) = scene(topology)
            .send(options, async |acceptor| {
                take_and_cut(acceptor).await;
                answer_status(acceptor, &[0]).await;
            })
            .await;
        let error = result.error.expect("the outcome must be unknown");
        assert!(matches!(error, TransferError::OutcomeUnknown { .. }), "{error}");
    }
}

/// The receiver dies while the sender still writes. The stream takes the rest, but cannot transmit
/// it.
#[simulated]
async fn content_that_was_never_transmitted_is_offered_again() {
    let (a, receiver) = (Node::new(1), endpoint(2));
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let (content, has_written) = (content(2 << 20), Arc::new(Notify::new()));
    let (size, digest, written) =
        (content.len() as u64, sha256(&content), Arc::clone(&has_written));
    let progress = Arc::new(move |now: octopii_transfer::Progress| {
        if now.sent == size {
            written.notify_one();
        }
    });
    let options =
        retrying(3).with(|it| it.on_progress(progress).set_rate_limit(NonZeroU64::new(8 << 20)));
    let receiving = async {
        let mut raw = Raw::accept(&mut acceptor).await;
        read_offer(&mut raw).await;
        raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
        raw.recv.read_exact(&mut [0]).await.unwrap();
        loopback::drop_where(|_, _, _| true);
        has_written.notified().await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        a.endpoint.connect(receiver.local_addr()).await.unwrap().close("lost");
        loopback::repair();
        take_and_acknowledge(&mut acceptor, &ack_body(size, digest)).await;
    };
    let source = ChunkSource::Memory(content.into());
    let (sent, ()) =
        tokio::join!(a.transfer.send(receiver.local_addr(), &source, options), receiving);
    assert_eq!(sent.unwrap().digest, digest);
}

/// The sender sends its last message early to a receiver with another supplier. That receiver can
/// still lack content when it restarts.
#[simulated]
async fn restarted_receiver_without_all_content_gets_another_offer() {
    let Scene { a, receiver: relay, acceptor: mut at_relay, .. } = scene(Topology::Chain);
    let receiver = endpoint(3);
    let mut acceptor = receiver.acceptor(StreamKind::Transfer).unwrap();
    let source = ChunkSource::Memory(content(SIZE).into());
    let how = retrying(3).with(|it| it.set_topology(Topology::Chain));
    let peers = vec![relay.local_addr(), receiver.local_addr()];
    let sending = a.transfer.send_to_all(&source, peers, how);
    let receiving = async {
        let mut relaying = Raw::accept(&mut at_relay).await;
        read_offer(&mut relaying).await;
        // Flag 0: other receivers can fetch the content.
        let accepted = [&[1][..], &accept_body(0, b"")[1..]].concat();
        relaying.write(&message(ACCEPT, &accepted)).await;
        while relaying.read().await.0 != DONE {}
        let id = take_and_cut(&mut acceptor).await;
        assert_eq!(answer_status(&mut acceptor, &[0]).await, id);
        take_and_acknowledge(&mut acceptor, &whole()).await;
        relaying.write(&message(ACK, &whole())).await;
        relaying
    };
    let (results, _relaying) = tokio::join!(sending, receiving);
    assert!(results.iter().all(|result| result.success), "{results:?}");
}

/// The number of requests from one receiver is limited.
#[simulated]
async fn receiver_requests_are_limited() {
    let need = message(NEED, &[&0u64.to_le_bytes()[..], &14u16.to_le_bytes()].concat());
    let again = message(AGAIN, &[&0u64.to_le_bytes()[..], &10u32.to_le_bytes()].concat());
    let cases = [
        (Topology::Chain, need, 1000),
        (Topology::Chain, again.clone(), 256),
        (Topology::Direct, again, 256),
    ];
    for (topology, request, most) in cases {
        let (result, _) = scene(topology)
            .send(retrying(0), async |acceptor| {
                let (mut raw, _) = take(acceptor).await;
                // One request at a time, so that none replaces another.
                for _ in 0..most {
                    raw.write(&request).await;
                    assert!(matches!(raw.read().await.0, 4 | 17));
                }
                raw.write(&request).await;
                let mut rest = [0; 5];
                assert!(
                    raw.recv.read_exact(&mut rest).await.is_err(),
                    "the sender answered one request too many"
                );
            })
            .await;
        let error = result.error.expect("the transfer must fail at the limit");
        assert!(matches!(error, TransferError::Protocol(_)), "{error}");
    }
}

/// A receiver must not be able to use its resume key at another receiver.
#[simulated]
async fn resume_key_is_bound_to_receiver() {
    let Scene { a, receiver, mut acceptor, .. } = scene(Topology::Chain);
    let other = Node::new(3);
    let _inbox = other.open_inbox();
    let data = content(6 << 20);
    let (target, began) = (other.addr(), Arc::new(Notify::new()));
    let told = Arc::clone(&began);
    let options = retrying(1).with(|it| {
        it.set_name(Some("f".into()))
            // The other receiver must not finish before the attempt to take over.
            .set_rate_limit(NonZeroU64::new(2 << 20))
            .on_progress(Arc::new(move |p| {
                if p.peer == target && p.verified > 0 {
                    told.notify_one();
                }
            }))
    });
    let how = options.with(|it| it.set_topology(Topology::Chain));
    let source = ChunkSource::Memory(data.clone().into());
    let sending = a.transfer.send_to_all(&source, vec![receiver.local_addr(), target], how);
    let taking_over = async {
        let mut raw = Raw::accept(&mut acceptor).await;
        raw.read_version().await;
        let (_, offer) = raw.read().await;
        assert_eq!(offer[0] & 8, 8, "the offer contains no resume key");
        // The fixed fields, the purpose, the name and the relay key come first.
        let key = offer[36 + "file".len() + "f".len() + 16..][..16].try_into().unwrap();
        raw.write(&message(ACCEPT, &accept_body(0, b""))).await;
        began.notified().await;
        let mut thief = Raw::open(&receiver, target).await;
        thief.write(&opening_with(9, Some(key), "file", Some(data.len() as u64), 256 << 10)).await;
        thief.expect_accept().await;
        while raw.read().await.0 != DONE {}
        raw.write(&message(ACK, &ack_body(data.len() as u64, sha256(&data)))).await;
        let _ = raw.send.finish();
        let _ = raw.send.stopped().await;
    };
    let (results, ()) = tokio::join!(sending, taking_over);
    assert!(results.iter().all(|result| result.success), "{results:?}");
}

/// The sender must reject an acknowledgement with a lower level, another size or another digest.
#[simulated]
async fn invalid_ack_is_rejected() {
    let (right, size) = (sha256(&content(SIZE)), SIZE as u64);
    let body = |level: u8, size: u64, digest: Digest| {
        [&[level][..], &size.to_le_bytes(), &digest.0].concat()
    };
    let is_mismatch: fn(&TransferError) -> bool =
        |error| matches!(error, TransferError::DigestMismatch(_));
    let is_protocol: fn(&TransferError) -> bool =
        |error| matches!(error, TransferError::Protocol(_));
    let cases = [
        (body(2, size, right), is_protocol),
        (body(1, size, right), is_protocol),
        (body(3, size - 1, right), is_mismatch),
        (body(3, 0, right), is_mismatch),
        (body(3, size, Digest::of(b"")), is_mismatch),
    ];
    let options = || retrying(0).with(|it| it.set_ack(Some(AckLevel::Durable)));
    for topology in TOPOLOGIES {
        let acknowledge =
            async |acceptor: &mut Acceptor| take_and_acknowledge(acceptor, &whole()).await;
        let (result, _) = scene(topology).send(options(), acknowledge).await;
        assert!(result.success, "{result:?}");
        for (body, is_expected) in &cases {
            let acknowledge =
                async |acceptor: &mut Acceptor| take_and_acknowledge(acceptor, body).await;
            let (acknowledged, _) = scene(topology).send(options(), acknowledge).await;
            // The same applies to the answer to a query.
            let answer = async |acceptor: &mut Acceptor| {
                take_and_cut(acceptor).await;
                answer_status(acceptor, &[&[2][..], body].concat()).await;
            };
            let (queried, _) = scene(topology).send(options(), answer).await;
            for result in [acknowledged, queried] {
                let error = result.error.expect("an invalid acknowledgement must be rejected");
                assert!(is_expected(&error), "{error}");
            }
        }
    }
}
