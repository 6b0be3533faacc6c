//! Conformance tests for state machines of your own. They need no cluster.
//!
//! ```
//! use octopii_raft::testing::{InMemory, check};
//! use octopii_raft::{KvCommand, KvQuery, KvStore};
//!
//! let commands = [KvCommand::Put { key: "a".into(), value: "1".into() }.encode()];
//! let queries = [KvQuery::Get { key: "a".into() }.encode()];
//! check(|| InMemory::new(KvStore), &commands, &queries)?;
//! # Ok::<(), octopii_raft::testing::Violation>(())
//! ```

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::version;
use crate::protocol::wire::read_array;
use crate::snapshot::header::FIRST_REVISION;
use crate::snapshot::stream::{encode_entries, read_entry};
use crate::state_machine::{Rejected, SnapshotSource, StateMachine};
use crate::store::disk_machine::{DiskStateMachine, MachineError};
use crate::store::state::StateView;
use crate::store::{Changes, Key};

/// A rule that a state machine breaks. The numbers are positions in the list of commands.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// Two machines differ after the same commands.
    #[error(
        "command {0} has different results on two instances of the state machine: do not depend on \
         a clock, randomness or the order of a hash map"
    )]
    NotDeterministic(usize),
    /// A rejected command has changed the state.
    #[error(
        "command {0}, or a damaged copy of it, was rejected but changed the state: check the \
         command before you change the state"
    )]
    RejectedWithChange(usize),
    /// A restored machine differs from the captured one.
    #[error(
        "the snapshot before command {0} restores a different state: `capture` must copy the \
         whole state, and `restore` must replace the whole state"
    )]
    SnapshotDiffers(usize),
    /// A snapshot cannot be written or restored.
    #[error("the snapshot before command {0} fails: {1}")]
    SnapshotFails(usize, String),
    /// A snapshot ignores a failed write.
    #[error(
        "a snapshot reports success on a full disk: return the errors of the writer instead of \
         ignoring them"
    )]
    WriteErrorIgnored,
    /// A command causes a panic, which would stop every member.
    #[error("command {0}, or a damaged copy of it, causes a panic: reject it instead")]
    Panic(usize),
}

/// Checks the rules of [`StateMachine`] with your commands. `new` returns the initial state. The
/// answers to `queries` should show the whole state.
///
/// Wrap a [`DiskStateMachine`] in [`InMemory`]. The time grows with the square of the number of
/// commands.
pub fn check<M: StateMachine>(
    new: impl Fn() -> M,
    commands: &[impl AsRef<[u8]>],
    queries: &[impl AsRef<[u8]>],
) -> Result<(), Violation> {
    let observe =
        |machine: &M| queries.iter().map(|query| machine.query(query.as_ref())).collect::<Vec<_>>();
    let apply = |machine: &mut M, n: usize, command: &[u8]| {
        let before = observe(machine);
        let reply = catch_unwind(AssertUnwindSafe(|| machine.apply(command)))
            .map_err(|_| Violation::Panic(n))?;
        let after = observe(machine);
        if reply.is_err() && before != after {
            Err(Violation::RejectedWithChange(n))
        } else {
            Ok((reply, after))
        }
    };
    let mut first = new();
    let mut second = new();
    let mut results = Vec::new();
    let mut captured = vec![(first.capture(), observe(&first))];
    for (n, command) in commands.iter().map(AsRef::as_ref).enumerate() {
        results.push(apply(&mut first, n, command)?);
        if apply(&mut second, n, command)? != results[n] {
            return Err(Violation::NotDeterministic(n));
        }
        captured.push((first.capture(), observe(&first)));
    }
    // As in a node, each snapshot is written after later commands. It is restored into a new and a
    // used machine.
    for (at, (source, state)) in captured.into_iter().enumerate() {
        let mut bytes = Vec::new();
        let failed = |e: io::Error| Violation::SnapshotFails(at, e.to_string());
        source.write_to(&mut bytes).map_err(failed)?;
        for machine in [&mut new(), &mut second] {
            machine.restore(&mut &bytes[..]).map_err(failed)?;
            if !bytes.is_empty() && machine.capture().write_to(&mut &mut [0; 0][..]).is_ok() {
                return Err(Violation::WriteErrorIgnored);
            }
            let mut is_equal = observe(machine) == state;
            for n in at..commands.len() {
                is_equal &= apply(machine, n, commands[n].as_ref())? == results[n];
            }
            if !is_equal {
                return Err(Violation::SnapshotDiffers(at));
            }
        }
    }
    // Every client can propose any bytes.
    for (n, command) in commands.iter().map(AsRef::as_ref).enumerate() {
        for at in 0..command.len().min(64) {
            let flipped = [&command[..at], &[!command[at]], &command[at + 1..]].concat();
            [&command[..at], &flipped]
                .into_iter()
                .try_for_each(|damaged| apply(&mut first, n, damaged).map(drop))?;
        }
    }
    Ok(())
}

/// Runs a [`DiskStateMachine`] on a map in memory, for tests. Panics if the machine returns an I/O
/// error.
pub struct InMemory<M> {
    machine: M,
    state: StateView,
}

impl<M: DiskStateMachine> InMemory<M> {
    /// Starts with an empty map.
    pub fn new(machine: M) -> Self {
        Self { machine, state: StateView::new(Arc::new(Changes::new()), FIRST_REVISION) }
    }
}

fn rejection(error: MachineError) -> Rejected {
    match error {
        MachineError::Rejected(rejected) => rejected,
        MachineError::Io(error) => panic!("this error would stop a node: {error}"),
    }
}

impl<M: DiskStateMachine> StateMachine for InMemory<M> {
    fn apply(&mut self, command: &[u8]) -> Result<Bytes, Rejected> {
        self.state
            .apply(
                &self.machine,
                self.state.revision() + 1,
                version::LATEST,
                command,
                &mut Vec::new(),
            )
            .map_err(rejection)
    }

    fn query(&self, query: &[u8]) -> Result<Bytes, Rejected> {
        self.state.query(&self.machine, query).map_err(rejection)
    }

    fn capture(&self) -> Box<dyn SnapshotSource> {
        Box::new(CapturedMap(self.state.clone()))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> io::Result<()> {
        let revision = u64::from_le_bytes(read_array(snapshot)?);
        let mut content = Changes::new();
        while let Some((key, value)) = read_entry(snapshot)? {
            content.insert(Key::new(&key), Some(value));
        }
        self.state = StateView::new(Arc::new(content), revision);
        Ok(())
    }
}

struct CapturedMap(StateView);

impl SnapshotSource for CapturedMap {
    fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut bytes = self.0.revision().to_le_bytes().to_vec();
        encode_entries(&mut self.0.content(), usize::MAX, &mut bytes)?;
        out.write_all(&bytes)
    }
}
