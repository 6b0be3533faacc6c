//! Tests that Octopii's threads and those of the application do not block each other. Each test
//! blocks one side until the other has made progress.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use octopii::{OctopiiNode, OctopiiRuntime, RuntimeOptions};
use octopii_testkit::{DEADLINE, eventually_blocking};
use tempfile::tempdir;

use crate::config;

/// A gate that opens once. Waiting blocks the thread.
#[derive(Default)]
struct Gate(Mutex<bool>, Condvar);

impl Gate {
    fn open(&self) {
        *self.0.lock().unwrap() = true;
        self.1.notify_all();
    }

    /// Blocks the thread until the gate opens. Returns false if it stays closed.
    fn block(&self) -> bool {
        let opened = self.1.wait_timeout_while(self.0.lock().unwrap(), 2 * DEADLINE, |open| !*open);
        *opened.unwrap().0
    }
}

#[test]
fn blocked_application_does_not_stop_calls() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(2);
    let application = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(1)
        .enable_all()
        .build()
        .unwrap();
    // The application starts and uses the nodes from its own runtime.
    let (a, b) = application.block_on(async {
        let start = |name: &'static str| OctopiiNode::start(config(home.path(), name), &runtime);
        (start("a").await.unwrap(), start("b").await.unwrap())
    });
    let peer = a.peer(b.local_addr());
    let echo = |peer: octopii::Peer| async move {
        peer.call::<_, ()>(octopii::internal::ECHO, &(), DEADLINE).await
    };
    application.block_on(echo(peer.clone())).unwrap();

    let (gate, blocked) = (Arc::new(Gate::default()), Arc::new(AtomicUsize::new(0)));
    let stuck: Vec<_> = (0..3)
        .map(|i| {
            let (gate, blocked) = (Arc::clone(&gate), Arc::clone(&blocked));
            let block = move || {
                blocked.fetch_add(1, Ordering::SeqCst);
                gate.block()
            };
            if i < 2 {
                application.spawn(async move { block() })
            } else {
                application.spawn_blocking(block)
            }
        })
        .collect();
    eventually_blocking("all threads block", || blocked.load(Ordering::SeqCst) == 3);
    // A connection without answered pings ends only after ten seconds. Calls and the health of the
    // connections show a problem earlier.
    let working = runtime.spawn(async move {
        for _ in 0..50 {
            echo(peer.clone()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        peer
    });
    runtime.block_on(async { tokio::time::timeout(DEADLINE, working).await.unwrap().unwrap() });
    eventually_blocking("the connections are healthy", || {
        let connections = a.connections();
        !connections.is_empty()
            && connections.iter().all(|c| c.health == octopii::network::Health::Good)
    });
    gate.open();
    for stuck in stuck {
        assert!(
            application.block_on(stuck).unwrap(),
            "the application was not blocked all the time"
        );
    }
}

#[test]
fn saturated_runtime_does_not_stop_the_application() {
    let runtime = OctopiiRuntime::new(2);
    let (gate, blocked) = (Arc::new(Gate::default()), Arc::new(AtomicUsize::new(0)));
    // All of Octopii's threads block until the application has made progress.
    let stuck: Vec<_> = (0..2)
        .map(|_| {
            let (gate, blocked) = (Arc::clone(&gate), Arc::clone(&blocked));
            runtime.spawn(async move {
                blocked.fetch_add(1, Ordering::SeqCst);
                gate.block()
            })
        })
        .collect();
    eventually_blocking("all threads block", || blocked.load(Ordering::SeqCst) == 2);
    let application = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    application.block_on(async {
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        for _ in 0..100 {
            ticks.tick().await;
        }
    });
    gate.open();
    for stuck in stuck {
        assert!(runtime.block_on(stuck).unwrap(), "the runtime was not blocked all the time");
    }
}

#[test]
fn threads_follow_the_runtime_options() {
    let prepared = Arc::new(AtomicUsize::new(0));
    let counting = Arc::clone(&prepared);
    let mut options = RuntimeOptions::default().on_thread_start(move || {
        counting.fetch_add(1, Ordering::SeqCst);
    });
    options.threads = 3;
    options.name = "storage".to_owned();
    let runtime = OctopiiRuntime::with_options(options).unwrap();
    let name = runtime
        .block_on(
            runtime.spawn(async { std::thread::current().name().unwrap_or_default().to_owned() }),
        )
        .unwrap();
    assert!(name.starts_with("storage-"), "{name}");
    // The workers, and the thread that stays for blocking work.
    eventually_blocking("the threads have started", || prepared.load(Ordering::SeqCst) == 4);
    let named = std::fs::read_dir("/proc/self/task")
        .unwrap()
        .filter(|task| {
            let comm = task.as_ref().unwrap().path().join("comm");
            std::fs::read_to_string(comm).is_ok_and(|name| name.starts_with("storage-"))
        })
        .count();
    assert_eq!((named, prepared.load(Ordering::SeqCst)), (4, 4));
}
