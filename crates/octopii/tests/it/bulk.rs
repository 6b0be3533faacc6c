//! Two nodes move their transfers to TCP.

use std::fs;
use std::path::Path;

use octopii::identity::ClusterAuthority;
use octopii::transfer::{INBOX, InboxPolicy, SharedPath};
use octopii::{Config, IdentitySource, OctopiiRuntime};

use crate::fixture;

/// Sends a file, and fetches its directory back. Returns the bytes that the first node has sent and
/// received over TCP.
fn send_and_fetch(change: impl Fn(&mut Config)) -> [u64; 2] {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name);
    let content = crate::fetch::content(3 << 20);
    fs::write(path("file"), &content).unwrap();
    fs::create_dir(path("inbox")).unwrap();
    let authority = ClusterAuthority::generate().unwrap();
    let config = |id, dir: &Path| {
        let identity = IdentitySource::Identity(authority.issue(id).unwrap());
        let bind = "127.0.0.1:0".parse().unwrap();
        Config { bind, identity, consensus: false, ..Config::new(dir) }
    };
    let mut changed = config(2, &path("second"));
    change(&mut changed);
    let runtime = OctopiiRuntime::new(2);
    runtime.block_on(Box::pin(async {
        let first = fixture::builder(config(1, &path("first"))).start(&runtime).await.unwrap();
        let second = fixture::builder(changed)
            .receive(INBOX, InboxPolicy::new(path("inbox")))
            .share_path(SharedPath::new(path("inbox")));
        let second = second.start(&runtime).await.unwrap();
        first.files().endpoint().force_bulk_from(1 << 20);
        second.files().endpoint().force_bulk_from(1 << 20);
        first.transfer(path("file"), second.local_addr()).compress(None).await.unwrap();
        let fetched =
            first.fetch(second.local_addr(), "inbox", path("copy")).compress(None).await.unwrap();
        assert!(fs::read(fetched.path.join("file")).unwrap() == content);
        let metrics = first.metrics().await;
        first.shutdown().await;
        second.shutdown().await;
        [metrics.bulk_tcp_sent, metrics.bulk_tcp_received]
    }))
}

#[test]
fn port_of_one_node_serves_both_directions() {
    let [sent, received] = send_and_fetch(|config| config.endpoint.tcp = true);
    assert!(sent > 0 && received > 0, "{sent}, {received}");
}

#[test]
fn nodes_open_a_port_by_default() {
    let [sent, received] = send_and_fetch(|_| {});
    assert!(sent > 0 && received > 0, "{sent}, {received}");
}

#[test]
fn setting_of_one_node_turns_bulk_connections_off() {
    let moved = send_and_fetch(|config| {
        config.endpoint.tcp = true;
        config.endpoint.bulk_tcp = false;
    });
    assert_eq!(moved, [0, 0]);
}
