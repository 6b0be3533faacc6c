//! The latest events of a state machine on disk, for watchers.
//!
//! The events of one log entry form a record. Each event has its revision (8 bytes), its length (4)
//! and its content. Commands never read the history, so members can keep different amounts of it.

use std::io;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use crate::protocol::wire;
use crate::store::state::{KeyNamespace, StateView, Values};
use crate::store::{Entries, damaged};

#[derive(Debug, Default, Serialize, Deserialize)]
struct HistoryBounds {
    /// No record has a lower revision. A search begins here, behind the removed records.
    first_record: u64,
    /// The history is complete from this revision on.
    complete_from: u64,
    /// Size of all records.
    bytes: u64,
}

/// Takes the first event from a record, and returns it with its revision.
pub(crate) fn next_event<'a>(record: &mut &'a [u8]) -> io::Result<(u64, &'a [u8])> {
    let revision = record.try_get_u64_le()?;
    let len = record.try_get_u32_le()? as usize;
    Ok((revision, record.split_off(..len).ok_or_else(|| damaged("an event is too short"))?))
}

impl StateView {
    /// Returns the revision from which the history is complete.
    pub(crate) fn history_start(&self) -> io::Result<u64> {
        Ok(self.bounds()?.complete_from)
    }

    /// Passes the events from the revision `from` on to `visit`. Ends between two revisions after
    /// about `max_bytes`, and returns the revision to continue with.
    pub(crate) fn read_history(
        &self,
        from: u64,
        max_bytes: usize,
        mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<u64> {
        let mut bytes = 0;
        let mut previous = 0;
        for record in self.by_revision(KeyNamespace::History, from) {
            let mut rest = &record?.1[..];
            while !rest.is_empty() {
                let (revision, event) = next_event(&mut rest)?;
                let len = event.len();
                if bytes >= max_bytes && revision != previous {
                    return Ok(revision);
                }
                if revision >= from {
                    bytes += len;
                    previous = revision;
                    visit(revision, event)?;
                }
            }
        }
        Ok(from.max(self.revision() + 1))
    }

    /// Stores the events up to the current revision. Removes old records as long as `keep_bytes`
    /// remain.
    pub(crate) fn extend_history(&mut self, events: &[u8], keep_bytes: u64) -> io::Result<()> {
        if events.is_empty() {
            return Ok(());
        }
        let mut bounds = self.bounds()?;
        bounds.bytes += events.len() as u64;
        self.write(
            KeyNamespace::History.key(&self.revision().to_be_bytes()),
            Some(Bytes::copy_from_slice(events)),
        );
        self.trim(bounds, keep_bytes)
    }

    /// Removes old records as long as `keep_bytes` remain.
    pub(crate) fn trim_history(&mut self, keep_bytes: u64) -> io::Result<()> {
        let bounds = self.bounds()?;
        if bounds.bytes > 2 * keep_bytes { self.trim(bounds, keep_bytes) } else { Ok(()) }
    }

    /// Stores `bounds`, less the records that it removes.
    fn trim(&mut self, mut bounds: HistoryBounds, keep_bytes: u64) -> io::Result<()> {
        // With the surplus, one search of the store removes several records.
        if bounds.bytes > keep_bytes.saturating_add(keep_bytes / 256) {
            let first = KeyNamespace::History.key(&bounds.first_record.to_be_bytes());
            for record in self.scan(first, KeyNamespace::History.end(), Values::Omitted) {
                let key = record?.0;
                let last = key.slice(1..).try_get_u64()?;
                let rest = bounds
                    .bytes
                    .saturating_sub(self.read_head(&key)?.map_or(0, |head| head.len as u64));
                if rest < keep_bytes {
                    break;
                }
                self.write(KeyNamespace::History.key(&last.to_be_bytes()), None);
                bounds = HistoryBounds {
                    first_record: last + 1,
                    complete_from: bounds.complete_from.max(last + 1),
                    bytes: rest,
                };
            }
        }
        self.set_bounds(&bounds);
        Ok(())
    }

    /// Continues at a higher revision. Watchers cannot resume from an earlier one.
    pub(crate) fn skip_to(&mut self, revision: u64) -> io::Result<()> {
        self.set_revision(revision);
        self.set_bounds(&HistoryBounds { complete_from: revision, ..self.bounds()? });
        Ok(())
    }

    /// Like [`content`](Self::content), but with an empty history.
    pub(crate) fn content_without_history(&self) -> Entries<'static> {
        let next = self.revision() + 1;
        let bounds =
            wire::encode(&HistoryBounds { first_record: next, complete_from: next, bytes: 0 });
        let bounds = (Bytes::from_owner(KeyNamespace::HistoryBounds.key(&[])), bounds.into());
        let timers = self.scan(
            KeyNamespace::HistoryBounds.end(),
            KeyNamespace::Timers.end(),
            Values::Included,
        );
        Box::new(
            self.scan(KeyNamespace::Header.end(), KeyNamespace::Application.end(), Values::Once)
                .chain([Ok(bounds)])
                .chain(timers),
        )
    }

    fn bounds(&self) -> io::Result<HistoryBounds> {
        self.read(&KeyNamespace::HistoryBounds.key(&[]))?
            .map_or(Ok(HistoryBounds::default()), |bytes| wire::decode(&bytes))
    }

    fn set_bounds(&mut self, bounds: &HistoryBounds) {
        self.write(KeyNamespace::HistoryBounds.key(&[]), Some(wire::encode(bounds).into()));
    }
}
