//! `octopii up`.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, SystemTime};

use octopii::identity::HttpTokenRequest;
use octopii::raft::KvCommand;
use octopii::transfer::display_path;
use octopii::vfs::{RealVfs, create_file_durable};
use octopii::{Client, OctopiiRuntime};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};

use crate::args::Up;
use crate::exit::Failure;
use crate::identity;
use crate::local_cluster::{LocalCluster, NodeProcess, START_TIMEOUT};
use crate::output::{Output, WithName, quoted, unix_seconds};
use crate::process::signals::stop_signal;

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Up) -> Result<(), Failure> {
    let stop = stop_signal(false)?;
    tokio::pin!(stop);
    if args.base_port > u16::MAX - 2 {
        return Err(Failure::failed("--base-port is the first of three ports, so it must be below 65534"));
    }
    std::fs::create_dir_all(&args.dir)
        .map_err(|e| Failure::failed(format!("{}: {e}", args.dir.display())))?;
    let members = (1u16..=3).map(|n| (n.into(), ([127, 0, 0, 1], args.base_port + n - 1).into())).collect();
    let http = (1u16..=3).map(|n| (n.into(), http_addr(args.base_port, n))).collect();
    let mut cluster = LocalCluster { dir: args.dir, members, authority_dir: None, http };
    let nodes = cluster.members.values().copied();
    let client = Client::new(runtime, &identity::load(None, None)?, nodes, Duration::from_secs(5))
        .map_err(Failure::failed)?;
    let mut processes = Vec::new();
    for id in cluster.members.keys() {
        processes.push(cluster.start(*id)?);
    }
    let outcome = tokio::select! {
        () = &mut stop => Ok(()),
        outcome = ready(&mut cluster, &mut processes, &client) => outcome,
    };
    if outcome.is_ok() {
        describe(*output, &cluster, &processes);
        watch(*output, &cluster, &mut processes, stop).await;
    }
    // Stop all nodes at the same time, because each may need a few seconds.
    processes.iter_mut().for_each(NodeProcess::request_stop);
    for process in &mut processes {
        process.stop(Duration::from_secs(5)).await;
    }
    client.close().await;
    outcome
}

/// Returns the usual HTTP address of the node `n`, or any free port if another cluster may need that one.
fn http_addr(base_port: u16, n: u16) -> SocketAddr {
    let usual = SocketAddr::from(([127, 0, 0, 1], 4779 + n));
    let is_free = base_port == crate::args::DEFAULT_PORT && TcpListener::bind(usual).is_ok();
    if is_free { usual } else { SocketAddr::new(usual.ip(), 0) }
}

/// Waits until every node answers and the cluster accepts writes.
async fn ready(
    cluster: &mut LocalCluster,
    processes: &mut [NodeProcess],
    client: &Client,
) -> Result<(), Failure> {
    for process in processes {
        process.wait_until_ready(client).await?;
        cluster.http.insert(process.id, process.http_addr().await?);
    }
    // Replaces a value with the same value. This goes through the log like every write, but changes nothing.
    let value = Some(Vec::new());
    let write = KvCommand::CompareAndSet { key: Vec::new(), expected: value.clone(), value }.encode();
    let end = Instant::now() + START_TIMEOUT;
    while let Err(status) = client.propose(write.clone()).await {
        if Instant::now() > end {
            return Err(Failure::failed(format!(
                "the nodes answer, but the cluster accepts no writes: {}",
                status.message
            )));
        }
        sleep(Duration::from_millis(50)).await;
    }
    // Tokens need a cluster version, which rises only when all nodes answer.
    loop {
        match provide_token(&cluster.dir.join(TOKEN_FILE), client).await {
            Err(failure) if Instant::now() > end => return Err(failure),
            Err(_) => sleep(Duration::from_millis(200)).await,
            Ok(()) => return Ok(()),
        }
    }
}

/// Name of the file with the HTTP token, in the directory of the cluster.
const TOKEN_FILE: &str = "http-token";

/// Stores a new HTTP token in the file, unless its token is valid for another day.
async fn provide_token(path: &Path, client: &Client) -> Result<(), Failure> {
    let known: Option<[u8; 32]> =
        std::fs::read_to_string(path).ok().map(|text| Sha256::digest(text.trim()).into());
    let tomorrow = unix_seconds(SystemTime::now()) + 24 * 3600;
    if client.http_tokens().await?.iter().any(|token| Some(token.hash) == known && token.expires > tomorrow) {
        return Ok(());
    }
    let mut request = HttpTokenRequest::default();
    request.name = "octopii up".to_owned();
    let (secret, token) = client.create_http_token(&request).await?;
    let removed = if path.exists() { std::fs::remove_file(path) } else { Ok(()) };
    if let Err(e) =
        removed.and_then(|()| create_file_durable(&RealVfs, path, format!("{secret}\n").as_bytes()))
    {
        client.revoke_http_token(token.id()).await?;
        return Err(Failure::failed(format!("cannot write {}: {e}", display_path(path))));
    }
    Ok(())
}

fn describe(output: Output, cluster: &LocalCluster, processes: &[NodeProcess]) {
    for process in processes {
        let url = format!("http://{}", cluster.http[&process.id]);
        output.result(
            format_args!(
                "node {}  {}  {url}  process {}  {}",
                process.id,
                process.addr,
                process.pid(),
                display_path(&process.data_dir)
            ),
            &json!({ "node": process.id, "addr": process.addr, "url": url, "pid": process.pid() })
                .with_name("data_dir", &process.data_dir)
                .with_name("token_file", cluster.dir.join(TOKEN_FILE)),
        );
    }
    let nodes: Vec<_> = cluster.members.values().map(ToString::to_string).collect();
    let hint = match nodes.first() {
        Some(first) if !first.ends_with(&format!(":{}", crate::args::DEFAULT_PORT)) => {
            format!(" --node {}", nodes.join(","))
        }
        _ => String::new(),
    };
    output.line(format_args!(
        "Try, in another terminal:\n  octopii kv{hint} put greeting hello\n  octopii kv{hint} get greeting\n  \
         octopii cluster{hint} status\n  curl -H \"Authorization: Bearer $(cat {})\" http://{}/v1/kv/greeting\nCtrl-C stops the nodes. Their data stays in {}.",
        quoted(cluster.dir.join(TOKEN_FILE).as_os_str()),
        cluster.http[&1],
        display_path(&cluster.dir)
    ));
}

/// Reports nodes that end, until the command is stopped. Does not restart them, so that users can test
/// failures.
async fn watch(
    output: Output,
    cluster: &LocalCluster,
    processes: &mut [NodeProcess],
    mut stop: std::pin::Pin<&mut impl Future<Output = ()>>,
) {
    let mut reported = vec![false; processes.len()];
    loop {
        for (process, is_reported) in processes.iter_mut().zip(&mut reported) {
            if !*is_reported && process.has_ended() {
                *is_reported = true;
                output.result(
                    format_args!(
                        "node {} is down; start it again with:\n  {}",
                        process.id,
                        cluster.command_line(process.id)
                    ),
                    &json!({ "event": "down", "node": process.id }),
                );
            }
        }
        tokio::select! {
            () = &mut stop => return,
            () = sleep(Duration::from_millis(200)) => {}
        }
    }
}
