//! `octopii up`.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use octopii::Client;
use octopii::identity::HttpTokenRequest;
use octopii::raft::KvCommand;
use octopii::transfer::display_path;
use octopii::vfs::{RealVfs, create_file_durable};
use octopii_sha256::internal::sha256;
use octopii_ssh::internal::StopSignal;
use octopii_ssh::internal::paths::quoted;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::args::UpArgs;
use crate::context::CommandContext;
use crate::exit::Failure;
use crate::local_cluster::{LocalCluster, START_TIMEOUT};
use crate::output::{CommandLine, Output, WithFileName, unix_seconds};

pub(crate) async fn run(cx: &mut CommandContext, args: UpArgs) -> Result<(), Failure> {
    let mut stop = StopSignal::listen()?;
    if args.base_port > u16::MAX - 2 {
        return Err(Failure::failed(
            "--base-port is the first of three ports, so it must be below 65534",
        ));
    }
    std::fs::create_dir_all(&args.dir).map_err(|e| Failure::at(&args.dir, e))?;
    let addresses = (0..3).map(|n| ([127, 0, 0, 1], args.base_port + n).into()).collect();
    let mut cluster = LocalCluster::new(&cx.runtime, args.dir, addresses, None)?;
    for n in 1..=3 {
        cluster.http.insert(n.into(), http_addr(args.base_port, n));
        cluster.start(n.into())?;
    }
    let outcome = stop.end(pin!(supervise(cx.output, &mut cluster))).await;
    cluster.stop().await;
    outcome
}

/// Describes the cluster when it is ready. Then reports nodes that end, and does not restart them,
/// so that users can test failures.
async fn supervise(output: Output, cluster: &mut LocalCluster) -> Result<(), Failure> {
    cluster.wait_until_ready().await?;
    wait_for_writes(cluster).await?;
    describe(output, cluster);
    loop {
        for (id, process) in cluster.processes.extract_if(.., |_, process| process.has_ended()) {
            // The data directory contains the other options.
            let start = CommandLine::new("node --data-dir").path(&process.data_dir).words("--http");
            output.result(
                format_args!(
                    "node {id} is down; start it again with:\n  {}",
                    start.arg(cluster.http[&id])
                ),
                &json!({ "event": "down", "node": id }),
            );
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the usual HTTP address of the node `n`, or any free port if another cluster may need
/// that one.
fn http_addr(base_port: u16, n: u16) -> SocketAddr {
    let usual = SocketAddr::from(([127, 0, 0, 1], 4779 + n));
    let is_free = base_port == crate::args::DEFAULT_PORT && TcpListener::bind(usual).is_ok();
    if is_free { usual } else { SocketAddr::new(usual.ip(), 0) }
}

/// Waits until the cluster accepts writes, and has the token.
async fn wait_for_writes(cluster: &LocalCluster) -> Result<(), Failure> {
    // Replaces a value with the same value. This goes through the log like every write, but changes
    // nothing.
    let value = Some(Vec::new());
    let write =
        KvCommand::CompareAndSet { key: Vec::new(), expected: value.clone(), value }.encode();
    let end = Instant::now() + START_TIMEOUT;
    while let Err(status) = cluster.client.propose(write.clone()).await {
        if Instant::now() > end {
            return Err(Failure::failed(format!(
                "the nodes answer, but the cluster accepts no writes: {}",
                status.message
            )));
        }
        sleep(Duration::from_millis(50)).await;
    }
    // The first leader of a new cluster can still change.
    loop {
        match provide_token(&cluster.dir.join(TOKEN_FILE), &cluster.client).await {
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
        std::fs::read_to_string(path).ok().map(|text| sha256(text.trim().as_bytes()));
    let tomorrow = unix_seconds(SystemTime::now()) + 24 * 3600;
    if client
        .http_tokens()
        .await?
        .iter()
        .any(|token| Some(token.hash) == known && token.expires > tomorrow)
    {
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

fn describe(output: Output, cluster: &LocalCluster) {
    for process in cluster.processes.values() {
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
        "The status page is at http://{}/, and takes the token in {}.",
        cluster.http[&1],
        display_path(&cluster.dir.join(TOKEN_FILE))
    ));
    output.line(format_args!(
        "Try, in another terminal:\n  octopii kv{hint} put greeting hello\n  octopii kv{hint} get greeting\n  \
         octopii cluster{hint} status\n  curl -H \"Authorization: Bearer $(cat {})\" http://{}/v1/kv/greeting\nCtrl-C stops the nodes. Their data stays in {}.",
        quoted(cluster.dir.join(TOKEN_FILE).as_os_str()),
        cluster.http[&1],
        display_path(&cluster.dir)
    ));
}
