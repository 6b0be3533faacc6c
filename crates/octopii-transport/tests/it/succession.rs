//! Revocations during a change of authorities.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use octopii_testkit::{DEADLINE, eventually};
use octopii_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, PeerRole, Revocation, RevocationStore,
    RevocationSubject, RevokeError,
};

use crate::revoking::REVOCATION_STREAM;
use crate::{endpoint, endpoint_with};

/// More than the number of invalid signatures that a node checks in one list.
const MANY: u64 = 40;

/// Returns the authorities for the three steps of `octopii cluster replace-authority`. First, the
/// old authority announces the new one. Then the new one still trusts the old one. Finally, it is
/// alone.
fn steps() -> [ClusterAuthority; 3] {
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let alone = ClusterAuthority::from_pem(&new.to_pem()).unwrap().without_predecessors();
    [old.with_successor(&new).unwrap(), new, alone]
}

fn nodes(by: &ClusterAuthority, ids: impl IntoIterator<Item = u64>) -> Vec<Revocation> {
    ids.into_iter().map(|id| by.revoke(RevocationSubject::Node(id), 1).unwrap()).collect()
}

fn bytes<'a>(revocations: impl IntoIterator<Item = &'a Revocation>) -> Vec<u8> {
    revocations.into_iter().flat_map(Revocation::to_bytes).collect()
}

fn holding(authority: &ClusterAuthority, node: u64, revocations: &[Revocation]) -> Endpoint {
    let options = EndpointOptions { revocations: bytes(revocations), ..EndpointOptions::default() };
    endpoint_with(authority, node, options)
}

fn revoked(endpoint: &Endpoint) -> BTreeSet<RevocationSubject> {
    endpoint.revocations().iter().map(Revocation::subject).collect()
}

/// A node restarts after the change, with the revocations that it stored before.
#[tokio::test]
async fn a_node_starts_with_many_revocations_by_an_old_authority() {
    let [announcing, carrying, alone] = steps();
    let mut kept = nodes(&announcing, 100..100 + MANY);
    kept.extend(nodes(&carrying, [7]));
    assert_eq!(holding(&announcing, 1, &kept).revocations().len(), kept.len());
    assert_eq!(revoked(&holding(&alone, 1, &kept)), BTreeSet::from([RevocationSubject::Node(7)]));
}

/// A node that still trusts both authorities sends its revocations to a node that trusts only the
/// new one.
#[tokio::test]
async fn a_new_node_receives_revocations_by_the_new_authority() {
    let [announcing, carrying, alone] = steps();
    let hash = carrying.issue(9).unwrap().hash();
    let mut told = nodes(&announcing, 100..100 + MANY);
    told.push(carrying.revoke(RevocationSubject::Certificate(hash), 1).unwrap());
    let veteran = holding(&carrying, 1, &told);
    let newcomer = endpoint(&alone, 2);
    newcomer.connect(veteran.local_addr()).await.unwrap();
    eventually("the new node has the revocation", async || {
        revoked(&newcomer) == BTreeSet::from([RevocationSubject::Certificate(hash)])
    })
    .await;
}

/// A running node stops trusting the old authority. Its revocations end, so a full list has room
/// again.
#[tokio::test]
async fn removing_an_authority_frees_a_full_list() {
    const FULL: u64 = 4096;
    let [announcing, carrying, alone] = steps();
    let mut all = nodes(&announcing, 100..100 + FULL - 1);
    all.extend(nodes(&carrying, [7]));
    let node = holding(&announcing, 1, &all);
    assert_eq!(node.revocations().len() as u64, FULL);
    let another = alone.revoke(RevocationSubject::Node(8), 1).unwrap();
    assert_eq!(node.revoke(&another).await, Err(RevokeError::Full));
    node.set_identity(&carrying.issue(1).unwrap()).unwrap();
    assert_eq!(node.revocations().len() as u64, FULL);
    node.set_identity(&alone.issue(1).unwrap()).unwrap();
    assert_eq!(node.revocations().len(), 1);
    assert_eq!(revoked(&node), BTreeSet::from([RevocationSubject::Node(7)]));
    node.revoke(&another).await.unwrap();
    assert_eq!(
        revoked(&node),
        BTreeSet::from([RevocationSubject::Node(7), RevocationSubject::Node(8)])
    );
}

/// A revocation by the new authority stays in force after the old authority is gone. Neither the
/// order of arrival nor the time in the old authority's revocation may change that. Otherwise, a
/// stolen key of the old authority could undo revocations.
#[tokio::test]
async fn a_revocation_by_an_old_authority_never_replaces_a_new_one() {
    let [announcing, carrying, alone] = steps();
    for old_at in [1, u64::MAX] {
        let old = announcing.revoke(RevocationSubject::Node(7), old_at).unwrap();
        let again = carrying.revoke(RevocationSubject::Node(7), 2).unwrap();
        let (a, b) = (
            holding(&announcing, 1, std::slice::from_ref(&old)),
            holding(&carrying, 2, std::slice::from_ref(&again)),
        );
        // `b` has the other revocation already, and `c` starts with both.
        a.connect(b.local_addr()).await.unwrap();
        let c = holding(&announcing, 3, &[old, again.clone()]);
        a.revoke(&announcing.revoke(RevocationSubject::Node(8), 1).unwrap()).await.unwrap();
        eventually("both revocations have arrived", async || b.revocations().len() == 2).await;
        for node in [a, b, c] {
            let id = node.node_id();
            node.set_identity(&carrying.issue(id).unwrap()).unwrap();
            eventually("the newer revocation is in force", async || {
                node.revocations().contains(&again)
            })
            .await;
            node.set_identity(&alone.issue(id).unwrap()).unwrap();
            assert_eq!(node.revocations(), std::slice::from_ref(&again), "node {id}, {old_at}");
        }
    }
}

/// A member can send any list. The receiver accepts valid revocations until it has checked too many
/// invalid signatures.
#[tokio::test]
async fn only_a_few_invalid_signatures_are_checked() {
    let (ours, theirs) =
        (ClusterAuthority::generate().unwrap(), ClusterAuthority::generate().unwrap());
    let a = endpoint(&ours, 1);
    let (good, forged) = (|id: u64| nodes(&ours, [id]), |n: u64| nodes(&theirs, 1000..1000 + n));
    let many = forged(10 * MANY);
    for (list, taken) in [
        (bytes(&[forged(10), good(20)].concat()), vec![20]),
        (bytes(&[good(21), many.clone()].concat()), vec![20, 21]),
        (bytes(&[many.clone(), good(22)].concat()), vec![20, 21]),
    ] {
        let client = crate::limits::bare_client(&ours.issue_as(9, PeerRole::Member).unwrap());
        let connection = crate::limits::dial(&client, a.local_addr(), &ours).await;
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        let frame =
            [&[REVOCATION_STREAM][..], &u32::try_from(list.len()).unwrap().to_le_bytes(), &list]
                .concat();
        send.write_all(&frame).await.unwrap();
        send.finish().unwrap();
        let answered = tokio::time::timeout(DEADLINE, recv.read_to_end(10)).await;
        answered.expect("answered").unwrap();
        eventually("the valid revocations are in force", async || {
            revoked(&a) == taken.iter().map(|id| RevocationSubject::Node(*id)).collect()
        })
        .await;
    }
}

/// The new authority signs only the revocations that must outlive the old one.
#[tokio::test]
async fn revocations_of_nodes_are_signed_again() {
    let [announcing, carrying, alone] = steps();
    let stranger = ClusterAuthority::generate().unwrap();
    let hash = announcing.issue(9).unwrap().hash();
    let mut kept = nodes(&announcing, 100..100 + MANY);
    kept.push(announcing.revoke(RevocationSubject::Certificate(hash), 5).unwrap());
    let keeper = Arc::new(Keeping::default());
    let options = EndpointOptions {
        revocations: bytes(&kept),
        revocation_store: Some(keeper.clone()),
        ..EndpointOptions::default()
    };
    let node = endpoint_with(&announcing, 1, options);
    node.sign_again(&announcing, 2).await.unwrap();
    node.sign_again(&stranger, 2).await.unwrap();
    assert_eq!(keeper.kept(), None, "nothing to sign, or an authority that is not trusted");
    node.sign_again(&carrying, 3).await.unwrap();
    node.sign_again(&carrying, 4).await.unwrap();
    let told = keeper.kept().unwrap();
    assert_eq!(
        told.len(),
        bytes(&kept).len() + MANY as usize * Revocation::LEN,
        "each revocation was signed again once"
    );
    node.set_identity(&alone.issue(1).unwrap()).unwrap();
    assert_eq!(revoked(&node), (100..100 + MANY).map(RevocationSubject::Node).collect());
    assert!(
        node.revocations().iter().all(|entry| entry.signed_at() == 3),
        "signed by the new authority"
    );
}

/// The list that was stored last.
#[derive(Debug, Default)]
struct Keeping(Mutex<Option<Vec<u8>>>);

impl Keeping {
    fn kept(&self) -> Option<Vec<u8>> {
        self.0.lock().unwrap().clone()
    }
}

impl RevocationStore for Keeping {
    fn store(&self, revocations: &[u8]) -> std::io::Result<()> {
        *self.0.lock().unwrap() = Some(revocations.to_vec());
        Ok(())
    }
}
