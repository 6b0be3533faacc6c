//! Replaces a damaged snapshot or store at start by the snapshot of another member.
//!
//! The log and the vote of this node are intact, so the node keeps its id. It lacks the entries
//! that its log has purged. These entries are committed, so the state of every member that has
//! applied them contains them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_rpc::{Client, Status};
use octopii_transfer::Transfer;
use octopii_transport::internal::WorkClass;
use octopii_transport::{ConnectError, Connection, Endpoint, EventKind, Executor, NodeId};
use octopii_vfs::Vfs;
use octopii_wal::WriteAheadLog;
use openraft::EntryPayload;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::RaftConfig;
use crate::error::SnapshotError;
use crate::log::new_cluster::read_from;
use crate::network::message::{self, MemberRequest, RequestHeader, SnapshotReply, SnapshotRequest};
use crate::protocol::member::Member;
use crate::protocol::types::{LogId, SnapshotMeta};
use crate::protocol::wire;
use crate::snapshot::file;
use crate::snapshot::received::{self, ReceivedSnapshots, SNAPSHOT_PURPOSE, SnapshotReceivePolicy};
use crate::snapshot::store::{self, incoming, path_of, position};

/// Time limit for a connection to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(500);

/// Requests a snapshot from the other members.
pub(crate) struct SnapshotRecovery {
    pub(crate) endpoint: Endpoint,
    pub(crate) client: Client,
    pub(crate) transfer: Transfer,
    pub(crate) vfs: Arc<dyn Vfs>,
    pub(crate) state_dir: PathBuf,
    pub(crate) incarnation: u64,
    pub(crate) config: Arc<RaftConfig>,
}

/// Whether a node may copy the state of a member that is in a dispute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DisputedState {
    Refused,
    /// The operator has ordered a repair, and so has chosen that state.
    Accepted,
}

/// A member that is asked for a snapshot.
pub(super) struct SnapshotSupplier {
    pub(super) connection: Connection,
    pub(super) header: RequestHeader,
    received: Arc<ReceivedSnapshots>,
}

impl SnapshotRecovery {
    pub(super) fn executor(&self) -> Executor {
        self.endpoint.executor().for_class(WorkClass::Cluster)
    }

    /// Asks the other members, until one of them has sent a replacement. `damaged` is a snapshot,
    /// or the record of a checkpoint. Fails if none has within `bootstrap_timeout`.
    pub(crate) async fn replace(
        &self,
        damaged: &Path,
        wal: &WriteAheadLog,
    ) -> Result<(), SnapshotRecoveryError> {
        let executor = self.executor();
        let vfs = Arc::clone(&self.vfs);
        let path = damaged.to_owned();
        let meta = executor.blocking(move || file::read_unverified(&*vfs, &path)).await;
        let meta = meta.map_err(SnapshotRecoveryError::UnreadableMembers)?;
        let last = position(damaged)
            .or(meta.last.map(Into::into))
            .ok_or(SnapshotRecoveryError::UnknownPosition)?;
        let members = self.current_members(meta.membership.nodes, last, wal).await?;
        let fetching = self.ask_members(members, DisputedState::Refused, |supplier| {
            Box::pin(async move { self.request_file(&supplier, last.index).await })
        });
        let (meta, path) = fetching.await?;

        let vfs = Arc::clone(&self.vfs);
        let dir = self.state_dir.clone();
        let moving = executor.blocking(move || accept_replacement(&*vfs, &dir, &meta, &path));
        moving.await.map_err(SnapshotRecoveryError::Save)?;
        tracing::info!("replaced the damaged snapshot with a snapshot from another member");
        Ok(())
    }

    /// Returns the members in the log if they have changed after the entry `last`, and otherwise
    /// the `known` ones.
    pub(super) async fn current_members(
        &self,
        known: BTreeMap<NodeId, Member>,
        last: LogId,
        wal: &WriteAheadLog,
    ) -> Result<BTreeMap<NodeId, Member>, SnapshotRecoveryError> {
        let wal = wal.clone();
        let changed = self.executor().blocking(move || members_after(&wal, last)).await;
        let changed = changed.map_err(SnapshotRecoveryError::UnreadableLog)?;
        Ok(changed.unwrap_or(known))
    }

    /// Sends `request` to the other `members`, until one of them has answered it. Fails if none has
    /// within `bootstrap_timeout`.
    pub(super) async fn ask_members<'a, T>(
        &self,
        mut members: BTreeMap<NodeId, Member>,
        disputed_state: DisputedState,
        request: impl Fn(SnapshotSupplier) -> BoxFuture<'a, Result<T, SnapshotRequestError>>,
    ) -> Result<T, SnapshotRecoveryError> {
        members.remove(&self.endpoint.node_id());
        if members.is_empty() {
            return Err(SnapshotRecoveryError::NoOtherMember);
        }
        let known: Vec<NodeId> = members.keys().copied().collect();
        let admission = Box::new(move |from| known.contains(&from));
        let received =
            ReceivedSnapshots::new(Arc::clone(&self.vfs), incoming(&self.state_dir), admission);
        self.transfer.receive(SNAPSHOT_PURPOSE, SnapshotReceivePolicy(Arc::clone(&received)));
        let deadline = Instant::now() + self.config.bootstrap_timeout;
        let mut disputed = BTreeSet::new();
        let mut is_first_round = true;
        loop {
            let mut failures = Vec::new();
            for (id, member) in &members {
                let answer = match self.connect(*id, member, &received).await {
                    Ok(supplier) if !self.is_disputed(&supplier).await => request(supplier).await,
                    Ok(_) if disputed_state == DisputedState::Refused => {
                        Err(SnapshotRequestError::Disputed)
                    }
                    Ok(supplier) => {
                        if disputed.insert(*id) {
                            self.warn_of_dispute(*id);
                        }
                        request(supplier).await
                    }
                    Err(error) => Err(error),
                };
                match answer {
                    Ok(snapshot) => {
                        tracing::info!("received a snapshot from node {id}");
                        return Ok(snapshot);
                    }
                    Err(error) => failures.push((*id, error)),
                }
            }
            if Instant::now() >= deadline {
                return Err(SnapshotRecoveryError::RequestsFailed(failures));
            }
            if std::mem::take(&mut is_first_round) {
                tracing::warn!("waiting for a snapshot: {}", describe_failures(&failures));
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns whether the `supplier` reports a dispute. Returns `false` if the call fails.
    async fn is_disputed(&self, supplier: &SnapshotSupplier) -> bool {
        let request = wire::encode(&MemberRequest { header: supplier.header, body: () });
        let asking = self.client.call_on(
            &supplier.connection,
            message::IS_DISPUTED,
            request.into(),
            CONNECT_TIMEOUT,
        );
        asking.await.is_ok_and(|reply| wire::decode(&reply).unwrap_or(false))
    }

    fn warn_of_dispute(&self, id: NodeId) {
        let message = format!(
            "this node asks for the state of node {id}, which has differed from another member \
             while no majority has decided: the copy can lack acknowledged writes, and will count \
             as a vote for that state"
        );
        self.endpoint.monitor().record(EventKind::Diverged, message);
    }

    async fn connect(
        &self,
        id: NodeId,
        member: &Member,
        received: &Arc<ReceivedSnapshots>,
    ) -> Result<SnapshotSupplier, SnapshotRequestError> {
        let connecting = self.endpoint.connect_to(id, &member.addr);
        let connection = timeout_at(Instant::now() + CONNECT_TIMEOUT, connecting).await;
        let connection = connection
            .map_err(|_| SnapshotRequestError::ConnectTimeout)?
            .map_err(SnapshotRequestError::Connect)?;
        let header = RequestHeader {
            to: id,
            to_incarnation: member.incarnation,
            from_incarnation: self.incarnation,
        };
        Ok(SnapshotSupplier { connection, header, received: Arc::clone(received) })
    }

    /// Requests a snapshot that contains the entry `last`, as one file.
    pub(super) async fn request_file(
        &self,
        supplier: &SnapshotSupplier,
        last: u64,
    ) -> Result<(SnapshotMeta, PathBuf), SnapshotRequestError> {
        let header = supplier.header;
        let request = wire::encode(&MemberRequest { header, body: SnapshotRequest { last } });
        let asking = self.client.call_on(
            &supplier.connection,
            message::SNAPSHOT,
            request.into(),
            self.config.snapshot_timeout,
        );
        let reply = asking.await.map_err(SnapshotRequestError::Call)?;
        let reply = wire::decode(&reply).map_err(SnapshotRequestError::InvalidReply)?;
        self.take_file(supplier, &reply, last).await
    }

    /// Returns the file that `reply` announces, if it is intact and contains the entry `last`.
    pub(super) async fn take_file(
        &self,
        supplier: &SnapshotSupplier,
        reply: &SnapshotReply,
        last: u64,
    ) -> Result<(SnapshotMeta, PathBuf), SnapshotRequestError> {
        let path = supplier.received.take(&self.executor(), supplier.header.to, reply.digest).await;
        let path = path.ok_or(SnapshotRequestError::NotReceived)?;

        let vfs = Arc::clone(&self.vfs);
        let file = path.clone();
        let executor = self.executor();
        let verifying = executor.blocking(move || store::read_meta(&*vfs, &file));
        let meta = verifying.await.map_err(SnapshotRequestError::Unreadable)?;
        let has_last = meta.last_log_id.is_some_and(|id| id.index >= last);
        if !has_last || reply.meta != (&meta).into() {
            return Err(SnapshotRequestError::WrongSnapshot);
        }
        Ok((meta, path))
    }
}

/// Why [`SnapshotRecovery`] has no replacement. The text follows a sentence about the snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotRecoveryError {
    #[error("its list of members cannot be read: {0}")]
    UnreadableMembers(SnapshotError),
    #[error("its log position is unknown")]
    UnknownPosition,
    #[error("the list of members in the Raft log cannot be read: {0}")]
    UnreadableLog(io::Error),
    #[error("the cluster has no other member")]
    NoOtherMember,
    /// Contains the errors of the last round.
    #[error("every request for a snapshot failed: {}", describe_failures(.0))]
    RequestsFailed(Vec<(NodeId, SnapshotRequestError)>),
    #[error("{0}")]
    Save(SnapshotError),
}

/// Why one member has supplied no snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotRequestError {
    #[error("no connection")]
    ConnectTimeout,
    #[error("{0}")]
    Connect(ConnectError),
    #[error("{0}")]
    Call(Status),
    #[error("{0}")]
    InvalidReply(io::Error),
    #[error("it differs from another member, and no majority has decided between them")]
    Disputed,
    #[error("the snapshot did not arrive")]
    NotReceived,
    #[error("{0}")]
    Unreadable(SnapshotError),
    #[error("it has sent another snapshot than the requested one")]
    WrongSnapshot,
}

fn describe_failures(failures: &[(NodeId, SnapshotRequestError)]) -> String {
    let reasons: Vec<_> =
        failures.iter().map(|(id, error)| format!("node {id}: {error}")).collect();
    reasons.join("; ")
}

/// Returns the latest members in the log, if they have changed after the entry `last`. Blocks.
///
/// A checkpoint can be much older than a change. After a restore, it lists only the first node.
fn members_after(wal: &WriteAheadLog, last: LogId) -> io::Result<Option<BTreeMap<NodeId, Member>>> {
    let mut members = None;
    read_from(wal, None, |entry| {
        if let EntryPayload::Membership(membership) = &entry.payload
            && entry.log_id > last
        {
            members = Some(membership.nodes().map(|(id, member)| (*id, member.clone())).collect());
        }
        Ok(())
    })?;
    Ok(members)
}

/// Moves a received snapshot to its final name.
fn accept_replacement(
    vfs: &dyn Vfs,
    dir: &Path,
    meta: &SnapshotMeta,
    path: &Path,
) -> Result<(), SnapshotError> {
    received::sync(vfs, path)?;
    let moved: io::Result<()> =
        vfs.rename(path, &path_of(dir, meta)).and_then(|()| vfs.sync_dir(dir));
    moved.map_err(|source| SnapshotError::Io { path: dir.to_owned(), source })
}
