//! The incarnation: a random number that identifies a consensus log.
//!
//! The membership contains the incarnation of every node's log. A node that lost its log starts a
//! new one with another incarnation, and the other members refuse it. Thus the node cannot vote
//! twice in a term, or count towards a majority for entries that it no longer has.

use std::io;

use octopii_wal::WriteAheadLog;

use crate::log::store::{TOPIC, VOTE, metadata};
use crate::protocol::wire;

pub(super) const INCARNATION: &str = "incarnation";

/// Reads the incarnation of the consensus log in `wal`. Writes nothing.
///
/// Returns `None` if the log has no incarnation: either consensus has never run on it, or only in a
/// version that stored the number elsewhere.
pub fn incarnation(wal: &WriteAheadLog) -> io::Result<Option<u64>> {
    if !wal.topics().iter().any(|name| name == TOPIC) {
        return Ok(None);
    }
    metadata(&wal.topic(TOPIC).map_err(io::Error::other)?, INCARNATION)
}

/// Returns the incarnation of the consensus log in `wal`. If the log has none, stores a new random
/// number and waits until it is durable. Blocks.
///
/// `older` is the number that earlier versions stored outside the log. A log with a vote adopts
/// this number, because the membership contains it. Any other log does not, because it may have
/// replaced a lost log. For example, a salvaged log that has lost entries contains no vote.
pub fn ensure_incarnation(wal: &WriteAheadLog, older: Option<u64>) -> io::Result<u64> {
    let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
    if let Some(incarnation) = metadata(&topic, INCARNATION)? {
        return Ok(incarnation);
    }
    let incarnation = match older {
        Some(older) if topic.metadata(VOTE).is_some() => older,
        _ => rand::random(),
    };
    let ticket =
        topic.set_metadata(INCARNATION, wire::encode(&incarnation)).map_err(io::Error::other)?;
    ticket.wait().map_err(io::Error::other)?;
    Ok(incarnation)
}

#[cfg(test)]
mod tests {
    use octopii_wal::Options;

    use super::*;

    #[test]
    fn each_log_has_its_own_incarnation() {
        let dir = tempfile::tempdir().unwrap();
        let open =
            |name: &str| WriteAheadLog::open(dir.path().join(name), Options::default()).unwrap();
        let (first, second) = (open("first"), open("second"));
        assert_eq!(incarnation(&first).unwrap(), None);
        assert!(first.topics().is_empty(), "a read wrote to the log");
        let given = ensure_incarnation(&first, None).unwrap();
        assert_ne!(ensure_incarnation(&second, None).unwrap(), given);
        first.close().unwrap();
        drop(first);
        let first = open("first");
        assert_eq!(incarnation(&first).unwrap(), Some(given));
        assert_eq!(ensure_incarnation(&first, Some(given ^ 1)).unwrap(), given);
    }

    #[test]
    fn only_a_log_with_a_vote_adopts_the_older_number() {
        let dir = tempfile::tempdir().unwrap();
        let open =
            |name: &str| WriteAheadLog::open(dir.path().join(name), Options::default()).unwrap();
        let (voted, salvaged, emptied) = (open("voted"), open("salvaged"), open("emptied"));
        voted.topic(TOPIC).unwrap().set_metadata(VOTE, "a vote").unwrap().wait().unwrap();
        salvaged.topic(TOPIC).unwrap().append("an entry").unwrap().wait().unwrap();
        assert_eq!(ensure_incarnation(&voted, Some(7)).unwrap(), 7);
        assert_ne!(ensure_incarnation(&salvaged, Some(7)).unwrap(), 7);
        assert_ne!(ensure_incarnation(&emptied, Some(7)).unwrap(), 7);
    }
}
