//! Tests of the commands around a member that has diverged.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use octopii::raft::{Rejected, SnapshotSource, StateMachine};
use octopii::testing::{self, Configs};
use octopii::{Bytes, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_testkit::{DEADLINE, Gate, eventually_blocking};
use serde_json::{Value, json};

use crate::members::{addresses, alone, ready};
use crate::{Home, Running, failed, stderr, stdout, succeeded};

/// Two voters with the key `k`. Node 2 has diverged, and has an HTTP port.
struct DivergedCluster {
    nodes: Vec<Running>,
    healthy: String,
    diverged: String,
    http: String,
    token: String,
    home: Home,
}

impl DivergedCluster {
    fn start() -> Self {
        Self::start_with_vote(true)
    }

    /// Without a vote, node 2 is a learner.
    fn start_with_vote(has_vote: bool) -> Self {
        let home = Home::new();
        let [healthy, diverged, http] = addresses();
        let first = alone(&home, "1", &healthy);
        let second = ready(&home, "node2", &["--id", "2", "--bind", &diverged]);
        home.change_members(&["add", "2", &diverged, "--node", &healthy]);
        if has_vote {
            home.change_members(&["promote", "2", "--node", &healthy]);
        }
        let token = home.run(&["http-token", "create", "--name=app", "--node", &healthy]);
        let token = succeeded(&token).trim().to_owned();
        succeeded(&home.run(&["kv", "put", "k", "v", "--node", &diverged]));
        drop(second);

        std::fs::write(home.path().join("node2/state/diverged"), "1000000 1\n").unwrap();
        let second = home.start(&["node", "--data-dir", "node2", "--http", &http]);
        let cluster = Self { nodes: vec![first, second], healthy, diverged, http, token, home };
        eventually_blocking("the status", || {
            let status = cluster.home.run(&["cluster", "status", "--node", &cluster.healthy]);
            if stderr(&status).contains("node 2 has diverged") { Ok(()) } else { Err(status) }
        });
        cluster
    }

    /// Repeats a command until it succeeds, because an election can disturb it.
    fn eventually(&self, args: &[&str]) -> Output {
        eventually_blocking("the command", || {
            let output = self.home.run(args);
            if output.status.success() { Ok(output) } else { Err(output) }
        })
    }

    /// Returns the response of the diverged node to a put of a client that has `seen` a revision.
    fn put_over_http(&self, seen: u64) -> String {
        let Self { http, token, .. } = self;
        let mut stream = TcpStream::connect(http).unwrap();
        let request = format!(
            "PUT /v1/kv/a HTTP/1.1\r\nHost: {http}\r\nAuthorization: Bearer {token}\r\n\
             Octopii-Revision: {seen}\r\nContent-Length: 1\r\nConnection: close\r\n\r\n1"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

/// A stateless state machine that calls a function for each command.
#[derive(Clone)]
struct Program(Arc<dyn Fn() -> Result<(), Rejected> + Send + Sync>);

impl StateMachine for Program {
    fn apply(&mut self, _: &[u8]) -> Result<Bytes, Rejected> {
        self.0().map(|()| Bytes::new())
    }

    fn query(&self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(Bytes::new())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(self.clone())
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotSource for Program {
    fn write_to(self: Box<Self>, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

/// Two voters in this process. Node 1 leads, and has applied a command.
struct Pair {
    nodes: [OctopiiNode; 2],
    runtime: OctopiiRuntime,
    configs: Configs,
    home: Home,
}

impl Pair {
    /// Node 2 applies the command with `apply`.
    fn start(apply: impl Fn() -> Result<(), Rejected> + Send + Sync + 'static) -> Self {
        let home = Home::new();
        let runtime = OctopiiRuntime::new(2);
        let configs = testing::configs(2);
        let start = |at: usize, program| {
            let mut config = configs[at].clone();
            config.identity = IdentitySource::LocalAuthority(home.path().join("state"));
            // Node 1 forms the cluster alone, and no election replaces it.
            config.members.retain(|id, _| *id == 1 && at == 0);
            config.raft.election_timeout_min = 10 * DEADLINE;
            config.raft.election_timeout_max = 20 * DEADLINE;
            let builder = OctopiiNode::builder(config).state_machine(program);
            runtime.block_on(builder.start(&runtime)).unwrap()
        };
        let nodes = [start(0, Program(Arc::new(|| Ok(())))), start(1, Program(Arc::new(apply)))];

        let [first, second] = [0, 1].map(|at| configs[at].bind.to_string());
        home.change_members(&["add", "2", &second, "--node", &first]);
        home.change_members(&["promote", "2", "--node", &first]);
        eventually_blocking("the command", || runtime.block_on(nodes[0].propose("command")));
        Self { nodes, runtime, configs, home }
    }

    /// Runs `octopii cluster` with JSON output.
    fn run(&self, words: &[&str]) -> Output {
        let node = format!("--node={}", self.configs[0].bind);
        self.home.run(&[&["--json", "cluster", &node], words].concat())
    }
}

fn object(output: &Output) -> Value {
    serde_json::from_str(&stdout(output)).unwrap()
}

#[test]
fn only_a_forced_removal_leaves_a_diverged_voter_alone() {
    let cluster = DivergedCluster::start();
    let DivergedCluster { home, healthy, diverged, .. } = &cluster;
    let refusal = eventually_blocking("the refusal", || {
        let output = home.run(&["cluster", "remove", "1", "--node", healthy]);
        assert!(!output.status.success());
        if stderr(&output).contains("only good state") { Ok(output) } else { Err(output) }
    });
    failed(&refusal, 1, "node 2 has diverged");
    eventually_blocking("the advice", || {
        let status = home.run(&["cluster", "status", "--may-stop=2", "--node", healthy]);
        if stderr(&status).contains("too few voters") { Ok(()) } else { Err(status) }
    });

    let force = ["--json", "cluster", "remove", "1", "--force", "--timeout=60s", "--node", healthy];
    let forced = cluster.eventually(&force);
    let expected = json!({
        "ok": true, "may_lose_writes": true, "no_longer_diverged": [2], "still_diverged": [],
    });
    assert_eq!(object(&forced), expected);
    for warning in ["can lose acknowledged writes", "node 2 no longer counts as diverged"] {
        assert!(stderr(&forced).contains(warning), "{forced:?}");
    }
    assert_eq!(stdout(&cluster.eventually(&["kv", "get", "k", "--node", diverged])), "v\n");
}

#[test]
fn backup_restore_and_recovery_name_a_diverged_state() {
    let mut cluster = DivergedCluster::start();
    let name = cluster.diverged.replace("127.0.0.1", "localhost");
    for (node, file, is_diverged) in [(&cluster.healthy, "good", false), (&name, "bad", true)] {
        let backup = ["--json", "cluster", "backup", file, "--node", node];
        let dir = format!("{file}-restored");
        let restore = ["--json", "cluster", "restore", file, "--data-dir", &dir];
        for words in [backup, restore] {
            if is_diverged {
                assert!(!cluster.home.run(&words).status.success(), "{words:?}");
            }
            let output = cluster.eventually(&[&words[..], &["--force"]].concat());
            assert_eq!(object(&output)["diverged"], is_diverged);
        }
    }
    let piped =
        cluster.eventually(&["--json", "cluster", "backup", "-", "--force", "--node", &name]);
    assert!(stderr(&piped).contains(r#""diverged":true"#), "{}", stderr(&piped));

    cluster.nodes.clear();
    let recover = ["--json", "cluster", "recover", "--data-dir", "node2", "--force"];
    failed(&cluster.home.run(&recover[1..5]), 1, "or add --force");
    let declined = cluster.home.run(&recover);
    assert_eq!(declined.status.code(), Some(1));
    assert!(stderr(&declined).contains("This node has diverged"), "{declined:?}");
    let recovered = cluster.home.run(&[&recover[..], &["--yes"]].concat());
    succeeded(&recovered);
    assert_eq!(object(&recovered)["diverged"], true);
}

#[test]
fn diverged_gateway_forwards_writes_without_its_revision() {
    let cluster = DivergedCluster::start();
    let put = cluster.eventually(&["--json", "kv", "put", "k", "w", "--node", &cluster.healthy]);
    let seen = object(&put)["revision"].as_u64().unwrap();

    let response = eventually_blocking("the put", || {
        let response = cluster.put_over_http(seen);
        if response.starts_with("HTTP/1.1 200") { Ok(response) } else { Err(response) }
    });
    assert!(!response.contains("octopii-revision"), "{response}");
    // The cluster from before a restore must still refuse the client.
    assert!(cluster.put_over_http(seen + 1_000_000).starts_with("HTTP/1.1 503"));
}

#[test]
fn removal_waits_for_a_voter_that_applies_slowly_and_can_be_forced() {
    let gate = Gate::default();
    let block = gate.blocker();
    let pair = Pair::start(move || {
        block();
        Ok(())
    });
    let refusal = eventually_blocking("the refusal", || {
        let output = pair.run(&["remove", "1"]);
        assert!(!output.status.success());
        if stderr(&output).contains("waiting until") { Ok(output) } else { Err(output) }
    });
    assert!(stderr(&refusal).contains("has applied the log yet"), "{refusal:?}");

    let forced = eventually_blocking("the forced removal", || {
        let output = pair.run(&["remove", "1", "--force"]);
        if output.status.success() { Ok(output) } else { Err(output) }
    });
    assert_eq!(object(&forced)["may_lose_writes"], true);
    assert!(stderr(&forced).contains("can lose acknowledged writes"), "{forced:?}");
    assert!(!stderr(&forced).contains("waiting until"), "{forced:?}");
    drop(gate);
}

/// Node 2 never has the latest entry, however long the leader asks.
#[test]
fn leader_is_removed_beside_a_voter_that_always_lags() {
    // These commands take longer than one attempt of the leader.
    const LAG: usize = 20;
    let proposed = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&proposed);
    let applied = AtomicUsize::new(0);
    let pair = Pair::start(move || {
        let due = applied.fetch_add(1, Ordering::SeqCst) + LAG;
        eventually_blocking("further commands", || seen.load(Ordering::SeqCst) >= due);
        Ok(())
    });

    let node = format!("--node={}", pair.configs[0].bind);
    let mut removal = pair.home.command(&["cluster", "remove", "1", "--timeout=60s", &node]);
    let mut removing = Running::spawn(&mut removal);
    let status = loop {
        if pair.runtime.block_on(pair.nodes[0].propose("command")).is_ok() {
            proposed.fetch_add(1, Ordering::SeqCst);
        }
        std::thread::sleep(Duration::from_millis(300));
        if let Some(status) = removing.child.try_wait().unwrap() {
            break status;
        }
    };
    proposed.store(usize::MAX, Ordering::SeqCst);
    assert!(status.success());
}

#[test]
fn promotion_says_what_it_waits_for() {
    let home = Home::new();
    let [one, two] = addresses();
    let _first = alone(&home, "1", &one);
    let second = ready(&home, "node2", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    drop(second);
    succeeded(&home.run(&["kv", "put", "k", "v", "--timeout=60s", "--node", &one]));

    let mut promote = home.command(&["cluster", "promote", "2", "--timeout=60s", "--node", &one]);
    let mut promoting = Running::spawn(promote.stderr(Stdio::piped()));
    let mut log = BufReader::new(promoting.child.stderr.as_mut().unwrap()).lines();
    let warning = log.find(|line| line.as_ref().unwrap().contains("waiting until"));
    assert!(warning.unwrap().unwrap().contains("learner 2 lags"));
}

#[test]
fn status_and_backup_name_a_dispute() {
    let pair = Pair::start(|| Err(Rejected::new("unknown command")));
    eventually_blocking("the advice", || {
        let status = pair.run(&["status"]);
        if stdout(&status).contains("choose the wrong one") { Ok(()) } else { Err(status) }
    });

    let refused = pair.run(&["backup", "-", "--timeout=2s"]);
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
    let forced = pair.run(&["backup", "-", "--force"]);
    assert!(stderr(&forced).contains(r#""diverged":true"#), "{}", stderr(&forced));
}

#[test]
fn diverged_learner_replaces_a_voter_only_by_force_and_with_a_warning() {
    let cluster = DivergedCluster::start_with_vote(false);
    let DivergedCluster { home, healthy, .. } = &cluster;
    eventually_blocking("the refusal", || {
        let output = home.run(&["cluster", "replace", "1", "--node", healthy]);
        if stderr(&output).contains("learner 2 cannot replace") { Ok(()) } else { Err(output) }
    });
    let forced =
        cluster.eventually(&["cluster", "replace", "1", "2", "--force", "--node", healthy]);
    assert!(stderr(&forced).contains("node 2 gets a vote although"), "{forced:?}");
}

#[test]
fn diverged_node_releases_what_was_taken_through_it() {
    let cluster = DivergedCluster::start();
    let DivergedCluster { home, healthy, diverged, .. } = &cluster;
    for words in [&["lock", "job"][..], &["hold", "held", "v"]] {
        let options = ["--ttl=1h", "--timeout=60s", "--node", diverged, "--", "true"];
        let mut command = home.command(&[&["kv"], words, &options].concat());
        crate::isolate_lock(&mut command);
        let output = command.output().unwrap();
        succeeded(&output);
        assert!(!stderr(&output).contains("cannot release"), "{output:?}");
    }
    let keys = cluster.eventually(&["kv", "list", "--keys", "--node", healthy]);
    assert_eq!(stdout(&keys), "k\n");
}
