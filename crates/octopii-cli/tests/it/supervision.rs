//! Tests of what probes, service managers and containers see of a node.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixDatagram;

use octopii::raft::{Rejected, SnapshotSource, StateMachine};
use octopii::{Bytes, HttpSettings, IdentitySource, OctopiiNode, OctopiiRuntime};
use octopii_http::HttpServer;
use octopii_testkit::{DEADLINE, eventually_blocking};
use rustix::process::Signal;

use crate::members::{addresses, alone, ready};
use crate::{Home, Running, failed, free_addresses, signal, stdout, succeeded};

/// Returns the whole response to a request without a token.
fn get(addr: SocketAddr, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(addr)?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn status_code(addr: SocketAddr, path: &str) -> String {
    get(addr, path).unwrap()["HTTP/1.1 ".len()..][..3].to_owned()
}

fn next_notification(manager: &UnixDatagram) -> io::Result<String> {
    let mut message = [0; 64];
    let len = manager.recv(&mut message)?;
    Ok(String::from_utf8_lossy(&message[..len]).into_owned())
}

/// The repair waits for the only other member, which is frozen.
#[test]
fn node_is_live_during_a_repair_and_then_notifies_its_manager() {
    let home = Home::new();
    let [one, two] = addresses();
    let first = alone(&home, "1", &one);
    let mut second = ready(&home, "node2", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    // The second entry stores the position of the first, so the node has a state to replace.
    for _ in 0..2 {
        succeeded(&home.run(&["kv", "put", "k", "v", "--node", &one]));
        succeeded(&home.run(&["kv", "get", "k", "--node", &two]));
    }
    signal(second.child.id(), Signal::TERM);
    assert!(second.child.wait().unwrap().success());
    signal(first.child.id(), Signal::STOP);
    std::fs::write(home.path().join("node2/state/repair"), "").unwrap();

    let manager = UnixDatagram::bind(home.path().join("notify")).unwrap();
    let http = free_addresses(1)[0];
    let mut command = home.command(&["node", "--data-dir", "node2", "--http", &http.to_string()]);
    command.env("NOTIFY_SOCKET", home.path().join("notify"));
    command.env("OCTOPII_RAFT_BOOTSTRAP_TIMEOUT", "10m");
    let mut second = Running::spawn(&mut command);
    assert!(eventually_blocking("the port", || get(http, "/live")).starts_with("HTTP/1.1 200"));
    assert!(get(http, "/ready").unwrap().ends_with("not ready: this node is still starting\n"));
    for path in ["/ready", "/metrics", "/v1/kv/k", "/"] {
        assert_eq!(status_code(http, path), "503", "{path}");
    }
    manager.set_nonblocking(true).unwrap();
    assert!(next_notification(&manager).is_err());

    signal(first.child.id(), Signal::CONT);
    manager.set_nonblocking(false).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(next_notification(&manager).unwrap(), "READY=1");
    assert_eq!(status_code(http, "/metrics"), "200");
    assert_eq!(succeeded(&home.run(&["kv", "get", "k", "--node", &two])), "v\n");

    signal(second.child.id(), Signal::TERM);
    assert_eq!(next_notification(&manager).unwrap(), "STOPPING=1");
    assert!(second.child.wait().unwrap().success());
}

/// The other members of a new cluster may be started only afterwards.
#[test]
fn notification_needs_no_quorum() {
    let home = Home::new();
    let [one, two] = addresses();
    let manager = UnixDatagram::bind(home.path().join("notify")).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let members = [format!("--member=1={one}"), format!("--member=2={two}")];
    let mut command = home.command(&["node", "--data-dir", "node", "--id", "1", "--bind", &one]);
    command.args(members).env("NOTIFY_SOCKET", home.path().join("notify"));
    let _node = Running::spawn(&mut command);
    assert_eq!(next_notification(&manager).unwrap(), "READY=1");
}

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn first_process_reaps_the_daemons_of_its_command() {
    let home = Home::new();
    let [addr] = addresses();
    let _node = alone(&home, "1", &addr);
    let restart = "daemon=$(sleep 1000 >/dev/null & echo $!); kill $daemon; while kill -0 $daemon; do :; done; exit 7";
    let container = ["--pid", "--fork", "--kill-child", env!("CARGO_BIN_EXE_octopii")];
    let watch = ["kv", "watch", "k", "--count=1", "--node", &addr, "--", "sh", "-c", restart];
    let args = [&["--signal=KILL", "60", "unshare"][..], &container, &watch].concat();
    assert_eq!(home.program("timeout", &args).output().unwrap().status.code(), Some(7));
}

/// Accepts every command, or none.
#[derive(Clone, Copy)]
struct Skipping(bool);

impl StateMachine for Skipping {
    fn apply(&mut self, _: &[u8]) -> Result<Bytes, Rejected> {
        if self.0 { Err(Rejected::new("unknown command")) } else { Ok(Bytes::new()) }
    }

    fn query(&self, _: &[u8]) -> Result<Bytes, Rejected> {
        Ok(Bytes::new())
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(*self)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotSource for Skipping {
    fn write_to(self: Box<Self>, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn diverged_member_shows_in_the_status_the_probes_and_the_metrics() {
    let home = Home::new();
    let runtime = OctopiiRuntime::new(2);
    let configs = octopii::testing::configs(3);
    let start = |at: usize| {
        let mut config = configs[at].clone();
        config.identity = IdentitySource::LocalAuthority(home.path().join("state"));
        config.raft.request_timeout = DEADLINE;
        let builder = OctopiiNode::builder(config).state_machine(Skipping(at == 2));
        runtime.block_on(builder.start(&runtime)).unwrap()
    };
    let nodes = [0, 1, 2].map(start);
    let mut settings = HttpSettings::default();
    settings.bind = Some(([127, 0, 0, 1], 0).into());
    let servers = [0, 2].map(|at| runtime.block_on(HttpServer::start(&nodes[at], &settings)));
    let [healthy, diverged] = servers.map(Result::unwrap);

    // If the third node leads, the reply is a rejection.
    let _reply = runtime.block_on(nodes[0].propose("command"));
    eventually_blocking("the metric", || {
        let metrics = get(healthy.local_addr(), "/metrics").unwrap();
        metrics.contains("octopii_member_differs{member=\"3\"} 1")
            && metrics.contains("octopii_member_differs{member=\"1\"} 0")
    });
    assert_eq!(status_code(diverged.local_addr(), "/live"), "200");
    let ready = || get(diverged.local_addr(), "/ready").unwrap();
    eventually_blocking("the refusal", || ready().contains("differs from that of"));

    let node = format!("--node={}", nodes[0].local_addr());
    succeeded(&home.run(&["cluster", "status", &node, "--may-stop=3", "--wait=60s"]));
    for options in [&[][..], &["--may-stop=2"]] {
        // On a busy machine, an election can hide the other findings.
        let status = eventually_blocking("a status with a quorum", || {
            let status = home.run(&[&["cluster", "status", &node], options].concat());
            if stdout(&status).contains("may still fail: 0") { Ok(status) } else { Err(status) }
        });
        failed(&status, 1, "node 3 has diverged");
        assert!(stdout(&status).contains("state/repair"), "{status:?}");
    }
}

/// The repair of node 2 takes many minutes at this rate.
#[test]
fn status_calls_a_node_that_repairs_its_state_starting() {
    let home = Home::new();
    let [one, two] = addresses();
    let member = format!("--member=1={one}");
    let mut first = home.command(&["node", "--data-dir=node1", "--id=1", "--bind", &one, &member]);
    let _first = Running::start(first.env("OCTOPII_RAFT_SNAPSHOT_RATE", "1000"));
    let mut second = ready(&home, "node2", &["--id", "2", "--bind", &two]);
    home.change_members(&["add", "2", &two, "--node", &one]);
    std::fs::write(home.path().join("value"), crate::noise(900_000)).unwrap();
    for _ in 0..2 {
        succeeded(&home.run(&["kv", "put", "k", "--file=value", "--node", &one]));
        succeeded(&home.run(&["kv", "list", "k", "--keys", "--node", &two]));
    }
    signal(second.child.id(), Signal::TERM);
    assert!(second.child.wait().unwrap().success());
    std::fs::write(home.path().join("node2/state/repair"), "").unwrap();
    let _second = Running::spawn(&mut home.command(&["node", "--data-dir", "node2"]));

    let status = || home.run(&["cluster", "status", "--node", &one]);
    let shown = crate::status_with(&["node 2 is starting", " starting  "], status);
    assert!(!shown.contains("does not answer"), "{shown}");
    eventually_blocking("the error", || {
        let alone = home.run(&["cluster", "status", "--timeout=2s", "--node", &two]);
        if crate::stderr(&alone).contains("is starting") { Ok(()) } else { Err(alone) }
    });
}
