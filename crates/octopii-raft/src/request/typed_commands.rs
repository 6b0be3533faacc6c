//! The leader checks the commands of a [`TypedMachine`] before it appends them, and marks them with the agreed types.

use futures_util::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use serde_bytes::ByteBuf;

use crate::config::COMMAND_LIMIT;
use crate::network::message;
use crate::proposal::{Command, Commands, Outcome};
use crate::request::leader_operations::{Attempt, LeaderOperations};
use crate::state_machine::Rejected;
use crate::typed::TypedMachine;

impl LeaderOperations {
    pub(super) async fn propose_typed(
        &self,
        typed: &dyn TypedMachine,
        commands: &[Command],
    ) -> Attempt<Vec<Outcome>> {
        let machine = &self.network.machine;
        let version = machine.version();
        let is_marked = !version.types.is_empty();
        let mut room = COMMAND_LIMIT + (1 << 20);
        let mut prepare = |command: &Command| {
            let payload = typed.prepare(&version.types, &command.payload, command.is_typed)?;
            // A converted command is longer. The entry must still fit into a message.
            room = room
                .checked_sub(payload.len())
                .ok_or("the command is too large in its stored form: split it")?;
            Ok(Command { id: command.id, payload, is_typed: is_marked })
        };
        let mut prepared: Vec<Result<Command, String>> = commands.iter().map(&mut prepare).collect();
        if is_marked && typed.has_hidden_commands() {
            self.ask_members(&mut prepared).await;
        }
        let accepted = prepared.iter().flatten().cloned().collect();
        let entry = match is_marked {
            true => Commands::Marked { since: version.since, commands: accepted },
            false => Commands::Batch(accepted),
        };
        // Even without commands, the entry shows that all earlier copies of the refused ones have been applied.
        let mut outcomes = match self.write(entry).await {
            Attempt::Done(outcomes) => outcomes.into_iter(),
            failed => return failed,
        };
        if machine.version().since != version.since {
            return Attempt::Failed("the cluster version has changed".to_owned());
        }
        let mut answer = Vec::with_capacity(commands.len());
        for (id, prepared) in commands.iter().map(|command| command.id).zip(prepared) {
            answer.extend(match prepared {
                Ok(_) => outcomes.next(),
                Err(reason) => match machine.run(move |machine| machine.outcome(id)).await {
                    Ok(earlier) => earlier.or(Some(Outcome::Rejected(Rejected::new(reason)))),
                    Err(error) => return Attempt::Stopped(error.to_string()),
                },
            });
        }
        Attempt::Done(answer)
    }

    /// Refuses the commands that a running member cannot read. Any other member stops when it meets such a command.
    async fn ask_members(&self, prepared: &mut [Result<Command, String>]) {
        let (membership, recently) = (self.local.membership(), self.config.election_timeout_max);
        let is_running = |id| {
            let metrics = self.local.raft.data_metrics();
            let answered = metrics.borrow_watched().heartbeat.as_ref().and_then(|times| *times.get(id)?);
            answered.is_some_and(|at| at.elapsed() < 2 * recently)
        };
        let payloads: Vec<_> =
            prepared.iter().flatten().map(|command| ByteBuf::from(command.payload.to_vec())).collect();
        let others = membership.nodes().filter(|(id, _)| **id != self.local.node_id && is_running(id));
        let asking = others.map(|(&id, member)| {
            let reasons = self.network.call::<_, Vec<Option<String>>>(
                id,
                member,
                message::CHECK,
                &payloads,
                2 * recently,
            );
            async move { (id, reasons.await) }
        });
        let mut asked: Vec<_> = prepared.iter_mut().filter(|prepared| prepared.is_ok()).collect();
        for (id, reasons) in join_all(asking).await {
            let reasons =
                reasons.inspect_err(|status| tracing::debug!("node {id} has not checked commands: {status}"));
            for (prepared, reason) in asked.iter_mut().zip(reasons.unwrap_or_default()) {
                if let Some(reason) = reason {
                    **prepared = Err(format!("on node {id}, {reason}: upgrade every member first"));
                }
            }
        }
    }
}
