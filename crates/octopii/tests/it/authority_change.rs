//! Test of a change of the cluster's authority, in the three steps of
//! `octopii cluster replace-authority`.

use std::path::Path;

use octopii::identity::{ClusterAuthority, RevocationSubject};
use octopii::{Config, OctopiiNode, OctopiiRuntime};
use tempfile::tempdir;

/// Starts the issuing node with the given authority.
fn issuing(runtime: &OctopiiRuntime, home: &Path, authority: &ClusterAuthority) -> OctopiiNode {
    use std::os::unix::fs::PermissionsExt;
    let file = home.join("authority.pem");
    std::fs::write(&file, authority.to_pem()).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();

    let config = Config {
        authority: Some(file),
        node_id: Some(1),
        consensus: false,
        ..Config::new(home.join("node"))
    };
    crate::until_unlocked(|| runtime.block_on(OctopiiNode::start(config.clone(), runtime))).unwrap()
}

/// The old authority has revoked a node. When the cluster no longer trusts this authority, its
/// signature is invalid, but the node must remain revoked.
#[test]
fn revocations_survive_a_change_of_authorities() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let old = ClusterAuthority::generate().unwrap();
    let new = old.successor().unwrap();
    let node = issuing(&runtime, home.path(), &old);
    let revocation = old.revoke(RevocationSubject::Node(9), 1).unwrap();
    runtime.block_on(node.revoke(&revocation)).unwrap();
    let revoked =
        |node: &OctopiiNode| node.revocations().iter().map(|r| r.subject()).collect::<Vec<_>>();
    let old_hash = old.hash();
    let announcing = old.with_successor(&new).unwrap();
    let alone = ClusterAuthority::from_pem(&new.to_pem()).unwrap().without_predecessors();
    runtime.block_on(node.shutdown());
    drop(node);
    let mut gone = vec![RevocationSubject::Node(9)];
    for (authority, late) in [(&announcing, 10), (&new, 11), (&alone, 12), (&alone, 13)] {
        let node = issuing(&runtime, home.path(), authority);
        // An operator still uses the file of the old authority while the node trusts it.
        let revocation = announcing.revoke(RevocationSubject::Node(late), 1).unwrap();
        if runtime.block_on(node.revoke(&revocation)).is_ok() {
            gone.push(RevocationSubject::Node(late));
        }
        runtime.block_on(node.rotate_identity(None)).unwrap();
        let rotation =
            [RevocationSubject::EarlierCertificates(1, octopii::identity::PeerRole::Member)];
        assert_eq!(revoked(&node), [&gone[..], &rotation].concat());
        assert_eq!(node.identity().authority_hash(), authority.hash());
        runtime.block_on(node.shutdown());
    }
    assert_ne!(alone.hash(), old_hash);
    assert_eq!(
        gone,
        [9, 10, 11, 12].map(RevocationSubject::Node),
        "revocations of a trusted authority are accepted"
    );
}
