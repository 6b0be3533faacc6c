//! Calls to servers that stop, die and register themselves.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_worker_is_noticed_at_once() {
    let config = |dir: &Path, name| {
        let identity = IdentitySource::LocalAuthority(dir.join("authority"));
        Config { identity, ..Config::new(dir.join::<&str>(name)) }
    };
    if let Some(dir) = std::env::var_os("HOME_OF_THE_WORKER").map(PathBuf::from) {
        let node = serve(&config(&dir, "worker"), counting()).await;
        std::fs::write(dir.join("address"), node.local_addr().to_string()).unwrap();
        return sleep(2 * SOON).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let caller = serve(&config(dir.path(), "caller"), Router::new()).await;
    let mut worker = std::process::Command::new(std::env::current_exe().unwrap());
    worker
        .args(["--exact", std::thread::current().name().unwrap()])
        .env("HOME_OF_THE_WORKER", dir.path());
    let mut worker = worker.stdout(std::process::Stdio::null()).spawn().unwrap();
    let address =
        || std::fs::read_to_string(dir.path().join("address")).ok()?.parse::<SocketAddr>().ok();
    eventually("the worker", async || address().is_some()).await;
    let call =
        async |limit| caller.rpc().call::<_, u64>(address().unwrap(), "double", &1u64, limit).await;
    let first = call(SOON).await;
    worker.kill().unwrap();
    worker.wait().unwrap();
    assert_eq!(first, Ok(2));
    let mut doubts = 0;
    while !call(Duration::from_secs(1)).await.unwrap_err().code.is_retryable() {
        doubts += 1;
    }
    assert!(doubts <= 2, "{doubts} calls in a row had an unknown outcome");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_leaves_no_call_in_doubt() {
    restart_under_load(true).await;
}

/// Large calls have streams of their own, and so do all calls on a path with packet loss.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_leaves_no_call_on_its_own_stream_in_doubt() {
    restart_under_load(false).await;
}

async fn restart_under_load(has_lanes: bool) {
    let configs = testing::configs(2);
    let mut of_caller = alone(&configs[0]);
    of_caller.client.lanes = has_lanes;
    // Calls after the shutdown fail with their dial, and so leave no doubt.
    of_caller.endpoint.connect_timeout = Some(ms(200));
    of_caller.client.retry.max_attempts = 1;
    let mut of_server = configs[1].clone();
    of_server.rpc.drain_timeout = SOON;
    let builder = fixture::builder(of_caller);
    let caller = builder.start(&fixture::runtime()).await.unwrap();
    let mut doubts = Vec::new();
    for _ in 0..10 {
        if !doubts.is_empty() {
            break;
        }
        let server = serve(&of_server, counting()).await;
        let addr = server.local_addr();
        let stop = Arc::new(AtomicBool::new(false));
        eventually("the server answers", async || {
            caller.rpc().call::<_, u64>(addr, "double", &1u64, SOON).await
        })
        .await;
        let tasks = Vec::from_iter((0..16).map(|_| {
            let rpc = caller.rpc().clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut doubts = Vec::new();
                while !stop.load(SeqCst) {
                    let outcome = rpc.call::<_, u64>(addr, "double", &1u64, SOON).await;
                    doubts.extend(outcome.err().filter(|status| !status.code.is_retryable()));
                    sleep(ms(1)).await;
                }
                doubts
            })
        }));
        eventually("the load", async || server.metrics().await.calls.total >= 100).await;
        server.shutdown().await;
        stop.store(true, SeqCst);
        doubts.extend(join_all(tasks).await.into_iter().flat_map(Result::unwrap));
    }
    assert!(
        doubts.is_empty(),
        "{} calls of one shutdown have an unknown outcome: {}",
        doubts.len(),
        doubts[0]
    );
}

#[simulated]
async fn an_idempotent_call_leaves_a_draining_server_of_its_host_name() {
    let configs = testing::configs(3);
    let mut servers = Vec::new();
    for n in 0..2 {
        let mut router = Router::new();
        router.register("who", move |_: Context, (): ()| async move { Ok(n) });
        router.register_server_stream("events", |_: Context, (): ()| async {
            Ok(stream::pending::<Result<u8, Status>>())
        });
        servers.push(serve(&configs[n], router).await);
    }
    let names = Arc::new(Names(servers.iter().map(OctopiiNode::local_addr).collect()));
    let caller = fixture::builder(alone(&configs[2]))
        .resolver(names)
        .start(&fixture::runtime())
        .await
        .unwrap();
    let name: Address = "workers:4700".parse().unwrap();
    let who = async || {
        caller.rpc().call::<_, usize>(&name, "who", &(), CallOptions::new(SOON).idempotent()).await
    };
    let first = who().await.unwrap();
    let _events = caller.rpc().server_stream::<_, u8>(&name, "events", &(), SOON).await.unwrap();
    sleep(ms(300)).await;
    let (answer, ()) = tokio::join!(
        async {
            sleep(ms(300)).await;
            who().await
        },
        servers[first].shutdown()
    );
    assert_eq!(answer, Ok(1 - first));
}

#[simulated]
async fn servers_follow_a_prefix_and_outlast_the_store() {
    let store = fixture::cluster(1).await;
    let mut workers = Vec::new();
    for id in [2u64, 3] {
        let mut router = Router::new();
        router.register("who", move |_: Context, (): ()| async move { Ok(id) });
        let first = &store.configs()[0];
        let config = Config {
            identity: first.identity.clone(),
            ..Config::new(first.data_dir.with_extension(id.to_string()))
        };
        workers.push(serve(&config, router).await);
    }
    let client = client(store.configs(), 9, &Rights::default());
    let servers = octopii::rpc::Servers::from_prefix(client.kv(), "jobs/").await.unwrap();
    let who = async |limit| client.rpc().call::<_, u64>(&servers, "who", &(), limit).await;
    let status = who(ms(50)).await.unwrap_err();
    assert!(status.code == Code::Unavailable && status.message.contains("jobs/"), "{status}");

    let kv = store[0].kv();
    kv.put("jobs/readme", "no address").await.unwrap();
    kv.put("jobs/a", format!("{}\n", workers[0].local_addr())).await.unwrap();
    assert_eq!(who(SOON).await, Ok(2));
    kv.delete("jobs/a").await.unwrap();
    kv.put("jobs/b", workers[1].local_addr().to_string()).await.unwrap();
    eventually("the second worker", async || who(SOON).await == Ok(3)).await;
    store[0].shutdown().await;
    assert_eq!(join_all((0..10).map(|_| who(SOON))).await, vec![Ok(3); 10]);
}
