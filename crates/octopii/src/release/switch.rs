//! The orders that change the version of the followers: a switch, a rollout, and the way back.

use octopii_macros::compile_once;
use octopii_raft::internal::releases::{Action, Batch, Change, Order, RolloutState, Terms};
use octopii_rpc::{Code, Status};

use super::handle::{Known, Releases, find};

/// Number of attempts to order a version while rivals do the same.
const ORDER_ATTEMPTS: usize = 10;

/// How the followers get to a version, for [`Releases::switch_with`] and
/// [`Put::switch_options`](super::Put::switch_options). By default, they all switch at once.
#[derive(Debug, Clone, Copy, Default)]
#[must_use]
pub struct SwitchOptions {
    batch: Option<Batch>,
    undoes_on_failure: bool,
    interrupts: bool,
}

/// What to do with a version.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Intent {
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
    /// Followers of 0.1.2 take no turns, and switch last. Every member needs 0.1.3.
    pub fn batch(self, batch: Batch) -> Self {
        Self { batch: Some(batch), ..self }
    }

    /// Takes the switched followers back when the rollout fails. Without [`batch`](Self::batch),
    /// all followers are one batch.
    pub fn undo_on_failure(self) -> Self {
        Self { undoes_on_failure: true, ..self }
    }

    /// Lets the followers drop a hook that still runs for another version. Otherwise, the next hook
    /// waits for it.
    pub fn interrupt(self) -> Self {
        Self { interrupts: true, ..self }
    }

    fn terms(&self) -> Option<Terms> {
        let batch = self.batch.or(self.undoes_on_failure.then_some(Batch::Percent(100)))?;
        Some(Terms { batch, undoes_on_failure: self.undoes_on_failure })
    }
}

impl Intent {
    /// Fails for options that no cluster accepts.
    pub(super) fn check(&self) -> Result<(), Status> {
        let invalid = |why: String| Status::new(Code::InvalidArgument, why);
        if self.is_staged && (self.options.terms().is_some() || self.options.interrupts) {
            return Err(invalid(
                "a staged version switches no follower: give these options to the switch".into(),
            ));
        }
        self.options.batch.map_or(Ok(()), Batch::check).map_err(invalid)
    }

    /// Returns whether only a cluster of 0.1.3 can do this.
    pub(super) fn needs_ledger(&self) -> bool {
        self.options.terms().is_some() || self.options.interrupts
    }

    /// Fails unless the expected version is the current one. A running rollout of another `version`
    /// is about to replace that.
    pub(super) fn check_current(&self, known: &Known, version: Option<u64>) -> Result<(), Status> {
        let Some(expected) = self.if_current else { return Ok(()) };
        let name = &known.record.name;
        let head = known.record.head;
        let running = known.ledger.rollout.as_ref().filter(|it| it.state == RolloutState::Running);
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

    fn action(&self) -> Action {
        match self.options.terms() {
            _ if self.is_staged => Action::Stage,
            Some(terms) => Action::RollOut(terms),
            None => Action::Switch,
        }
    }

    /// Returns whether an order since the revision `ordered` has done this with `version`.
    fn is_reached(&self, now: &Known, version: u64, ordered: u64) -> bool {
        let record = &now.record;
        match self.action() {
            Action::Stage => record.head == Some(version) || record.staged == Some(version),
            Action::Switch => record.head == Some(version) && now.ledger.open_rollout().is_none(),
            Action::RollOut(_) => now
                .ledger
                .rollout
                .as_ref()
                .is_some_and(|it| it.version == version && it.id > ordered),
        }
    }
}

impl Releases {
    /// Makes an existing version the current one, with one write. With `if_current`, fails unless
    /// that version is the current one, or none is for 0.
    ///
    /// Followers that have given the version up try again. A rollout ends, and all followers switch
    /// at once.
    pub async fn switch_to(
        &self,
        name: &str,
        version: u64,
        if_current: Option<u64>,
    ) -> Result<(), Status> {
        self.switch_with(name, version, if_current, SwitchOptions::default()).await
    }

    /// Like [`switch_to`](Self::switch_to), with options. For a rollout, it returns when that has
    /// begun, and [`wait`](Self::wait) returns its result. The version of a halted rollout
    /// continues, with the failed followers first.
    #[compile_once]
    pub async fn switch_with(
        &self,
        name: &str,
        version: u64,
        if_current: Option<u64>,
        options: SwitchOptions,
    ) -> Result<(), Status> {
        let intent = Intent { if_current, options, ..Intent::default() };
        intent.check()?;
        let known = self.known(name).await?;
        find(&known.record, Some(version))?;
        self.order(known, version, intent).await
    }

    /// Makes the previous version the current one, and returns it. A second call leads back. The
    /// followers move their links at once, but a hook that still runs can finish before the next
    /// one begins.
    ///
    /// During a rollout, it cancels that instead, and returns the current version, to which the
    /// switched followers go back. They drop the hooks of the rollout.
    pub async fn undo(&self, name: &str) -> Result<u64, Status> {
        self.go_back(name, SwitchOptions::default()).await
    }

    /// Like [`undo`](Self::undo), but the followers drop a hook that still runs for another
    /// version.
    pub async fn undo_and_interrupt(&self, name: &str) -> Result<u64, Status> {
        self.go_back(name, SwitchOptions::default().interrupt()).await
    }

    #[compile_once]
    async fn go_back(&self, name: &str, options: SwitchOptions) -> Result<u64, Status> {
        let mut known = self.known(name).await?;
        if known.ledger.open_rollout().is_some() {
            match self.cancel(known).await? {
                Cancelled::At(Some(head)) => return Ok(head),
                Cancelled::At(None) => {
                    let message = format!(
                        "the rollout is cancelled, but {name} has no version to go back to"
                    );
                    return Err(Status::new(Code::NotFound, message));
                }
                Cancelled::TooLate(now) => known = *now,
            }
        }
        find(&known.record, None)?;
        let none = || {
            Status::new(
                Code::NotFound,
                format!("{name} has no previous version: name one with `use`"),
            )
        };
        let previous = known.record.previous.ok_or_else(none)?;
        let intent = Intent { if_current: known.record.head, options, ..Intent::default() };
        self.order(known, previous, intent).await.map(|()| previous)
    }

    /// Ends the open rollout of `known`. It can end by itself in the meantime.
    async fn cancel(&self, mut known: Known) -> Result<Cancelled, Status> {
        let name = known.record.name.clone();
        let id = known.ledger.rollout.as_ref().map(|rollout| rollout.id);
        let mut attempts = 1..ORDER_ATTEMPTS;
        loop {
            let change = Change::Cancel { ordered: known.record.ordered };
            let error = match self.client.change_release(&name, change).await {
                Ok(_) => return Ok(Cancelled::At(known.record.head)),
                Err(error)
                    if error.code.is_outcome_unknown()
                        || error.code == Code::FailedPrecondition =>
                {
                    error
                }
                Err(error) => return Err(error),
            };
            let Ok(now) = self.known(&name).await else { return Err(error) };
            match now.ledger.rollout.as_ref().filter(|it| Some(it.id) == id).map(|it| it.state) {
                Some(RolloutState::Cancelled | RolloutState::Undone) => {
                    return Ok(Cancelled::At(now.record.head));
                }
                Some(RolloutState::Done) => return Ok(Cancelled::TooLate(Box::new(now))),
                Some(_) if attempts.next().is_some() => known = now,
                _ => return Err(error),
            }
        }
    }

    /// Commits a version if necessary, and stages it, switches to it, or begins its rollout.
    pub(super) async fn order(
        &self,
        mut known: Known,
        version: u64,
        intent: Intent,
    ) -> Result<(), Status> {
        let is_committed =
            |known: &Known| known.record.versions.get(&version).is_some_and(|it| it.is_committed);
        let is_new = !is_committed(&known);
        let mut unknown = None;
        let mut attempts = 1..ORDER_ATTEMPTS;
        loop {
            intent.check_current(&known, Some(version))?;
            let name = &known.record.name;
            let ordered = known.record.ordered;
            let interrupts = intent.options.interrupts;
            let order =
                Order { version, ordered, action: intent.action(), keep: intent.keep, interrupts };
            let error = match self.client.change_release(name, Change::Order(order)).await {
                Ok(_) => return Ok(()),
                Err(error) if error.code.is_outcome_unknown() => unknown.insert(error).clone(),
                Err(error) if error.code == Code::FailedPrecondition => error,
                Err(error) => return Err(unknown.unwrap_or(error)),
            };
            let Ok(now) = self.known(name).await else { return Err(unknown.unwrap_or(error)) };
            let has_moved = now.record.ordered != ordered;
            if has_moved
                && (intent.is_reached(&now, version, ordered) || (is_new && is_committed(&now)))
            {
                return Ok(());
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
            known = now;
        }
    }
}

enum Cancelled {
    /// The followers return to this head.
    At(Option<u64>),
    /// The version of the rollout has become the head.
    TooLate(Box<Known>),
}
