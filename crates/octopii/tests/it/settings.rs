//! The settings of a file take effect.

use std::time::Duration;

use octopii::rpc::{Body, Reply, Request, Router, Shape};
use octopii::{Bytes, Client, Code, Config, OctopiiNode, OctopiiRuntime};
use tempfile::tempdir;

use crate::config;

const DEADLINE: Duration = Duration::from_secs(60);

#[test]
fn one_file_configures_calls_and_connections() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(2));
    let file = home.path().join("octopii.toml");
    std::fs::write(
        &file,
        "consensus = false\n[client]\nmax_response = 20000\n[endpoint]\nmtu = 1200",
    )
    .unwrap();
    let loaded = Config::load(Some(&file)).unwrap();
    let builder =
        |name| OctopiiNode::builder(Config { consensus: false, ..config(home.path(), name) });
    let mut router = Router::new();
    router.register_call("repeat", Shape::Unary, |request: Request| async move {
        let Body::Whole(body) = request.body else { panic!("a unary call has one request") };
        Ok(Reply::Whole(body.repeat(100_000).into()))
    });
    runtime.block_on(async {
        let server = builder("server").router(router).start(&runtime).await.unwrap();
        let plain = builder("plain").start(&runtime).await.unwrap();
        let Config { data_dir, identity, .. } = config(home.path(), "limited");
        let limited = OctopiiNode::start(Config { data_dir, identity, ..loaded.clone() }, &runtime);
        let limited = limited.await.unwrap();
        let (addr, body) = (server.local_addr(), Bytes::from_static(b"ab"));
        let client =
            Client::with_config(&runtime, &plain.identity(), [addr], DEADLINE, &loaded).unwrap();

        assert_eq!(
            plain.rpc().call_raw(addr, "repeat", body.clone(), DEADLINE).await.unwrap().len(),
            200_000
        );
        for rpc in [limited.rpc(), client.rpc()] {
            let status = rpc.call_raw(addr, "repeat", body.clone(), DEADLINE).await.unwrap_err();
            assert!(status.code == Code::Internal && status.message.contains("20000"), "{status}");
        }
        assert_eq!(limited.connections()[0].mtu, 1200);
    });
}

#[test]
fn invalid_settings_leave_no_data_directory() {
    let (home, runtime) = (tempdir().unwrap(), OctopiiRuntime::new(1));
    let mut config = config(home.path(), "node");
    config.endpoint.idle_timeout = Some(Duration::from_secs(1));
    let starting = OctopiiNode::start(config, &runtime);
    let error = runtime.block_on(starting).unwrap_err().to_string();
    assert!(error.contains("endpoint.keep_alive"), "{error}");
    assert!(!home.path().join("node").exists());
}

#[test]
fn bulk_connections_can_be_turned_off() {
    let home = tempdir().unwrap();
    let file = home.path().join("octopii.toml");
    std::fs::write(&file, "[endpoint]\nbulk_tcp = false").unwrap();
    assert!(!Config::load(Some(&file)).unwrap().endpoint.bulk_tcp);
}
