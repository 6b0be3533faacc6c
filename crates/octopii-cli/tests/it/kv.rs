//! Tests of `octopii kv` with one node.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use octopii::identity::read_identity;
use octopii::vfs::RealVfs;
use octopii::{Address, Client, OctopiiRuntime};
use octopii_testkit::seeds;
use rustix::process::Signal;

use crate::{Home, Running, failed, free_addresses, isolate_lock, signal, stdout, succeeded};

pub(crate) struct Store {
    pub(crate) node: Running,
    pub(crate) address: String,
    pub(crate) home: Home,
}

impl Store {
    pub(crate) fn start() -> Self {
        let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
        let node = home.start(&[
            "node",
            "--data-dir",
            "data",
            "--id",
            "1",
            "--bind",
            &address,
            "--member",
            &format!("1={address}"),
        ]);
        Self { node, address, home }
    }

    pub(crate) fn command(&self, words: &str) -> Command {
        let mut command = self.home.command(&["kv", "--node", &self.address]);
        if !words.contains("--timeout") {
            command.arg("--timeout=60s");
        }
        if words.starts_with("lock ") {
            isolate_lock(&mut command);
        }
        command.args(words.split(' '));
        command
    }

    pub(crate) fn run(&self, words: &str) -> Output {
        self.command(words).output().unwrap()
    }
}

#[test]
fn values_keep_their_bytes_and_watches_resume_after_a_kill() {
    let mut store = Store::start();
    let (path, binary) = (store.home.path().join("file"), b"\xff\n\0");
    std::fs::write(&path, binary).unwrap();
    succeeded(&store.run("put k/a --file file"));
    succeeded(
        &store.command("put k/b").stdin(std::fs::File::open(path).unwrap()).output().unwrap(),
    );
    assert_eq!(store.run("get k/b --raw").stdout, binary);
    assert_eq!(succeeded(&store.run("list k/a")), "k/a = \\xff\\n\\x00\n");
    failed(&store.run("put k/a 1 --if-revision 3"), 6, "changed at revision 2");
    succeeded(&store.run("txn if revision k/a 2 and absent c then put k/a 1 put c -1"));
    let refused = store.run("txn if value c 1 then del c else get c");
    failed(&refused, 6, "does not hold");
    assert_eq!(stdout(&refused), "c = -1\n");
    failed(
        &store.run("txn if absent c put c 1"),
        1,
        "the condition that starts at `put` is unknown",
    );
    assert_eq!(succeeded(&store.run("del k/ --prefix")), "2 keys removed\n");
    succeeded(&store.run("put k/c 1 --ttl 3s"));

    store.node.kill();
    store.node = store.home.start(&["node", "--data-dir", "data"]);
    let changes = succeeded(&store.run("watch k/ --from 4 --count 4"));
    assert!(
        changes.starts_with("5 put k/a = 1\n7 del k/a\n7 del k/b\n")
            && changes.ends_with("del k/c\n"),
        "{changes}"
    );
}

#[test]
fn large_prefix_is_removed_in_steps() {
    let store = Store::start();
    for batch in 0..8 {
        let puts: Vec<_> = (0..10).map(|n| format!("put k/{batch}{n:060000} x")).collect();
        succeeded(&store.run(&format!("txn {}", puts.join(" "))));
    }
    assert_eq!(succeeded(&store.run("del k/ --prefix")), "80 keys removed in 5 steps\n");
    assert_eq!(succeeded(&store.run("list k/")), "");
}

#[test]
#[ignore = "needs script: just system-tests"]
fn empty_prefix_asks_on_a_terminal() {
    let store = Store::start();
    let program = store.home.command(&[]).get_program().display().to_string();
    let cases = [
        ("", "\n", true, 1),
        ("", "no\n", true, 1),
        ("", "y\n", true, 0),
        ("--yes", "", false, 0),
        ("</dev/null", "", false, 1),
    ];
    for (more, answer, asks, code) in cases {
        succeeded(&store.run("put key 1"));
        let script = format!("exec {program} kv --node {} del '' --prefix {more}", store.address);
        let mut command = Command::new("script");
        command.args(["-qefc", &script, "/dev/null"]).current_dir(store.home.path());
        command.env("OCTOPII_STATE_DIR", store.home.path().join("state"));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut keyboard = child.stdin.take().unwrap();
        keyboard.write_all(answer.as_bytes()).unwrap();
        let done = child.wait_with_output().unwrap();
        assert_eq!(
            (stdout(&done).contains("[y/N]"), done.status.code()),
            (asks, Some(code)),
            "{done:?}"
        );
        assert_eq!(store.run("get key").status.success(), code == 1);
    }
}

#[test]
fn empty_list_names_the_revision_to_watch_from() {
    let store = Store::start();
    succeeded(&store.run("put other 1"));
    assert_eq!(succeeded(&store.run("list app/ --with-revision")), "revision 2, watch from 3\n");
    succeeded(&store.run("put app/a 1"));
    assert_eq!(succeeded(&store.run("watch app/ --from 3 --count 1")), "3 put app/a = 1\n");
    let listed = succeeded(&store.run("list app/ --with-revision --keys --json"));
    assert_eq!(listed, "{\"revision\":3,\"watch_from\":4}\n{\"key\":\"app/a\",\"revision\":3}\n");
}

#[test]
fn list_ends_at_its_limit() {
    let store = Store::start();
    succeeded(&store.run("put jobs/a 1"));
    succeeded(&store.run("put jobs/b 2"));
    assert_eq!(succeeded(&store.run("list jobs/ --keys --limit 1")), "jobs/a\n");
}

/// The holder is paused for longer than its lease.
#[test]
fn paused_holder_loses_its_lock() {
    let store = Store::start();
    let mut holder = store.command("lock job --ttl 3s -- sh -c");
    holder
        .arg("echo $OCTOPII_LOCK_TOKEN; exec sleep 100")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut holder = holder.spawn().unwrap();
    let token = BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let write = format!("txn if revision locks/job {token} then put result 1");
    succeeded(&store.run(&write));
    signal(holder.id(), Signal::STOP);
    let next = store.command("lock job -- sh -c").arg("exit 42").output().unwrap();
    signal(holder.id(), Signal::CONT);
    failed(&next, 42, "the command failed");
    failed(&store.run(&write), 6, "does not hold");
    failed(&holder.wait_with_output().unwrap(), 1, "the lock is lost");
}

/// The simulator does not run the real store. Here, kills hit its checkpoints and compactions.
#[test]
fn acknowledged_keys_survive_kills_during_checkpoints() {
    let (mut store, runtime) = (Store::start(), OctopiiRuntime::new(1));
    std::fs::write(store.home.path().join("config"), "[raft]\nsnapshot_every = 1\nkeep_bytes = 0")
        .unwrap();
    succeeded(&store.run("put count 0"));
    let identity =
        read_identity(&RealVfs, &store.home.path().join("data/identity.pem")).unwrap().unwrap();
    let (address, mut acknowledged) = (store.address.parse::<Address>().unwrap(), 0);
    for round in seeds::sweep(4, 12) {
        store.node.kill();
        store.node = store.home.start(&["node", "--data-dir", "data", "--config", "config"]);
        let kv = Client::new(&runtime, &identity, [address.clone()], Duration::from_secs(30))
            .unwrap()
            .kv();
        runtime.block_on(async {
            let (mut list, mut found) = (kv.list("k/").await.unwrap(), 0);
            while list.next().await.transpose().unwrap().is_some() {
                found += 1;
            }
            assert!(found >= acknowledged, "{found} of {acknowledged} keys");
            assert_eq!(
                (kv.get("count").await.unwrap(), list.revision()),
                (Some(found.to_string().into()), 2 + found)
            );
            let commit = async |n: u64| {
                let transaction = kv.transaction().put(format!("k/{n}"), [7; 2000]);
                transaction.put("count", n.to_string()).commit().await.unwrap();
            };
            // Each round writes something, however slow the machine is.
            commit(found + 1).await;
            acknowledged = found + 1;
            let writing = async {
                for n in found + 2..u64::MAX {
                    commit(n).await;
                    acknowledged = n;
                }
            };
            tokio::time::timeout(Duration::from_millis(150 + 17 * round), writing)
                .await
                .unwrap_err();
        });
    }
}

/// A transaction reads or removes at most 4 MiB.
#[test]
fn largest_value_can_be_deleted() {
    let home = Home::new();
    let [addr] = crate::members::addresses();
    let member = format!("--member=1={addr}");
    let mut node = home.command(&["node", "--data-dir=node", "--id=1", "--bind", &addr, &member]);
    node.env("OCTOPII_RAFT_MAX_COMMAND", "8M").env("OCTOPII_RAFT_REQUEST_TIMEOUT", "60s");
    let _node = Running::start(&mut node);
    std::fs::write(home.path().join("value"), vec![b'x'; 5_000_000]).unwrap();

    let kv = |args: &[&str]| home.run(&[&["kv", "--timeout=60s", "--node", &addr], args].concat());
    for deletion in [&["del", "model"][..], &["del", "--prefix", "model"]] {
        succeeded(&kv(&["put", "model", "--file", "value"]));
        succeeded(&kv(deletion));
        failed(&kv(&["get", "model"]), 5, "no such key");
    }
}
