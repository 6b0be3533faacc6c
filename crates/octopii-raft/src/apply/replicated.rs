//! The state that all members share: the application's state, the sessions and the revision.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use openraft::EntryPayload;

use crate::protocol::proposal::{Command, CommandOutcome, EntryContent, ProposalId};
use crate::protocol::session::MAX_REPLY_BYTES;
use crate::protocol::types::{Entry, StoredMembership};
use crate::protocol::version::{self, ClusterVersion, Upgrade};
use crate::snapshot::header::SnapshotHeader;
use crate::state_machine::typed::{TypedMachine, check_types};
use crate::state_machine::{Rejected, StateMachine};
use crate::store::disk_machine::{DiskStateMachine, MachineError};
use crate::store::state::StateView;

/// Revisions that a restored or recovered cluster skips if its clock is behind. At 30,000 commands
/// per second, they last a year.
const SKIPPED_REVISIONS: u64 = 1_000_000_000_000;

pub(crate) struct ReplicatedState {
    pub(super) header: SnapshotHeader,
    pub(super) application: ApplicationState,
    pub(super) typed: Option<Arc<dyn TypedMachine>>,
}

pub(super) enum ApplicationState {
    InMemory(Box<dyn StateMachine>),
    OnDisk(Arc<dyn DiskStateMachine>, StateView),
}

/// Calls the application. An uncaught panic would end openraft's apply task, but not its core. The
/// node would continue without ever applying another entry.
pub(crate) fn catch_panic<T>(f: impl FnOnce() -> T) -> io::Result<T> {
    catch_panic_with(|| "Restart this node".to_owned(), f)
}

fn catch_panic_with<T>(remedy: impl FnOnce() -> String, f: impl FnOnce() -> T) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(f)).map_err(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        io::Error::other(format!(
            "the state machine panicked: {}. {}",
            text.unwrap_or("no message"),
            remedy()
        ))
    })
}

fn describe(command: &Command) -> String {
    let len = command.payload.len();
    let start = &command.payload[..command.payload.len().min(32)];
    format!("the command of {len} bytes that begins with \"{}\"", start.escape_ascii())
}

impl ReplicatedState {
    /// Applies an entry and returns the outcomes of its commands. After an error, the state is
    /// undefined.
    ///
    /// `recorded` gets the revision and the events after the history was extended.
    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        history_bytes: u64,
        recorded: impl FnOnce(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<Vec<CommandOutcome>> {
        let mut outcomes = Vec::new();
        let mut events = Vec::new();
        self.header.sessions.enter(entry.log_id.index);
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                self.header.record_removals(membership);
                self.header.meta.last_membership =
                    StoredMembership::new(Some(entry.log_id), membership.clone());
            }
            // The leader has prepared these commands for types that the cluster no longer uses. It
            // proposes them again.
            EntryPayload::Normal(EntryContent::Batch(_))
                if !self.header.version.types.is_empty() => {}
            EntryPayload::Normal(EntryContent::Marked { since, .. })
                if *since != self.header.version.since => {}
            EntryPayload::Normal(
                EntryContent::Batch(commands) | EntryContent::Marked { commands, .. },
            ) => {
                // Short commands can have long replies.
                let mut reply_bytes = 0;
                for command in commands.iter() {
                    let outcome =
                        self.apply_command(command, self.header.revision + 1, &mut events)?;
                    let is_dropped = reply_bytes > MAX_REPLY_BYTES
                        && matches!(outcome, CommandOutcome::Reply(_));
                    reply_bytes += outcome.parts().1.len();
                    outcomes.push(if is_dropped {
                        CommandOutcome::AlreadyApplied
                    } else {
                        outcome
                    });
                }
                if let ApplicationState::OnDisk(_, state) = &mut self.application {
                    state
                        .extend_history(&events, history_bytes)
                        .map_err(|e| io::Error::other(MachineError::Io(e)))?;
                    recorded(self.header.revision, &events)?;
                }
            }
            EntryPayload::Normal(EntryContent::Legacy(command)) => {
                outcomes.push(self.apply_command(command, self.header.revision, &mut events)?);
            }
            EntryPayload::Normal(EntryContent::SkipRevisions(time)) => {
                // Two restores of one backup cannot know of each other. Only the time orders them.
                let revision = self.header.revision;
                self.header.revision =
                    time.filter(|time| *time > revision).unwrap_or(revision + SKIPPED_REVISIONS);
                if let ApplicationState::OnDisk(machine, state) = &mut self.application {
                    state.skip_to(self.header.revision)?;
                    let version = self.header.version.number;
                    state.after_restore(&**machine, version).map_err(io::Error::other)?;
                }
            }
            EntryPayload::Normal(EntryContent::Upgrade(upgrade)) => {
                self.upgrade(upgrade, entry.log_id.index)?;
            }
            EntryPayload::Normal(EntryContent::Newer { kind, .. }) => {
                return Err(io::Error::other(format!(
                    "Raft log entry {} has the kind {kind}, which only a newer version of Octopii \
                     can read: start this node with that version",
                    entry.log_id.index
                )));
            }
        }
        self.header.meta.last_log_id = Some(entry.log_id);
        Ok(outcomes)
    }

    /// Raises the cluster version. Fails if this program lacks the new one.
    fn upgrade(
        &mut self,
        Upgrade { replaces, number, types }: &Upgrade,
        index: u64,
    ) -> io::Result<()> {
        let before = &self.header.version;
        if *replaces != before.since {
            return Ok(());
        }
        version::check_number(*number).map_err(io::Error::other)?;
        check_types(self.typed.as_deref(), types).map_err(io::Error::other)?;
        let mut follows_other_types = before.follows_other_types;
        if let Some(typed) = &self.typed
            && *types != before.types
        {
            let is_blank = before.types.is_empty() && self.header.sessions.is_empty();
            catch_panic(|| typed.switch(types, is_blank))?.map_err(io::Error::other)?;
            follows_other_types |= !is_blank;
        }
        if before.number < version::FOURTH {
            self.header.sessions.reset_positions();
        }
        if before.number < version::FOURTH && *number >= version::FOURTH {
            // The incarnations are random, and every member has the same ones at this entry.
            let members = self.header.meta.last_membership.nodes();
            self.header.formation = members.fold(0, |id, (_, member)| id ^ member.incarnation);
        }
        self.header.version = Arc::new(ClusterVersion {
            number: *number,
            types: types.clone(),
            since: index,
            follows_other_types,
        });
        Ok(())
    }

    /// Applies a command, unless it is a copy of an earlier one. Copies and rejected commands use
    /// no revision.
    fn apply_command(
        &mut self,
        command: &Command,
        revision: u64,
        events: &mut Vec<u8>,
    ) -> io::Result<CommandOutcome> {
        let has_positions = self.header.version.number >= version::FOURTH;
        let seen = if has_positions { command.id.seen } else { None };
        let id = ProposalId { seen, ..command.id };
        if let Some(seen) = self.header.sessions.begin(id) {
            return Ok(seen);
        }
        let version = &self.header.version;
        let remedy = || {
            format!(
                "Fix the program before you restart it, because a restart applies {} again",
                describe(command)
            )
        };
        if let Some(typed) = &self.typed {
            typed.announce_revision(revision);
        }
        let typed = if version.types.is_empty() { None } else { self.typed.as_ref() };
        let applied = match typed {
            _ if command.is_refused => {
                Ok(Err(Rejected::new(String::from_utf8_lossy(&command.payload)).into()))
            }
            // The leader has checked the command, so other members apply it. This one must not skip
            // it.
            Some(typed) => catch_panic_with(remedy, || typed.apply(&command.payload))?
                .map(Ok)
                .map_err(io::Error::other),
            None => catch_panic_with(remedy, || match &mut self.application {
                ApplicationState::InMemory(machine) => Ok(machine.apply(&command.payload)?),
                ApplicationState::OnDisk(machine, state) => state.apply_among(
                    &**machine,
                    revision,
                    version.number,
                    Some(&self.header.meta.last_membership),
                    &command.payload,
                    events,
                ),
            }),
        };
        let outcome = match applied? {
            Ok(reply) => {
                self.header.revision = revision;
                CommandOutcome::Reply(reply)
            }
            Err(MachineError::Rejected(rejected)) => CommandOutcome::Rejected(rejected),
            // The error may come from a file or a socket of the application, so other members may
            // not have it.
            Err(MachineError::Io(error))
                if self.on_disk().is_some_and(|state| !state.has_failed()) =>
            {
                return Err(io::Error::other(format!(
                    "`apply` returned an I/O error for {}: {error}. The store is intact. If the \
                     command is invalid, change the program: return `Rejected` from `apply`, and \
                     check such commands in `validate`. If other members have applied the command, \
                     run this node with the same program and files as those members",
                    describe(command)
                )));
            }
            Err(error) => return Err(io::Error::other(error)),
        };
        self.header.sessions.finish(command.id, outcome.clone());
        Ok(outcome)
    }

    /// Returns the map of a state machine on disk.
    pub(super) fn on_disk(&mut self) -> Option<&mut StateView> {
        match &mut self.application {
            ApplicationState::InMemory(_) => None,
            ApplicationState::OnDisk(_, state) => Some(state),
        }
    }
}
