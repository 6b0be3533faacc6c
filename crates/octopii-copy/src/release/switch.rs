//! The second half of `octopii send --release` and of `release undo` over ssh: the switch in
//! batches, and the rollback after a failure.
//!
//! Each host follows its own steps, and waits only for the [`RolloutProgress`] of the others. A
//! silent host holds up the next batch, because it may be broken. It never holds up a rollback.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_files::internal::direct::{HostClient, HostVersion, SwitchKind, SwitchOrder};
use octopii_rpc::{Code, Status};
use octopii_ssh::internal::{Error, ErrorKind, MustFinish, StopSignal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::host::PreparedHost;
use super::target::short_digest;
use crate::error::{FailedRollout, HaltedRollout, JobError};
use crate::event::{Event, ReleaseEvent};
use crate::job::CopyJob;
use crate::plan::ReleaseOptions;

const OVERDUE: &str = "has not answered within --hook-timeout plus --timeout, so it is unknown \
    which version of the release it is on";

/// Pause before a host is asked again for the result of its switch.
const PAUSE: Duration = Duration::from_secs(1);

/// Time beyond `--hook-timeout` in which a host must tell that result.
const GRACE: Duration = Duration::from_secs(60);

pub(super) struct HostRollout<'a> {
    job: CopyJob<'a>,
    client: HostClient,
    hosts: &'a [PreparedHost],
    kind: SwitchKind,
    options: ReleaseOptions,
    /// Maximum number of consecutive logins to a lost host.
    retries: u32,
    batch_size: usize,
    progress: watch::Sender<RolloutProgress>,
}

/// How far the hosts have come.
#[derive(Default)]
struct RolloutProgress {
    /// Number of hosts whose turn has come. They are the first ones.
    begun: usize,
    succeeded: usize,
    failed: usize,
    /// Hosts that may be out of service, because they run their command. A silent one does not
    /// count.
    restarting: usize,
    /// Those of them that are broken, and roll back before the healthy ones.
    urgent: usize,
    /// Hosts for which the command would still wait.
    unfinished: usize,
    /// Whether a signal has arrived. The commands that have begun can still finish.
    is_stopped: bool,
}

/// Where a host ends up.
#[derive(Clone, Copy, PartialEq)]
enum SwitchOutcome {
    /// Its turn has not come.
    Waiting,
    /// It has got the order to switch, whether or not that has succeeded.
    Switched,
    RolledBack,
    NotRolledBack,
}

/// A host, with the logins that have failed since it last answered.
struct SwitchingHost<'a> {
    host: &'a PreparedHost,
    failed_logins: Cell<u32>,
}

impl<'a> HostRollout<'a> {
    pub(super) fn new(
        job: CopyJob<'a>,
        hosts: &'a [PreparedHost],
        kind: SwitchKind,
        options: ReleaseOptions,
    ) -> Self {
        let all = hosts.len();
        let batch_size = options.batch.map_or(all, |batch| batch.places(all) as usize).max(1);
        let progress = RolloutProgress {
            begun: batch_size.min(all),
            unfinished: all,
            ..RolloutProgress::default()
        };
        let progress = watch::Sender::new(progress);
        let retries = job.plan.options.retries();
        let client = HostClient::new(job.node, &job.plan.options);
        Self { job, client, hosts, kind, options, retries, batch_size, progress }
    }

    pub(super) async fn run(&self, stop: &mut StopSignal) -> Result<(), JobError> {
        let _switching = MustFinish::begin();
        // A host that has no outcome yet may have the new version.
        let outcomes = RefCell::new(vec![SwitchOutcome::NotRolledBack; self.hosts.len()]);
        let lead = async |at| {
            let outcome = self.lead(at).await;
            outcomes.borrow_mut()[at] = outcome;
        };
        let mut leading = pin!(join_all((0..self.hosts.len()).map(lead)));
        if stop.guard("", leading.as_mut()).await.is_ok() {
            return self.conclude(&outcomes.borrow());
        }

        // Half a restart is worse than a whole one. A signal does not prevent a rollback either,
        // because that would leave a broken version in service.
        self.progress.send_modify(|progress| progress.is_stopped = true);
        *stop = StopSignal::listen_except_hangup().map_err(Error::from)?;
        self.job.emit(Event::Warning(
            "waiting for the commands that are already running on the hosts; send a second \
             signal, such as Ctrl-C, to stop waiting"
                .to_owned(),
        ));
        if stop.guard_transfer(self.job.node, "", leading).await.is_ok() {
            return self.conclude(&outcomes.borrow());
        }
        if !self.is_rolling_back() {
            return Err(self.stopped().into());
        }
        let rollout = self.describe_rollback(&outcomes.borrow());
        Err(JobError::Rollout(FailedRollout { is_stopped: true, ..rollout }))
    }

    async fn lead(&self, at: usize) -> SwitchOutcome {
        let outcome = Box::pin(self.switch_and_roll_back(at)).await;
        self.progress.send_modify(|progress| progress.unfinished -= 1);
        outcome
    }

    async fn switch_and_roll_back(&self, at: usize) -> SwitchOutcome {
        let host = &self.hosts[at];
        let target = SwitchingHost { host, failed_logins: Cell::new(0) };
        self.until(|now| at < now.begun || now.failed > 0 || now.is_stopped).await;
        if at >= self.progress.borrow().begun {
            self.until_switches_end_or_fail().await;
            if self.is_rolling_back() && host.is_stranded() {
                let is_broken = true;
                return self.roll_back(&target, is_broken).await;
            }
            let has_switched_before = host.has_switched_before();
            self.report(host, ReleaseEvent::Waiting { has_switched_before });
            return SwitchOutcome::Waiting;
        }

        let is_healthy = self.switch(&target).await;
        self.until_switches_end_or_fail().await;
        if !self.is_rolling_back() {
            return SwitchOutcome::Switched;
        }
        self.roll_back(&target, !is_healthy).await
    }

    async fn until_switches_end_or_fail(&self) {
        // The success of a whole batch begins the next one in the same step.
        self.until(|now| now.failed > 0 || now.succeeded == now.begun).await;
    }

    /// Lets a host switch, and returns whether it has succeeded.
    async fn switch(&self, target: &SwitchingHost<'_>) -> bool {
        let host = target.host;
        let call = async || {
            let switching = self.client.switch(host.addr, self.order(host.target, self.kind));
            let is_urgent = false;
            self.while_restarting(host, is_urgent, switching).await
        };
        // A host that returns during a rollback must not switch first.
        let result = self.call_within_limits(target, call, || self.is_rolling_back()).await;

        match &result {
            Ok(has_switched) => self.report_success(host, *has_switched),
            Err(error) if is_lost(error) && self.is_rolling_back() => return false,
            Err(error) => self.report(host, ReleaseEvent::Failed(error.message.clone())),
        }
        self.progress.send_modify(|progress| {
            progress.failed += usize::from(result.is_err());
            progress.succeeded += usize::from(result.is_ok());
            if progress.succeeded == progress.begun && !progress.is_stopped {
                progress.begun = (progress.begun + self.batch_size).min(self.hosts.len());
            }
        });
        result.is_ok()
    }

    /// Returns a host to its last good version: at once if it `is_broken`, and otherwise in its
    /// turn.
    async fn roll_back(&self, target: &SwitchingHost<'_>, is_broken: bool) -> SwitchOutcome {
        let host = target.host;
        let begun = self.progress.borrow().begun;
        let is_switched = |(at, host): &(usize, &PreparedHost)| *at < begun || host.is_stranded();
        let switched = self.hosts.iter().enumerate().filter(is_switched);
        let switched: Vec<_> = switched.map(|(_, host)| host).collect();
        let way = match host.way_back(&switched) {
            Ok(way) => way,
            Err(refusal) => {
                self.report(host, ReleaseEvent::Failed(refusal.to_string()));
                return SwitchOutcome::NotRolledBack;
            }
        };

        let call = async || {
            while !is_broken && !self.has_room(&self.progress.borrow()) {
                self.until(|now| self.has_room(now)).await;
            }
            let switching = self.client.switch(host.addr, self.order(way, SwitchKind::Rollback));
            self.while_restarting(host, is_broken, switching).await
        };
        let mut result = self.call_within_limits(target, &call, || false).await;
        while result.is_err() && self.returns_in_time(target).await {
            result = self.call_within_limits(target, &call, || false).await;
        }

        if let Err(error) = result {
            let message = format!("during the rollback, it {}", error.message);
            self.report(host, ReleaseEvent::Failed(message));
            return SwitchOutcome::NotRolledBack;
        }
        self.report(host, ReleaseEvent::RolledBack(way.version));
        SwitchOutcome::RolledBack
    }

    fn order(&self, target: HostVersion, kind: SwitchKind) -> SwitchOrder {
        SwitchOrder { target, kind, has_hook: self.options.has_hook }
    }

    /// Returns whether one more healthy host may restart.
    fn has_room(&self, now: &RolloutProgress) -> bool {
        now.urgent == 0 && now.restarting < self.batch_size
    }

    fn is_rolling_back(&self) -> bool {
        self.options.undoes_on_failure && self.progress.borrow().failed > 0
    }

    /// Counts a host as out of service during its `call`, unless it falls silent.
    async fn while_restarting(
        &self,
        host: &PreparedHost,
        is_urgent: bool,
        call: impl Future<Output = Result<bool, Status>>,
    ) -> Result<bool, Status> {
        if let Some(loss) = host.remote.loss() {
            return Err(Status::new(Code::Unavailable, loss.to_string()));
        }
        self.progress.send_modify(|progress| {
            progress.restarting += 1;
            progress.urgent += usize::from(is_urgent);
        });

        let mut call = pin!(call);
        let result = tokio::select! {
            result = &mut call => Some(result),
            () = host.remote.until_silent() => None,
        };
        self.progress.send_modify(|progress| {
            progress.restarting -= 1;
            progress.urgent -= usize::from(is_urgent);
        });
        match result {
            Some(result) => result,
            None => call.await,
        }
    }

    /// Like [`across_logins`](Self::across_logins), but gives up on a host that stays silent for
    /// the user's timeout after its command must have ended.
    async fn call_within_limits(
        &self,
        target: &SwitchingHost<'_>,
        call: impl AsyncFn() -> Result<bool, Status>,
        is_obsolete: impl Fn() -> bool,
    ) -> Result<bool, Status> {
        let calling = self.across_logins(target, call, is_obsolete);
        let Some(limit) = self.job.plan.options.timeout() else { return calling.await };
        let remote = &target.host.remote;
        let overdue = async {
            sleep(self.options.hook_timeout).await;
            remote.until_silent_for(limit).await;
        };
        // A silent host does not count as restarting, so its call can be dropped.
        tokio::select! {
            biased;
            result = calling => return result,
            () = overdue => {}
        }

        // A rollback must not wait for the same silence again.
        target.failed_logins.set(self.retries);
        remote.abandon(remote.logins()).await;
        Err(Status::new(Code::Unavailable, OVERDUE))
    }

    /// Makes a `call` that lets a host switch, and repeats it after a lost ssh connection, unless
    /// it `is_obsolete` by then. The host completes its command without the connection, and refuses
    /// the next login's calls until then.
    async fn across_logins(
        &self,
        target: &SwitchingHost<'_>,
        call: impl AsyncFn() -> Result<bool, Status>,
        is_obsolete: impl Fn() -> bool,
    ) -> Result<bool, Status> {
        let mut result = call().await;
        let mut first_return = None;
        while result.as_ref().is_err_and(is_lost) {
            sleep(PAUSE).await;
            if !self.log_in_again(target).await || is_obsolete() {
                break;
            }
            let waited = first_return.get_or_insert_with(Instant::now).elapsed();
            if waited > self.options.hook_timeout.saturating_add(GRACE) {
                break;
            }
            // The host finds nothing to do if it has switched during the first call.
            result = call().await.map(|_| true);
        }

        // The error of the call names an address inside the tunnel, which the user has never seen.
        if let (Err(error), Some(loss)) = (&mut result, target.host.remote.loss())
            && is_lost(error)
        {
            error.message = format!(
                "has lost its ssh connection ({loss}), so it is unknown which version of the \
                 release it is on"
            );
        }
        result
    }

    /// Returns whether a host is connected, or has returned within its retries.
    async fn log_in_again(&self, target: &SwitchingHost<'_>) -> bool {
        let SwitchingHost { host, failed_logins } = target;
        while host.remote.loss().is_some() {
            if failed_logins.get() >= self.retries {
                return false;
            }
            let is_back = host.remote.restore().await;
            failed_logins.set(if is_back { 0 } else { failed_logins.get() + 1 });
        }
        true
    }

    /// Keeps logging in to a lost host that has used up its retries, as long as the command runs
    /// for other hosts. Returns whether it has come back.
    async fn returns_in_time(&self, target: &SwitchingHost<'_>) -> bool {
        let remote = &target.host.remote;
        if self.retries == 0 || remote.loss().is_none() {
            return false;
        }

        self.progress.send_modify(|progress| progress.unfinished -= 1);
        let is_back = tokio::select! {
            biased;
            () = self.until(|now| now.unfinished == 0) => false,
            () = async { while !remote.restore().await {} } => true,
        };
        self.progress.send_modify(|progress| progress.unfinished += 1);
        is_back
    }

    async fn until(&self, is_met: impl FnMut(&RolloutProgress) -> bool) {
        // No error is possible, because this value holds the sender.
        drop(self.progress.subscribe().wait_for(is_met).await);
    }

    fn report(&self, host: &PreparedHost, event: ReleaseEvent) {
        self.job.emit(Event::Release { peer: host.remote.name().to_string(), event });
    }

    fn report_success(&self, host: &PreparedHost, has_switched: bool) {
        let PreparedHost { target, sent_bytes, .. } = *host;
        let event = match self.kind {
            SwitchKind::Rollback => ReleaseEvent::Undone { target, has_switched },
            SwitchKind::Force { .. } if host.has_switched_before() => {
                ReleaseEvent::Repeated(target)
            }
            _ => ReleaseEvent::Current { target, has_switched, sent_bytes },
        };
        self.report(host, event);
    }

    fn conclude(&self, outcomes: &[SwitchOutcome]) -> Result<(), JobError> {
        if self.is_rolling_back() {
            return Err(JobError::Rollout(self.describe_rollback(outcomes)));
        }

        let all = self.hosts.len();
        let RolloutProgress { failed, is_stopped, .. } = *self.progress.borrow();
        let waiting = outcomes.iter().filter(|it| **it == SwitchOutcome::Waiting).count();
        if failed == 0 && waiting == 0 {
            return Ok(());
        }
        if is_stopped {
            return Err(self.stopped().into());
        }

        let repeat = self.repetition();
        let is_forced = matches!(self.kind, SwitchKind::Force { .. });
        let has_kept_link = |(host, outcome): (&PreparedHost, &SwitchOutcome)| {
            host.has_switched_before() || *outcome == SwitchOutcome::Waiting
        };
        let message = if is_forced && self.hosts.iter().zip(outcomes).all(has_kept_link) {
            format!(
                "--exec-after has not succeeded on {} of {all} hosts, and no host has changed its \
                 version: {repeat}",
                failed + waiting
            )
        } else if waiting == 0 {
            format!("{failed} of {all} hosts have not completed the switch: {repeat}")
        } else if self.kind == SwitchKind::Rollback {
            format!("{failed} of {all} hosts failed, so {waiting} have not switched: {repeat}")
        } else {
            let hosts = self.hosts.iter().map(|host| host.remote.name().to_string()).collect();
            let undo_to = self.shared_previous();
            return Err(JobError::Halted(HaltedRollout { failed, waiting, hosts, undo_to }));
        };
        Err(Error::failed(message).into())
    }

    fn stopped(&self) -> Error {
        let message =
            format!("stopped during the switch; {} to complete the switch", self.repetition());
        Error::new(ErrorKind::Stopped, message)
    }

    /// Returns the advice that continues this rollout.
    fn repetition(&self) -> String {
        match self.kind {
            SwitchKind::Rollback => {
                let digest = short_digest(&self.hosts[0].target.content);
                format!("repeat the command with `--to {digest}`")
            }
            _ => "repeat the command".to_owned(),
        }
    }

    /// Returns the short digest of the version that was good on all hosts before the new one.
    fn shared_previous(&self) -> Option<String> {
        let previous = |host: &PreparedHost| {
            let way = host.previous()?;
            (!host.state.withdrawn.contains(&way.version)).then_some(way.content)
        };
        let first = previous(&self.hosts[0])?;
        self.hosts.iter().all(|host| previous(host) == Some(first)).then(|| short_digest(&first))
    }

    fn describe_rollback(&self, outcomes: &[SwitchOutcome]) -> FailedRollout {
        let mut not_rolled_back = Vec::new();
        for (host, outcome) in self.hosts.iter().zip(outcomes) {
            let has_kept_it = *outcome == SwitchOutcome::Waiting && host.has_switched_before();
            if *outcome == SwitchOutcome::NotRolledBack || has_kept_it {
                not_rolled_back.push(host.remote.name().to_string());
            }
        }

        let failed = self.progress.borrow().failed;
        FailedRollout { failed, hosts: outcomes.len(), not_rolled_back, is_stopped: false }
    }
}

fn is_lost(error: &Status) -> bool {
    error.code == Code::Unavailable || error.code.is_outcome_unknown()
}
