//! Runs actions on a log between two crashes, and tracks the expected state in a model.

use std::collections::BTreeMap;

use octopii_vfs::sim::SimDisk as Disk;
use octopii_wal::internal::Inspection;
use octopii_wal::{Cursor, Durability, Error, OpenError, Options, Ticket, Topic, WriteAheadLog};

use crate::model::{self, Action, CURSORS, Change, Model, ScriptStep, TOPICS};
use crate::seeds;

/// Directory of the log in all sessions.
pub(crate) const DIR: &str = "/wal";

/// All possible states of a log after a crash.
#[derive(Debug, Clone)]
pub(crate) struct History {
    /// The model after each called change. After a crash the log has one of these states, from
    /// `acknowledged` on.
    pub(crate) models: Vec<Model>,
    /// Index of the last state that was acknowledged or recovered.
    pub(crate) acknowledged: usize,
}

impl History {
    pub(crate) fn new() -> Self {
        Self { models: vec![Model::new()], acknowledged: 0 }
    }

    /// Returns the possible states at a moment with this note.
    pub(crate) fn at(&self, (called, acknowledged): (usize, usize)) -> Self {
        Self { models: self.models[acknowledged..=called].to_vec(), acknowledged: 0 }
    }

    pub(crate) fn last(&self) -> &Model {
        self.models.last().unwrap()
    }

    pub(crate) fn note(&self) -> (usize, usize) {
        (self.models.len() - 1, self.acknowledged)
    }

    /// Checks that the found state is possible. It is then the only possible state.
    pub(crate) fn check_recovered(&mut self, found: &Model) -> Result<(), Failure> {
        let at = (self.acknowledged..self.models.len()).rfind(|k| self.models[*k] == *found);
        let Some(at) = at else {
            let possible: Vec<_> =
                self.models[self.acknowledged..].iter().map(model::summary).collect();
            let earlier = self.models[..self.acknowledged].iter().any(|m| m == found);
            return Err(Failure::Wrong(format!(
                "{}\n  found:    {}\n  possible: {}",
                if earlier { "acknowledged operations are lost" } else { "an impossible state" },
                model::summary(found),
                possible.join("\n            ")
            )));
        };
        self.models.push(self.models[at].clone());
        self.acknowledged = self.models.len() - 1;
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) enum Failure {
    Open(OpenError),
    Log(Error),
    /// The log differs from the model.
    Wrong(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Log(error)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Open(e) => write!(f, "opening failed: {e}"),
            Self::Log(e) => write!(f, "the log failed: {e}"),
            Self::Wrong(what) => f.write_str(what),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Session<'a> {
    disk: &'a Disk,
    options: Options,
    pub(crate) history: &'a mut History,
    log: Option<WriteAheadLog>,
    topics: BTreeMap<usize, Topic>,
    cursors: BTreeMap<(usize, usize), Cursor>,
    /// Pending tickets, each with the index of the model that it makes durable.
    tickets: Vec<(usize, Ticket)>,
}

impl<'a> Session<'a> {
    /// Opens the log and checks its content.
    pub(crate) fn open(
        disk: &'a Disk,
        options: Options,
        history: &'a mut History,
    ) -> Result<Self, Failure> {
        let options = Options { vfs: disk.vfs(), ..options };
        let (topics, cursors, tickets) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let mut session = Self { disk, options, history, log: None, topics, cursors, tickets };
        session.reopen()?;
        Ok(session)
    }

    fn reopen(&mut self) -> Result<(), Failure> {
        self.disk.note(self.history.note());
        // Use a new salt each time. Repeated salts would hide errors that salts should prevent.
        self.options.seed = self.options.seed.map(|seed| seeds::mix(seed, 1));
        let log = WriteAheadLog::open(DIR, self.options.clone()).map_err(Failure::Open)?;
        // One read may fail because of a fault.
        let found = model::observe(&log).or_else(|error| match error {
            Error::Io { .. } => model::observe(&log),
            other => Err(other),
        })?;
        self.log = Some(log);
        self.history.check_recovered(&found)?;
        self.disk.note(self.history.note());
        Ok(())
    }

    pub(crate) fn log(&self) -> &WriteAheadLog {
        self.log.as_ref().unwrap()
    }

    fn acknowledge(&mut self, model: usize) {
        self.history.acknowledged = self.history.acknowledged.max(model);
        self.disk.note(self.history.note());
    }

    pub(crate) fn run(&mut self, actions: &[Action]) -> Result<(), Failure> {
        actions.iter().try_for_each(|action| self.step(action))
    }

    pub(crate) fn step(&mut self, action: &Action) -> Result<(), Failure> {
        let outcome = self.take_step(action);
        if seeds::is_repeating() {
            let (called, acknowledged) = self.history.note();
            let failure = outcome.as_ref().err().map(|e| format!(": {e}")).unwrap_or_default();
            println!(
                "{action:?}{failure}\n    {called} called, {acknowledged} acknowledged, call {}",
                self.disk.calls()
            );
        }
        outcome
    }

    fn take_step(&mut self, action: &Action) -> Result<(), Failure> {
        match action {
            Action::One(step) => self.change(std::slice::from_ref(step), false)?,
            Action::Batch(steps) => self.change(steps, true)?,
            Action::Wait(back) if !self.tickets.is_empty() => {
                let at = self.tickets.len() - 1 - back.min(&(self.tickets.len() - 1));
                let (model, ticket) = self.tickets.remove(at);
                ticket.wait()?;
                self.acknowledge_if_synced(model);
            }
            Action::Wait(_) => {}
            Action::DropTickets => self.tickets.clear(),
            Action::Sync => self.sync()?,
            Action::Check => self.check()?,
            Action::Reopen { close } => {
                let last = self.history.models.len() - 1;
                if *close {
                    self.log().close()?;
                    self.acknowledge(last);
                }
                self.tickets.clear();
                self.topics.clear();
                self.cursors.clear();
                let failures = self.disk.failures();
                self.log = None;
                // Dropping a log closes it, but returns no result. Success follows from the absence
                // of failed calls.
                if self.disk.failures() == failures {
                    self.acknowledge(last);
                }
                self.reopen()?;
            }
        }
        // A completed ticket is an acknowledgement, even if no caller waits for it.
        let mut done = None;
        self.tickets.retain(|(model, ticket)| {
            let is_done = ticket.is_done();
            if is_done {
                done = done.max(Some(*model));
            }
            !is_done
        });
        if let Some(model) = done {
            self.acknowledge_if_synced(model);
        }
        Ok(())
    }

    fn acknowledge_if_synced(&mut self, model: usize) {
        if self.options.durability == Durability::Synced {
            self.acknowledge(model);
        }
    }

    fn change(&mut self, steps: &[ScriptStep], as_batch: bool) -> Result<(), Failure> {
        if let [ScriptStep::ResetCursor(t, c, _)] = *steps {
            self.take_from_cursor(t, c, 0, 0)?;
        }
        // The entries that a cursor returns depend on earlier changes, so a batch starts with its
        // acknowledgements.
        let is_acknowledgement = |step: &&ScriptStep| matches!(step, ScriptStep::Acknowledge(..));
        let mut model = self.history.last().clone();
        let mut changes = Vec::new();
        for step in steps.iter().filter(is_acknowledgement) {
            let ScriptStep::Acknowledge(t, c, bytes, n) = *step else { continue };
            let upto = self.take_from_cursor(t, c, bytes, n)?;
            model = self.history.last().clone();
            changes.push(Change::Acknowledge(t, c, upto));
        }
        changes.iter().for_each(|change| model::apply(&mut model, change));
        for step in steps.iter().filter(|step| !is_acknowledgement(step)) {
            let change = model::resolve(step, &model);
            if as_batch && matches!(change, Change::RemoveCursor(..) | Change::PurgeAcknowledged(_))
            {
                continue;
            }
            model::apply(&mut model, &change);
            changes.push(change);
        }
        self.history.models.push(model);
        self.disk.note(self.history.note());
        let ticket = if as_batch { self.batch(&changes)? } else { self.one(&changes[0])? };
        self.tickets.push((self.history.models.len() - 1, ticket));
        Ok(())
    }

    fn topic(&mut self, t: usize) -> Result<Topic, Error> {
        if !self.topics.contains_key(&t) {
            let topic = self.log().topic(TOPICS[t])?;
            self.topics.insert(t, topic);
        }
        Ok(self.topics[&t].clone())
    }

    fn one(&mut self, change: &Change) -> Result<Ticket, Error> {
        let topic = self.topic(change.topic())?;
        match change {
            Change::Append(_, entry) => topic.append(entry.clone()),
            Change::Truncate(_, from) => topic.truncate(*from),
            Change::Purge(_, to) => topic.purge(*to),
            Change::Metadata(_, key, value) => topic.set_metadata(key, value.clone()),
            Change::Acknowledge(t, c, upto) => self.cursors[&(*t, *c)].ack(*upto),
            Change::RemoveCursor(t, c) => {
                self.cursors.remove(&(*t, *c));
                topic.remove_cursor(CURSORS[*c])
            }
            Change::PurgeAcknowledged(_) => topic.purge_acknowledged(),
            Change::ResetCursor(t, c, to) => self.cursors[&(*t, *c)].reset(*to),
            Change::RemoveTopic(t) => {
                self.topics.remove(t);
                self.cursors.retain(|(of, _), _| of != t);
                self.log().remove_topic(topic.name())
            }
            Change::OpenCursor(..) => unreachable!("opening a cursor returns no ticket"),
        }
    }

    fn batch(&mut self, changes: &[Change]) -> Result<Ticket, Error> {
        let mut batch = self.log().batch();
        for change in changes {
            let topic = self.topic(change.topic())?;
            match change {
                Change::Append(_, entry) => batch.append(&topic, entry.clone()),
                Change::Truncate(_, from) => batch.truncate(&topic, *from),
                Change::Purge(_, to) => batch.purge(&topic, *to),
                Change::Metadata(_, key, value) => batch.set_metadata(&topic, key, value.clone()),
                Change::Acknowledge(t, c, upto) => batch.ack(&self.cursors[&(*t, *c)], *upto),
                _ => unreachable!("not for batches"),
            };
        }
        self.log().commit(batch)
    }

    /// Reads entries from a cursor and checks them. Returns the position to acknowledge, determined
    /// by `n`.
    fn take_from_cursor(
        &mut self,
        t: usize,
        c: usize,
        bytes: usize,
        n: u64,
    ) -> Result<u64, Failure> {
        let mut model = self.history.last().clone();
        model::apply(&mut model, &Change::OpenCursor(t, c));
        if model != *self.history.last() {
            self.history.models.push(model);
            self.disk.note(self.history.note());
        }
        if !self.cursors.contains_key(&(t, c)) {
            let cursor = self.topic(t)?.cursor(CURSORS[c])?;
            self.cursors.insert((t, c), cursor);
        }
        let cursor = self.cursors.get_mut(&(t, c)).unwrap();
        let batch = cursor.next_batch(bytes)?;
        let (from, to) = (cursor.acknowledged(), cursor.position());
        let model = self.history.last()[TOPICS[t]].clone();
        for (index, entry) in &batch {
            let expected =
                index.checked_sub(model.first).and_then(|i| model.entries.get(i as usize));
            if expected != Some(entry) {
                return Err(Failure::Wrong(format!("a cursor returned a wrong entry {index}")));
            }
        }
        // If the log syncs, the returned entries are durable.
        if let (Some((index, entry)), Durability::Synced) = (batch.last(), self.options.durability)
        {
            let has_it = |model: &Model| {
                let topic = model.get(TOPICS[t]);
                topic.and_then(|m| m.entries.get(index.checked_sub(m.first)? as usize))
                    == Some(entry)
            };
            let mut since = self.history.models.len() - 1;
            while since > self.history.acknowledged && has_it(&self.history.models[since - 1]) {
                since -= 1;
            }
            self.acknowledge(since);
        }
        Ok(from + n % (to.max(from) - from + 1))
    }

    /// Reverts the model after an operation failed on a full disk, because all pending operations
    /// failed with it. Returns whether the log is still open.
    pub(crate) fn revert_after_full_disk(&mut self) -> Result<bool, Failure> {
        if matches!(self.log().commit(self.log().batch()), Err(Error::Closed)) {
            return Ok(false);
        }
        // The failed operations may have created topics and cursors.
        self.topics.clear();
        self.cursors.clear();
        // Some pending operations may still find space; the others fail now.
        let mut written = 0;
        for (model, ticket) in self.tickets.drain(..) {
            match ticket.wait() {
                Ok(()) if self.options.durability == Durability::Synced => {
                    written = written.max(model);
                }
                Ok(()) | Err(Error::StorageFull { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.acknowledge(written);
        let found = model::observe(self.log())?;
        let History { models, acknowledged } = &*self.history;
        let Some(at) = (*acknowledged..models.len()).rfind(|k| models[*k] == found) else {
            let found = model::summary(&found);
            return Err(Failure::Wrong(format!(
                "a full disk lost acknowledged operations or kept part of a batch: {found}"
            )));
        };
        self.history.models.truncate(at + 1);
        self.disk.note(self.history.note());
        Ok(true)
    }

    /// Waits until all operations so far are durable.
    pub(crate) fn sync(&mut self) -> Result<(), Failure> {
        let last = self.history.models.len() - 1;
        self.log().sync()?.wait()?;
        self.acknowledge(last);
        Ok(())
    }

    /// Compares the log with the model.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let (found, expected) = (model::observe(self.log())?, self.history.last());
        if found == *expected {
            return Ok(());
        }
        let (found, expected) = (model::summary(&found), model::summary(expected));
        Err(Failure::Wrong(format!(
            "the open log differs\n  found:    {found}\n  expected: {expected}"
        )))
    }
}

/// Compares an inspection with the content of the log that is opened afterwards.
pub(crate) fn check_inspection(found: &Inspection, shown: &Model) -> Result<(), Failure> {
    for topic in &found.topics {
        let shown = shown.get(&topic.name).cloned().unwrap_or_default();
        if (topic.first_index, topic.next_index) != (shown.first, shown.next()) {
            return Err(Failure::Wrong(format!("the inspection returned {topic:?}")));
        }
    }
    match shown.keys().find(|name| found.topics.iter().all(|t| t.name != **name)) {
        Some(name) => Err(Failure::Wrong(format!("the inspection lacks topic {name}"))),
        None => Ok(()),
    }
}
