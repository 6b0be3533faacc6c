//! Tests of data directories: each belongs to one node with one identity.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use octopii::identity::ClusterAuthority;
use octopii::network::BindError;
use octopii::raft::BootstrapError;
use octopii::rpc::{Context, Router};
use octopii::{
    Address, Config, DataDirError, IdentitySource, NodeId, OctopiiNode, OctopiiRuntime, StartError,
};
use octopii_testkit::eventually_blocking;
use tempfile::tempdir;

use crate::{config, until_unlocked, write_secret};

fn start(runtime: &OctopiiRuntime, config: Config) -> Result<OctopiiNode, StartError> {
    runtime.block_on(OctopiiNode::start(config, runtime))
}

#[test]
fn node_with_the_largest_id_restarts() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    for _ in 0..2 {
        let config = Config { node_id: Some(NodeId::MAX), ..config(home.path(), "node") };
        let node = start(&runtime, config).unwrap();
        assert_eq!(node.node_id(), NodeId::MAX);
        runtime.block_on(node.shutdown());
    }
}

#[test]
fn second_node_in_a_directory_is_refused() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let first = start(&runtime, config(home.path(), "node")).unwrap();
    let link = home.path().join("link");
    std::os::unix::fs::symlink(home.path().join("node"), &link).unwrap();
    for dir in [home.path().join("node"), home.path().join("./node/../node"), link] {
        let again = Config { data_dir: dir, ..config(home.path(), "node") };
        let error = start(&runtime, again).unwrap_err();
        assert!(matches!(error, StartError::DataDir(DataDirError::Locked { .. })), "{error}");
    }
    let id = first.node_id();
    runtime.block_on(first.shutdown());
    drop(first);
    let again = until_unlocked(|| start(&runtime, config(home.path(), "node")));
    assert_eq!(again.unwrap().node_id(), id);
}

/// An endless call of a peer keeps the request handlers alive. Some of them hold handles to every
/// part of the node.
#[test]
fn dropping_a_node_ends_its_calls() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    let peer = start(&runtime, config(home.path(), "peer")).unwrap();
    for consensus in [false, true] {
        let dir = format!("node-{consensus}");
        let with = |bind| Config { consensus, bind, ..config(home.path(), &dir) };
        let mut router = Router::new();
        router.register_server_stream("watch", |_: Context, (): ()| async {
            Ok(stream::once(async { Ok(7u64) }).chain(stream::pending()))
        });
        let builder = OctopiiNode::builder(with(crate::free_address())).router(router);
        let node = runtime.block_on(builder.start(&runtime)).unwrap();
        let (id, addr) = (node.node_id(), node.local_addr());
        let mut watched = runtime
            .block_on(peer.rpc().server_stream::<_, u64>(
                addr,
                "watch",
                &(),
                Duration::from_secs(600),
            ))
            .unwrap();
        assert_eq!(runtime.block_on(watched.next()).unwrap().unwrap(), 7);
        drop(node);
        let again = until_unlocked(|| start(&runtime, with(addr))).unwrap();
        assert_eq!((again.node_id(), again.local_addr()), (id, addr));
        runtime
            .block_on(watched.next())
            .expect("an answer")
            .expect_err("the call must end with its node");
    }
}

#[test]
fn directories_of_other_nodes_are_refused_unchanged() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let dir = home.path().join("node");
    let authority = ClusterAuthority::generate().unwrap();
    let with =
        |identity| Config { identity: IdentitySource::Identity(identity), ..Config::new(&dir) };
    let node = start(&runtime, with(authority.issue(7).unwrap())).unwrap();
    runtime.block_on(node.shutdown());
    drop(node);
    let before = std::fs::read(dir.join("node.toml")).unwrap();
    let others =
        [authority.issue(8).unwrap(), ClusterAuthority::generate().unwrap().issue(7).unwrap()];
    for identity in others {
        let error = until_unlocked(|| start(&runtime, with(identity.clone()))).unwrap_err();
        assert!(matches!(error, StartError::DataDir(DataDirError::OtherOwner { .. })), "{error}");
    }
    assert_eq!(std::fs::read(dir.join("node.toml")).unwrap(), before);
}

/// Regression: a node without its `wal/` voted again in earlier terms, and the cluster lost
/// acknowledged keys.
#[test]
fn missing_or_foreign_logs_are_refused() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let run = |name: &str| {
        let node = until_unlocked(|| start(&runtime, config(home.path(), name))).unwrap();
        runtime.block_on(node.shutdown());
    };
    run("node");
    run("other");
    let (wal, aside) = (home.path().join("node/wal"), home.path().join("aside"));
    std::fs::rename(&wal, &aside).unwrap();
    let refused = |what: &str| {
        let error =
            until_unlocked(|| start(&runtime, config(home.path(), "node"))).expect_err(what);
        assert!(
            matches!(error, StartError::DataDir(DataDirError::LogLost { .. })),
            "{what}: {error}"
        );
        assert!(error.to_string().contains("octopii cluster remove"), "{error}");
    };
    refused("no log");
    assert!(!wal.exists(), "the refused start has created a log");
    std::fs::create_dir(&wal).unwrap();
    refused("an empty log");
    std::fs::remove_dir(&wal).unwrap();
    std::fs::rename(home.path().join("other/wal"), &wal).unwrap();
    refused("another node's log");
    std::fs::rename(&wal, home.path().join("other/wal")).unwrap();
    run("other");
    std::fs::rename(&aside, &wal).unwrap();
    run("node");
}

#[test]
fn reachable_node_needs_an_identity() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let open = Config { bind: SocketAddr::from(([0, 0, 0, 0], 0)), ..config(home.path(), "node") };
    let error = start(&runtime, open).unwrap_err();
    assert!(matches!(error, StartError::DataDir(DataDirError::NoIdentity(_))), "{error}");
    assert!(error.to_string().contains("octopii cluster issue"), "{error}");
}

#[test]
fn secret_files_are_private() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let node = start(&runtime, config(home.path(), "node")).unwrap();
    for secret in [
        node.data_dir().join("identity.pem"),
        node.data_dir().join("reset.key"),
        home.path().join("authority/local-authority.pem"),
    ] {
        let mode = std::fs::metadata(&secret).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", secret.display());
    }
}

/// Another user could have read the key or replaced the file.
#[test]
fn exposed_keys_are_refused() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    runtime.block_on(start(&runtime, config(home.path(), "one")).unwrap().shutdown());
    // A link in the data directory does not make a file the node's own.
    let secrets =
        [home.path().join("authority/local-authority.pem"), home.path().join("one/identity.pem")];
    std::fs::rename(&secrets[1], home.path().join("outside.pem")).unwrap();
    std::os::unix::fs::symlink("../outside.pem", &secrets[1]).unwrap();
    for (secret, node) in secrets.iter().zip(["two", "one"]) {
        for mode in [0o644, 0o602] {
            std::fs::set_permissions(secret, std::fs::Permissions::from_mode(mode)).unwrap();
            let error = until_unlocked(|| start(&runtime, config(home.path(), node))).unwrap_err();
            assert!(matches!(error, StartError::DataDir(DataDirError::Io { .. })), "{error}");
            let told = error.to_string();
            assert!(
                told.contains(secret.to_str().unwrap()) && told.contains("chmod 600"),
                "{told}"
            );
        }
        std::fs::set_permissions(secret, std::fs::Permissions::from_mode(0o600)).unwrap();
        until_unlocked(|| start(&runtime, config(home.path(), node))).unwrap();
    }
}

/// Container platforms give a group access to a whole volume.
#[test]
fn keys_inside_the_data_directory_are_protected_again() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(1));
    let dir = home.path().join("one");
    std::fs::create_dir(&dir).unwrap();
    write_secret(&dir.join("ca.pem"), &ClusterAuthority::generate().unwrap().to_pem());
    let config = Config { authority: Some(dir.join("ca.pem")), ..config(home.path(), "one") };
    runtime.block_on(start(&runtime, config.clone()).unwrap().shutdown());
    let keys = ["identity.pem", "reset.key", "ca.pem"].map(|name| dir.join(name));
    for key in &keys {
        std::fs::set_permissions(key, std::fs::Permissions::from_mode(0o660)).unwrap();
    }
    runtime.block_on(until_unlocked(|| start(&runtime, config.clone())).unwrap().shutdown());
    assert_eq!(keys.map(|key| key.metadata().unwrap().permissions().mode() & 0o777), [0o600; 3]);
}

#[test]
fn restarted_node_keeps_its_address() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let listens = |config: &Config| {
        let node = until_unlocked(|| start(&runtime, config.clone())).unwrap();
        runtime.block_on(node.joined()).unwrap();
        let found = (
            node.local_addr(),
            node.consensus_status().unwrap().members.len(),
            node.unreachable_member_address(),
        );
        runtime.block_on(node.shutdown());
        drop(node);
        // Tasks can hold the port for a moment, and the next start would choose another one.
        drop(eventually_blocking("the port is free", || std::net::UdpSocket::bind(found.0)));
        found
    };
    let plain = config(home.path(), "node");
    let (chosen, _, _) = listens(&plain);
    assert_eq!(listens(&plain), (chosen, 0, None));

    let given = crate::free_address();
    let id = until_unlocked(|| start(&runtime, plain.clone())).unwrap().node_id();
    let member = Config { bind: given, members: [(id, given.into())].into(), ..plain.clone() };
    assert_eq!(listens(&member), (given, 1, None));
    assert_eq!(listens(&plain), (given, 1, None));

    // The membership keeps the first address permanently.
    let elsewhere = Config { bind: chosen, ..plain.clone() };
    assert_eq!(listens(&elsewhere), (chosen, 1, Some(given.into())));
    assert_eq!(listens(&plain), (given, 1, None), "the node has recorded an unreachable address");
}

/// The first node restarts before the others have started, and its command line no longer names the
/// members.
#[test]
fn restarted_node_keeps_its_initial_members() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    let addresses = [(); 2].map(|()| crate::free_address());
    let members: BTreeMap<NodeId, Address> = (1..).zip(addresses.map(Address::from)).collect();
    let first = config(home.path(), "first");
    let with =
        |id, bind, config| Config { node_id: Some(id), bind, members: members.clone(), ..config };
    drop(start(&runtime, with(1, addresses[0], first.clone())).unwrap());
    let first = until_unlocked(|| start(&runtime, first.clone())).unwrap();
    let second = start(&runtime, with(2, addresses[1], config(home.path(), "second"))).unwrap();
    runtime.block_on(async { tokio::try_join!(first.joined(), second.joined()) }).unwrap();
    assert_eq!(first.consensus_status().unwrap().members.len(), 2);
}

/// The members of the first start have formed a cluster without this node. The next start must not
/// fail for the same reason.
#[test]
fn recorded_members_do_not_prevent_a_start() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    let [one, two] = [(); 2].map(|()| crate::free_address());
    let with = |id, bind, members: &[(NodeId, Address)], name| Config {
        node_id: Some(id),
        bind,
        members: members.iter().cloned().collect(),
        ..config(home.path(), name)
    };
    let first = start(&runtime, with(1, one, &[(1, one.into())], "first")).unwrap();
    runtime.block_on(first.joined()).unwrap();
    let late = start(&runtime, with(2, two, &[(1, one.into()), (2, two.into())], "late")).unwrap();
    let error = runtime.block_on(late.joined()).unwrap_err();
    assert_eq!(error, BootstrapError::NotInCluster { node: 2 });
    drop(late);
    let late = until_unlocked(|| start(&runtime, config(home.path(), "late"))).unwrap();
    runtime.block_on(late.joined()).unwrap();
    runtime.block_on(first.add_learner(2, two)).unwrap();
}

#[test]
fn used_port_leaves_the_directory_usable() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let first = start(&runtime, config(home.path(), "first")).unwrap();
    let second = Config { bind: first.local_addr(), ..config(home.path(), "second") };
    let error = start(&runtime, second).unwrap_err();
    assert!(matches!(error, StartError::Bind(BindError::AddressInUse(_))), "{error}");
    start(&runtime, config(home.path(), "second")).unwrap();
}

/// Regression: the refused start assigned the directory to a node with a random id, and the
/// corrected start failed too.
#[test]
fn refused_start_does_not_assign_the_directory() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let addr = crate::free_address();
    let without_id =
        Config { bind: addr, members: [(1, addr.into())].into(), ..config(home.path(), "node") };
    let error = start(&runtime, without_id.clone()).unwrap_err();
    assert!(matches!(error, StartError::NotAMember(_)), "{error}");
    start(&runtime, Config { node_id: Some(1), ..without_id }).unwrap();
}

#[test]
fn identity_of_another_node_is_refused() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let identity = ClusterAuthority::generate().unwrap().issue(1).unwrap();
    let other = Config {
        node_id: Some(2),
        identity: IdentitySource::Identity(identity),
        ..Config::new(home.path().join("node"))
    };
    let error = start(&runtime, other).unwrap_err();
    let expected = DataDirError::OtherIdentity { found: 1, expected: 2 };
    assert_eq!(error.to_string(), expected.to_string());
}

/// The identity is lost, and the authority of the user has changed. Regression: the refused start
/// left an identity of the other cluster in the directory.
#[test]
fn refused_directory_gets_no_foreign_identity() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let node = start(&runtime, config(home.path(), "node")).unwrap();
    let id = node.node_id();
    runtime.block_on(node.shutdown());
    drop(node);
    let identity = home.path().join("node/identity.pem");
    let before = std::fs::read_to_string(&identity).unwrap();
    std::fs::remove_file(&identity).unwrap();
    let elsewhere = Config {
        identity: IdentitySource::LocalAuthority(home.path().join("another")),
        ..config(home.path(), "node")
    };
    let error = until_unlocked(|| start(&runtime, elsewhere.clone())).unwrap_err();
    assert!(matches!(error, StartError::DataDir(DataDirError::OtherOwner { .. })), "{error}");
    assert!(!identity.exists());
    write_secret(&identity, &before);
    assert_eq!(start(&runtime, config(home.path(), "node")).unwrap().node_id(), id);
}

#[test]
fn file_of_a_newer_format_is_not_called_damaged() {
    let (runtime, configs) = (OctopiiRuntime::new(2), octopii::testing::configs(1));
    runtime.block_on(async {
        OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap().shutdown().await;
        std::fs::write(configs[0].data_dir.join("node.toml"), "format = 99\nnew_key = true")
            .unwrap();
        let error = OctopiiNode::start(configs[0].clone(), &runtime).await.unwrap_err();
        assert!(
            matches!(error, StartError::DataDir(DataDirError::Newer { found: 99, .. })),
            "{error}"
        );
    });
}
