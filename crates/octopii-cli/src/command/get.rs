//! `octopii get`.

mod destination;
mod wildcards;

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::time::Duration;

use futures_util::future::{join_all, maybe_done};
use octopii::TransferError;
use octopii::internal::{check_creatable, create_dir_durable, sweep_after_success};
use octopii::transfer::{
    FailureCode, Fetch, FetchError, FetchEvent, Fetched, SharedKind, TransferPlan, decode_name,
    encode_name,
};
use octopii_copy::internal::{check_entries, count_concurrent, has_arrived};
use octopii_ssh::internal::{PeerName, Session, StopSignal};
use serde_json::json;
use tokio::io::stdout;
use tokio::time::timeout;

use self::destination::{LocalDestination, warn_of_number};
use self::wildcards::{RemoteMatch, last_name};
use crate::context::CommandContext;
use crate::delivery::{Delivery, printer, report_watch};
use crate::exit::{Failure, FailureKind};
use crate::output::progress::TransferBars;
use crate::output::{Output, WithFileName};
use crate::plan::{Plan, PullContent, surprises};

/// Time for a fetch to report its result after its node has shut down.
const LAST_RESULT: Duration = Duration::from_millis(250);

/// Maximum number of files at a time. A node serves no more to one caller.
const AT_ONCE: usize = 8;

/// Fetches the sources one after the other. A failure does not stop the others.
pub(crate) async fn run(
    cx: &mut CommandContext,
    plans: Vec<Plan<PullContent>>,
) -> Result<(), Failure> {
    surprises::warn_of_idle_events(cx.output);
    let mut sources = FetchQueue { todo: plans.into(), ..FetchQueue::default() };
    let mut next = StopSignal::listen()?;
    while let Some((plan, later)) = sources.todo.make_contiguous().split_first_mut() {
        sources.has_several |= !later.is_empty();
        plan.share_login(later);
        // Each login has its own listener, which also has the signals during the login before it.
        let outcome =
            match plan.route.open(cx, std::mem::replace(&mut next, StopSignal::listen()?)).await {
                Ok(mut delivery) => {
                    let outcome = sources.fetch_shared(&mut delivery).await;
                    if outcome.is_ok() && sources.todo.is_empty() && sources.failed.is_empty() {
                        sweep_after_success(&delivery.node, 1).await;
                    }
                    delivery.finish(outcome).await
                }
                Err(failure) => sources.todo.pop_front().map_or(Ok(()), |_| Err(failure)),
            };
        outcome.or_else(|failure| sources.report(cx.output, failure))?;
        cx.close().await;
    }
    match (sources.failed.len(), sources.fetched) {
        (0, _) => Ok(()),
        (_, 0) if sources.failed.iter().all(|kind| *kind == FailureKind::Unreachable) => {
            Err(Failure::unreachable("no peer could be reached"))
        }
        (failed, fetched) => {
            Err(Failure::failed(format!("{failed} of {} sources failed", failed + fetched)))
        }
    }
}

/// The remaining sources of the command, and the results of the others.
#[derive(Default)]
struct FetchQueue {
    todo: VecDeque<Plan<PullContent>>,
    has_several: bool,
    names: BTreeSet<PathBuf>,
    fetched: usize,
    failed: Vec<FailureKind>,
}

impl FetchQueue {
    /// Fetches the next source, and the following ones that its login shares too.
    async fn fetch_shared(&mut self, delivery: &mut Delivery) -> Result<(), Failure> {
        let typed = || vec![self.todo[0].content.path.clone().unwrap_or_default()];
        for path in delivery.session.as_ref().map_or_else(typed, Session::shared) {
            let Some(mut plan) = self.todo.pop_front() else { break };
            plan.host().inspect(|host| delivery.peers[0].0 = host.peer_name());
            delivery.restore_login().await?;
            let mut unreadable = Vec::new();
            let found = wildcards::expand(delivery, &mut plan, path, &mut unreadable).await;
            for failure in unreadable {
                self.has_several = true;
                self.skip(delivery, None, failure)?;
            }
            match found {
                Ok(found) => self.fetch_matches(delivery, &plan, found).await?,
                Err(failure) => self.skip(delivery, None, failure)?,
            }
        }
        Ok(())
    }

    async fn fetch_matches(
        &mut self,
        delivery: &mut Delivery,
        plan: &Plan<PullContent>,
        found: Vec<RemoteMatch>,
    ) -> Result<(), Failure> {
        self.has_several |= found.len() > 1;
        let mut rest = VecDeque::from(found);
        let mut ahead = VecDeque::new();
        let before = self.fetched;
        loop {
            // The first success has created the destination.
            if ahead.is_empty() && self.fetched > before && rest.len() > 2 {
                ahead = self.fetch_together(delivery, plan, &rest).await?;
            }
            let Some((path, kind)) = rest.pop_front() else { return Ok(()) };
            // A share follows no link below it, so a link must become a share of its own.
            if matches!(kind, Some((SharedKind::Link, _)))
                && let Some(link) = plan.of_match(&path)
            {
                self.todo.push_back(link);
                continue;
            }
            let name = last_name(&path);
            let fetched = ahead.pop_front().flatten();
            // The refusal of a second source names it already.
            let subject = (!self.names.contains(&name)).then_some(name.as_path());
            // With `replace`, the second source would destroy the first.
            let has_own_name = self.names.insert(name.clone());
            let outcome = match fetched {
                _ if !has_own_name => Err(Failure::failed(format!(
                    "{path:?} has the same name as an earlier source: fetch it into another \
                     directory"
                ))),
                Some(fetched) => {
                    if fetched.path.file_name() != name.file_name() {
                        warn_of_number(&fetched.path);
                    }
                    printer::fetched(
                        delivery.output,
                        &delivery.node,
                        &delivery.peers[0].0,
                        &fetched,
                        false,
                    );
                    check_entries(fetched.tree.as_deref(), plan.options.strict())
                }
                None => fetch_creating(delivery, plan, path).await,
            };
            self.fetched += usize::from(outcome.is_ok());
            let outcome = outcome.or_else(|failure| self.skip(delivery, subject, failure));
            outcome.inspect_err(|_| print_arrived(delivery, &ahead))?;
        }
    }

    /// Fetches the small files at the start of `matches` at the same time. A file without a result
    /// is fetched again alone, which reports its error, and also suits a peer that serves fewer
    /// files at a time.
    async fn fetch_together(
        &self,
        delivery: &mut Delivery,
        plan: &Plan<PullContent>,
        matches: &VecDeque<RemoteMatch>,
    ) -> Result<VecDeque<Option<Fetched>>, Failure> {
        // The last match is alone, because it can mark the end.
        let files =
            matches.iter().take(AT_ONCE.min(matches.len() - 1)).map(|(path, kind)| match kind {
                Some((SharedKind::File, size)) if !self.names.contains(&last_name(path)) => {
                    Some((Path::new(path), *size))
                }
                _ => None,
            });
        let mut all = Vec::new();
        for (path, _) in matches.iter().take(count_concurrent(&plan.options, files)) {
            let fetch =
                delivery.node.fetch(&delivery.peers[0].1, path.clone(), &plan.content.destination);
            all.push(fetch.plan(options_for(delivery, plan, path)?).dial_once().into_future());
        }
        let bars = TransferBars::new(delivery.output, &[]);
        let mut all: Vec<_> = all.into_iter().map(maybe_done).collect();
        let ended = delivery
            .wait("stopped before the transfer was complete", &bars, pin!(join_all(&mut all)))
            .await;
        let results: VecDeque<_> = all
            .iter_mut()
            .map(|done| Pin::new(done).take_output()?.or_else(FetchError::into_fetched).ok())
            .collect();
        ended.inspect_err(|_| print_arrived(delivery, &results)).map(|_| results)
    }

    /// Reports the failure of a source. Returns it if the peer is gone, because each further match
    /// would wait in vain.
    fn skip(
        &mut self,
        delivery: &Delivery,
        name: Option<&Path>,
        failure: Failure,
    ) -> Result<(), Failure> {
        let is_lost = delivery.session.as_ref().and_then(Session::loss).is_some();
        if !self.has_several
            || is_lost
            || matches!(failure.kind(), FailureKind::Unreachable | FailureKind::Stopped)
        {
            return Err(failure);
        }
        let failure = failure.naming(&delivery.peers[0].0);
        self.report(
            delivery.output,
            name.map_or(failure.clone(), |name| Failure::at(name, failure)),
        )
    }

    /// Prints a failure, or returns it if it is the result of the command.
    fn report(&mut self, output: Output, failure: Failure) -> Result<(), Failure> {
        if !self.has_several || failure.kind() == FailureKind::Stopped {
            return Err(failure);
        }
        output.failure(&failure);
        self.failed.push(failure.kind());
        Ok(())
    }
}

/// Prints the files that have arrived ahead of their turn, when the command ends early.
fn print_arrived(delivery: &Delivery, results: &VecDeque<Option<Fetched>>) {
    for fetched in results.iter().flatten() {
        printer::fetched(delivery.output, &delivery.node, &delivery.peers[0].0, fetched, false);
    }
}

fn options_for(
    delivery: &Delivery,
    plan: &Plan<PullContent>,
    path: &str,
) -> Result<TransferPlan, Failure> {
    let mut options = plan.options.clone();
    let label = delivery.peers[0].0.clone();
    options.set_exclude(plan.content.exclude(path)?);
    if plan.lists_entries {
        printer::list_entries(delivery.output, &mut options, move |_| label.clone());
    }
    Ok(options)
}

/// Fetches into directories that the umask has formed. The receiver would close new ones to other
/// users.
async fn fetch_creating(
    delivery: &mut Delivery,
    plan: &Plan<PullContent>,
    path: String,
) -> Result<(), Failure> {
    let new = missing_directories(plan);
    if let Some(dir) = new.first() {
        create_dir_durable(dir).map_err(|e| {
            Failure::at(dir, format!("cannot create it: {e}; choose another destination"))
        })?;
    }

    let outcome = fetch(delivery, plan, path).await;
    // A directory with a partial file stays.
    if outcome.is_err()
        && let Err(e) = new.iter().try_for_each(std::fs::remove_dir)
    {
        tracing::debug!("cannot remove a directory that was created for the failed transfer: {e}");
    }
    outcome
}

/// Returns the directories that must be created for the destination, the innermost one first.
fn missing_directories(plan: &Plan<PullContent>) -> Vec<&Path> {
    if plan.options.dry_run() {
        return Vec::new();
    }

    // Any other destination is the name of the copy, which the fetch creates.
    let destination = &plan.content.destination;
    let is_directory =
        plan.options.name().is_some() || destination.as_os_str().as_encoded_bytes().ends_with(b"/");
    let dirs = destination.ancestors().skip(usize::from(!is_directory));
    dirs.take_while(|dir| *dir != Path::new("") && dir.symlink_metadata().is_err()).collect()
}

/// Fetches a file or directory, and prints the result.
async fn fetch(
    delivery: &mut Delivery,
    plan: &Plan<PullContent>,
    path: String,
) -> Result<(), Failure> {
    let PullContent { digest, is_piped, restores, .. } = &plan.content;
    let mut destination = plan.content.destination.as_path();
    let node = delivery.node.clone();
    let output = delivery.output;
    let (label, address) = delivery.peers[0].clone();
    let mut options = options_for(delivery, plan, &path)?;
    let dry_run = plan.options.dry_run();
    wildcards::check_readings(delivery, &plan.content, &path).await?;
    let name = digest.map_or_else(|| last_name(&path), |digest| digest.to_string().into());

    let renamed = options.name().as_deref().map(decode_name);
    // A copy with none of these names has got a number.
    let expected = [renamed, destination.file_name().map(Into::into), Some(name.clone().into())];

    // In `get --existing replace host:backup/site site`, the destination is the directory to
    // update, although it is no earlier copy. A file of that name goes into it instead.
    let parent = Path::new(".").join(destination.with_file_name(""));
    let may_update = *restores && options.name().is_none() && is_namesake(destination, &name);
    if may_update && wildcards::is_directory(delivery, &path).await? {
        options.set_name(Some(encode_name(&name)));
        destination = &parent;
    }

    let place = LocalDestination::new(destination, &name, &options);
    let warn_if_numbered = |copy: &Path| {
        if !is_piped && !expected.contains(&copy.file_name().map(Into::into)) {
            warn_of_number(copy);
        }
    };
    if plan.is_watch {
        report_watch(output, &delivery.peers, &name, &mut options);
        let fetch = node.fetch(address, path, destination).plan(options);
        return delivery.watch(pin!(watch(output, &label, fetch, &place, &warn_if_numbered))).await;
    }

    let advice = match is_piped {
        true => "stopped; standard output is incomplete",
        false if dry_run || !plan.options.resume() => "stopped before the transfer was complete",
        false => "stopped; repeat the command to continue",
    };
    let peers = delivery.resolve(advice).await?;
    let fetch = match (*digest, &peers.found[..], peers.missing.last()) {
        (_, [], Some((_, error))) => return Err(FetchError::from(error.clone()).into()),
        (Some(digest), ..) if *is_piped => {
            node.fetch_digest_into(digest, peers.addresses(), stdout())
        }
        (Some(digest), ..) => node.fetch_digest(digest, peers.addresses(), destination),
        (None, found, _) if *is_piped => node.fetch_into(found[0].1, path.clone(), stdout()),
        (None, found, _) => node.fetch(found[0].1, path.clone(), destination),
    };

    let bars = TransferBars::new(output, if dry_run { &[] } else { &peers.found });
    let bars = if dry_run { bars } else { bars.with_events(output, &name, &peers.found) };
    bars.name_files(&name, &mut options);
    let outcome = wait_for(delivery, fetch.plan(options).dial_once(), &bars, advice).await?;
    let mut fetched = match outcome.or_else(FetchError::into_fetched) {
        Err(error) if !is_piped && destination::is_cause_of(&error) => {
            return report_refusal(output, &place, &error);
        }
        Err(error @ FetchError::Transfer(TransferError::Unacceptable(_))) => {
            return Err(Failure::at(&name, error));
        }
        // Its message would promise that another fetch continues the file.
        Err(FetchError::Interrupted { peer, reason }) if *is_piped => {
            let peer = if label.is_host() { label.to_string() } else { peer.to_string() };
            return Err(Failure::failed(format!(
                "standard output is incomplete: {peer} stopped sending ({reason}); discard the \
                 output, and start again"
            )));
        }
        fetched => fetched?,
    };

    if has_arrived(fetched.tree.as_deref()) {
        bars.finish(fetched.peer, fetched.bytes);
    }
    if *is_piped {
        fetched.path = "-".into();
    }
    if fetched.tree.is_none() {
        check_file(plan, &fetched)?;
    }
    warn_if_numbered(&fetched.path);
    printer::fetched(output, &delivery.node, &peers.label(fetched.peer), &fetched, dry_run);
    check_entries(fetched.tree.as_deref(), plan.options.strict())
}

/// Returns whether `destination` is a directory with the `name` of the source, and has no final
/// slash.
fn is_namesake(destination: &Path, name: &Path) -> bool {
    let has_slash = destination.as_os_str().as_encoded_bytes().ends_with(b"/");
    !has_slash && destination.file_name() == Some(name.as_os_str()) && destination.is_dir()
}

/// Runs a fetch, and returns its result. Fails with `advice` if the user stops it.
async fn wait_for(
    delivery: &mut Delivery,
    fetch: Fetch,
    bars: &TransferBars,
    advice: &str,
) -> Result<Result<Fetched, FetchError>, Failure> {
    let mut fetching = fetch.on_progress(bars.callback()).into_future();
    match delivery.wait(advice, bars, fetching.as_mut()).await {
        Ok(outcome) => Ok(outcome),
        // The fetch can have ended just before the signal. Only further ones are then stopped.
        Err(stopped) => {
            delivery.stop = StopSignal(Box::pin(async {}));
            timeout(LAST_RESULT, fetching).await.ok().filter(Result::is_ok).ok_or(stopped)
        }
    }
}

/// Makes the checks for a source that has turned out to be a file.
fn check_file(plan: &Plan<PullContent>, fetched: &Fetched) -> Result<(), Failure> {
    surprises::warn_of_single_file(&plan.options);
    surprises::warn_of_idle(&["delete"], "on files: fetch the directory that contains them");
    if plan.options.dry_run() && !printer::is_unchanged(fetched) {
        check_creatable(&fetched.path).map_err(|e| Failure::at(&fetched.path, e))?;
    }
    Ok(())
}

/// Returns the failure for an `error` of the destination, or prints that the source was skipped.
fn report_refusal(
    output: Output,
    place: &LocalDestination,
    error: &FetchError,
) -> Result<(), Failure> {
    match error {
        FetchError::Transfer(TransferError::Unacceptable(refusal))
            if refusal.code == FailureCode::Skipped =>
        {
            let object = json!({ "skipped": refusal.message }).with_name("path", &place.copy);
            output.result(format_args!("skipped: {}", place.describe(error)), &object);
            Ok(())
        }
        _ => Err(Failure::failed(place.describe(error))),
    }
}

/// Fetches a directory and its changes. Prints a line for each fetch.
async fn watch(
    output: Output,
    peer: &PeerName,
    fetch: Fetch,
    place: &LocalDestination,
    on_first: &dyn Fn(&Path),
) -> Result<(), Failure> {
    let mut watch = fetch.watch()?;
    let mut is_back = false;
    let mut on_first = Some(on_first);
    while let Some(event) = watch.next().await {
        let event = event.map_err(|error| match destination::is_cause_of(&error) {
            true => Failure::failed(place.describe(&error)),
            false => error.into(),
        });
        match event? {
            FetchEvent::Fetched { fetched, in_sync, .. } => {
                on_first.take().inspect(|call| call(&fetched.path));
                let is_back = std::mem::take(&mut is_back);
                fetched.tree.iter().for_each(|tree| {
                    printer::changes(output, peer, "fetched", tree, in_sync, is_back);
                });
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
