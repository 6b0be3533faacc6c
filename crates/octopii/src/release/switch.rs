//! The orders that change the version of the followers: a switch, a rollout, and the way back.

use octopii_macros::compile_once;
use octopii_raft::internal::releases::{
    Batch, Change, OrderAction, ReleaseOrder, ReleaseRecord, RolloutOptions, RolloutState,
};
use octopii_rpc::{Code, Status};

use super::handle::{ReleaseSnapshot, Releases, find};

/// Number of attempts to order a version while rivals do the same.
const ORDER_ATTEMPTS: usize = 10;

/// How the followers switch to a version, for [`Releases::switch_with`] and
/// [`Put::switch_options`](super::Put::switch_options). By default, they all switch at once.
#[derive(Debug, Clone, Copy, Default)]
#[must_use]
pub struct SwitchOptions {
    batch: Option<Batch>,
    undoes_on_failure: bool,
    interrupts: bool,
    needs_test: bool,
}

/// Result of [`Releases::roll_back`].
#[derive(Debug, Clone, Copy)]
pub struct RolledBack {
    /// The version to which the followers return.
    pub version: u64,
    /// Whether an automatic rollback had done that already, so that nothing has changed.
    pub was_automatic: bool,
}

/// What to do with a version.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SwitchIntent {
    pub(super) is_staged: bool,
    pub(super) keep: Option<u16>,
    pub(super) if_current: Option<u64>,
    pub(super) options: SwitchOptions,
}

impl SwitchOptions {
    /// Makes the switch a *rollout*, which the cluster runs. When all followers have checked the
    /// version, they switch and run their hooks batch by batch. The version becomes the current one
    /// after the last batch.
    ///
    /// A failed check or hook halts the rollout, and so does a follower that stops during its turn.
    pub fn batch(self, batch: Batch) -> Self {
        Self { batch: Some(batch), ..self }
    }

    /// Enables automatic rollback when the rollout fails. Followers with a failed hook roll back at
    /// once, and the other followers that have switched then roll back in batches. Without
    /// [`batch`](Self::batch), all followers are one batch.
    pub fn undo_on_failure(self) -> Self {
        Self { undoes_on_failure: true, ..self }
    }

    /// Lets the followers cancel a hook that still runs for another version, or for an earlier
    /// switch to this one. Otherwise, the next hook waits for it.
    pub fn interrupt(self) -> Self {
        Self { interrupts: true, ..self }
    }

    /// Keeps the current version until a follower has passed its turn in the rollout, even if none
    /// runs now.
    #[doc(hidden)]
    pub fn require_follower(self) -> Self {
        Self { needs_test: true, ..self }
    }

    fn terms(&self) -> Option<RolloutOptions> {
        let batch = self.batch.or(self.undoes_on_failure.then_some(Batch::Percent(100)))?;
        Some(RolloutOptions { batch, undoes_on_failure: self.undoes_on_failure })
    }
}

impl SwitchIntent {
    /// Fails for options that no cluster accepts.
    pub(super) fn check(&self) -> Result<(), Status> {
        let invalid = |why: String| Status::new(Code::InvalidArgument, why);
        if self.is_staged && (self.options.terms().is_some() || self.options.interrupts) {
            return Err(invalid(
                "rollout options do not apply when you only stage a version: pass them later, when \
                 you switch to it with `release use`"
                    .into(),
            ));
        }
        self.options.batch.map_or(Ok(()), Batch::check).map_err(invalid)
    }

    /// Fails unless the expected version is the current one. A running rollout of another `version`
    /// is about to replace that.
    pub(super) fn check_current(
        &self,
        snapshot: &ReleaseSnapshot,
        version: Option<u64>,
    ) -> Result<(), Status> {
        let Some(expected) = self.if_current else { return Ok(()) };
        let name = &snapshot.record.name;
        let head = snapshot.record.head;
        let running =
            snapshot.ledger.rollout.as_ref().filter(|it| it.state == RolloutState::Running);
        let found =
            match running.map(|rollout| rollout.version).filter(|other| Some(*other) != version) {
                Some(other) => format!("version {other} of {name} is being rolled out"),
                // The repetition of a command that has succeeded must succeed too.
                None if head.unwrap_or(0) == expected || (head.is_some() && head == version) => {
                    return Ok(());
                }
                None => {
                    let found = head.map_or("none".to_owned(), |head| head.to_string());
                    format!("the current version of {name} is {found}, not {expected}")
                }
            };
        Err(Status::new(Code::Aborted, format!("{found}, so nothing was changed")))
    }

    fn action(&self) -> OrderAction {
        match self.options.terms() {
            _ if self.is_staged => OrderAction::Stage,
            Some(terms) => OrderAction::RollOut(terms),
            None => OrderAction::Switch,
        }
    }

    /// Returns whether an order since the revision `ordered` has done this with `version`.
    fn is_reached(&self, now: &ReleaseSnapshot, version: u64, ordered: u64) -> bool {
        let record = &now.record;
        match self.action() {
            OrderAction::Stage => record.head == Some(version) || record.staged == Some(version),
            OrderAction::Switch => {
                record.head == Some(version) && now.ledger.open_rollout().is_none()
            }
            OrderAction::RollOut(_) => now
                .ledger
                .rollout
                .as_ref()
                .is_some_and(|it| it.version == version && it.id > ordered),
        }
    }
}

impl Releases {
    /// Makes an existing version the current one, with one write. With `if_current`, fails unless
    /// that version is the current one. Pass 0 to require that there is no current version.
    ///
    /// Followers that have given up on the version try again. Any open rollout stops, and all
    /// followers switch at once.
    pub async fn switch_to(
        &self,
        name: &str,
        version: u64,
        if_current: Option<u64>,
    ) -> Result<(), Status> {
        self.switch_with(name, version, if_current, SwitchOptions::default()).await
    }

    /// Like [`switch_to`](Self::switch_to), with options. For a rollout, it returns when the
    /// rollout has started, and [`wait`](Self::wait) returns its result. If you pass the version of
    /// a halted rollout, that rollout resumes, starting with the followers that failed.
    #[compile_once]
    pub async fn switch_with(
        &self,
        name: &str,
        version: u64,
        if_current: Option<u64>,
        options: SwitchOptions,
    ) -> Result<(), Status> {
        let intent = SwitchIntent { if_current, options, ..SwitchIntent::default() };
        intent.check()?;
        let snapshot = self.snapshot(name).await?;
        find(&snapshot.record, Some(version))?;
        self.order(snapshot, version, intent).await.map(drop)
    }

    /// Rolls back: makes the previous version the current one, and returns it. A second call
    /// reverts the rollback. The followers switch their symlinks at once, but a hook that still
    /// runs can finish before the next hook starts.
    ///
    /// During a rollout, the call cancels the rollout instead, and returns the version that the
    /// followers served before. All followers roll back at once, each after its running hook.
    /// The first call after an [automatic rollback](SwitchOptions::undo_on_failure)
    /// changes nothing, and returns the current version.
    pub async fn undo(&self, name: &str) -> Result<u64, Status> {
        Ok(self.roll_back(name, SwitchOptions::default()).await?.version)
    }

    /// Like [`undo`](Self::undo), but the followers [cancel](SwitchOptions::interrupt) a hook that
    /// still runs. If the call ends a rollout, they spare a hook for the version that stays.
    pub async fn undo_and_interrupt(&self, name: &str) -> Result<u64, Status> {
        Ok(self.roll_back(name, SwitchOptions::default().interrupt()).await?.version)
    }

    /// Like [`undo`](Self::undo), with options.
    #[doc(hidden)]
    #[compile_once]
    pub async fn roll_back(
        &self,
        name: &str,
        options: SwitchOptions,
    ) -> Result<RolledBack, Status> {
        SwitchIntent { options, ..SwitchIntent::default() }.check()?;
        let mut snapshot = self.snapshot(name).await?;
        if can_cancel(&snapshot) {
            match self.cancel(snapshot, options.batch).await? {
                CancelOutcome::At(rolled_back) => {
                    if options.interrupts {
                        self.interrupt(name).await?;
                    }
                    return Ok(rolled_back);
                }
                CancelOutcome::TooLate(now) => snapshot = *now,
            }
        }

        find(&snapshot.record, None)?;
        let none = || {
            Status::new(
                Code::NotFound,
                format!(
                    "{name} has no previous version: choose a version with `octopii release use`"
                ),
            )
        };
        let ReleaseRecord { head, previous, .. } = snapshot.record;
        let version = previous.ok_or_else(none)?;
        let intent = SwitchIntent { if_current: head, options, ..SwitchIntent::default() };
        self.order(snapshot, version, intent).await?;
        Ok(RolledBack { version, was_automatic: false })
    }

    /// Stops the commands that followers run for other versions than the current one.
    async fn interrupt(&self, name: &str) -> Result<(), Status> {
        match self.client.change_release(name, Change::Interrupt).await {
            // A member of 0.1.6 cannot read the change. Each of its rollbacks stops the commands.
            Ok(_) | Err(Status { code: Code::InvalidArgument, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Ends the rollout of `snapshot`, or its rollback. Either can end by itself in the meantime.
    async fn cancel(
        &self,
        mut snapshot: ReleaseSnapshot,
        batch: Option<Batch>,
    ) -> Result<CancelOutcome, Status> {
        let name = snapshot.record.name.clone();
        let id = snapshot.ledger.rollout.as_ref().map(|rollout| rollout.id);
        let mut attempts = 1..ORDER_ATTEMPTS;
        loop {
            let ordered = snapshot.record.ordered;
            let change = batch
                .map_or(Change::Cancel { ordered }, |batch| Change::RollBack { ordered, batch });
            let error = match self.client.change_release(&name, change).await {
                Ok(_) => return CancelOutcome::after(&snapshot),
                Err(error)
                    if error.code.is_outcome_unknown()
                        || error.code == Code::FailedPrecondition =>
                {
                    error
                }
                Err(error) => return Err(error),
            };
            let Ok(now) = self.snapshot(&name).await else { return Err(error) };
            match now.ledger.rollout.as_ref().filter(|it| Some(it.id) == id).map(|it| it.state) {
                Some(RolloutState::Done) => return Ok(CancelOutcome::TooLate(Box::new(now))),
                Some(_) if !can_cancel(&now) => return CancelOutcome::after(&now),
                Some(_) if attempts.next().is_some() => snapshot = now,
                _ => return Err(error),
            }
        }
    }

    /// Commits a version if necessary, and stages it, switches to it, or begins its rollout. If a
    /// rival has just committed the same content, takes that version instead. Returns the version.
    pub(super) async fn order(
        &self,
        mut snapshot: ReleaseSnapshot,
        mut version: u64,
        intent: SwitchIntent,
    ) -> Result<u64, Status> {
        let is_committed = |snapshot: &ReleaseSnapshot, version| {
            snapshot.record.versions.get(&version).is_some_and(|it| it.is_committed)
        };
        let mut is_new = !is_committed(&snapshot, version);
        let mut unknown = None;
        let mut attempts = 1..ORDER_ATTEMPTS;
        loop {
            if is_new
                && let Some(own) = snapshot.record.versions.get(&version)
                && let Some(equal) = snapshot.equal_version(&own.content)
            {
                version = equal;
                is_new = false;
                unknown = None;
            }
            intent.check_current(&snapshot, Some(version))?;
            let name = &snapshot.record.name;
            let ordered = snapshot.record.ordered;
            let interrupts = intent.options.interrupts;
            let order = ReleaseOrder {
                version,
                ordered,
                action: intent.action(),
                keep: intent.keep,
                interrupts,
            };
            let needs_test = intent.options.needs_test;
            let change = if needs_test { Change::TestedOrder(order) } else { Change::Order(order) };
            let error = match self.client.change_release(name, change).await {
                Ok(_) => return Ok(version),
                Err(error) if error.code.is_outcome_unknown() => unknown.insert(error).clone(),
                Err(error) if error.code == Code::FailedPrecondition => error,
                Err(error) => return Err(unknown.unwrap_or(error)),
            };
            let Ok(now) = self.snapshot(name).await else { return Err(unknown.unwrap_or(error)) };
            let has_moved = now.record.ordered != ordered;
            if has_moved
                && (intent.is_reached(&now, version, ordered)
                    || (is_new && is_committed(&now, version)))
            {
                return Ok(version);
            }
            // After an unknown outcome, another order can have replaced this one. A repetition
            // would undo it.
            let is_repeatable = if has_moved {
                is_new || unknown.is_none()
            } else {
                error.code.is_outcome_unknown()
            };
            if !is_repeatable || attempts.next().is_none() {
                return Err(unknown.unwrap_or(error));
            }
            snapshot = now;
        }
    }
}

/// Returns whether an `undo` concerns the latest rollout instead of the previous version.
fn can_cancel(snapshot: &ReleaseSnapshot) -> bool {
    snapshot.ledger.giving_turns().is_some() || snapshot.ledger.tracking.absorbs_undo
}

enum CancelOutcome {
    At(RolledBack),
    /// The version of the rollout has become the head.
    TooLate(Box<ReleaseSnapshot>),
}

impl CancelOutcome {
    /// Returns the result of an `undo` that has found the release in the state `snapshot`.
    fn after(ReleaseSnapshot { record, ledger, .. }: &ReleaseSnapshot) -> Result<Self, Status> {
        let Some(version) = ledger.tracking.before.or(record.head) else {
            let message = format!(
                "the rollout is cancelled, but {} has no version to roll back to",
                record.name
            );
            return Err(Status::new(Code::NotFound, message));
        };
        let is_undone = ledger.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Undone);
        let was_automatic = is_undone && ledger.tracking.rollback.is_none();
        Ok(Self::At(RolledBack { version, was_automatic }))
    }
}
