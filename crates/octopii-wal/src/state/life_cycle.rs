//! Creation and removal of topics.

use std::sync::Arc;

use bytes::Bytes;

use super::{LogState, Operation, TopicState};
use crate::format::record::RecordKind;

impl LogState {
    /// Queues the creation of a topic, unless it exists. Returns its id and name.
    pub(crate) fn define_topic(&mut self, name: &str) -> (u32, Arc<str>) {
        if let Some((name, id)) = self.names.get_key_value(name) {
            return (*id, Arc::clone(name));
        }

        let id = self.new_topic_id();
        let name: Arc<str> = name.into();
        self.topics.insert(id, TopicState::new(Arc::clone(&name)));
        self.names.insert(Arc::clone(&name), id);
        let payload = Bytes::copy_from_slice(name.as_bytes());
        self.enqueue(Operation::new(RecordKind::Define, id, 0, payload));
        (id, name)
    }

    /// Queues the removal of a topic, if it exists.
    pub(crate) fn remove_topic(&mut self, name: &str) {
        let Some(id) = self.names.remove(name) else { return };
        self.enqueue(Operation::new(RecordKind::Remove, id, 0, Bytes::new()));
        self.wake_readers(id);
    }

    /// Gives their names back to the written topics whose removal has failed. Drops the topics that
    /// have taken these names since.
    pub(super) fn revert_removals(&mut self) {
        self.topics.retain(|_, topic| topic.written.defined || !topic.is_removed);

        let mut successors = Vec::new();
        for (id, topic) in self.topics.iter().filter(|(_, topic)| topic.is_removed) {
            // `insert` alone would keep the successor's key, which identifies its handles.
            successors.extend(self.names.remove(&topic.name));
            self.names.insert(Arc::clone(&topic.name), *id);
        }
        for id in successors {
            self.topics.remove(&id);
        }
    }

    /// Recovery treats a reused id like a truncation. Ids still count up until they wrap around,
    /// because a salvage could fill a gap of the new topic with entries of the old one.
    fn new_topic_id(&mut self) -> u32 {
        let mut id = self.last_topic_id.map_or(0, |last| last.wrapping_add(1));
        while self.topics.contains_key(&id) {
            id = id.wrapping_add(1);
        }
        self.last_topic_id = Some(id);
        id
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn ids_wrap_around_and_skip_existing_topics() {
        let mut state = LogState::new(BTreeMap::new(), BTreeMap::new());
        assert_eq!(state.define_topic("old").0, 0);
        state.last_topic_id = Some(u32::MAX - 1);
        assert_eq!(state.define_topic("last").0, u32::MAX);
        assert_eq!(state.define_topic("next").0, 1);
    }
}
