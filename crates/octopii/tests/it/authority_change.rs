//! Test of a change of the cluster's authority, in the three steps of
//! `octopii cluster replace-authority`.

use std::path::Path;
use std::time::Duration;

use octopii::identity::{ClusterAuthority, RevocationSubject};
use octopii::{Config, DataDirError, OctopiiNode, OctopiiRuntime, StartError};
use tempfile::tempdir;

/// Starts the issuing node with the given authority.
fn issuing(runtime: &OctopiiRuntime, home: &Path, authority: &ClusterAuthority) -> OctopiiNode {
    use std::os::unix::fs::PermissionsExt;
    let file = home.join("authority.pem");
    std::fs::write(&file, authority.to_pem()).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    // Tasks can hold the directory for a moment after the previous node was dropped.
    for _ in 0..1000 {
        let config = Config {
            authority: Some(file.clone()),
            node_id: Some(1),
            consensus: false,
            ..Config::new(home.join("node"))
        };
        match runtime.block_on(OctopiiNode::start(config, runtime)) {
            Ok(node) => return node,
            Err(StartError::DataDir(DataDirError::Locked { .. })) => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(e) => panic!("{e}"),
        }
    }
    panic!("the directory remains locked");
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
        assert_eq!(revoked(&node), gone);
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
