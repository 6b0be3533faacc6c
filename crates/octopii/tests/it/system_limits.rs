//! A node whose process has run out of file descriptors or threads.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use octopii::{Config, OctopiiNode, OctopiiRuntime, testing};
use octopii_testkit::eventually;
use rustix::process::{Resource, Rlimit, Uid, geteuid, getrlimit, setrlimit};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_thread_res_uid};

/// Returns whether this process runs only the current test. Otherwise runs it in a process of its
/// own, because a limit applies to a whole process.
fn is_alone() -> bool {
    if std::env::var_os("OCTOPII_TEST_IS_ALONE").is_some() {
        return true;
    }
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--nocapture", "--exact", std::thread::current().name().unwrap()]);
    let output = test.env("OCTOPII_TEST_IS_ALONE", "1").output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(printed.contains("1 passed") && !printed.contains("panicked"), "{printed}");
    false
}

/// Sets a soft limit, and returns the previous one.
fn set_limit(resource: Resource, current: Option<u64>) -> Option<u64> {
    let before = getrlimit(resource);
    setrlimit(resource, Rlimit { current, ..before }).unwrap();
    before.current
}

async fn start(config: &Config, runtime: &OctopiiRuntime) -> OctopiiNode {
    let mut config = config.clone();
    config.raft.snapshot_every = 5;
    let node = OctopiiNode::start(config, runtime).await.unwrap();
    eventually("the newest version", async || node.upgrade().await).await;
    node
}

/// Overwrites keys with values that are in blob files, for several checkpoints.
async fn put_values(node: &OctopiiNode, byte: u8) {
    for key in 0..20 {
        let put = async || node.kv().put(format!("key/{key}"), vec![byte; 1000]).await;
        eventually("a put", put).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn store_continues_when_the_application_closes_its_files() {
    if !is_alone() {
        return;
    }
    // With one worker, a command that waits must not keep it.
    let runtime = OctopiiRuntime::new(1);
    let configs = testing::configs(1);
    set_limit(Resource::Nofile, Some(256));
    runtime.block_on(async {
        let node = start(&configs[0], &runtime).await;
        put_values(&node, 1).await;
        node.shutdown().await;

        // The first round meets reads of files that the store has not opened yet.
        let node = start(&configs[0], &runtime).await;
        for (byte, free) in (2..).zip([0, 0, 2]) {
            let mut files: Vec<_> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
            files.truncate(files.len() - free);
            let closing = runtime.spawn(async move {
                tokio::time::sleep(Duration::from_millis(200)).await;
                drop(files);
            });
            put_values(&node, byte).await;
            closing.await.unwrap();
        }
        put_values(&node, 9).await;
        node.shutdown().await;
    });
}

#[test]
fn store_continues_without_further_threads() {
    if !is_alone() {
        return;
    }
    // The limit does not apply to root. This thread and its children keep the access to its files.
    if geteuid().is_root() {
        set_thread_res_uid(Uid::from_raw(65_534), Uid::ROOT, Uid::ROOT).unwrap();
        let none = CapabilitySet::empty();
        let sets = CapabilitySets { effective: none, permitted: none, inheritable: none };
        set_capabilities(None, sets).unwrap();
    }
    let runtime = OctopiiRuntime::new(1);
    let configs = testing::configs(1);
    runtime.block_on(async {
        let node = start(&configs[0], &runtime).await;
        let unused = OctopiiRuntime::new(1);
        let usual = set_limit(Resource::Nproc, Some(1));
        assert!(OctopiiRuntime::try_new(1).is_err());

        put_values(&node, 1).await;
        let pool = unused.executor().handle();
        assert_eq!(pool.spawn_blocking(|| 7).await.unwrap(), 7);
        unused.shutdown(Duration::from_secs(60));

        set_limit(Resource::Nproc, usual);
        put_values(&node, 2).await;
        node.shutdown().await;
    });
}
