//! `octopii release`.

mod status;

use std::path::Path;
use std::pin::pin;

use octopii::release::{FollowEvent, Releases};
use octopii::transfer::{TransferPlan, display_path};
use octopii::{Client, Code, Status};
use serde_json::json;
use tokio::signal::unix::SignalKind;

use crate::args::{ReleaseCommand, ReleaseFollow, ReleasePut, Targeted, WaitArgs};
use crate::context::{self, Context};
use crate::exit::{Failure, Kind};
use crate::identity;
use crate::output::log::ADVICE;
use crate::output::progress::Bars;
use crate::output::{Output, WithName, bytes, counted};
use crate::plan::excluded_inside;
use crate::process::hook::Hook;
use crate::process::signals::{Stop, listen};

pub(crate) async fn run(cx: &mut Context, args: Targeted<ReleaseCommand>) -> Result<(), Failure> {
    let client = args.target.client(cx)?;
    let mut stop = Stop::listen()?;
    let output = cx.output;
    let releases = context::releases(&client);
    let is_service = matches!(args.command, ReleaseCommand::Follow(ReleaseFollow { once: false, .. }));
    // A signal is the regular end of a follower.
    let end = if is_service { std::mem::replace(&mut stop, Stop::never()) } else { Stop::never() };
    let mut running = pin!(async {
        tokio::select! {
            biased;
            ended = reload(&client, args.target.identity.as_deref()), if is_service => ended,
            ended = execute(releases, output, args.command, end) => ended,
        }
    });
    let Ok(outcome) = stop.guard("", running.as_mut()).await else {
        // Dropping a transfer first would cancel it, and the receiver would remove its partial files.
        client.close().await;
        let advice = "stopped: `octopii release status` shows the state, and a repeated transfer continues";
        return Err(Failure::new(Kind::Stopped, advice));
    };
    if is_service {
        client.close().await;
    }
    outcome
}

/// Reads the identity again after each SIGHUP, as a node does.
async fn reload(client: &Client, file: Option<&Path>) -> Result<(), Failure> {
    let mut hangup = listen(SignalKind::hangup())?;
    while hangup.recv().await.is_some() {
        let Some(file) = file else { continue };
        match identity::read(file).and_then(|it| client.set_identity(&it).map_err(Failure::failed)) {
            Ok(()) => tracing::info!(target: ADVICE, "the identity in {} is in use", display_path(file)),
            Err(e) => tracing::error!("cannot reload the identity, so the current one stays in use: {e}"),
        }
    }
    std::future::pending().await
}

async fn execute(
    releases: Releases,
    output: Output,
    command: ReleaseCommand,
    end: Stop,
) -> Result<(), Failure> {
    match command {
        ReleaseCommand::Put(args) => Box::pin(put(&releases, output, args)).await?,
        ReleaseCommand::Follow(args) => Box::pin(follow(&releases, output, args, end)).await?,
        ReleaseCommand::Use { name, version, guard, wait } => {
            releases.switch_to(&name, version, guard.if_current).await.map_err(failure)?;
            switched(&releases, output, &name, version, wait).await?;
        }
        ReleaseCommand::Undo { name, wait } => {
            let version = releases.undo(&name).await.map_err(|mut status| {
                if status.code.is_outcome_unknown() {
                    status.message +=
                        "; a second undo would lead back, so first read `octopii release status`";
                }
                failure(status)
            })?;
            switched(&releases, output, &name, version, wait).await?;
        }
        ReleaseCommand::Status { name } => {
            status::show(output, &releases.status(&name).await.map_err(failure)?);
        }
        ReleaseCommand::List => {
            releases.list().await.map_err(failure)?.iter().for_each(|it| status::list(output, it));
        }
        ReleaseCommand::Get { name, dir, version } => {
            let version =
                with_bar(&releases, output, &name, async |it| it.get(&name, version, &dir).await).await?;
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
            status::findings(output, &name, &releases.verify(&name, version).await.map_err(failure)?)?;
        }
    }
    Ok(())
}

async fn put(releases: &Releases, output: Output, args: ReleasePut) -> Result<(), Failure> {
    let ReleasePut { name, source, stage, keep, guard, wait: limit, limit_rate, patterns } = args;
    let mut plan = TransferPlan::push();
    plan.set_compress(Some(TransferPlan::COMPRESS_AUTO)).set_rate_limit(limit_rate);
    plan.set_exclude(excluded_inside(&patterns.0, &source)?);
    let publish = async |releases: Releases| {
        let put = releases.put(&name, &source).plan(&plan);
        let put = guard.if_current.into_iter().fold(put, |put, version| put.if_current(version));
        let put = keep.into_iter().fold(put, |put, versions| put.keep(versions));
        if stage { put.stage() } else { put }.await
    };
    let published = with_bar(releases, output, &name, publish).await?;
    let version = published.version();
    let staged = if published.staged() { " is staged" } else { "" };
    let detail = match published.is_new() {
        true => format!("{} uploaded", bytes(published.sent_bytes())),
        false => "the cluster had this content".to_owned(),
    };
    let size = format!("{}, {}", counted(published.files(), "file"), bytes(published.bytes()));
    let mut object = json!(published);
    object["name"] = json!(name);
    output.result(format_args!("{name}: version {version}{staged} ({size}, {detail})"), &object);
    wait(releases, output, &name, version, limit).await
}

async fn switched(
    releases: &Releases,
    output: Output,
    name: &str,
    version: u64,
    limit: WaitArgs,
) -> Result<(), Failure> {
    output.result(format_args!("{name}: version {version}"), &json!({ "name": name, "version": version }));
    wait(releases, output, name, version, limit).await
}

async fn wait(
    releases: &Releases,
    output: Output,
    name: &str,
    version: u64,
    args: WaitArgs,
) -> Result<(), Failure> {
    let Some(limit) = args.limit else { return Ok(()) };
    let count = releases.wait(name, version, limit).await.map_err(|status| match status.code {
        // Exit code 6 says that nothing was changed.
        Code::Aborted => Failure::failed(status.message),
        _ => status.into(),
    })?;
    let object = json!({ "name": name, "version": version, "followers": count });
    output.result(
        format_args!("{name}: version {version} has reached {}", counted(count as u64, "follower")),
        &object,
    );
    Ok(())
}

async fn follow(releases: &Releases, output: Output, args: ReleaseFollow, end: Stop) -> Result<(), Failure> {
    let ReleaseFollow { name, dir, check, exec, hook_timeout, label, once } = args;
    let check = Hook(check, hook_timeout);
    let exec = Hook(exec, hook_timeout);
    let label = label.unwrap_or_else(|| {
        let path = std::path::absolute(&dir).map_or_else(|_| dir.clone(), |path| path.components().collect());
        format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), display_path(&path))
    });
    let follow = releases.follow(&name, dir).label(label).check(move |it| check.clone().run(it, ""));
    let follow = follow.exec(move |it| exec.clone().run(it, "")).on_event(move |event| {
        let (kind, version, text) = match &event {
            FollowEvent::Waiting => ("waiting", None, "has no current version, waiting for one".to_owned()),
            FollowEvent::Current(it) => ("current", Some(it.version()), "is current".to_owned()),
            FollowEvent::Staged(it) => ("staged", Some(it.version()), "is staged and checked".to_owned()),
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
    let bar = Bars::new(output).add(name);
    let shown = bar.clone();
    let outcome = transfer(releases.clone().on_progress(move |progress| shown.set_tree(&progress))).await;
    bar.clear();
    outcome.map_err(failure)
}

fn failure(status: Status) -> Failure {
    match status.code {
        Code::NotFound => Failure::new(Kind::NoSuchKey, status.message),
        Code::Aborted => Failure::new(Kind::ConditionFailed, status.message),
        _ => status.into(),
    }
}
