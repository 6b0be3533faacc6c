//! Checks at the start that a [`TypedMachine`] can read the snapshot and every entry after it.
//!
//! Entries from before the first agreement are *unmarked*: nothing in them describes their types.
//! The first start checks that they decode, and records the types of its program. These must stay
//! the same while unmarked data is in use.

use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt;
use octopii_wal::{Topic, WriteAheadLog};
use openraft::EntryPayload;
use openraft::storage::RaftLogReader;

use crate::apply::state::SharedMachine;
use crate::error::StartError;
use crate::log::store::{LogStore, TOPIC, initial_state_key};
use crate::protocol::proposal::EntryContent;
use crate::protocol::version;
use crate::state_machine::typed::{TypedMachine, check_types};

/// Length of one part of the recorded types, as the metadata of the log allows. A shorter part is
/// the last one.
const PART: usize = 64 << 10;

/// Restores the snapshot, and checks the later entries without applying them. Records the types and
/// the initial state.
pub(super) async fn check(
    wal: &WriteAheadLog,
    log: &mut LogStore,
    machine: &Arc<SharedMachine>,
    typed: &Arc<dyn TypedMachine>,
) -> Result<(), StartError> {
    let log_error = |error| StartError::Log(std::io::Error::other(error));
    let topic = wal.topic(TOPIC).map_err(log_error)?;
    let recorded = read_recorded(&topic);
    let is_blank = log.is_blank();

    if let Some((meta, path)) = machine.store.current() {
        let shared = Arc::clone(machine);
        machine.executor.blocking(move || shared.install_file(&meta, &path)).await?;
        if machine.version().types.is_empty() {
            check_unmarked(&**typed, recorded.as_deref())?;
        }
    }
    let has_unmarked = check_entries(log, machine, &**typed, recorded.as_deref()).await?;
    let mut records = Vec::new();
    if (has_unmarked || machine.version().types.is_empty())
        && recorded.as_deref() != Some(typed.supported())
    {
        let parts = typed.supported().chunks(PART).chain([&[][..]]).enumerate();
        records.extend(parts.map(|(number, part)| (key(number), part.to_vec())));
    }
    // Without a snapshot, the log is applied to the initial state. Another one would give another
    // result.
    if machine.store.current().is_none() {
        let typed = Arc::clone(typed);
        let log = log.clone();
        let keeping = move || {
            let stored = |version| if is_blank { None } else { log.initial_state(version) };
            typed.keep_initial(&stored)
        };
        for (version, state) in machine.executor.blocking(keeping).await {
            let state = if state.len() <= PART { state } else { Vec::new() };
            records.push((initial_state_key(version), state));
        }
    }
    if !records.is_empty() {
        let mut batch = wal.batch();
        for (key, value) in records {
            batch.set_metadata(&topic, &key, value);
        }
        wal.commit_async(batch).await.map_err(log_error)?.durable().await.map_err(log_error)?;
    }
    Ok(())
}

/// Checks the entries behind the snapshot. Returns whether some commands are from before the
/// members agreed on types.
async fn check_entries(
    log: &mut LogStore,
    machine: &SharedMachine,
    typed: &dyn TypedMachine,
    recorded: Option<&[u8]>,
) -> Result<bool, StartError> {
    let mut since = machine.version().since;
    let mut is_marked = !machine.version().types.is_empty();
    let first = machine.applied().borrow().index.map_or(0, |index| index + 1);
    let mut entries = pin!(log.entries_stream(first..).await);
    let mut has_unmarked = false;
    while let Some(entry) = entries.try_next().await? {
        let (index, EntryPayload::Normal(content)) = (entry.log_id.index, entry.payload) else {
            continue;
        };
        // No member applies a command that is refused or settled.
        let mut commands = content
            .as_slice()
            .iter()
            .filter(|command| !command.is_refused && command.id.sequence >= command.id.settled)
            .peekable();
        let checked = match &content {
            EntryContent::Upgrade(upgrade) if upgrade.replaces == since => {
                since = index;
                is_marked = !upgrade.types.is_empty();
                match version::check_number(upgrade.number) {
                    Ok(()) => check_types(Some(typed), &upgrade.types).map_err(|e| e.to_string()),
                    Err(unsupported) => Err(unsupported.to_string()),
                }
            }
            EntryContent::Marked { since: marked, .. } if *marked == since => commands
                .try_for_each(|command| typed.check(&command.payload, true))
                .map_err(|reason| {
                    format!(
                        "in Raft log entry {index}, {reason}. Run a build of your program whose \
                         Rust types match the entry, or add a migration from the entry's types"
                    )
                }),
            EntryContent::Batch(_) | EntryContent::Legacy(_)
                if !is_marked && commands.peek().is_some() =>
            {
                if !std::mem::replace(&mut has_unmarked, true) {
                    check_unmarked(typed, recorded)?;
                }
                // With the recorded types, this node has rejected the same commands before.
                let is_checked = recorded.is_some() || typed.rejects_undecodable();
                commands
                    .try_for_each(|command| {
                        if is_checked { Ok(()) } else { typed.check(&command.payload, false) }
                    })
                    .map_err(|reason| {
                        format!(
                            "in Raft log entry {index}, {reason}. If the data belongs to another \
                             program, start that program. If the types have changed, start every \
                             member once with the previous types, or with a migration from those \
                             types. If the command in this entry was never valid, start once with \
                             `ReplicaBuilder::reject_undecodable_commands`"
                        )
                    })
            }
            _ => Ok(()),
        };
        checked.map_err(StartError::Incompatible)?;
    }
    Ok(has_unmarked)
}

/// Data from before that agreement needs the types that this node has `recorded`.
fn check_unmarked(typed: &dyn TypedMachine, recorded: Option<&[u8]>) -> Result<(), StartError> {
    match recorded.map(|recorded| typed.is_unchanged(recorded)) {
        Some(Err(difference)) => Err(StartError::Incompatible(format!(
            "{difference}, and the members have not agreed on their types yet. Start every member with the previous types, \
             wait for `upgrade` to succeed, and change the types after that"
        ))),
        _ => Ok(()),
    }
}

fn key(part: usize) -> String {
    format!("unmarked-types-{part}")
}

fn read_recorded(topic: &Topic) -> Option<Vec<u8>> {
    let mut recorded = Vec::new();
    loop {
        let part = topic.metadata(&key(recorded.len() / PART))?;
        recorded.extend_from_slice(&part);
        if part.len() < PART {
            return Some(recorded);
        }
    }
}
