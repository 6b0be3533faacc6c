//! Backups and restores that break off.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::process::Stdio;

use octopii_testkit::eventually_blocking;

use crate::kv::Store;
use crate::{Home, failed, free_addresses, stderr, succeeded};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn backup_leaves_a_damaged_node() {
    let (home, addresses) = (Home::new(), free_addresses(3));
    let (a, b, down) = (addresses[0], addresses[1], addresses[2]);
    let _nodes = [(1, a), (2, b)].map(|(id, addr)| {
        home.start(&words(&format!(
            "node --data-dir {id} --id {id} --bind {addr} --member 1={a} --member 2={b}"
        )))
    });
    let run = |line: String| home.run(&words(&line));
    succeeded(&run(format!("kv put key {} --node {a}", "x".repeat(20_000))));
    succeeded(&run(format!("cluster backup first --node {a}")));
    let blobs =
        fs::File::options().write(true).open(home.path().join("1/state/store/keyspaces/1/blobs/0"));
    blobs.unwrap().write_all_at(b"y", 10_000).unwrap();

    let cause = format!("{a}: the node cannot read its copy of the replicated data");
    failed(&run(format!("kv list --node {a}")), 4, &cause);
    let refused = run(format!("cluster backup second --node {a}"));
    assert!(refused.status.code() == Some(4) && stderr(&refused).contains(&cause), "{refused:?}");
    // On a busy machine, the healthy node can answer first.
    eventually_blocking("a backup starts at the damaged node", || {
        let saved = run(format!("cluster backup next --node localhost:{},{down},{b}", a.port()));
        assert!(saved.status.success(), "{saved:?}");
        fs::rename(home.path().join("next"), home.path().join("second")).unwrap();
        stderr(&saved).contains("restarting the backup")
    });
    succeeded(&home.run(&words("cluster restore second --data-dir new")));
    failed(
        &run(format!("cluster backup missing/third --node {b}")),
        1,
        "create its directory first",
    );
}

#[test]
fn node_does_not_start_after_an_interrupted_restore() {
    let mut store = Store::start();
    succeeded(&store.run(&format!("put key {}", "x".repeat(20_000))));
    let (home, addr) = (&store.home, &store.address);
    succeeded(&home.run(&["cluster", "backup", "file", "--node", addr]));
    store.node.kill();
    let mut restoring = home
        .command(&words("cluster restore - --data-dir new"))
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let backup = fs::read(home.path().join("file")).unwrap();
    restoring.stdin.as_mut().unwrap().write_all(&backup[..10_000]).unwrap();
    eventually_blocking("the restore begins", || {
        assert_eq!(restoring.try_wait().unwrap(), None, "the command has ended");
        fs::read_dir(home.path().join("new/state")).map_or(0, Iterator::count) > 0
    });
    restoring.kill().unwrap();
    restoring.wait().unwrap();

    let start = format!("node --data-dir new --id 2 --bind {addr} --member 2={addr}");
    failed(&home.run(&words(&start)), 1, "was interrupted: repeat the restore");
    succeeded(&home.run(&words("cluster restore file --data-dir new")));
    let _node = home.start(&words(&start));
    assert_eq!(store.run("get key --raw").stdout.len(), 20_000);
}
