//! `octopii get`.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::pin::pin;

use octopii::transfer::{Existing, FailureCode, Fetch, FetchError, display_path};
use octopii::{OctopiiRuntime, TransferError};
use serde_json::json;

use crate::args::{Get, GetFrom, exit_with_usage_error};
use crate::delivery::{Delivery, LabelledPeer, check_entries, printer};
use crate::exit::Failure;
use crate::identity::{require_identity, start_fetching_node};
use crate::output::Output;
use crate::process::signals::stop_signal;
use crate::ssh::{self, HostPath, Plan, Session, Task};

pub(crate) async fn run(runtime: &OctopiiRuntime, output: &Output, args: Get) -> Result<(), Failure> {
    let host = ssh::source(&args.from[0]).filter(|_| args.sha256.is_none());
    let GetFrom { peers, path, destination } =
        args.split(host.is_some()).unwrap_or_else(|e| exit_with_usage_error(e));
    // The file would get a numbered name beside the device, or be refused after connecting.
    if destination.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Err(Failure::failed(format!(
            "{} is a device, a pipe or a socket: name a file or a directory as the destination",
            display_path(&destination)
        )));
    }
    if let Some(host) = host {
        return fetch_from_host(runtime, *output, args, host, destination).await;
    }
    let identity = args.identity.identity.as_deref();
    require_identity(&peers, identity)?;
    let stop = pin!(stop_signal(false)?);
    let content = args.sha256.map_or_else(|| path.clone(), |digest| digest.to_string());
    let (node, _dir) = start_fetching_node(runtime, &peers, identity, &content, &destination).await?;
    let peers: Vec<_> = peers.into_iter().map(LabelledPeer::from).collect();
    let delivery = Delivery { node: &node, peers: &peers, output: *output, stop, dry_run: false };
    let outcome = fetch(delivery, &args, path, destination).await;
    node.shutdown().await;
    outcome
}

/// Fetches over ssh.
async fn fetch_from_host(
    runtime: &OctopiiRuntime,
    output: Output,
    mut args: Get,
    host: HostPath,
    destination: PathBuf,
) -> Result<(), Failure> {
    args.existing.get_or_insert(Existing::Replace);
    let mut stop = pin!(stop_signal(false)?);
    let plan =
        Plan { hosts: &[host], task: Task::Share, args: &args.ssh, retries: args.transfer.retries, output };
    let session = Session::open(runtime, plan, stop.as_mut()).await?;
    let delivery = Delivery { node: session.node(), peers: &session.peers(), output, stop, dry_run: false };
    let outcome = fetch(delivery, &args, session.shared().1, destination).await;
    session.finish(outcome).await
}

/// Fetches a file or directory, and prints the result.
async fn fetch(
    mut delivery: Delivery<'_>,
    args: &Get,
    path: String,
    destination: PathBuf,
) -> Result<(), Failure> {
    let Delivery { node, output, .. } = delivery;
    let advice = "stopped; the received part stays for a day, so repeat the command to continue";
    let fetched = delivery.run(advice, async |peers, bars| {
        let fetch = match (args.sha256, peers.addresses().next(), peers.missing.last()) {
            (_, None, Some((_, error))) => return Err(error.clone().into()),
            (Some(digest), ..) => node.fetch_digest(digest, peers.addresses(), destination),
            (None, ..) => node.fetch(peers.found[0].1, path, destination),
        };
        let fetch = args
            .transfer
            .timeout()
            .into_iter()
            .fold(fetch, Fetch::timeout)
            .existing(args.existing.unwrap_or_default())
            .on_progress(bars.callback())
            .retries(args.transfer.retries)
            .compress(args.transfer.compress)
            .rate_limit(args.transfer.limit_rate.map_or(0, NonZeroU64::get));
        fetch.await.map(|fetched| (peers.label(fetched.peer), fetched))
    });
    let (label, mut fetched) = match fetched.await? {
        Err(FetchError::Transfer(TransferError::Unacceptable(refusal)))
            if refusal.code == FailureCode::Skipped =>
        {
            output.result(format_args!("skipped: {refusal}"), &json!({ "skipped": refusal.message }));
            return Ok(());
        }
        fetched => fetched?,
    };
    let Some(mut report) = fetched.tree.take() else {
        printer::fetched_file(output, &label, &fetched);
        return Ok(());
    };
    // Only the sender counts them.
    report.omitted = report.failures.iter().filter(|entry| printer::is_omitted(entry)).count() as u64;
    printer::fetched_directory(output, &label, &fetched, &report);
    check_entries([&*report].into_iter(), false)
}
