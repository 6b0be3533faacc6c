//! Tests that data directories of earlier versions open. `tests/fixtures/data-dir-1/README.md`
//! describes the origin of the fixture.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use octopii::identity::RevocationSubject;
use octopii::{Config, DataDirError, IdentitySource, OctopiiNode, OctopiiRuntime, StartError};
use tempfile::tempdir;

use crate::{fixture, until_unlocked};

/// Copies a directory and sets the file modes that a node uses. A checkout does not preserve them.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
            fs::set_permissions(&target, fs::Permissions::from_mode(0o600)).unwrap();
        }
    }
}

/// Copies the fixture, and returns the configuration for its node.
fn config(home: &Path) -> Config {
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/data-dir-1"), home);
    fixture::patient(Config {
        identity: IdentitySource::File(home.join("node1.pem")),
        authority: Some(home.join("octopii-authority.pem")),
        ..Config::new(home.join("data"))
    })
}

#[test]
fn first_data_directory_opens_with_everything_in_it() {
    let home = tempdir().unwrap();
    let config = config(home.path());
    let runtime = OctopiiRuntime::new(2);
    let start =
        || until_unlocked(|| runtime.block_on(OctopiiNode::start(config.clone(), &runtime)));
    // The second start reads the files that this version has written.
    for round in 1..=2 {
        let node = start().unwrap();
        runtime.block_on(async {
            assert_eq!(node.node_id(), 1);
            node.wait_for_leader(Duration::from_secs(30))
                .await
                .expect("the only voter elects itself");
            // The snapshots contain the first 100 keys, and the log contains the rest.
            for i in 1..=120 {
                let value = node.kv().get(format!("key{i}")).await.unwrap();
                assert_eq!(value, Some(format!("value{i}").into()), "start {round}");
            }
            assert!(node.consensus_status().unwrap().term > 1, "the node keeps its vote of term 1");
            let revoked: Vec<_> =
                node.revocations().iter().map(|revocation| revocation.subject()).collect();
            assert_eq!(revoked, [RevocationSubject::Node(741_740)]);
            // Members have snapshots at different positions, so old commands in the log must use no
            // revisions.
            assert_eq!(node.kv().put("more", "1").await.unwrap(), 1 + round);
            assert_eq!(fs::read(node.inbox_dir().join("photos/b.txt")).unwrap(), b"b\n");
            node.shutdown().await;
        });
    }
    fs::remove_dir_all(home.path().join("data/wal")).unwrap();
    let error = start().unwrap_err();
    assert!(matches!(error, StartError::DataDir(DataDirError::LogLost { .. })), "{error}");
}

/// An empty log of an earlier version may be new, or may have replaced a lost one. The node must
/// not count as the member that has voted.
#[test]
fn first_data_directory_without_its_log_is_no_longer_the_member() {
    let home = tempdir().unwrap();
    let members = [(1, "127.0.0.1:28701".parse().unwrap())].into();
    let config = Config { members, ..config(home.path()) };
    fs::remove_dir_all(home.path().join("data/wal")).unwrap();
    let runtime = OctopiiRuntime::new(2);
    let node = runtime.block_on(OctopiiNode::start(config, &runtime)).unwrap();
    let error = runtime.block_on(node.joined()).unwrap_err();
    assert_eq!(error, octopii::raft::BootstrapError::DataLost { node: 1 });
}
