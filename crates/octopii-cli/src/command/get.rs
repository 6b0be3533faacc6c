//! `octopii get`.

mod wildcards;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use octopii::TransferError;
use octopii::transfer::{FailureCode, Fetch, FetchError, FetchEvent, decode_name, display_path, encode_name};
use serde_json::json;
use tokio::io::stdout;
use tokio::time::timeout;

use crate::context::Context;
use crate::delivery::{Delivery, check_entries, printer};
use crate::exit::{Failure, Kind};
use crate::files::create_dir_durable;
use crate::output::Output;
use crate::output::log::ADVICE;
use crate::output::progress::TransferBars;
use crate::plan::{Plan, Pull};
use crate::process::signals::Stop;
use crate::ssh::Session;

/// Time for a fetch to report its result after its node has shut down.
const LAST_RESULT: Duration = Duration::from_millis(250);

/// Fetches the sources one after the other. A failure does not stop the others.
pub(crate) async fn run(cx: &mut Context, plans: Vec<Plan<Pull>>) -> Result<(), Failure> {
    let (mut next, mut names, mut results) =
        (Stop::listen()?, BTreeSet::new(), Results::new(cx.output, plans.len()));
    for plan in &plans {
        // Each source has its own listener, which also has the signals during the source before it.
        let stop = std::mem::replace(&mut next, Stop::listen()?);
        let outcome = async {
            let mut delivery = plan.route.open(cx, stop).await?;
            let outcome = fetch_matches(&mut delivery, plan, &mut names).await;
            delivery.finish(outcome).await
        };
        results.add(outcome.await)?;
        cx.close().await;
    }
    results.conclude()
}

/// The failures of some fetches.
struct Results {
    output: Output,
    all: usize,
    failed: Vec<Kind>,
}

impl Results {
    fn new(output: Output, all: usize) -> Self {
        Self { output, all, failed: Vec::new() }
    }

    /// Prints a failure, or returns it if no further fetch follows.
    fn add(&mut self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        match outcome {
            Err(failure) if self.all > 1 && failure.kind != Kind::Stopped => {
                self.output.failure(&failure);
                self.failed.push(failure.kind);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn conclude(self) -> Result<(), Failure> {
        match self.failed.len() {
            0 => Ok(()),
            _ if self.failed == vec![Kind::Unreachable; self.all] => {
                Err(Failure::unreachable("no peer could be reached"))
            }
            failed => Err(Failure::failed(format!("{failed} of {} sources failed", self.all))),
        }
    }
}

/// Fetches one source, or all matches of its wildcards. `names` are those of the earlier sources.
async fn fetch_matches(
    delivery: &mut Delivery,
    plan: &Plan<Pull>,
    names: &mut BTreeSet<PathBuf>,
) -> Result<(), Failure> {
    let Pull { path: requested, destination, needs_one, .. } = &plan.content;
    let path = delivery.session.as_ref().map(Session::shared).or(requested.clone()).unwrap_or_default();
    if requested.as_ref().is_some_and(|requested| last_name(requested) != last_name(&path)) {
        return Err(Failure::failed(
            "the host offers another name than the requested one, so nothing was written",
        ));
    }
    let (paths, destination) =
        match wildcards::expand(delivery, &path, plan.content.exclude_matches()?).await? {
            None => (vec![path], destination.clone()),
            Some(paths) if !needs_one => (paths, destination.join("")),
            Some(paths) if paths.len() == 1 => (paths, destination.clone()),
            Some(paths) => {
                let advice = "end the destination with a slash, and leave out --as, --files-from and --watch";
                return Err(Failure::failed(format!("{path:?} matches {} entries: {advice}", paths.len())));
            }
        };
    let (mut results, label) = (Results::new(delivery.output, paths.len()), delivery.peers[0].0.clone());
    for path in paths {
        let (name, is_hosted) = (last_name(&path), delivery.session.is_some());
        // With `replace`, the second source would destroy the first.
        let outcome = match names.insert(name.clone()) {
            true => fetch_creating(delivery, plan, path, &destination).await,
            false => Err(Failure::at(
                decode_name(&path).as_ref(),
                "an earlier source has the same name: fetch it into another directory",
            )),
        };
        let has_several = results.all > 1 || names.len() > 1;
        results.add(outcome.map_err(|failure| match has_several && failure.kind == Kind::Failed {
            true => Failure::at(&name, if is_hosted { failure.naming(&label) } else { failure }),
            false => failure,
        }))?;
    }
    results.conclude()
}

fn last_name(path: &str) -> PathBuf {
    Path::new(&decode_name(path)).file_name().unwrap_or_default().into()
}

/// Fetches into directories that the umask has formed. The receiver would close new ones to other users.
async fn fetch_creating(
    delivery: &mut Delivery,
    plan: &Plan<Pull>,
    path: String,
    destination: &Path,
) -> Result<(), Failure> {
    let is_directory =
        plan.options.name().is_some() || destination.as_os_str().as_encoded_bytes().ends_with(b"/");
    let is_new =
        |dir: &&Path| !plan.options.dry_run() && *dir != Path::new("") && dir.symlink_metadata().is_err();
    let new: Vec<_> = destination.ancestors().skip(usize::from(!is_directory)).take_while(is_new).collect();
    if let Some(dir) = new.first() {
        create_dir_durable(dir)
            .map_err(|e| Failure::at(dir, format!("cannot create it: {e}; choose another destination")))?;
    }
    let outcome = fetch(delivery, plan, path, destination).await;
    // A directory with a partial file stays.
    if outcome.is_err()
        && let Err(e) = new.iter().try_for_each(std::fs::remove_dir)
    {
        tracing::debug!("a new directory stays: {e}");
    }
    outcome
}

/// Fetches a file or directory, and prints the result.
async fn fetch(
    delivery: &mut Delivery,
    plan: &Plan<Pull>,
    path: String,
    mut destination: &Path,
) -> Result<(), Failure> {
    let Pull { digest, is_piped, restores, .. } = &plan.content;
    let (node, output, (label, address)) =
        (delivery.node.clone(), delivery.output, delivery.peers[0].clone());
    let (mut options, dry_run) = (plan.options.clone(), plan.options.dry_run());
    options.set_exclude(plan.content.exclude(&path)?);
    let name = digest.map_or_else(|| last_name(&path), |digest| digest.to_string().into());
    let typed = [
        options.name().as_deref().map(decode_name),
        destination.file_name().map(Into::into),
        Some(name.clone().into()),
    ];
    // In `get --existing replace host:backup/site site`, the destination is the directory to update. A file of that
    // name goes into it instead.
    let parent = Path::new(".").join(destination.with_file_name(""));
    let is_namesake = !destination.as_os_str().as_encoded_bytes().ends_with(b"/") && typed[1] == typed[2];
    if *restores
        && is_namesake
        && typed[0].is_none()
        && destination.is_dir()
        && wildcards::is_directory(delivery, &path).await?
    {
        options.set_name(Some(encode_name(&name)));
        destination = &parent;
    }
    let warn_if_numbered = |copy: &Path| {
        if !is_piped && !typed.contains(&copy.file_name().map(Into::into)) {
            let (copy, advice) = (
                display_path(copy),
                "--existing replace updates the existing one, a directory with --as NAME",
            );
            tracing::warn!(target: ADVICE, "the name exists with other content, so the copy is {copy}; {advice}");
        }
    };
    if plan.lists_entries {
        let label = label.clone();
        printer::list_entries(output, &mut options, move |_| label.clone());
    }
    if plan.is_watch {
        let fetch = node.fetch(address, path, destination).plan(options);
        return delivery.stop.end(pin!(watch(output, &label, fetch, warn_if_numbered))).await;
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
    let mut fetching = fetch.plan(options).on_progress(bars.callback()).into_future();
    let outcome = match delivery.wait(advice, &bars, fetching.as_mut()).await {
        Ok(outcome) => outcome,
        // The shutdown lets a fetch end that is almost complete. Only further ones are then stopped.
        Err(stopped) => {
            delivery.stop = Stop(Box::pin(async {}));
            Ok(timeout(LAST_RESULT, fetching).await.ok().and_then(Result::ok).ok_or(stopped)?)
        }
    };
    let mut fetched = match outcome {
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
    warn_if_numbered(&fetched.path);
    printer::fetched(output, &peers.label(fetched.peer), &fetched, dry_run);
    check_entries(fetched.tree.as_deref().into_iter(), plan.options.strict())
}

/// Fetches a directory and its changes. Prints a line for each fetch.
async fn watch(
    output: Output,
    peer: &str,
    fetch: Fetch,
    on_first: impl FnOnce(&Path),
) -> Result<(), Failure> {
    let (mut watch, mut is_back, mut on_first) = (fetch.watch()?, false, Some(on_first));
    while let Some(event) = watch.next().await {
        match event? {
            FetchEvent::Fetched { fetched, in_sync, .. } => {
                if let Some(on_first) = on_first.take() {
                    on_first(&fetched.path);
                }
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
