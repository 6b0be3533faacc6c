//! `octopii node`.

mod join_token;

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use octopii::internal::has_ipv6;
use octopii::raft::{BootstrapError, ConsensusStatus};
use octopii::transfer::{InboxPolicy, display_path};
use octopii::{Address, Config, IdentitySource, NodeId, OctopiiNode};
use octopii_ssh::internal::{MustFinish, StopSignal, listen};
use serde_json::json;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use crate::args::NodeArgs;
use crate::command::node::join_token::read_join_token;
use crate::context::{CommandContext, PORT_ANNOUNCEMENT};
use crate::delivery::received;
use crate::exit::Failure;
use crate::output::{CommandLine, Output};
use crate::process::systemd;
use crate::{identity, setting_names};

/// Pause between two looks at the members, while the node waits to be added.
const MEMBERSHIP_POLL: Duration = Duration::from_millis(200);

/// Time for a shutdown beside its drain. A node that needs longer can have a hung disk.
const CLOSING_TIME: Duration = Duration::from_secs(30);

pub(crate) async fn run(cx: &mut CommandContext, args: NodeArgs) -> Result<(), Failure> {
    let NodeArgs { until_eof, replace, no_add, force, .. } = args;
    let has_join = args.join.is_some();
    let output = cx.output;
    let config = config(args)?;
    let is_token_gone = has_join && !matches!(config.identity, IdentitySource::Token(_));
    let members: Vec<Address> = match &config.identity {
        IdentitySource::Token(token)
            if config.consensus && config.members.is_empty() && !no_add =>
        {
            token.addresses().iter().filter_map(|addr| addr.parse().ok()).collect()
        }
        _ if replace.is_some() && !is_token_gone => {
            return Err(Failure::failed("--replace is for a new node: add --join TOKEN"));
        }
        _ => Vec::new(),
    };
    let (arrived, mut arrivals) = mpsc::channel(1024);
    let policy = InboxPolicy::new(config.data_dir.join("inbox"))
        .existing(config.existing)
        .on_received(move |chunk| {
            let _ = arrived.blocking_send(chunk);
        });
    // Listen for signals before writing to disk, so that a signal during recovery stops the node.
    let mut stop = StopSignal::listen_except_hangup()?;
    if until_eof {
        stop = stop
            .or_end_of_input()
            .map_err(|e| Failure::failed(format!("cannot start a thread: {e}")))?;
    }
    let mut hangup = listen(SignalKind::hangup())?;
    let http = config.http.clone();
    let builder = OctopiiNode::builder(config.clone()).receive(octopii::transfer::INBOX, policy);
    let builder = if force { builder.form_again() } else { builder };
    if stop.guard("", pin!(cx.open_port_early(&http))).await.is_err() {
        return Ok(());
    }
    let starting = builder.any_order(true).start(&cx.runtime);
    let Ok(node) = stop.guard("", pin!(starting)).await else { return Ok(()) };
    let node = node.map_err(|error| setting_names::of_node(&error, &config))?;
    cx.nodes.push(node.clone());
    let id = node.node_id();
    let addr = node.local_addr();
    let line =
        format!("node {id}{PORT_ANNOUNCEMENT}{addr}, data in {}", display_path(node.data_dir()));
    cx.announce(&node, &http, &line, &json!({ "event": "listening", "node": id, "addr": addr }))
        .await?;
    let is_outside = node.consensus_status().is_some_and(|status| status.members.is_empty());
    if is_token_gone && is_outside && !no_add {
        tracing::warn!(
            "the --join file is missing or empty, so this node cannot add itself to the cluster: \
             run `{}`",
            CommandLine::new("cluster add").arg(id).arg(addr)
        );
    }
    let mut joining = pin!(async {
        join(output, &node, &members, replace).await?;
        std::future::pending::<Result<Infallible, Failure>>().await
    });
    let outcome = loop {
        tokio::select! {
            () = &mut stop.0 => break Ok(()),
            Some(()) = hangup.recv() => reload(cx, &node).await,
            Err(failure) = &mut joining => break Err(failure),
            reason = node.consensus_stopped() => {
                let advice = "fix the cause, then start the node again";
                break Err(Failure::failed(format!("consensus on this node has stopped: {reason} ({advice})")));
            }
            Some(chunk) = arrivals.recv() => received::file(output, &chunk),
        }
    };
    systemd::stopping();
    tokio::select! {
        () = cx.close() => {}
        never = ignore_signals(config.rpc.drain_timeout + CLOSING_TIME) => match never {},
    }
    // Report files that were acknowledged during the shutdown.
    while let Ok(chunk) = arrivals.try_recv() {
        received::file(output, &chunk);
    }
    outcome
}

/// Keeps further signals from cutting a shutdown short, for as long as a normal one can take.
async fn ignore_signals(time: Duration) -> Infallible {
    let ignoring = async {
        while let Ok(stop) = StopSignal::listen_except_hangup() {
            stop.0.await;
        }
    };
    tokio::select! {
        () = ignoring => {}
        () = tokio::time::sleep(time) => {}
    }
    std::future::pending().await
}

/// Waits until the node has its place in the cluster, and prints whether it is ready. With
/// `members`, it adds itself.
async fn join(
    output: Output,
    node: &OctopiiNode,
    members: &[Address],
    replace: Option<NodeId>,
) -> Result<(), Failure> {
    match node.joined().await {
        // The node has logged the removal, and redirects clients to other nodes.
        Err(BootstrapError::Removed { node }) => {
            output.result(
                "not ready: removed from the cluster",
                &json!({ "event": "removed", "node": node }),
            );
            return Ok(());
        }
        Err(BootstrapError::NotInCluster { .. }) => wait_until_added(output, node).await,
        joined => joined.map_err(Failure::failed)?,
    }
    if let Some(listed) = node.unreachable_member_address() {
        unreachable(output, node, &listed);
        return Ok(());
    }
    if !members.is_empty() {
        match node.join_cluster(members, replace).await {
            Ok(true) => output.line("joined the cluster as a voter"),
            Ok(false) => {
                output
                    .line("joined the cluster as a learner, because the cluster has enough voters");
            }
            // A member must keep running, because the quorum may depend on it.
            Err(e) if node.consensus_status().is_some_and(|status| !status.members.is_empty()) => {
                tracing::warn!(
                    "this node is a member of the cluster, but a later step of joining failed: {}; \
                     see `octopii cluster status`",
                    e.message
                );
            }
            Err(e) => {
                return Err(Failure::failed(format!("cannot join the cluster: {}", e.message)));
            }
        }
    }
    if node.consensus_status().is_some_and(|status| status.members.is_empty()) {
        let id = node.node_id();
        tracing::warn!(
            "node {id} belongs to no cluster, so it stores no keys yet: add it to your cluster \
             with `octopii cluster add`. Only if you have none yet, form one: restart the node \
             with `--member {id}=ADDRESS`"
        );
    }
    output.result("ready", &json!({ "event": "ready", "node": node.node_id() }));
    Ok(())
}

/// Waits while the initial members run a cluster without this node, as after its removal.
async fn wait_until_added(output: Output, node: &OctopiiNode) {
    let id = node.node_id();
    output.result(
        format_args!(
            "not ready: the initial members already run a cluster, of which node {id} is not a \
             member. This node waits until you add it with `octopii cluster add {id} ADDRESS`"
        ),
        &json!({ "event": "waiting", "node": id }),
    );
    let is_member = |status: ConsensusStatus| status.members.iter().any(|member| member.id == id);
    while !node.consensus_status().is_some_and(is_member) {
        tokio::time::sleep(MEMBERSHIP_POLL).await;
    }
}

/// Reads the certificates again.
async fn reload(cx: &CommandContext, node: &OctopiiNode) {
    // The caller notices a signal only afterwards.
    let _reloading = MustFinish::begin();
    if let Some(server) = &cx.http
        && let Err(e) = server.reload_certificate().await
    {
        tracing::error!(
            "cannot reload the HTTPS certificate, so the current one stays in use: {e}"
        );
    }
    match node.reload_identity().await {
        Ok(changed) => cx.output.result(
            if changed { "a new identity is in use" } else { "the identity has not changed" },
            &json!({ "event": "reloaded", "changed": changed }),
        ),
        Err(e) => {
            tracing::error!("cannot reload the identity, so the current one stays in use: {e}");
        }
    }
}

/// Reports that the members expect the node at another address, and explains how to start it there.
fn unreachable(output: Output, node: &OctopiiNode, listed: &Address) {
    let id = node.node_id();
    let local = node.local_addr();
    let bind = listed.ip().unwrap_or_else(|| SocketAddr::new(local.ip(), listed.port()));
    let new = if local.ip().is_unspecified() {
        format!("HOST:{}", local.port())
    } else {
        local.to_string()
    };
    output.result(
        format_args!(
            "not ready: the members expect node {id} at {listed}, but it listens on {local}. \
             Start it with --bind {bind}. If {listed} is forwarded to this machine, use \
             --advertise {listed} instead. If this machine has a new address, run `{}`",
            CommandLine::new("cluster move").arg(id).arg(new)
        ),
        &json!({ "event": "unreachable", "node": id, "addr": local, "listed": listed }),
    );
}

fn config(args: NodeArgs) -> Result<Config, Failure> {
    let mut config = Config::load(args.config.as_deref()).map_err(Failure::failed)?;
    config.advertise = args.advertise.or(config.advertise);
    config.no_form |= args.no_form;
    config.endpoint.tcp |= args.tcp;
    config.endpoint.transport = args.dial.transport.map_or(config.endpoint.transport, Into::into);
    config.http = args.http.apply(config.http);
    config.data_dir = args.data_dir.unwrap_or(config.data_dir);
    config.bind = supported_address(args.bind.unwrap_or(config.bind), has_ipv6);
    config.http.bind = config.http.bind.map(|addr| supported_address(addr, has_ipv6));
    config.authority = args.authority.or(config.authority);
    let token = if args.identity.is_some() {
        None
    } else {
        read_join_token(args.join.as_deref(), &config.data_dir)?
    };
    if let Some(token) = token {
        config.identity = IdentitySource::Token(token);
    } else if args.join.is_some() {
        // The node has joined before, so its identity is in the data directory.
        config.identity = IdentitySource::Auto;
    } else if let Some(path) = args.identity {
        config.identity = identity::source(&path)?;
    } else if let Some(dir) = args.authority_dir {
        config.identity = IdentitySource::LocalAuthority(dir);
    }
    config.node_id = args.id.or(config.node_id);
    config.members.extend(args.members);
    let is_shared = |http: SocketAddr| {
        let overlaps = http.ip() == config.bind.ip()
            || [http, config.bind].iter().any(|it| it.ip().is_unspecified());
        overlaps && http.port() == config.bind.port() && http.port() != 0
    };
    if config.endpoint.tcp && config.http.bind.is_some_and(is_shared) {
        return Err(Failure::failed(
            "with --tcp, the node needs its TCP port for itself: give HTTP another port, such as \
             4780",
        ));
    }
    Ok(config)
}

/// `[::]` stands for all addresses of both families, so that one configuration suits every machine.
fn supported_address(addr: SocketAddr, has_ipv6: fn() -> bool) -> SocketAddr {
    if addr.ip() == Ipv6Addr::UNSPECIFIED && !has_ipv6() {
        return SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), addr.port());
    }
    addr
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wildcard_address_falls_back_to_ipv4() {
        let bound =
            |addr: &str, has_ipv6| supported_address(addr.parse().unwrap(), has_ipv6).to_string();
        assert_eq!(bound("[::]:4701", || true), "[::]:4701");
        assert_eq!(bound("[::]:4701", || false), "0.0.0.0:4701");
        assert_eq!(bound("[::1]:4701", || false), "[::1]:4701");
    }
}
