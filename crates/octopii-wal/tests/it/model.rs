//! A model of the content of a log, and actions that change the log and the model in the same way.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use octopii_vfs::sim::Rng;
use octopii_wal::{Error, Topic, WriteAheadLog};

pub(crate) const TOPICS: [&str; 4] = ["a", "b", "c", "d"];
const KEYS: [&str; 2] = ["key", "other key"];
pub(crate) const CURSORS: [&str; 2] = ["cursor", "other cursor"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TopicModel {
    pub(crate) first: u64,
    pub(crate) entries: Vec<Bytes>,
    pub(crate) metadata: BTreeMap<&'static str, Bytes>,
    /// Cursors with the index of the first entry that each has not acknowledged.
    pub(crate) cursors: BTreeMap<&'static str, u64>,
}

/// Non-empty topics. Clones share unchanged topics.
pub(crate) type Model = BTreeMap<String, Arc<TopicModel>>;

impl TopicModel {
    pub(crate) fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }
}

/// A change in a script. It is valid in every state of the log, so a script can be shortened
/// anywhere.
#[derive(Debug, Clone)]
pub(crate) enum ScriptStep {
    /// Topic, size, and a number that determines the content.
    Append(usize, usize, u64),
    /// Topic, and a number that determines the index.
    Truncate(usize, u64),
    Purge(usize, u64),
    /// Topic, key, size, and a number that determines the value.
    Metadata(usize, usize, usize, u64),
    /// Topic, cursor, bytes to read first, and a number that determines the acknowledged position.
    Acknowledge(usize, usize, usize, u64),
    RemoveCursor(usize, usize),
    PurgeAcknowledged(usize),
    /// Topic, cursor, and a number that determines the position.
    ResetCursor(usize, usize, u64),
    RemoveTopic(usize),
}

/// A change to the log.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    Append(usize, Bytes),
    Truncate(usize, u64),
    Purge(usize, u64),
    Metadata(usize, &'static str, Bytes),
    OpenCursor(usize, usize),
    Acknowledge(usize, usize, u64),
    RemoveCursor(usize, usize),
    PurgeAcknowledged(usize),
    ResetCursor(usize, usize, u64),
    RemoveTopic(usize),
}

#[derive(Debug, Clone)]
pub(crate) enum Action {
    One(ScriptStep),
    /// Apply these changes atomically.
    Batch(Vec<ScriptStep>),
    /// Wait for one of the held tickets. The number counts back from the last one.
    Wait(usize),
    /// Drop the held tickets.
    DropTickets,
    /// Request a sync and wait for it.
    Sync,
    /// Close or drop the log, then open it again.
    Reopen {
        close: bool,
    },
    /// Compare the log with the model.
    Check,
}

/// Returns content that is unique for `tag` and recognizable in each sector.
pub(crate) fn content(tag: u64, size: usize) -> Bytes {
    let words = (0..size.div_ceil(8) as u64).flat_map(|i| (tag.wrapping_add(i) | 1).to_le_bytes());
    let mut out: Vec<u8> = words.collect();
    out.truncate(size);
    out.into()
}

fn size(rng: &mut Rng) -> usize {
    // A page without the headers of a frame and a record.
    let page = 4096 - 32 - 24;
    match rng.below(40) {
        0..4 => 0,
        4..16 => rng.below(40) as usize,
        16..22 => 480 + rng.below(64) as usize,
        22..28 => page - 4 + rng.below(9) as usize,
        28..34 => rng.below(3000) as usize,
        34..39 => rng.below(13_000) as usize,
        _ => 20_000 + rng.below(30_000) as usize,
    }
}

fn step(rng: &mut Rng) -> ScriptStep {
    let topic = rng.below(TOPICS.len() as u64) as usize;
    let cursor = rng.below(CURSORS.len() as u64) as usize;
    match rng.below(16) {
        12..14 => ScriptStep::Acknowledge(topic, cursor, rng.below(5000) as usize, rng.next()),
        14 if rng.one_in(4) => ScriptStep::RemoveCursor(topic, cursor),
        14 => ScriptStep::PurgeAcknowledged(topic),
        0 => ScriptStep::Truncate(topic, rng.next()),
        1..3 => ScriptStep::Purge(topic, rng.next()),
        3 => ScriptStep::Metadata(topic, rng.below(2) as usize, rng.below(60) as usize, rng.next()),
        _ => ScriptStep::Append(topic, size(rng), rng.next()),
    }
}

/// Returns a change that rarely uses the last topic, while the others are filled and purged.
fn step_beside_a_slow_topic(rng: &mut Rng) -> ScriptStep {
    let topic = rng.below(2) as usize;
    match rng.below(20) {
        0 => ScriptStep::Append(TOPICS.len() - 1, rng.below(700) as usize, rng.next()),
        1..5 => ScriptStep::Purge(topic, 1 + 8 * rng.below(1000)),
        5 => step(rng),
        _ => ScriptStep::Append(topic, 2000 + rng.below(7000) as usize, rng.next()),
    }
}

/// A function that returns a number of actions.
pub(crate) type Script = fn(&mut Rng, usize) -> Vec<Action>;

/// Returns a random script of `n` actions.
pub(crate) fn script(rng: &mut Rng, n: usize) -> Vec<Action> {
    script_of(step, rng, n)
}

/// Returns a script in which one topic keeps old segments from being removed. The log then has to
/// move its entries.
pub(crate) fn slow_script(rng: &mut Rng, n: usize) -> Vec<Action> {
    script_of(step_beside_a_slow_topic, rng, n)
}

/// Returns one of the other scripts, with removals of topics and resets of cursors in between.
pub(crate) fn removing_script(rng: &mut Rng, n: usize) -> Vec<Action> {
    let mut actions = if rng.one_in(3) { slow_script(rng, n) } else { script(rng, n) };
    for action in &mut actions {
        let topic = rng.below(TOPICS.len() as u64) as usize;
        match rng.below(20) {
            0..2 => *action = Action::One(ScriptStep::RemoveTopic(topic)),
            2 => *action = Action::One(ScriptStep::ResetCursor(topic, 0, rng.next())),
            _ => {}
        }
    }
    actions
}

fn script_of(step: fn(&mut Rng) -> ScriptStep, rng: &mut Rng, n: usize) -> Vec<Action> {
    let action = |rng: &mut Rng| match rng.below(40) {
        0..4 => Action::Batch((0..rng.below(5)).map(|_| step(rng)).collect()),
        4..10 => Action::Wait(0),
        10..12 => Action::Wait(rng.below(4) as usize),
        12..14 => Action::Sync,
        14 => Action::DropTickets,
        15 if rng.one_in(2) => Action::Reopen { close: rng.one_in(2) },
        16 => Action::Check,
        _ => Action::One(step(rng)),
    };
    (0..n).map(|_| action(rng)).collect()
}

fn of(model: &Model, topic: usize) -> Arc<TopicModel> {
    model.get(TOPICS[topic]).cloned().unwrap_or_default()
}

/// Converts `step` to a change that fits the state `model`.
pub(crate) fn resolve(step: &ScriptStep, model: &Model) -> Change {
    match *step {
        ScriptStep::Append(t, size, tag) => Change::Append(t, content(tag, size)),
        // The cursor limits the position.
        ScriptStep::Acknowledge(t, cursor, _, n) => Change::Acknowledge(t, cursor, n),
        ScriptStep::RemoveCursor(t, cursor) => Change::RemoveCursor(t, cursor),
        ScriptStep::PurgeAcknowledged(t) => Change::PurgeAcknowledged(t),
        ScriptStep::RemoveTopic(t) => Change::RemoveTopic(t),
        ScriptStep::ResetCursor(t, cursor, n) => {
            let topic = of(model, t);
            Change::ResetCursor(t, cursor, topic.first + n % (topic.entries.len() as u64 + 1))
        }
        ScriptStep::Metadata(t, key, size, tag) => {
            Change::Metadata(t, KEYS[key], content(tag, size))
        }
        ScriptStep::Truncate(t, n) => {
            let topic = of(model, t);
            let near_end = topic.next().saturating_sub(n / 4 % 4);
            Change::Truncate(t, if n % 4 == 0 { n / 4 % (topic.next() + 2) } else { near_end })
        }
        ScriptStep::Purge(t, n) => {
            let topic = of(model, t);
            let len = topic.entries.len() as u64;
            Change::Purge(
                t,
                match n % 8 {
                    0 => topic.next() + n / 8 % 1000,
                    1..3 => topic.next(),
                    3 => n / 8 % (topic.next() + 1),
                    _ => topic.first + n / 8 % (len + 1),
                },
            )
        }
    }
}

impl Change {
    pub(crate) fn topic(&self) -> usize {
        match self {
            Self::Append(t, _)
            | Self::Truncate(t, _)
            | Self::Purge(t, _)
            | Self::Metadata(t, ..)
            | Self::OpenCursor(t, _)
            | Self::Acknowledge(t, ..)
            | Self::RemoveCursor(t, _)
            | Self::ResetCursor(t, ..)
            | Self::RemoveTopic(t)
            | Self::PurgeAcknowledged(t) => *t,
        }
    }
}

impl TopicModel {
    fn purge(&mut self, to: u64) {
        let drop = to.saturating_sub(self.first).min(self.entries.len() as u64);
        self.entries.drain(..drop as usize);
        self.first = self.first.max(to);
        self.cursors.values_mut().for_each(|at| *at = (*at).max(self.first));
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Append(_, entry) => self.entries.push(entry.clone()),
            Change::Truncate(_, from) => {
                self.entries.truncate(from.saturating_sub(self.first) as usize);
                let next = self.next();
                self.cursors.values_mut().for_each(|at| *at = (*at).min(next));
            }
            Change::Purge(_, to) => self.purge(*to),
            Change::Metadata(_, key, value) => drop(self.metadata.insert(key, value.clone())),
            Change::OpenCursor(_, cursor) => {
                self.cursors.entry(CURSORS[*cursor]).or_insert(self.first);
            }
            Change::Acknowledge(_, cursor, upto) => {
                if let Some(at) = self.cursors.get_mut(CURSORS[*cursor]) {
                    *at = (*at).max(*upto);
                }
            }
            Change::RemoveCursor(_, cursor) => drop(self.cursors.remove(CURSORS[*cursor])),
            Change::ResetCursor(_, cursor, to) => drop(self.cursors.insert(CURSORS[*cursor], *to)),
            Change::RemoveTopic(_) => *self = Self::default(),
            Change::PurgeAcknowledged(_) => {
                if let Some(to) = self.cursors.values().min().copied() {
                    self.purge(to);
                }
            }
        }
    }
}

pub(crate) fn apply(model: &mut Model, change: &Change) {
    let name = TOPICS[change.topic()];
    let topic = Arc::make_mut(model.entry(name.to_owned()).or_default());
    topic.apply(change);
    if *topic == TopicModel::default() {
        model.remove(name);
    }
}

/// Returns the content of a log as a model, without empty topics.
pub(crate) fn observe(log: &WriteAheadLog) -> Result<Model, Error> {
    let mut model = Model::new();
    for name in log.topics() {
        let topic = log.topic(&name)?;
        let entries = topic.read_range(0..u64::MAX, usize::MAX)?;
        let first = topic.first_index();
        assert_eq!(entries.len() as u64, topic.next_index() - first);
        for (i, (index, _)) in entries.iter().enumerate() {
            assert_eq!(*index, first + i as u64);
        }
        let entries = entries.into_iter().map(|(_, e)| e).collect();
        let topic =
            TopicModel { first, entries, metadata: metadata(&topic), cursors: cursors(&topic) };
        if topic != TopicModel::default() {
            model.insert(name, Arc::new(topic));
        }
    }
    Ok(model)
}

pub(crate) fn metadata(topic: &Topic) -> BTreeMap<&'static str, Bytes> {
    KEYS.into_iter().filter_map(|key| Some((key, topic.metadata(key)?))).collect()
}

pub(crate) fn cursors(topic: &Topic) -> BTreeMap<&'static str, u64> {
    let known =
        |name: String| CURSORS.into_iter().find(|c| *c == name).expect("a cursor of the model");
    topic.cursors().into_iter().map(|(name, at)| (known(name), at)).collect()
}

/// Returns a short description for messages.
pub(crate) fn summary(model: &Model) -> String {
    let topic = |(name, t): (&String, &Arc<TopicModel>)| {
        let bytes: usize = t.entries.iter().map(Bytes::len).sum();
        let cursors: Vec<_> = t.cursors.values().collect();
        format!(
            "{name}: {}..{} ({bytes} B, {} keys, cursors {cursors:?})",
            t.first,
            t.next(),
            t.metadata.len()
        )
    };
    model.iter().map(topic).collect::<Vec<_>>().join(", ")
}
