//! Revocations of nodes and certificates, and their distribution.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use octopii_testkit::{DEADLINE, eventually, simulated};
use octopii_transport::{
    ClusterAuthority, ConnectError, Endpoint, EndpointOptions, PeerRole, Revocation,
    RevocationStore, RevocationSubject, RevokeError, StreamKind,
};

use crate::{bind, endpoint, endpoint_with};

#[derive(Debug, Default)]
struct Keeper(Mutex<Vec<u8>>);

impl RevocationStore for Keeper {
    fn store(&self, revocations: &[u8]) -> io::Result<()> {
        *self.0.lock().unwrap() = revocations.to_vec();
        Ok(())
    }
}

fn kept_by(authority: &ClusterAuthority, node: u64, keeper: &Arc<Keeper>) -> Endpoint {
    let options = EndpointOptions {
        revocations: keeper.0.lock().unwrap().clone(),
        revocation_store: Some(Arc::<Keeper>::clone(keeper)),
        ..EndpointOptions::default()
    };
    endpoint_with(authority, node, options)
}

/// Five nodes form a chain and are connected to their neighbours only. The victim is connected to
/// all of them.
#[simulated]
async fn a_revoked_node_is_disconnected_everywhere() {
    let authority = ClusterAuthority::generate().unwrap();
    let keepers: Vec<_> = (0..5).map(|_| Arc::new(Keeper::default())).collect();
    let nodes: Vec<_> =
        (1..).zip(&keepers).map(|(id, keeper)| kept_by(&authority, id, keeper)).collect();
    for pair in nodes.windows(2) {
        pair[0].connect(pair[1].local_addr()).await.unwrap();
    }
    let victim = endpoint(&authority, 66);
    let mut cut = Vec::new();
    for (i, node) in nodes.iter().enumerate() {
        // Tests connections dialled by either side.
        let connection = if i % 2 == 0 {
            victim.connect(node.local_addr()).await.unwrap()
        } else {
            node.connect(victim.local_addr()).await.unwrap();
            victim.connect(node.local_addr()).await.unwrap()
        };
        cut.push(connection);
    }
    let begun = tokio::time::Instant::now();
    nodes[0].revoke(&authority.revoke(RevocationSubject::Node(66), 1).unwrap()).await.unwrap();
    for connection in &cut {
        tokio::time::timeout(DEADLINE, connection.closed()).await.expect("the connection closes");
    }
    println!("cut off by five nodes in a row after {:?}", begun.elapsed());
    assert!(begun.elapsed() < Duration::from_secs(10));
    for (node, keeper) in nodes.iter().zip(&keepers) {
        eventually("the revocation is stored", async || !keeper.0.lock().unwrap().is_empty()).await;
        // Both sides refuse the connection, even after a restart of the endpoint.
        assert_refused(&victim, node).await;
        let again = kept_by(&authority, 40, keeper);
        assert_refused(&victim, &again).await;
        assert_eq!(again.revocations().len(), 1);
    }
    // Other nodes are not affected.
    nodes[0].connect(nodes[4].local_addr()).await.unwrap();
    // A new node receives the revocation from the first node that it connects to.
    let late = endpoint(&authority, 50);
    let connection = victim.connect(late.local_addr()).await.unwrap();
    late.connect(nodes[3].local_addr()).await.unwrap();
    tokio::time::timeout(DEADLINE, connection.closed())
        .await
        .expect("the new node closes the connection");
}

async fn assert_refused(victim: &Endpoint, node: &Endpoint) {
    let error = victim.connect(node.local_addr()).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::NotTrusted { reason, .. } if reason.contains("revoked")),
        "{error}"
    );
    let error = node.connect(victim.local_addr()).await.unwrap_err();
    assert!(
        matches!(&error, ConnectError::NotTrusted { reason, .. } if reason.contains("revoked")),
        "{error}"
    );
}

#[tokio::test]
async fn a_node_with_a_revoked_certificate_continues_with_another() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let old = b.connect(a.local_addr()).await.unwrap();
    let stolen = b.identity();
    b.set_identity(&authority.issue(2).unwrap()).unwrap();
    a.revoke(&authority.revoke(RevocationSubject::Certificate(stolen.hash()), 1).unwrap())
        .await
        .unwrap();
    tokio::time::timeout(DEADLINE, old.closed()).await.expect("the old connection closes");
    let again = b.connect(a.local_addr()).await.unwrap();
    let _acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    again.open(StreamKind::Rpc).await.unwrap();
    let thief = bind(&stolen);
    assert_refused(&thief, &a).await;
}

/// First byte of the streams that carry revocations.
pub(crate) const REVOCATION_STREAM: u8 = 0xff;

#[tokio::test]
async fn only_the_authority_can_revoke() {
    let (ours, theirs) =
        (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
    let (a, b) = (endpoint(&ours, 1), endpoint(&ours, 2));
    let connection = b.connect(a.local_addr()).await.unwrap();
    let forged = theirs.revoke(RevocationSubject::Node(2), 1).unwrap();
    assert_eq!(a.revoke(&forged).await, Err(RevokeError::NotSigned));
    let mut bytes = ours.revoke(RevocationSubject::Node(3), 1).unwrap().to_bytes();
    bytes[1] = 2;
    assert_eq!(
        a.revoke(&Revocation::from_bytes(&bytes).unwrap()).await,
        Err(RevokeError::NotSigned)
    );
    assert!(!connection.is_closed() && a.revocations().is_empty());
    let options = EndpointOptions { revocations: vec![1; 104], ..EndpointOptions::default() };
    assert!(
        Endpoint::bind(a.executor(), &ours.issue(1).unwrap(), options).is_err(),
        "a damaged list was taken for none"
    );
}

/// A member sends forged lists, and a client sends a genuine one.
#[tokio::test]
async fn unsigned_revocations_are_ignored() {
    let (ours, theirs) =
        (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
    let a = endpoint(&ours, 1);
    let honest = endpoint(&ours, 2);
    let kept = honest.connect(a.local_addr()).await.unwrap();
    let forged = theirs.revoke(RevocationSubject::Node(2), 1).unwrap().to_bytes();
    let genuine = ours.revoke(RevocationSubject::Node(2), 1).unwrap().to_bytes();
    for (role, list) in [
        (PeerRole::Member, forged.to_vec()),
        (PeerRole::Member, forged.repeat(4096)),
        (PeerRole::Member, vec![7; 1000]),
        (PeerRole::Member, forged.repeat(5000)),
        (PeerRole::Client, genuine.to_vec()),
    ] {
        let client = crate::limits::bare_client(&ours.issue_as(9, role).unwrap());
        let connection = crate::limits::dial(&client, a.local_addr(), &ours).await;
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let frame =
            [&[REVOCATION_STREAM][..], &u32::try_from(list.len()).unwrap().to_le_bytes(), &list]
                .concat();
        // The endpoint may refuse the list before it is complete.
        let _ = send.write_all(&frame).await;
        let _ = send.finish();
        let _ = tokio::time::timeout(DEADLINE, recv.read_to_end(10)).await.expect("answered");
        assert!(a.revocations().is_empty(), "{role}: {} bytes", list.len());
    }
    assert!(!kept.is_closed());
    // A member sends the genuine list.
    let client = crate::limits::bare_client(&ours.issue(9).unwrap());
    let connection = crate::limits::dial(&client, a.local_addr(), &ours).await;
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(&[&[REVOCATION_STREAM][..], &105u32.to_le_bytes(), &genuine].concat())
        .await
        .unwrap();
    send.finish().unwrap();
    tokio::time::timeout(DEADLINE, kept.closed()).await.expect("the connection closes");
}

/// Both sides replace their keys repeatedly, while calls continue and new peers connect. No call
/// may fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_rotate_under_load_without_a_failed_call() {
    let authority = ClusterAuthority::generate().unwrap();
    let (a, b) = (endpoint(&authority, 1), endpoint(&authority, 2));
    let mut acceptor = a.acceptor(StreamKind::Rpc).unwrap();
    let answering = tokio::spawn(async move {
        while let Some(mut incoming) = acceptor.accept().await {
            tokio::spawn(async move {
                let frame = incoming.recv.read_frame(100).await.unwrap().unwrap();
                incoming.send.write_frame(&frame).await.unwrap();
                incoming.send.finish().unwrap();
            });
        }
    });
    async fn call(
        from: &Endpoint,
        to: std::net::SocketAddr,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let (mut send, mut recv) = from.connect(to).await?.open(StreamKind::Rpc).await?;
        send.write_frame(b"ping").await?;
        send.finish()?;
        assert_eq!(recv.read_frame(100).await?.as_deref(), Some(&b"ping"[..]));
        Ok(())
    }
    let stop = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicUsize::new(0));
    let load: Vec<_> = (0..4)
        .map(|_| {
            let (b, to, stop) = (b.clone(), a.local_addr(), Arc::clone(&stop));
            let calls = Arc::clone(&calls);
            tokio::spawn(async move {
                while !stop.load(Relaxed) {
                    call(&b, to).await.unwrap();
                    calls.fetch_add(1, Relaxed);
                }
            })
        })
        .collect();
    let mut hashes = std::collections::BTreeSet::new();
    for round in 0..20 {
        let (for_a, for_b) = (authority.issue(1).unwrap(), authority.issue(2).unwrap());
        hashes.insert(for_a.hash());
        a.set_identity(&for_a).unwrap();
        b.set_identity(&for_b).unwrap();
        let before = calls.load(Relaxed);
        let newcomer = endpoint(&authority, 100 + round);
        call(&newcomer, a.local_addr()).await.unwrap();
        // The endpoint presents the new certificate.
        let seen = newcomer.connect(a.local_addr()).await.unwrap();
        assert_eq!(*seen.certificate(), for_a.hash());
        eventually("the calls continue", async || calls.load(Relaxed) > before + 1).await;
    }
    stop.store(true, Relaxed);
    for task in load {
        task.await.unwrap();
    }
    let calls = calls.load(Relaxed);
    println!("{calls} calls through {} rotations of both sides, none failed", hashes.len());
    assert!(calls > 20);
    answering.abort();
}

/// A change of authorities, one node at a time. In every step, neighbours are one step apart.
#[simulated]
async fn authorities_change_node_by_node_under_load() {
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let (a, b) = (endpoint(&old, 1), endpoint(&old, 2));
    let talk = async |a: &Endpoint, b: &Endpoint, step: &str| {
        for (from, to) in [(a, b), (b, a)] {
            if let Ok(known) = from.connect(to.local_addr()).await {
                known.close("anew");
                known.closed().await;
            }
            let fresh = from.connect(to.local_addr()).await;
            fresh.unwrap_or_else(|e| panic!("{step}: {e}"));
        }
    };
    talk(&a, &b, "before").await;
    // First, all nodes trust the new authority. Then they use its certificates. Finally, they stop
    // trusting the old one.
    for (step, authority, trusting) in [("trust", &old, true), ("carry", &new, false)] {
        for (node, endpoint) in [(1, &a), (2, &b)] {
            let identity = authority.issue(node).unwrap();
            let identity = if trusting { identity.trusting(&new).unwrap() } else { identity };
            endpoint.set_identity(&identity).unwrap();
            talk(&a, &b, step).await;
        }
    }
    let new = new.without_predecessors();
    for (node, endpoint) in [(1, &a), (2, &b)] {
        endpoint.set_identity(&new.issue(node).unwrap()).unwrap();
        talk(&a, &b, "leave").await;
    }
    let left_behind = endpoint(&old, 3);
    let error = left_behind.connect(a.local_addr()).await.unwrap_err();
    assert!(matches!(error, ConnectError::NotTrusted { .. }), "{error}");
}
