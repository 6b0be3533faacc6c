//! Tests that a node can be used and dropped on any executor.

use octopii::{ChunkSource, OctopiiNode, OctopiiRuntime};
use std::time::Duration;
use tempfile::tempdir;

use crate::config;

async fn ship(home: &std::path::Path, a: &OctopiiNode, b: &OctopiiNode) {
    let file = home.join("file.bin");
    std::fs::write(&file, vec![1; 100_000]).unwrap();
    let results = a
        .transfer_chunk_to_peers(
            ChunkSource::File(file.clone()),
            vec![b.local_addr()],
            Duration::from_secs(20),
        )
        .await;
    assert!(results[0].success, "{results:?}");
    let peer = a.connect(b.local_addr()).await.unwrap();
    let (sent, received) = tokio::join!(peer.send("hi"), b.recv());
    sent.unwrap();
    assert_eq!(received.1, "hi");
}

/// An earlier implementation panicked here.
#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_tokio_main(shut_down: bool) {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
    let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
    ship(home.path(), &a, &b).await;
    if shut_down {
        a.shutdown().await;
        a.shutdown().await;
        b.shutdown().await;
        runtime.shutdown(Duration::from_secs(1));
    }
}

#[test]
fn nodes_work_inside_a_tokio_main_program() {
    in_a_tokio_main(false);
    in_a_tokio_main(true);
}

#[test]
fn nodes_work_in_a_current_thread_application() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let application = tokio::runtime::Builder::new_current_thread().build().unwrap();
    application.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::start(config(home.path(), "b"), &runtime).await.unwrap();
        ship(home.path(), &a, &b).await;
    });
}

/// An executor without tokio, which parks its thread between polls.
#[test]
fn nodes_work_with_another_executor() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let a = runtime.block_on(OctopiiNode::start(config(home.path(), "a"), &runtime)).unwrap();
    let b = runtime.block_on(OctopiiNode::start(config(home.path(), "b"), &runtime)).unwrap();
    let to = b.local_addr();
    let peer = pollster(a.connect(to)).unwrap();
    // The clone keeps the node alive. Dropping the node could lose the acknowledgement.
    let receiver = b.clone();
    let taking = std::thread::spawn(move || pollster(async move { receiver.recv().await.1 }));
    pollster(peer.send("from a plain thread")).unwrap();
    assert_eq!(taking.join().unwrap(), "from a plain thread");
}

#[test]
fn a_write_can_wait_on_another_executor() {
    use octopii::rpc::{Context, Requests, Router};

    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let mut router = Router::new();
    router.register_client_stream(
        "count",
        |_: Context, mut requests: Requests<String>| async move {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let mut count = 0;
            while requests.next().await.transpose()?.is_some() {
                count += 1;
            }
            Ok::<u32, _>(count)
        },
    );
    let a = runtime.block_on(OctopiiNode::start(config(home.path(), "a"), &runtime)).unwrap();
    let server = OctopiiNode::builder(config(home.path(), "b")).router(router);
    let b = runtime.block_on(server.start(&runtime)).unwrap();

    let opening = a.rpc().client_stream::<_, u32>(b.local_addr(), "count", Duration::from_secs(99));
    let mut upload = pollster(opening).unwrap();
    let request = "x".repeat(1 << 20);
    (0..12).for_each(|_| pollster(upload.send(&request)).unwrap());
    assert_eq!(pollster(upload.finish()).unwrap(), 12);
}

fn pollster<F: Future>(future: F) -> F::Output {
    struct ThreadWaker(std::thread::Thread);
    impl std::task::Wake for ThreadWaker {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(ThreadWaker(std::thread::current())).into();
    let mut future = std::pin::pin!(future);
    loop {
        if let std::task::Poll::Ready(output) =
            future.as_mut().poll(&mut std::task::Context::from_waker(&waker))
        {
            return output;
        }
        std::thread::park();
    }
}

#[test]
fn nodes_use_only_their_own_threads() {
    let home = tempdir().unwrap();
    let runtime = OctopiiRuntime::new(1);
    let mut router = octopii::rpc::Router::new();
    router.register("thread", |_: octopii::rpc::Context, (): ()| async move {
        Ok(std::thread::current().name().unwrap_or_default().to_owned())
    });
    let application = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let name: String = application.block_on(async {
        let a = OctopiiNode::start(config(home.path(), "a"), &runtime).await.unwrap();
        let b = OctopiiNode::builder(config(home.path(), "b"))
            .router(router)
            .start(&runtime)
            .await
            .unwrap();
        a.peer(b.local_addr()).call("thread", &(), crate::SOON).await.unwrap()
    });
    assert!(name.starts_with("octopii-"), "{name}");
}

/// Runs `test` on another thread, because a hanging `block_on` cannot be interrupted.
fn without_a_hang(test: impl FnOnce() + Send + 'static) {
    let (done, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        test();
        done.send(()).unwrap();
    });
    ended.recv_timeout(crate::SOON).expect("the test ends without a panic");
}

/// Awaits more often than the cooperative budget of a task permits, and yields.
fn block_on_many_steps(runtime: &OctopiiRuntime) {
    runtime.block_on(async {
        for n in 0..300 {
            assert_eq!(runtime.spawn(async move { n }).await.unwrap(), n);
        }
        tokio::task::yield_now().await;
    });
}

#[test]
fn block_on_works_inside_other_runtimes() {
    use tokio::runtime::Builder;
    for mut builder in [Builder::new_multi_thread(), Builder::new_current_thread()] {
        without_a_hang(move || {
            let (application, runtime) = (builder.build().unwrap(), OctopiiRuntime::new(1));
            application.block_on(async {
                block_on_many_steps(&runtime);
                tokio::task::LocalSet::new()
                    .run_until(async { block_on_many_steps(&runtime) })
                    .await;
                tokio::spawn(async move { block_on_many_steps(&runtime) }).await.unwrap();
            });
        });
    }
}

#[test]
fn block_on_works_on_the_only_thread_of_its_own_runtime() {
    without_a_hang(|| {
        let runtime = OctopiiRuntime::new(1);
        let own = runtime.clone();
        runtime.block_on(runtime.spawn(async move { block_on_many_steps(&own) })).unwrap();
    });
}

/// Two tasks leave no thread for the blocking work that they wait for, and more tasks leave none
/// for the worker.
#[test]
fn block_on_in_too_many_tasks_fails_instead_of_hanging() {
    without_a_hang(|| {
        let started = [2, 3].map(|count| {
            let mut options = octopii::RuntimeOptions::default();
            (options.threads, options.blocking_threads) = (1, 2);
            let runtime = OctopiiRuntime::with_options(options).unwrap();
            let all_block = std::sync::Arc::new(tokio::sync::Barrier::new(count));
            let start = |_| {
                let (own, all_block) = (runtime.clone(), std::sync::Arc::clone(&all_block));
                runtime.spawn(async move {
                    own.block_on(async {
                        all_block.wait().await;
                        tokio::runtime::Handle::current().spawn_blocking(|| ()).await.unwrap();
                    });
                })
            };
            let tasks = futures_util::future::join_all((0..count).map(start));
            (runtime, tasks)
        });
        for (runtime, tasks) in started {
            let results = runtime.block_on(tasks);
            assert!(
                results.iter().any(Result::is_ok) && results.iter().any(Result::is_err),
                "{results:?}"
            );
            for error in results.into_iter().filter_map(Result::err) {
                assert!(error.to_string().contains("too many handlers"), "{error}");
            }
        }
    });
}

#[tokio::test]
async fn a_peer_keeps_its_node_and_its_runtime() {
    let home = tempdir().unwrap();
    let start = async |name| {
        crate::plain_node(home.path(), name).start(&OctopiiRuntime::new(1)).await.unwrap()
    };
    let receiver = start("a").await;
    let peer = start("b").await.peer(receiver.local_addr());
    let (sent, received) =
        crate::soon("a message", async { tokio::join!(peer.send("hi"), receiver.recv()) }).await;
    assert_eq!((sent, &received.1[..]), (Ok(()), &b"hi"[..]));
}
