//! Turns the state of one node into a new cluster with this node as its only member.
//!
//! A request in the log's metadata stays until a start has carried it out. After a crash, the next
//! start repeats the steps.

use std::collections::BTreeMap;
use std::io;
use std::time::UNIX_EPOCH;

use octopii_transport::{Address, NodeId};
use octopii_wal::{Ticket, WriteAheadLog};
use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};

use crate::log::entry;
use crate::log::incarnation::INCARNATION;
use crate::log::store::{EARLIER_MEMBER, LogStore, TOPIC, metadata};
use crate::protocol::member::Member;
use crate::protocol::proposal::EntryContent;
use crate::protocol::types::{Entry, LeaderId, LogId, Membership, Vote};
use crate::protocol::wire;

/// Key of the request. Its value is the address of the node, or `None` after the cluster has
/// formed.
const REQUEST: &str = "new-cluster";

/// Key of the incarnation that a recovery has replaced.
const RECOVERED: &str = "recovered-incarnation";

/// Stores the request, and with it a new incarnation if there is one. Blocks.
pub(crate) fn request(
    wal: &WriteAheadLog,
    addr: &Address,
    incarnation: Option<u64>,
) -> io::Result<()> {
    let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
    let mut batch = wal.batch();
    batch.set_metadata(&topic, REQUEST, wire::encode(&Some(addr)));
    batch.set_metadata(&topic, EARLIER_MEMBER, wire::encode(&None::<NodeId>));
    if let Some(incarnation) = incarnation {
        // After a second request, the membership still has the first incarnation.
        let is_repeated = metadata::<Option<Address>>(&topic, REQUEST)?.flatten().is_some();
        if !is_repeated && let Some(replaced) = topic.metadata(INCARNATION) {
            batch.set_metadata(&topic, RECOVERED, replaced);
        }
        batch.set_metadata(&topic, INCARNATION, wire::encode(&incarnation));
    }
    wal.commit(batch).and_then(Ticket::wait).map_err(io::Error::other)
}

/// If there is a request, appends the new membership and commits the whole log. Returns its last
/// entry.
pub(crate) async fn begin(
    wal: &WriteAheadLog,
    log: &mut LogStore,
    node_id: NodeId,
    incarnation: u64,
) -> io::Result<Option<u64>> {
    let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
    let Some(addr) = metadata::<Option<Address>>(&topic, REQUEST)?.flatten() else {
        return Ok(None);
    };
    let last = log.get_log_state().await?.last_log_id;
    let vote = log.read_vote().await?;
    let known = last.map(|id| id.leader_id.term).max(vote.map(|vote| vote.leader_id.term));
    // The earlier cluster can have reached terms that this node does not know, but it has held less
    // than one election per millisecond.
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let term = (known.unwrap_or(0) + 1).max(now.as_millis() as u64);
    let leader_id = LeaderId { term, node_id };

    // A recovery first removes the other members as an operator would, which ends their access.
    let mut payloads = Vec::new();
    for incarnation in metadata(&topic, RECOVERED)?.into_iter().chain([incarnation]) {
        let nodes = BTreeMap::from([(node_id, Member { addr: addr.clone(), incarnation })]);
        let membership = Membership::new(vec![[node_id].into()], nodes);
        payloads.push(EntryPayload::Membership(membership.map_err(io::Error::other)?));
    }
    payloads.push(EntryPayload::Normal(EntryContent::SkipRevisions(Some(now.as_micros() as u64))));

    let first = last.map_or(0, |id| id.index + 1);
    let end = LogId { leader_id, index: first + payloads.len() as u64 - 1 };
    let entries = (first..).zip(payloads);
    let entries =
        entries.map(|(index, payload)| Entry { log_id: LogId { leader_id, index }, payload });
    log.save_committed(Some(end)).await?;
    log.append(entries, IOFlushed::noop()).await?;
    // This also waits for the entries.
    log.save_vote(&Vote { leader_id, committed: true }).await?;
    Ok(Some(end.index))
}

/// Removes the request.
pub(crate) async fn end(wal: &WriteAheadLog) -> io::Result<()> {
    let mut batch = wal.batch();
    batch.set_metadata(
        &wal.topic(TOPIC).map_err(io::Error::other)?,
        REQUEST,
        wire::encode(&None::<Address>),
    );
    wal.commit_async(batch)
        .await
        .map_err(io::Error::other)?
        .durable()
        .await
        .map_err(io::Error::other)
}

/// Returns the member of an earlier cluster that has called this node.
pub(crate) fn earlier_member(wal: &WriteAheadLog) -> io::Result<Option<NodeId>> {
    Ok(metadata(&wal.topic(TOPIC).map_err(io::Error::other)?, EARLIER_MEMBER)?.flatten())
}

/// Returns the last entry of the log, and its latest membership. Blocks.
pub(crate) fn read_end(wal: &WriteAheadLog) -> io::Result<(Option<u64>, Option<Membership>)> {
    let mut latest = None;
    let last = read_from(wal, None, |entry| {
        if let EntryPayload::Membership(membership) = entry.payload {
            latest = Some(membership);
        }
        Ok(())
    })?;
    Ok((last, latest))
}

/// Visits the entries from `first` on, or all of them, and returns the index of the last one.
/// Blocks.
pub(crate) fn read_from(
    wal: &WriteAheadLog,
    first: Option<u64>,
    mut visit: impl FnMut(Entry) -> io::Result<()>,
) -> io::Result<Option<u64>> {
    let topic = wal.topic(TOPIC).map_err(io::Error::other)?;
    let mut unread = first.unwrap_or(topic.first_index())..topic.next_index();
    if unread.start < topic.first_index() {
        return Err(io::Error::other(
            "some writes are missing: they are newer than the store on disk, but no longer in the \
             Raft log",
        ));
    }
    while !unread.is_empty() {
        let entries = topic.read_range(unread.clone(), 1 << 20).map_err(io::Error::other)?;
        unread.start = entries.last().map_or(unread.end, |(index, _)| index + 1);
        entries.into_iter().try_for_each(|(_, bytes)| visit(entry::decode(bytes)?))?;
    }
    Ok(unread.end.checked_sub(1))
}
