//! A new cluster from a surviving member.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use octopii_raft::internal::{Survivor, cancel_repair, surviving_releases};
use octopii_transport::{Address, Identity, NodeId};
use octopii_vfs::{LockGuard, RealVfs, Vfs};
use octopii_wal::{Options, WriteAheadLog};

use super::restore::{RestoreError, missing_versions};
use crate::data_dir::identity_files::read_identity;
use crate::data_dir::{NodeRecord, lock_dir};
use crate::service::{QUORUM, connect_to_member};
use crate::{Client, OctopiiRuntime};

/// Time for which the other members can answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Turns a stopped member into a cluster of its own, after the majority is lost for good. All
/// methods block.
///
/// Acknowledged commands that have not reached this member are lost. Commands in its log take
/// effect, even if they were never acknowledged.
pub struct Recovery {
    dir: PathBuf,
    record: NodeRecord,
    survivor: Survivor,
    wal: WriteAheadLog,
    identity: Option<Identity>,
    /// Whether the checks are done, or waived.
    is_cleared: bool,
    _lock: Box<dyn LockGuard>,
}

impl Recovery {
    /// Locks and reads the data directory of the survivor.
    pub fn open(data_dir: &Path) -> Result<Self, RestoreError> {
        let no_member = || RestoreError::NotAMember(data_dir.to_owned());
        RealVfs.metadata(&data_dir.join("wal")).map_err(|_| no_member())?;
        let _lock = lock_dir(&RealVfs, data_dir)?;
        let record = NodeRecord::read(&RealVfs, data_dir)?.ok_or_else(no_member)?;
        let wal = WriteAheadLog::open(data_dir.join("wal"), Options::default())?;
        let survivor = Survivor::read(&wal, &RealVfs, &data_dir.join("state"))?;
        if !survivor.members.contains_key(&record.node_id) {
            return Err(no_member());
        }
        Ok(Self {
            dir: data_dir.to_owned(),
            record,
            survivor,
            wal,
            identity: None,
            is_cleared: false,
            _lock,
        })
    }

    /// Sets the identity with which the recovery asks the other members. The default is the one in
    /// the data directory.
    #[must_use]
    pub fn identity(self, identity: Identity) -> Self {
        Self { identity: Some(identity), ..self }
    }

    /// Skips the [`check`](Self::check).
    #[must_use]
    pub fn force(self) -> Self {
        Self { is_cleared: true, ..self }
    }

    /// Fails if the state of the survivor is doubtful, if the other members still have a quorum, or
    /// if one of them runs and has later writes. Takes a few seconds.
    pub fn check(&mut self) -> Result<(), RestoreError> {
        if self.is_cleared {
            return Ok(());
        }
        if self.survivor.is_diverged || self.survivor.is_disputed {
            return Err(RestoreError::Doubtful);
        }

        let voters = &self.survivor.voters;
        let mut others = self.survivor.members.clone();
        others.remove(&self.node_id());
        if !others.is_empty() {
            let running = self.find_running(others.into_iter().collect())?;
            let running_voters = running.iter().filter(|it| voters.contains(&it.id)).count();
            // The voters can have changed since the survivor has stopped.
            if 2 * running_voters > voters.len() || running.iter().any(|it| it.has_quorum) {
                return Err(RestoreError::MembersRun(running.iter().map(|it| it.id).collect()));
            }
            let latest = running.iter().max_by_key(|it| it.last_log);
            if let Some(ahead) = latest.filter(|it| it.last_log > self.survivor.last_log) {
                return Err(RestoreError::Behind(ahead.id));
            }
        }
        self.is_cleared = true;
        Ok(())
    }

    /// Returns those of the `members` that answer, even if only with a refusal.
    fn find_running(
        &self,
        members: Vec<(NodeId, Address)>,
    ) -> Result<Vec<RunningMember>, RestoreError> {
        let cannot = |why: &dyn std::fmt::Display| RestoreError::CannotAsk(why.to_string());
        let identity = match &self.identity {
            Some(identity) => identity.clone(),
            None => read_identity(&RealVfs, &self.dir.join("identity.pem"))?
                .ok_or_else(|| cannot(&"the data directory has no identity"))?,
        };
        let runtime = OctopiiRuntime::try_new(1).map_err(|error| cannot(&error))?;
        let addresses = members.iter().map(|(_, addr)| addr);
        let client = Client::new(&runtime, &identity, addresses, ANSWER_TIMEOUT);
        let client = client.map_err(|error| cannot(&error))?;

        let (answer, answered) = std::sync::mpsc::channel();
        // The caller can be a task of another runtime.
        runtime.spawn(async move {
            let asking = members.iter().map(|(id, addr)| ask(&client, *id, addr));
            let running = join_all(asking).await.into_iter().flatten().collect();
            client.close().await;
            drop(answer.send(running));
        });
        answered.recv().map_err(|error| cannot(&error))
    }

    /// Returns the id of the survivor.
    pub fn node_id(&self) -> NodeId {
        self.record.node_id
    }

    /// Returns the end of its log, and the members of its cluster.
    #[doc(hidden)]
    pub fn survivor(&self) -> &Survivor {
        &self.survivor
    }

    /// Returns the published versions of releases that the survivor lacks, each with the name of
    /// its release.
    ///
    /// `releases_dir` is the setting `releases.dir` of the node, if it has one. This reads no
    /// content, so the node can still find damaged copies after its start.
    pub fn missing_versions(
        &self,
        releases_dir: Option<&Path>,
    ) -> Result<Vec<(String, u64)>, RestoreError> {
        let root = releases_dir.map_or_else(|| self.dir.join("releases"), Path::to_owned);
        Ok(missing_versions(surviving_releases(&self.wal, &self.dir.join("state"))?, &root))
    }

    /// Makes the node the only member at its next start, and withdraws a request for a repair. This
    /// cannot be undone. Fails like [`check`](Self::check).
    pub fn commit(mut self) -> Result<(), RestoreError> {
        self.check()?;
        cancel_repair(&RealVfs, &self.dir.join("state"))?;
        // The next start then adopts the incarnation in the log: the new one, or after a crash here
        // the old one.
        self.record.in_log = false;
        self.record.write(&RealVfs, &self.dir)?;
        Ok(Survivor::form_new_cluster(&self.wal, &self.survivor.members[&self.record.node_id])?)
    }
}

struct RunningMember {
    id: NodeId,
    has_quorum: bool,
    last_log: Option<u64>,
}

/// Returns `None` unless the member at `addr` takes part in a cluster, or refuses to say so.
async fn ask(client: &Client, id: NodeId, addr: &Address) -> Option<RunningMember> {
    let connecting = connect_to_member(&client.endpoint, addr);
    let node = match client.executor().timeout(ANSWER_TIMEOUT, connecting).await? {
        Ok(node) => node,
        Err(error) if error.is_untrusted || error.claims_revocation => {
            return Some(RunningMember { id, has_quorum: false, last_log: None });
        }
        Err(_) => return None,
    };
    let last_log = match client.status_of(addr).await {
        Ok(status) if !status.is_active() => return None,
        Ok(status) => status.last_log,
        Err(_) => None,
    };
    let confirmed = client.rpc.call_on(&node, QUORUM, Bytes::new(), ANSWER_TIMEOUT).await;
    Some(RunningMember { id, has_quorum: confirmed.is_ok(), last_log })
}
