//! `octopii release`.

mod hosts;
mod status;

use std::cell::Cell;
use std::path::Path;
use std::pin::pin;

use octopii::internal::{RolledBack, expiry_of, follow_renewals, renewal_of};
use octopii::metrics::Monitor;
use octopii::network::Executor;
use octopii::release::{Follow, FollowEvent, Put, Releases, SwitchOptions};
use octopii::transfer::{TransferPlan, display_path};
use octopii::{Client, Code, Status};
use octopii_ssh::internal::{StopSignal, listen};
use serde_json::json;
use tokio::signal::unix::SignalKind;

use crate::args::{
    ReleaseCommand, ReleaseFollow, ReleasePut, ReleaseUndo, SwitchArgs, Targeted, WaitArgs,
};
use crate::context::{self, CommandContext};
use crate::exit::{Failure, FailureKind};
use crate::identity;
use crate::output::log::ADVICE;
use crate::output::progress::ProgressBars;
use crate::output::{Output, WithFileName, bytes, counted};
use crate::plan::excluded_inside;
use crate::plan::release::{check_cluster_options, release_name};
use crate::process::hook::Hook;

pub(crate) async fn run(
    cx: &mut CommandContext,
    args: Targeted<ReleaseCommand>,
) -> Result<(), Failure> {
    let timeout = args.target.timeout;
    match &args.command {
        ReleaseCommand::Status(status) if args.command.names_hosts() => {
            Box::pin(hosts::status(cx, status, timeout)).await
        }
        ReleaseCommand::Undo(undo) if args.command.names_hosts() => {
            Box::pin(hosts::undo(cx, undo, timeout)).await
        }
        _ => run_in_cluster(cx, args).await,
    }
}

async fn run_in_cluster(
    cx: &mut CommandContext,
    args: Targeted<ReleaseCommand>,
) -> Result<(), Failure> {
    check_cluster_options(&args)?;
    let client = args.target.client(cx)?;
    let output = cx.output;
    let releases = context::releases(&client, cx.links);
    let is_service =
        matches!(args.command, ReleaseCommand::Follow(ReleaseFollow { once: false, .. }));
    // A signal is the regular end of a follower, except that SIGHUP reloads its identity.
    let (mut stop, end) = if is_service {
        (StopSignal::never(), StopSignal::listen_except_hangup()?)
    } else {
        (StopSignal::listen()?, StopSignal::never())
    };
    let is_waiting = Cell::new(false);
    let mut running = pin!(async {
        tokio::select! {
            biased;
            ended = reload(&client, args.target.identity.as_deref()), if is_service => ended,
            () = renew(&client, args.target.identity.as_deref()), if is_service => Ok(()),
            ended = execute(releases, output, args.command, end, &is_waiting) => ended,
        }
    });
    let Ok(outcome) = stop.guard("", running.as_mut()).await else {
        // Dropping a transfer first would cancel it, and the receiver would remove its partial
        // files.
        client.close().await;
        let advice = if is_waiting.get() {
            "stopped waiting, but the rollout or switch continues: `octopii release status` shows \
             its state"
        } else {
            "stopped: `octopii release status` shows the state, and repeating the command resumes \
             the transfer"
        };
        return Err(Failure::new(FailureKind::Stopped, advice));
    };
    if is_service {
        client.close().await;
    }
    outcome
}

/// Takes a renewed certificate from its file, as a node does. Never returns.
async fn renew(client: &Client, file: Option<&Path>) {
    let is_renewable =
        file.map_or_else(|| identity::is_from_variables(&client.identity()), Path::is_file);
    let executor = Executor::new(tokio::runtime::Handle::current());
    let renew = || async {
        if !is_renewable {
            return Ok(false);
        }
        let file = file.map(Path::to_owned);
        let found = executor.blocking(move || identity::read_configured(file.as_deref())).await;
        let found = found.map_err(|failure| failure.to_string())?;
        let Some(renewal) = renewal_of(&client.identity(), &found)? else { return Ok(false) };
        client.set_identity(&renewal).map_err(|error| error.to_string())?;
        Ok(true)
    };
    let id = client.identity().node_id();
    let expiry = || expiry_of(&client.identity());
    follow_renewals(id, &Monitor::new(id), "this follower's certificate", expiry, renew).await;
}

/// Reads the identity again after each SIGHUP, as a node does.
async fn reload(client: &Client, file: Option<&Path>) -> Result<(), Failure> {
    let mut hangup = listen(SignalKind::hangup())?;
    while hangup.recv().await.is_some() {
        if file.is_none() && !identity::is_from_variables(&client.identity()) {
            continue;
        }
        let found = identity::read_configured(file);
        match found.and_then(|it| client.set_identity(&it).map_err(Failure::failed)) {
            Ok(()) => {
                let origin = file.map_or("the configured files".to_owned(), display_path);
                tracing::info!(target: ADVICE, "the identity in {origin} is in use");
            }
            Err(e) => {
                tracing::error!("cannot reload the identity, so the current one stays in use: {e}");
            }
        }
    }
    std::future::pending().await
}

async fn execute(
    releases: Releases,
    output: Output,
    command: ReleaseCommand,
    end: StopSignal,
    is_waiting: &Cell<bool>,
) -> Result<(), Failure> {
    match command {
        ReleaseCommand::Put(args) => Box::pin(put(&releases, output, args, is_waiting)).await?,
        ReleaseCommand::Follow(args) => Box::pin(follow(&releases, output, args, end)).await?,
        ReleaseCommand::Use { name, version, guard, switch, wait } => {
            releases
                .switch_with(&name, version, guard.if_current, options(&switch, wait))
                .await
                .map_err(failure)?;
            let object = json!({ "name": name, "version": version });
            output.result(format_args!("{name}: version {version}{}", begun(&switch)), &object);
            warn_of_followers(&releases, &name, &switch).await;
            self::wait(&releases, output, &name, version, wait, is_waiting).await?;
        }
        ReleaseCommand::Undo(ReleaseUndo { places, interrupt, batch, wait, .. }) => {
            let name = release_name(&places)?;
            let switch = SwitchArgs { batch, undo_on_failure: false, interrupt };
            let version = undo(&releases, output, name, options(&switch, wait)).await?;
            self::wait(&releases, output, name, version, wait, is_waiting).await?;
        }
        ReleaseCommand::Status(args) => {
            let name = release_name(&args.places)?;
            status::show(output, &releases.status(name).await.map_err(failure)?);
        }
        ReleaseCommand::List => {
            releases.list().await.map_err(failure)?.iter().for_each(|it| status::list(output, it));
        }
        ReleaseCommand::Get { name, dir, version, followed } => {
            followed.policy().check(&dir)?;
            let version =
                with_bar(&releases, output, &name, async |it| it.get(&name, version, &dir).await)
                    .await?;
            let object = json!({ "name": name, "version": version }).with_name("path", &dir);
            output.result(
                format_args!("{name}: version {version} in {}, verified", display_path(&dir)),
                &object,
            );
        }
        ReleaseCommand::Rm { name, version, .. } => {
            match version {
                Some(version) => releases.remove_version(&name, version).await,
                None => releases.remove(&name).await,
            }
            .map_err(failure)?;
            output.result("ok", &json!({ "ok": true }));
        }
        ReleaseCommand::Verify { name, version } => {
            status::findings(
                output,
                &name,
                &releases.verify(&name, version).await.map_err(failure)?,
            )?;
        }
    }
    Ok(())
}

async fn put(
    releases: &Releases,
    output: Output,
    args: ReleasePut,
    is_waiting: &Cell<bool>,
) -> Result<(), Failure> {
    let ReleasePut { name, source, switch, .. } = &args;
    let links = args.followed.policy();
    links.check(source)?;
    let mut plan = TransferPlan::push();
    plan.set_compress(Some(TransferPlan::COMPRESS_AUTO)).set_rate_limit(args.limit_rate);
    plan.set_exclude(excluded_inside(&args.patterns.0, source, links)?);
    let publish = async |releases: Releases| {
        let put = releases
            .put(name, source)
            .plan(&plan)
            .switch_options(options(switch, args.wait))
            .publisher(publisher());
        let put = args.guard.if_current.into_iter().fold(put, Put::if_current);
        let put = args.keep.into_iter().fold(put, Put::keep);
        let put = args.note.iter().fold(put, Put::note);
        let put = if args.copy_unsafe_links { put.copy_unsafe_links() } else { put };
        if args.stage { put.stage() } else { put }.await
    };
    let published = with_bar(releases, output, name, publish).await?;
    for warning in published.warnings() {
        tracing::warn!(target: ADVICE, "{warning}");
    }
    let version = published.version();
    let state = if published.staged() { " is staged" } else { begun(switch) };
    let detail = match published.is_new() {
        true => format!("{} uploaded", bytes(published.sent_bytes())),
        false => "the cluster already had this content".to_owned(),
    };
    let size = format!("{}, {}", counted(published.files(), "file"), bytes(published.bytes()));
    let mut object = json!(published);
    object["name"] = json!(name);
    output.result(format_args!("{name}: version {version}{state} ({size}, {detail})"), &object);
    warn_of_followers(releases, name, switch).await;
    wait(releases, output, name, version, args.wait, is_waiting).await
}

/// Returns the version to which the followers return.
async fn undo(
    releases: &Releases,
    output: Output,
    name: &str,
    options: SwitchOptions,
) -> Result<u64, Failure> {
    let rolled_back = releases.roll_back(name, options).await.map_err(|mut status| {
        if status.code.is_outcome_unknown() {
            status.message +=
                "; if the undo did succeed, a second undo would reverse it, so first check \
                 `octopii release status`";
        }
        failure(status)
    });
    let RolledBack { version, was_automatic } = rolled_back?;
    if was_automatic {
        tracing::warn!(
            target: ADVICE,
            "the failed rollout has been rolled back already, so nothing was changed: for an earlier version, run \
             `octopii release use {name} VERSION`"
        );
    }
    output.result(
        format_args!("{name}: version {version}"),
        &json!({ "name": name, "version": version }),
    );
    Ok(version)
}

fn options(args: &SwitchArgs, wait: WaitArgs) -> SwitchOptions {
    let options = args.batch.into_iter().fold(SwitchOptions::default(), SwitchOptions::batch);
    let is_tested = wait.expect.is_some() && is_rollout(args);
    let options = if is_tested { options.require_follower() } else { options };
    let options = if args.undo_on_failure { options.undo_on_failure() } else { options };
    if args.interrupt { options.interrupt() } else { options }
}

fn is_rollout(args: &SwitchArgs) -> bool {
    args.batch.is_some() || args.undo_on_failure
}

/// Returns the words that follow a version which is not the current one yet.
fn begun(args: &SwitchArgs) -> &'static str {
    if is_rollout(args) { " is rolling out" } else { "" }
}

/// Returns this login and this machine, as in `ci@build1`.
fn publisher() -> String {
    let user = ["USER", "LOGNAME"].into_iter().find_map(|name| std::env::var(name).ok());
    let user =
        user.filter(|user| !user.is_empty()).map_or(String::new(), |user| format!("{user}@"));
    format!("{user}{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Warns of followers that the batches of a rollout do not protect.
async fn warn_of_followers(releases: &Releases, name: &str, args: &SwitchArgs) {
    if !is_rollout(args) {
        return;
    }
    let release = match releases.status(name).await {
        Ok(release) => release,
        Err(error) => {
            return tracing::warn!(target: ADVICE, "cannot list the followers: {}", error.message);
        }
    };
    if release.followers().is_empty() && release.rollout().is_some_and(|it| it.is_open()) {
        tracing::warn!(
            target: ADVICE,
            "no follower is running, so the rollout waits until you start one with `octopii \
             release follow`"
        );
    } else if release.followers().is_empty() {
        tracing::warn!(
            target: ADVICE,
            "no follower is running for this release, so the version became current immediately, \
             without batches"
        );
    }
}

async fn wait(
    releases: &Releases,
    output: Output,
    name: &str,
    version: u64,
    args: WaitArgs,
    is_waiting: &Cell<bool>,
) -> Result<(), Failure> {
    let Some(limit) = args.limit else { return Ok(()) };
    is_waiting.set(true);
    let expected = args.expect.map_or(1, usize::from);
    let count =
        releases.wait_expecting(name, version, limit, expected).await.map_err(|status| {
            match status.code {
                // Exit code 6 says that nothing was changed.
                Code::Aborted => Failure::failed(status.message),
                _ => status.into(),
            }
        })?;
    let object = json!({ "name": name, "version": version, "followers": count });
    output.result(
        format_args!("{name}: version {version} has reached {}", counted(count as u64, "follower")),
        &object,
    );
    Ok(())
}

async fn follow(
    releases: &Releases,
    output: Output,
    args: ReleaseFollow,
    end: StopSignal,
) -> Result<(), Failure> {
    let ReleaseFollow { name, dir, check, exec, hook_timeout, keep, label, once, followed } = args;
    followed.policy().check(&dir)?;
    let check = Hook(check, hook_timeout);
    let exec = Hook(exec, hook_timeout);
    let label = label.unwrap_or_else(|| {
        let path = std::path::absolute(&dir)
            .map_or_else(|_| dir.clone(), |path| path.components().collect());
        format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), display_path(&path))
    });
    let follow =
        releases.follow(&name, dir).label(label).check(move |it| check.clone().run(it, ""));
    let follow = keep.and_then(|keep| keep.0).into_iter().fold(follow, Follow::keep);
    let follow = follow.exec(move |it| exec.clone().run(it, "")).on_event(move |event| {
        let (kind, version, text) = match &event {
            FollowEvent::Waiting => {
                ("waiting", None, "has no current version, waiting for one".to_owned())
            }
            FollowEvent::Current(it) => ("current", Some(it.version()), "is current".to_owned()),
            FollowEvent::Staged(it) => {
                ("staged", Some(it.version()), "is staged and checked".to_owned())
            }
            FollowEvent::Failed(version, error) => ("failed", Some(*version), error.clone()),
            FollowEvent::Warning(warning) => ("warning", None, warning.clone()),
            _ => return,
        };
        let which = version.map_or(String::new(), |version| format!("version {version} "));
        let failed = if matches!(event, FollowEvent::Failed(..)) { "failed: " } else { "" };
        let object = json!({ "event": kind, "name": name, "version": version, "message": text });
        output.of_service().result(format_args!("{name}: {which}{failed}{text}"), &object);
    });
    if once { follow.once() } else { follow }.until(end.0).await.map_err(failure)
}

async fn with_bar<T>(
    releases: &Releases,
    output: Output,
    name: &str,
    transfer: impl AsyncFnOnce(Releases) -> Result<T, Status>,
) -> Result<T, Failure> {
    let bar = ProgressBars::new(output).add(name);
    let shown = bar.clone();
    let outcome =
        transfer(releases.clone().on_progress(move |progress| shown.set_tree(&progress))).await;
    bar.clear();
    outcome.map_err(failure)
}

fn failure(status: Status) -> Failure {
    match status.code {
        Code::NotFound => Failure::new(FailureKind::NoSuchKey, status.message),
        Code::Aborted => Failure::new(FailureKind::ConditionFailed, status.message),
        _ => status.into(),
    }
}
