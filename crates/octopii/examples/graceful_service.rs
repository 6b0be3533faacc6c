//! A service under `#[tokio::main]` whose handlers use their own node, and which stops in order on
//! Ctrl-C, SIGTERM or a call. `cargo run --example graceful_service`
#![allow(clippy::disallowed_methods, reason = "an application spawns on its own runtime")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use octopii::rpc::{Context, Router};
use octopii::{Config, OctopiiNode, OctopiiRuntime, testing};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::SetOnce;

type Failure = Box<dyn Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    // A real service reads its configuration with `Config::load`.
    let (runtime, configs) = (OctopiiRuntime::new(2), testing::configs(1));

    // systemd, containers and `octopii kv hold` stop a program with this signal.
    let mut terminate = signal(SignalKind::terminate())?;

    // The router is needed before the node exists, so the handlers wait for the node.
    let own = Arc::new(SetOnce::new());
    let node =
        OctopiiNode::builder(configs[0].clone()).router(router(&own)).start(&runtime).await?;
    // The node now owns a handle to itself, so no drop stops it. Every path, also that of an error,
    // must reach `shutdown`.
    own.set(node.clone())?;

    let user = tokio::spawn(use_service(configs[0].clone(), runtime.clone()));
    let signal = loop {
        tokio::select! {
            message = node.next_message() => match message {
                Some((from, text)) => println!("{} says {text:?}", from.addr()),
                // The handler `stop` has shut the node down.
                None => break Ok(()),
            },
            signal = tokio::signal::ctrl_c() => break signal,
            _ = terminate.recv() => break Ok(()),
        }
    };
    // Lets calls in progress end, and waits until the port and the data directory are free.
    node.shutdown().await;
    println!("the service has stopped");
    signal?;
    user.await?
}

fn router(own: &Arc<SetOnce<OctopiiNode>>) -> Router {
    let mut router = Router::new();
    let node = Arc::clone(own);
    router.register("greet", move |_: Context, name: String| {
        let node = Arc::clone(&node);
        async move { node.wait().await.kv().put("last-guest", name).await }
    });
    let node = Arc::clone(own);
    router.register("stop", move |_: Context, (): ()| {
        let node = Arc::clone(&node);
        async move {
            // A shutdown waits for the calls in progress. In a task of its own, it lets this call
            // answer first.
            let node = node.wait().await.clone();
            node.executor().clone().spawn(async move { node.shutdown().await });
            Ok(())
        }
    });
    router
}

/// Stands for another program, which uses the service and then stops it.
async fn use_service(service: Config, runtime: OctopiiRuntime) -> Result<(), Failure> {
    let home = tempfile::tempdir()?;
    let config = Config {
        identity: service.identity,
        consensus: false,
        ..Config::new(home.path().join("user"))
    };
    let node = OctopiiNode::start(config, &runtime).await?;
    let (peer, deadline) = (node.connect(service.bind).await?, Duration::from_secs(10));
    peer.send("hello").await?;
    let revision: u64 = peer.call("greet", "Ada", deadline).await?;
    println!("the guest is stored at revision {revision}");
    peer.call::<_, ()>("stop", &(), deadline).await?;
    node.shutdown().await;
    Ok(())
}
