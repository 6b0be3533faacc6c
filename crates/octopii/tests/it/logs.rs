//! What an application with an ordinary subscriber sees in its log.

use std::fs::{self, File};
use std::process::Command;
use std::sync::Arc;

use octopii::raft::{DiskStateMachine, MachineError, StateView, StateWriter};
use octopii::{Bytes, OctopiiNode, OctopiiRuntime, testing};
use octopii_testkit::eventually;

use crate::{fixture, soon};

/// Environment variable that gives the child process the path of its log.
const LOG_FILE: &str = "OCTOPII_TEST_LOG";

/// Returns the log of `scenario`. The subscriber is global, so the current test runs again in a
/// child process.
fn log_of(filter: &str, scenario: impl AsyncFnOnce(&OctopiiRuntime)) -> String {
    if let Some(path) = std::env::var_os(LOG_FILE) {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(Arc::new(File::create(path).unwrap()))
            .init();
        let runtime = OctopiiRuntime::new(2);
        runtime.block_on(scenario(&runtime));
        std::process::exit(0);
    }
    let (mut child, temporary) =
        (Command::new(std::env::current_exe().unwrap()), tempfile::tempdir().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap(), "--nocapture"]);
    let path = temporary.path().join("log");
    let output = child.env(LOG_FILE, &path).env("TMPDIR", temporary.path()).output().unwrap();
    let log = fs::read_to_string(path).unwrap() + &String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{log}");
    log
}

#[test]
fn a_clean_life_cycle_logs_events_but_no_errors_and_no_internals() {
    let log = log_of("info", async |_| {
        for leader_first in [false, true] {
            let cluster = fixture::cluster(3).await;
            cluster[0].kv().put("key", "value").await.unwrap();
            let first = cluster.iter().find(|node| node.is_leader() == leader_first);
            first.unwrap_or(&cluster[0]).shutdown().await;
            cluster.shutdown().await;
        }
    });
    assert!(log.contains("is the leader in term"), "{log}");
    let is_noise = |line: &&str| line.contains("ERROR") || !line.contains(" octopii");
    assert_eq!(log.lines().filter(is_noise).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn the_level_debug_shows_the_lines_of_openraft() {
    let log = log_of("openraft=debug", async |runtime| {
        testing::cluster(1, runtime).await.unwrap().shutdown().await;
    });
    assert!(log.contains("openraft::core::raft_core"), "{log}");
}

#[test]
fn the_lines_of_a_state_machine_and_its_failure_are_logged() {
    struct Failing;
    impl DiskStateMachine for Failing {
        fn apply(&self, _: &mut StateWriter<'_>, _: &[u8]) -> Result<Bytes, MachineError> {
            tracing::info!("a line of the application");
            panic!("a defect of the application");
        }

        fn query(&self, _: &StateView, _: &[u8]) -> Result<Bytes, MachineError> {
            Ok(Bytes::new())
        }
    }
    let reports_stop = |log: &str| {
        log.lines().any(|line| line.contains("ERROR") && line.contains("consensus has stopped"))
    };
    let log = log_of("info", async |runtime| {
        let configs = testing::configs(1);
        let node = fixture::builder(configs[0].clone()).disk_state_machine(Failing);
        let node = node.start(runtime).await.unwrap();
        node.propose("command").await.unwrap_err();
        soon("the stop", node.consensus_stopped()).await;
        // Another task logs the stop.
        let path = std::env::var_os(LOG_FILE).unwrap();
        eventually("the line", async || reports_stop(&fs::read_to_string(&path).unwrap())).await;
    });
    assert!(log.contains("a line of the application"), "{log}");
    assert!(reports_stop(&log), "{log}");
}

#[test]
fn a_reserved_handler_is_logged_but_an_abandoned_command_is_not() {
    struct Slow;
    impl DiskStateMachine for Slow {
        fn apply(&self, _: &mut StateWriter<'_>, _: &[u8]) -> Result<Bytes, MachineError> {
            std::thread::sleep(std::time::Duration::from_millis(600));
            Ok(Bytes::new())
        }

        fn query(&self, _: &StateView, _: &[u8]) -> Result<Bytes, MachineError> {
            Ok(Bytes::new())
        }
    }
    let log = log_of("warn", async |runtime| {
        let (configs, mut router) = (testing::configs(1), octopii::rpc::Router::new());
        router.register_raw("octopii.status", |_, request| async { Ok(request) });
        let mut config = configs[0].clone();
        config.raft.request_timeout = std::time::Duration::from_millis(200);
        let node = OctopiiNode::builder(config).router(router).disk_state_machine(Slow);
        let node = node.start(runtime).await.unwrap();
        node.wait_for_leader(crate::SOON).await.unwrap();
        // The first command moves the later ones to a blocking thread, so that their deadline
        // passes meanwhile.
        for _ in 0..2 {
            drop(node.propose("command").await);
            eventually("the command", async || node.query(b"").await).await;
        }
    });
    assert!(
        log.contains("rename the handler \"octopii.status\"") && !log.contains("openraft"),
        "{log}"
    );
}
