//! `octopii node`.

mod join_token;

use std::net::SocketAddr;

use octopii::raft::BootstrapError;
use octopii::transfer::{InboxPolicy, display_path};
use octopii::{Address, Config, IdentitySource, OctopiiNode, OctopiiRuntime, Settings};
use serde_json::json;
use tokio::sync::mpsc;

use crate::args::Node;
use crate::command::node::join_token::read_join_token;
use crate::delivery::printer;
use crate::exit::Failure;
use crate::http::HttpPort;
use crate::output::{CommandLine, Output};
use crate::process::signals::{reload_signal, stop_signal};

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Node) -> Result<(), Failure> {
    let Node { until_eof, replace, no_add, .. } = args;
    let has_join = args.join.is_some();
    let (config, settings) = config(args)?;
    let is_token_gone = has_join && !matches!(config.identity, IdentitySource::Token(_));
    let members: Vec<Address> = match &config.identity {
        IdentitySource::Token(token) if config.consensus && config.members.is_empty() && !no_add => {
            token.addresses().iter().filter_map(|addr| addr.parse().ok()).collect()
        }
        _ if replace.is_some() && !is_token_gone => {
            return Err(Failure::failed("--replace is for a new node: add --join TOKEN"));
        }
        _ => Vec::new(),
    };
    let (arrived, mut arrivals) = mpsc::channel(1024);
    let policy =
        InboxPolicy::new(config.data_dir.join("inbox")).existing(config.existing).on_received(move |chunk| {
            let _ = arrived.blocking_send(chunk);
        });
    // Listen for signals before writing to disk, so that a signal during recovery stops the node.
    let stop = stop_signal(until_eof)?;
    tokio::pin!(stop);
    let mut reload = reload_signal()?;
    let http = settings.http.clone();
    let builder = OctopiiNode::builder(config).settings(settings);
    let starting = builder.receive(octopii::transfer::INBOX, policy).start(runtime);
    let node = tokio::select! {
        node = starting => node.map_err(Failure::failed)?,
        () = &mut stop => return Ok(()),
    };
    let http = HttpPort::open(&node, &http).await?;
    output.result(
        format_args!(
            "node {} listens on {}, data in {}",
            node.node_id(),
            node.local_addr(),
            display_path(node.data_dir())
        ),
        &json!({ "event": "listening", "node": node.node_id(), "addr": node.local_addr() }),
    );
    http.announce(*output);
    let (joined, added) = (node.joined(), node.join_cluster(&members, replace));
    tokio::pin!(joined, added);
    let (mut joining, mut adding) = (true, false);
    let is_outside = node.consensus_status().is_some_and(|status| status.members.is_empty());
    if is_token_gone && is_outside && !no_add {
        let (id, addr) = (node.node_id(), node.local_addr());
        tracing::warn!(
            "the token is gone, so this node cannot add itself: run `{}`",
            CommandLine::new("cluster add").arg(id).arg(addr)
        );
    }
    let outcome = loop {
        tokio::select! {
            () = &mut stop => break Ok(()),
            () = reload.requested() => {
                http.reload_certificate().await;
                match node.reload_identity().await {
                    Ok(changed) => output.result(
                        if changed { "a new identity is in use" } else { "the identity has not changed" },
                        &json!({ "event": "reloaded", "changed": changed }),
                    ),
                    Err(e) => tracing::error!("cannot reload the identity, so the current one stays in use: {e}"),
                }
            }
            outcome = &mut joined, if joining => {
                joining = false;
                match outcome {
                    Ok(()) => match node.unreachable_member_address() {
                        None if members.is_empty() => ready(*output, &node),
                        None => adding = true,
                        Some(listed) => unreachable(*output, &node, &listed),
                    },
                    // The node has logged the removal, and redirects clients to other nodes.
                    Err(BootstrapError::Removed { node }) => {
                        let event = json!({ "event": "removed", "node": node });
                        output.result("not ready: removed from the cluster", &event);
                    }
                    Err(e) => break Err(Failure::failed(e)),
                }
            }
            outcome = &mut added, if adding => {
                adding = false;
                match outcome {
                    Ok(true) => output.line("joined the cluster as a voter"),
                    Ok(false) => output.line("joined the cluster as a learner, because it has enough voters"),
                    // A member must keep running, because the quorum may depend on it.
                    Err(e) if node.consensus_status().is_some_and(|status| !status.members.is_empty()) => {
                        tracing::warn!("the join is incomplete: {}; see `octopii cluster status`", e.message);
                    }
                    Err(e) => break Err(Failure::failed(format!("cannot join the cluster: {}", e.message))),
                }
                ready(*output, &node);
            }
            reason = node.consensus_stopped() => {
                let advice = "fix the cause, then start the node again";
                break Err(Failure::failed(format!("consensus on this node has stopped: {reason} ({advice})")));
            }
            Some(chunk) = arrivals.recv() => printer::received_file(*output, &chunk),
        }
    };
    http.close().await;
    node.shutdown().await;
    // Report files that were acknowledged during the shutdown.
    while let Ok(chunk) = arrivals.try_recv() {
        printer::received_file(*output, &chunk);
    }
    outcome
}

fn ready(output: Output, node: &OctopiiNode) {
    output.result("ready", &json!({ "event": "ready", "node": node.node_id() }));
}

/// Reports that the members expect the node at another address, and explains how to start it there.
fn unreachable(output: Output, node: &OctopiiNode, listed: &Address) {
    let (id, local) = (node.node_id(), node.local_addr());
    let bind = listed.ip().unwrap_or_else(|| SocketAddr::new(local.ip(), listed.port()));
    let new = if local.ip().is_unspecified() { format!("HOST:{}", local.port()) } else { local.to_string() };
    output.result(
        format_args!(
            "not ready: the members expect node {id} at {listed}, but it listens on {local}. Start it with --bind {bind}, or with \
             --advertise {listed} if that address leads here. If this machine has a new address, run `{}`", CommandLine::new("cluster move").arg(id).arg(new)
        ),
        &json!({ "event": "unreachable", "node": id, "addr": local, "listed": listed }),
    );
}

fn config(args: Node) -> Result<(Config, Settings), Failure> {
    let (mut config, mut settings) =
        Config::load_with_settings(args.config.as_deref()).map_err(Failure::failed)?;
    settings.advertise = args.advertise.or(settings.advertise);
    settings.no_form |= args.no_form;
    settings.http = args.http.apply(settings.http);
    if let Some(dir) = args.data_dir {
        config.data_dir = dir;
    }
    if let Some(bind) = args.bind {
        config.bind = bind;
    }
    config.authority = args.authority.or(config.authority);
    let token =
        if args.identity.is_some() { None } else { read_join_token(args.join.as_deref(), &config.data_dir)? };
    if let Some(token) = token {
        config.identity = IdentitySource::Token(token);
    } else if args.join.is_some() {
        // The node has joined before, so its identity is in the data directory.
        config.identity = IdentitySource::Auto;
    } else if let Some(path) = args.identity {
        config.identity = IdentitySource::File(path);
    } else if let Some(dir) = args.authority_dir {
        config.identity = IdentitySource::LocalAuthority(dir);
    }
    config.node_id = args.id.or(config.node_id);
    config.members.extend(args.members);
    Ok((config, settings))
}
