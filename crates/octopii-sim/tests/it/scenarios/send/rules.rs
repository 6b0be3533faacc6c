//! The rules, checked after a command has ended.

use std::path::PathBuf;
use std::time::Duration;

use super::case::{Case, HostCase, JobKind, LoginFate, LostSide, SourceChange, TIMEOUT};
use super::files;
use super::fleet::{Command, Fleet};

/// Time from a login until a fast host has everything, beside any other host.
const FAST_COPY: Duration = Duration::from_secs(10);

/// Time from a further login until its node runs.
const TAKEOVER: Duration = Duration::from_secs(4);

/// Bytes that a receiver can write again after a loss.
const REPEATED_BYTES: u64 = 2 << 20;

/// The paths of a command.
pub(super) struct Places {
    pub(super) sources: Vec<PathBuf>,
    /// The directory of each receiver.
    pub(super) destinations: Vec<PathBuf>,
}

/// A command that has ended.
pub(super) struct Run<'a> {
    pub(super) command: &'a Command,
    pub(super) places: &'a Places,
    pub(super) result: Result<(), String>,
    pub(super) duration: Duration,
}

impl Places {
    pub(super) fn new(fleet: &Fleet, destination: &str) -> Self {
        // The files are real, so any number of hosts can read them.
        let source = |number| fleet.local.join(format!("source{number}"));
        Self {
            sources: (0..fleet.case.sources.len()).map(source).collect(),
            destinations: fleet.homes.iter().map(|home| home.join(destination)).collect(),
        }
    }

    fn has(&self, host: usize, source: usize) -> bool {
        let source = &self.sources[source];
        files::is_copy(source, &self.destinations[host].join(source.file_name().unwrap()))
    }

    pub(super) fn has_all(&self, host: usize) -> bool {
        (0..self.sources.len()).all(|source| self.has(host, source))
    }

    fn runs_new_version(&self, host: usize) -> bool {
        files::is_copy(&self.sources[0], &self.destinations[host].join("current"))
    }
}

pub(super) fn check(run: &Run<'_>) {
    let case = &run.command.case;
    match case.job {
        JobKind::Copy { quorum } => {
            check_copy(run, quorum);
            check_summary(run);
        }
        JobKind::Get => {
            check_copy(run, None);
            check_summary(run);
        }
        JobKind::Watch => assert_eq!(run.result, Ok(())),
        JobKind::Release { breaks, .. } => check_release(run, breaks),
    }

    for (at, host) in case.all_hosts().into_iter().enumerate() {
        check_silence(run, at, host);
        if host.lost_side != LostSide::Unreachable {
            check_takeover(run, at, host);
        }
    }
}

/// Rules 1 to 3: no loss, shared home or earlier attempt makes a usable host fail.
fn check_copy(run: &Run<'_>, quorum: Option<usize>) {
    let case = &run.command.case;
    let all = case.hosts.len();
    let usable = case.hosts.iter().filter(|host| host.is_usable()).count();
    let complete = (0..all).filter(|host| run.places.has_all(*host)).count();
    if case.earlier_attempt.is_none() || usable >= quorum.unwrap_or(all) {
        let can_succeed = usable >= quorum.unwrap_or(all);
        assert_eq!(run.result.is_ok(), can_succeed, "rules 1 to 3: {:?}", run.result);
    }
    if quorum.is_some() {
        // Each file has a quorum of its own.
        let holders = |source| (0..all).filter(|host| run.places.has(*host, source)).count();
        let fewest = (0..case.sources.len()).map(holders).min();
        assert!(run.result.is_err() || fewest >= quorum, "rule 6: {complete} hosts have all");
        return;
    }

    for (at, host) in case.hosts.iter().enumerate().filter(|(_, host)| host.is_usable()) {
        assert!(run.places.has_all(at), "rules 1 to 3: host {at} lacks files");
        check_pace(run, at, host);
        check_resumption(run, at, host);
    }
}

/// Rule 5.
fn check_pace(run: &Run<'_>, at: usize, host: &HostCase) {
    let events = run.command.recorder.host(at);
    let has_own_delay = host.is_slow || events.further_logins > 0;
    if let Some((ready, finished)) = events.ready.zip(events.finished)
        && !has_own_delay
        && source_host_losses(run) == 0
        && !run.command.case.has_shared_home()
    {
        let time = finished - ready;
        assert!(time <= FAST_COPY, "rule 5: the fast host {at} has needed {time:.1?}");
    }
}

fn source_host_losses(run: &Run<'_>) -> u64 {
    let source_host = run.command.hosts.get(run.command.case.hosts.len());
    source_host.map_or(0, |host| host.losses.get() as u64)
}

/// Rule 1: a new login continues the partial file.
fn check_resumption(run: &Run<'_>, at: usize, host: &HostCase) {
    if host.lost_side == LostSide::Unreachable || run.command.case.has_shared_home() {
        return;
    }
    let size: u64 = run.places.sources.iter().map(|source| files::size(source)).sum();
    let is_get = run.command.case.job == JobKind::Get;
    let senders = if is_get { 0..run.command.case.hosts.len() } else { at..at + 1 };
    let limit = |at: usize| {
        let losses = run.command.hosts[at].losses.get() as u64 + source_host_losses(run);
        size + (losses + 1) * REPEATED_BYTES
    };
    let written = run.command.written(at);
    let is_frugal = written <= senders.map(limit).sum();
    assert!(is_frugal, "rule 1: host {at} has written {written} bytes for {size}");

    // A file that is too short to resume leaves the partial file of another version to expire.
    let may_keep = run.command.case.earlier_attempt == Some(SourceChange::Shorter);
    let left = files::partial_files(&run.places.destinations[at]);
    assert!(left.is_empty() || may_keep, "rules 1 and 3: host {at} keeps {left:?}");
}

/// Rule 1: the next login runs at once, and the earlier one writes nothing afterwards.
fn check_takeover(run: &Run<'_>, at: usize, host: &HostCase) {
    let record = &run.command.hosts[at];
    let processes = record.processes.borrow();
    let reaction = if let LostSide::Lingers(time) = host.lost_side { time } else { Duration::ZERO };
    // A running command of a release is completed first.
    let hooks = if record.hooks.borrow().is_empty() { Duration::ZERO } else { TAKEOVER };
    for (number, process) in processes.iter().enumerate().skip(1) {
        let Some(&started) = process.started.get() else { continue };
        let last_writes = processes[..number].iter().map(|it| it.disk.writes.borrow().latest);
        let last_write = last_writes.max().flatten();
        assert!(last_write <= Some(started), "rule 1: a lost side of host {at} still writes");

        // Each earlier process can need its time.
        let reaction = reaction * number as u32;
        let wait = started - process.created;
        assert!(wait <= TAKEOVER + reaction + hooks, "rule 1: host {at} has waited {wait:.1?}");
    }
}

/// Rule 4.
fn check_silence(run: &Run<'_>, at: usize, host: &HostCase) {
    const NAMED_AFTER: Duration = Duration::from_secs(10);
    const MARGIN: Duration = Duration::from_secs(3);

    let case = &run.command.case;
    let events = run.command.recorder.host(at);
    let hangs =
        matches!(host.first_login, LoginFate::HangsBeforeScript | LoginFate::HangsAfterScript);
    let is_late = matches!(host.first_login, LoginFate::Works(time) if time > NAMED_AFTER);
    if (hangs || is_late) && run.duration > NAMED_AFTER + MARGIN && !ends_early(case) {
        let named = events.named_as_silent.unwrap_or(Duration::MAX);
        assert!(named <= NAMED_AFTER + MARGIN, "rule 4: the silent host {at} is not named");
    } else if !hangs && !is_late && events.further_logins == 0 {
        assert_eq!(events.named_as_silent, None, "rule 4: host {at} was not silent");
    }

    if hangs && case.has_timeout && !ends_early(case) && case.source_host.is_none() {
        // The failure of the only host is that of the command.
        let failed = events.failed_login.unwrap_or(run.duration);
        let is_in_time = (TIMEOUT..=TIMEOUT + MARGIN).contains(&failed);
        assert!(is_in_time, "rule 4: host {at} has failed after {failed:.1?}");
    }
}

fn ends_early(case: &Case) -> bool {
    matches!(case.job, JobKind::Copy { quorum: Some(_) })
}

/// Rule 6.
fn check_summary(run: &Run<'_>) {
    let case = &run.command.case;
    let record = run.command.recorder.record();
    let Some(summary) = &record.summary else {
        assert!(case.hosts.iter().all(|host| !host.logs_in()), "rule 6: there is no summary");
        return;
    };

    let sources = 0..case.sources.len();
    assert_eq!(summary.by_peer.len(), case.hosts.len(), "rule 6: {summary:?}");
    let reached: Vec<_> = (0..case.hosts.len()).filter(|at| summary.by_peer[*at].reached).collect();
    // A host can have a file of which the command knows nothing.
    let is_exact = case.earlier_attempt.is_none() && !case.has_shared_home() && !ends_early(case);
    for &at in &reached {
        let has = sources.clone().filter(|source| run.places.has(at, *source)).count();
        let told = summary.by_peer[at].good;
        assert!(
            told == has || (told < has && !is_exact),
            "rule 6: host {at} has {has}, not {told}"
        );
    }

    if case.job == JobKind::Get {
        let told: usize = summary.by_peer.iter().map(|host| host.good).sum();
        let counts = (summary.paths, summary.good);
        return assert_eq!(counts, (case.hosts.len() * sources.len(), told), "rule 6: {summary:?}");
    }

    let holders = |source| reached.iter().filter(|at| run.places.has(**at, source)).count();
    let anywhere = sources.clone().filter(|source| holders(*source) > 0).count();
    let everywhere = sources.filter(|source| holders(*source) == reached.len()).count();
    let told = (summary.sent(), summary.sent() - summary.partial());
    assert!(told.0 <= anywhere && told.1 <= everywhere, "rule 6: {summary:?}");
    assert!(!is_exact || told == (anywhere, everywhere), "rule 6: {summary:?}");
}

/// Rules 5 and 6 for a release.
fn check_release(run: &Run<'_>, breaks: Option<usize>) {
    let Command { case, hosts, .. } = run.command;
    let can_upload = case.hosts.iter().all(HostCase::is_usable);
    let hooks = hosts.iter().flat_map(|host| host.hooks.borrow().clone());
    let first_switch = hooks.map(|hook| hook.begun).min();
    if case.earlier_attempt.is_none() || can_upload {
        assert_eq!(first_switch.is_some(), can_upload, "rule 5: {:?}", run.result);
        let can_succeed = can_upload && breaks.is_none();
        assert_eq!(run.result.is_ok(), can_succeed, "rules 1 to 3: {:?}", run.result);
    }

    for (at, host) in hosts.iter().enumerate() {
        let is_current = run.places.runs_new_version(at);
        assert_eq!(is_current, run.result.is_ok(), "rule 6: the version of host {at}");
        assert!(
            !is_current || run.command.recorder.host(at).is_current,
            "rule 6: host {at} has no line"
        );
        if let Some(first_switch) = first_switch {
            let processes = host.processes.borrow();
            let last_content =
                processes.iter().filter_map(|it| it.disk.writes.borrow().latest_content);
            assert!(
                last_content.max() <= Some(first_switch),
                "rule 5: host {at} was still receiving"
            );
        }
    }
}
