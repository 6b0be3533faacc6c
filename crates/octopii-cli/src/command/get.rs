//! `octopii get`.

use std::pin::pin;

use octopii::TransferError;
use octopii::transfer::{FailureCode, Fetch, FetchError, FetchEvent};
use serde_json::json;
use tokio::io::stdout;

use crate::context::Context;
use crate::delivery::{Delivery, check_entries, printer};
use crate::exit::Failure;
use crate::output::Output;
use crate::output::progress::TransferBars;
use crate::plan::{Plan, Pull};
use crate::process::signals::Stop;
use crate::ssh::Session;

pub(crate) async fn run(cx: &mut Context, plan: Plan<Pull>) -> Result<(), Failure> {
    let mut delivery = plan.route.open(cx, Stop::listen()?).await?;
    let outcome = match (delivery.session.as_ref().map(Session::shared), plan.content.path.clone()) {
        (Some(shared), Some(requested)) if shared != requested => Err(Failure::failed(
            "the host offers another name than the requested one, so nothing was written",
        )),
        (shared, requested) => fetch(&mut delivery, &plan, shared.or(requested).unwrap_or_default()).await,
    };
    delivery.finish(outcome).await
}

/// Fetches a file or directory, and prints the result.
async fn fetch(delivery: &mut Delivery, plan: &Plan<Pull>, path: String) -> Result<(), Failure> {
    let Pull { digest, destination, is_piped, .. } = &plan.content;
    let (node, output, (label, address)) =
        (delivery.node.clone(), delivery.output, delivery.peers[0].clone());
    let (mut options, dry_run) = (plan.options.clone(), plan.options.dry_run());
    options.set_exclude(plan.content.exclude(&path)?);
    let configure = |fetch: Fetch, label: String| match plan.lists_entries {
        true => fetch
            .plan(options)
            .on_entry(move |path, outcome| printer::entry(output, &label, path, outcome, dry_run)),
        false => fetch.plan(options),
    };
    if plan.is_watch {
        let fetch = configure(node.fetch(address, path, destination), label.clone());
        return delivery.stop.end(pin!(watch(output, &label, fetch))).await;
    }
    let advice = match is_piped {
        true => "stopped; standard output is incomplete",
        false if dry_run || !plan.options.resume() => "stopped before the end",
        false => "stopped; the received part stays for a day, so repeat the command to continue",
    };
    let peers = delivery.resolve(advice).await?;
    let fetch = match (*digest, &peers.found[..], peers.missing.last()) {
        (_, [], Some((_, error))) => return Err(FetchError::from(error.clone()).into()),
        (Some(digest), ..) if *is_piped => node.fetch_digest_into(digest, peers.addresses(), stdout()),
        (Some(digest), ..) => node.fetch_digest(digest, peers.addresses(), destination),
        (None, found, _) if *is_piped => node.fetch_into(found[0].1, path, stdout()),
        (None, found, _) => node.fetch(found[0].1, path, destination),
    };
    // The lines of entries would tear the bars.
    let bars = TransferBars::new(output, if plan.lists_entries { &[] } else { &peers.found });
    let fetch = configure(fetch, label.clone()).on_progress(bars.callback());
    let mut fetched = match delivery.wait(advice, &bars, pin!(fetch.into_future())).await? {
        Err(FetchError::Transfer(TransferError::Unacceptable(refusal)))
            if refusal.code == FailureCode::Skipped =>
        {
            output.result(format_args!("skipped: {refusal}"), &json!({ "skipped": refusal.message }));
            return Ok(());
        }
        // Its message would promise that another fetch continues the file.
        Err(FetchError::Interrupted { peer, reason }) if *is_piped => {
            let peer = if delivery.session.is_some() { label } else { peer.to_string() };
            return Err(Failure::failed(format!(
                "standard output is incomplete: {peer} stopped sending ({reason}); discard it, and start again"
            )));
        }
        fetched => fetched?,
    };
    if *is_piped {
        fetched.path = "-".into();
    }
    printer::fetched(output, &peers.label(fetched.peer), &fetched, dry_run);
    check_entries(fetched.tree.as_deref().into_iter(), plan.options.strict())
}

/// Fetches a directory and its changes. Prints a line for each fetch.
async fn watch(output: Output, peer: &str, fetch: Fetch) -> Result<(), Failure> {
    let (mut watch, mut is_back) = (fetch.watch()?, false);
    while let Some(event) = watch.next().await {
        match event? {
            FetchEvent::Fetched { fetched, in_sync, .. } => {
                let is_back = std::mem::take(&mut is_back);
                fetched
                    .tree
                    .iter()
                    .for_each(|tree| printer::changes(output, peer, "fetched", tree, in_sync, is_back));
            }
            FetchEvent::Interrupted { error, .. } => {
                printer::interruption(output, peer, error);
                is_back = true;
            }
            _ => {}
        }
    }
    Err(Failure::failed("the node has shut down"))
}
