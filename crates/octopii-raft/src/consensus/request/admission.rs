//! The leader checks commands before it appends them: their validity, their types, and the disk
//! space that they need.
//!
//! The leader refuses growth, not the state machine. Free space differs between members, so `apply`
//! never reads it.

use std::sync::Arc;

use futures_util::future::join_all;
use serde_bytes::ByteBuf;
use tokio::time::Instant;

use crate::apply::replicated::catch_panic;
use crate::apply::state::DISPUTED;
use crate::apply::state::DIVERGED;
use crate::config::COMMAND_LIMIT;
use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::network::message;
use crate::protocol::proposal::{Command, CommandOutcome, EntryContent};
use crate::protocol::version::ClusterVersion;
use crate::state_machine::typed::TypedMachine;
use crate::store::disk_machine::DiskStateMachine;

/// A command for the log, or the reason why it is refused.
type CheckedCommand = Result<Command, String>;

const OUTDATED: &str = "the cluster version has changed";
const VALIDATE_PANICKED: &str = "`validate` has panicked on the leader";
const AWAITS_ROOM: &str = "the leader cannot accept the write yet, because a member's disk is \
     almost full: the leader is waiting to hear from a voter, or to transfer the leadership to a \
     voter with free space";

/// Returns the command that refuses all copies of `command`. The refusal must pass through the log,
/// because an earlier leader may have committed a copy.
fn refusal(command: &Command, reason: String) -> Command {
    Command { is_refused: true, ..Command::new(command.id, reason.into()) }
}

impl LeaderOperations {
    /// Like [`propose`](Self::propose), for the commands of another member. Its program can accept
    /// a command that this one rejects, and only that member would then apply it.
    pub(crate) async fn propose_forwarded(
        &self,
        mut commands: Arc<[Command]>,
        deadline: Instant,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        if let Some(disk_machine) = &self.network.machine.disk_machine {
            for command in Arc::make_mut(&mut commands).iter_mut().filter(|it| !it.is_no_op()) {
                match catch_panic(|| disk_machine.validate(&command.payload)) {
                    Ok(Ok(())) => {}
                    Ok(Err(rejected)) => *command = refusal(command, rejected.reason().to_owned()),
                    Err(_) => *command = refusal(command, VALIDATE_PANICKED.to_owned()),
                }
            }
        }
        self.propose(commands, deadline).await
    }

    /// Commits and applies commands as one entry. The caller must limit the wait for a quorum.
    pub(crate) async fn propose(
        &self,
        commands: Arc<[Command]>,
        deadline: Instant,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        match self.reach_minimum_version().await {
            AttemptResult::Done(()) => self.propose_at_any_version(commands, deadline).await,
            failure => failure.map(|()| Vec::new()),
        }
    }

    /// Like [`propose`](Self::propose), for commands that every cluster version applies alike.
    pub(super) async fn propose_at_any_version(
        &self,
        commands: Arc<[Command]>,
        deadline: Instant,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        let machine = &self.network.machine;
        // The replies would come from this state. The proposer tries the next leader.
        if machine.is_diverged() {
            return AttemptResult::Failed(DIVERGED.to_owned());
        }
        // The status still needs to learn whether the cluster can commit.
        if machine.is_disputed() && !commands.iter().all(Command::is_no_op) {
            return AttemptResult::Failed(DISPUTED.to_owned());
        }
        if let Some(typed) = &machine.typed {
            return Box::pin(self.propose_typed(&**typed, commands)).await;
        }
        let bytes = commands.iter().map(|command| command.encoded_len() as u64).sum();
        match (self.network.admit(bytes), &machine.disk_machine) {
            (Err(_), Some(disk_machine)) => {
                Box::pin(self.propose_on_full_disk(&**disk_machine, &commands, deadline)).await
            }
            (_admitted, _) => self.write(EntryContent::Batch(commands)).await,
        }
    }

    async fn propose_on_full_disk(
        &self,
        disk_machine: &dyn DiskStateMachine,
        commands: &[Command],
        deadline: Instant,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        if !self.local.is_leader() {
            return AttemptResult::NotLeader;
        }

        // A refusal is final, whereas the proposer repeats a failed attempt, also at the next
        // leader. The last quarter of the time is for the commit of the refusal.
        let can_wait =
            deadline.saturating_duration_since(Instant::now()) > self.config.request_timeout / 4;
        let grows =
            |command: &Command| !command.is_refused && disk_machine.needs_space(&command.payload);
        if commands.iter().any(grows) && can_wait && self.network.may_admit_soon() {
            return AttemptResult::Failed(AWAITS_ROOM.to_owned());
        }

        let machine = &self.network.machine;
        let mut admitted = Vec::new();
        let mut check = |command: &Command| {
            if grows(command) {
                let room = self.network.admit(command.encoded_len() as u64);
                admitted.push(room.map_err(|full| {
                    self.network.endpoint.monitor().hit(crate::stats::STORE_SPACE);
                    full.to_string()
                })?);
            }
            Ok(command.clone())
        };
        let checked = commands.iter().map(&mut check).collect();
        self.write_checked(&machine.version(), commands, checked).await
    }

    async fn propose_typed(
        &self,
        typed: &dyn TypedMachine,
        commands: Arc<[Command]>,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        let version = self.network.machine.version();
        if version.types.is_empty() {
            // The proposer of a typed command has applied an upgrade that this node has not reached
            // yet.
            return match commands.iter().any(|command| command.is_typed) {
                true => AttemptResult::Failed(OUTDATED.to_owned()),
                false => self.write_unless_outdated(EntryContent::Batch(commands)).await,
            };
        }
        let mut room = COMMAND_LIMIT + (1 << 20);
        let mut check = |command: &Command| {
            let payload = typed.prepare(&version.types, &command.payload, command.is_typed)?;
            // A converted command is longer. The entry must still fit into a message.
            room = room
                .checked_sub(payload.len())
                .ok_or("the command is too large once it is encoded for the Raft log: split it")?;
            Ok(Command { is_typed: true, ..Command::new(command.id, payload) })
        };
        let mut checked: Vec<CheckedCommand> = commands.iter().map(&mut check).collect();
        if typed.has_hidden_commands() {
            self.ask_members(&mut checked).await;
        }
        self.write_checked(&version, &commands, checked).await
    }

    /// Writes the commands that have passed their check under `version`, and the refusals of the
    /// others.
    async fn write_checked(
        &self,
        version: &ClusterVersion,
        commands: &[Command],
        checked: Vec<CheckedCommand>,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        let checked = commands
            .iter()
            .zip(checked)
            .map(|(command, checked)| checked.unwrap_or_else(|why| refusal(command, why)));
        let entry = match version.types.is_empty() {
            true => EntryContent::Batch(checked.collect()),
            false => EntryContent::Marked { since: version.since, commands: checked.collect() },
        };
        self.write_unless_outdated(entry).await
    }

    async fn write_unless_outdated(
        &self,
        entry: EntryContent,
    ) -> AttemptResult<Vec<CommandOutcome>> {
        match self.write(entry).await {
            AttemptResult::Done(outcomes) if outcomes.is_empty() => {
                AttemptResult::Failed(OUTDATED.to_owned())
            }
            written => written,
        }
    }

    /// Refuses the commands that a running member cannot read. Any other member stops when it meets
    /// such a command.
    async fn ask_members(&self, prepared: &mut [CheckedCommand]) {
        let membership = self.local.membership();
        let recently = self.config.election_timeout_max;
        let payloads: Vec<_> = prepared
            .iter()
            .flatten()
            .map(|command| ByteBuf::from(command.payload.to_vec()))
            .collect();
        let others = membership.nodes().filter(|(id, _)| **id != self.local.node_id);
        let asking = others.filter_map(|(&id, member)| {
            let limit = self.network.time_to_answer(id, 2 * recently)?;
            let reasons = self.network.call::<_, Vec<Option<String>>>(
                id,
                member,
                message::CHECK,
                &payloads,
                limit,
            );
            Some(async move { (id, reasons.await) })
        });
        let mut asked: Vec<_> = prepared.iter_mut().filter(|prepared| prepared.is_ok()).collect();
        for (id, reasons) in join_all(asking).await {
            let reasons = reasons.inspect_err(|status| {
                tracing::debug!(
                    "cannot ask node {id} whether it can decode the proposed commands: {status}"
                );
            });
            for (prepared, reason) in asked.iter_mut().zip(reasons.unwrap_or_default()) {
                if let Some(reason) = reason {
                    **prepared = Err(format!("on node {id}, {reason}: upgrade every member first"));
                }
            }
        }
    }
}
