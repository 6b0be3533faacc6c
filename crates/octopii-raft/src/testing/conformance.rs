//! The steps of the conformance test.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use crate::state_machine::{Rejected, StateMachine};

/// Number of restores that must agree with each other before their snapshot gets the blame. Two
/// small hash maps often have the same order.
const RESTORES: usize = 32;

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
        "the snapshot before command {0} restores a different state: it must contain the whole \
         state, without fields that serde skips, and its restore must replace the whole state. It \
         cannot keep the order of a hash map"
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

/// The test behind [`check`](super::check), with a comparison of replies.
pub struct ConformanceCheck<'a, M> {
    new: &'a dyn Fn() -> M,
    commands: Vec<&'a [u8]>,
    queries: Vec<&'a [u8]>,
    are_equal_replies: fn(&[u8], &[u8]) -> bool,
}

/// The answers to all queries.
type ObservedState = Vec<Result<Bytes, Rejected>>;

struct CommandResult {
    reply: Result<Bytes, Rejected>,
    state: ObservedState,
}

impl<'a, M: StateMachine> ConformanceCheck<'a, M> {
    /// Prepares the test.
    pub fn new(
        new: &'a dyn Fn() -> M,
        commands: Vec<&'a [u8]>,
        queries: Vec<&'a [u8]>,
        are_equal_replies: fn(&[u8], &[u8]) -> bool,
    ) -> Self {
        Self { new, commands, queries, are_equal_replies }
    }

    /// Returns the first violation.
    pub fn run(&self) -> Result<(), Violation> {
        let mut first = (self.new)();
        let mut second = (self.new)();
        let mut results = Vec::new();
        let mut captured = vec![(first.capture(), self.observe(&first))];
        for (n, command) in self.commands.iter().enumerate() {
            results.push(self.apply(&mut first, n, command)?);
            if !self.are_equal(&self.apply(&mut second, n, command)?, &results[n]) {
                return Err(Violation::NotDeterministic(n));
            }
            captured.push((first.capture(), self.observe(&first)));
        }

        // As in a node, each snapshot is written after later commands. It is restored into a new
        // and a used machine.
        for (at, (source, state)) in captured.into_iter().enumerate() {
            let mut snapshot = Vec::new();
            source.write_to(&mut snapshot).map_err(snapshot_fails(at))?;
            for machine in [&mut (self.new)(), &mut second] {
                machine.restore(&mut &snapshot[..]).map_err(snapshot_fails(at))?;
                let mut full_disk: &mut [u8] = &mut [];
                if !snapshot.is_empty() && machine.capture().write_to(&mut full_disk).is_ok() {
                    return Err(Violation::WriteErrorIgnored);
                }

                let is_restored = self.observe(machine) == state;
                let later = self.apply_from(machine, at)?;
                if !is_restored || self.first_difference(&later, &results[at..]).is_some() {
                    self.check_restores_agree(&snapshot, at)?;
                    return Err(Violation::SnapshotDiffers(at));
                }
            }
        }
        self.check_damaged_commands(&mut first)
    }

    /// Clones of a hash map have the same order, so only restored machines may show that the order
    /// matters.
    fn check_restores_agree(&self, snapshot: &[u8], at: usize) -> Result<(), Violation> {
        let restore_and_apply = || {
            let mut machine = (self.new)();
            machine.restore(&mut &snapshot[..]).map_err(snapshot_fails(at))?;
            self.apply_from(&mut machine, at)
        };
        let results = restore_and_apply()?;
        for _ in 1..RESTORES {
            if let Some(n) = self.first_difference(&restore_and_apply()?, &results) {
                return Err(Violation::NotDeterministic(at + n));
            }
        }
        Ok(())
    }

    /// Every client can propose any bytes.
    fn check_damaged_commands(&self, machine: &mut M) -> Result<(), Violation> {
        for (n, command) in self.commands.iter().enumerate() {
            for at in 0..command.len().min(64) {
                let flipped = [&command[..at], &[!command[at]], &command[at + 1..]].concat();
                self.apply(machine, n, &command[..at])?;
                self.apply(machine, n, &flipped)?;
            }
        }
        Ok(())
    }

    fn apply_from(&self, machine: &mut M, first: usize) -> Result<Vec<CommandResult>, Violation> {
        (first..self.commands.len()).map(|n| self.apply(machine, n, self.commands[n])).collect()
    }

    fn apply(&self, machine: &mut M, n: usize, command: &[u8]) -> Result<CommandResult, Violation> {
        let before = self.observe(machine);
        let reply = catch_unwind(AssertUnwindSafe(|| machine.apply(command)))
            .map_err(|_| Violation::Panic(n))?;
        let state = self.observe(machine);
        if reply.is_err() && before != state {
            return Err(Violation::RejectedWithChange(n));
        }
        Ok(CommandResult { reply, state })
    }

    fn observe(&self, machine: &M) -> ObservedState {
        self.queries.iter().map(|query| machine.query(query)).collect()
    }

    fn first_difference(&self, ones: &[CommandResult], others: &[CommandResult]) -> Option<usize> {
        ones.iter().zip(others).position(|(one, other)| !self.are_equal(one, other))
    }

    fn are_equal(&self, one: &CommandResult, other: &CommandResult) -> bool {
        let has_same_reply = match (&one.reply, &other.reply) {
            (Ok(one), Ok(other)) => (self.are_equal_replies)(one, other),
            (one, other) => one == other,
        };
        has_same_reply && one.state == other.state
    }
}

fn snapshot_fails(at: usize) -> impl Fn(io::Error) -> Violation {
    move |error| Violation::SnapshotFails(at, error.to_string())
}
