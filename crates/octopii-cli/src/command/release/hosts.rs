//! `octopii release status` and `release undo` with ssh hosts.

use std::sync::Arc;
use std::time::Duration;

use octopii_copy::internal::{
    CopyJob, FleetStatus, HostStatus, JobError, ReleaseOptions, short_digest,
};
use octopii_files::internal::direct::{HostState, HostVersion};
use octopii_ssh::internal::{Event, Session, StopSignal};
use serde_json::{Value, json};

use super::status::print_table;
use crate::args::{ReleaseStatus, ReleaseUndo};
use crate::context::CommandContext;
use crate::delivery::printer::{Direction, EventPrinter};
use crate::exit::Failure;
use crate::output::{Output, bytes};
use crate::plan::release::HostReleasePlan;
use crate::process::hook::Hook;

pub(super) async fn status(
    cx: &CommandContext,
    args: &ReleaseStatus,
    timeout: Duration,
) -> Result<(), Failure> {
    let hook = Hook(None, Duration::ZERO);
    let plan =
        HostReleasePlan::new(&args.places, &args.ssh, &hook, ReleaseOptions::default(), timeout)?;
    let mut stop = StopSignal::listen()?;
    let session = log_in(cx, &plan).await?;

    let printer = EventPrinter::new(cx.output, Direction::Send);
    let job = CopyJob { node: session.node(), plan: &plan.copy, events: &printer.events() };
    let fleet = job.release_status(&session, &mut stop).await;
    printer.finish();

    let all = session.hosts().len();
    let outcome = fleet.and_then(|fleet| {
        show(cx.output, &fleet);
        match all - fleet.hosts.len() {
            0 => Ok(()),
            failed => Err(Failure::failed(format!("{failed} of {all} hosts failed"))),
        }
    });
    session.finish(outcome).await
}

pub(super) async fn undo(
    cx: &CommandContext,
    args: &ReleaseUndo,
    timeout: Duration,
) -> Result<(), Failure> {
    let hook = Hook(args.exec_after.clone(), args.hook_timeout);
    let options = ReleaseOptions {
        batch: args.batch,
        has_hook: args.exec_after.is_some(),
        hook_timeout: args.hook_timeout,
        ..ReleaseOptions::default()
    };
    let plan = HostReleasePlan::new(&args.places, &args.ssh, &hook, options, timeout)?;
    let mut stop = StopSignal::listen()?;
    let session = log_in(cx, &plan).await?;

    let printer = EventPrinter::new(cx.output, Direction::Send);
    let job = CopyJob { node: session.node(), plan: &plan.copy, events: &printer.events() };
    let outcome = job.undo_release(&session, args.to.as_ref(), options, &mut stop).await;
    printer.finish();
    session.finish(outcome.map_err(JobError::into_error)).await
}

async fn log_in(cx: &CommandContext, plan: &HostReleasePlan) -> Result<Session, Failure> {
    // No files are sent, so the route of the data is of no interest.
    let print = cx.output.ssh_events();
    let events = Arc::new(move |event: Event<'_>| {
        if !matches!(event, Event::Undecided { .. } | Event::Routed { .. }) {
            print(event);
        }
    });
    Session::start(cx.runtime.executor(), &plan.session, events, &|builder| builder).await
}

fn show(output: Output, fleet: &FleetStatus) {
    let target = fleet.undo.as_ref().and_then(|undo| undo.as_ref().ok());
    let mut rows = Vec::new();
    for HostStatus { remote, state, .. } in &fleet.hosts {
        let peer = remote.name().to_string();
        let is_target = |kept: &HostVersion| Some(&kept.content) == target;
        let versions = state.versions.iter().rev();
        let objects = versions.clone().map(|kept| version_object(state, kept, is_target(kept)));
        let object = json!({
            "peer": peer, "success": true, "current": state.linked, "ready": state.is_ready,
            "uses_exec_after": state.has_used_hook, "versions": Vec::from_iter(objects),
        });
        output.result(format_args!("{peer}  {}", summary(state)), &object);
        rows.extend(versions.map(|kept| version_row(&peer, state, kept, is_target(kept))));
    }

    print_table(output, ["HOST", "VERSION", "DIGEST", "FILES", "SIZE", "STATE"], rows);
    if let Some(Err(why)) = &fleet.undo {
        output.line(format_args!("\n`release undo` would refuse: {why}"));
    }
}

fn summary(state: &HostState) -> String {
    let Some(version) = state.linked else { return "has no current version".to_owned() };
    let detail = if state.current().is_none() {
        ", but it is missing or damaged"
    } else if !state.is_ready {
        ", but its command has not succeeded"
    } else {
        ""
    };
    format!("version {version} is current{detail}")
}

fn role(state: &HostState, kept: &HostVersion) -> &'static str {
    if state.linked == Some(kept.version) {
        "current"
    } else if state.waiting == Some(kept.version) {
        "uploaded"
    } else if state.withdrawn.contains(&kept.version) {
        "withdrawn"
    } else {
        "kept"
    }
}

fn version_row(peer: &str, state: &HostState, kept: &HostVersion, is_target: bool) -> [String; 6] {
    let mark = if is_target { ", target of undo" } else { "" };
    [
        peer.to_owned(),
        kept.version.to_string(),
        short_digest(&kept.content),
        kept.content.files.to_string(),
        bytes(kept.content.bytes),
        format!("{}{mark}", role(state, kept)),
    ]
}

fn version_object(state: &HostState, kept: &HostVersion, is_target: bool) -> Value {
    json!({
        "version": kept.version, "digest": short_digest(&kept.content),
        "files": kept.content.files, "bytes": kept.content.bytes,
        "state": role(state, kept), "undo_target": is_target,
    })
}
