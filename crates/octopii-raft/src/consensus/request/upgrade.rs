//! The leader raises the cluster version when every member supports a newer one, and then refuses
//! older joiners. It also refuses joiners with another kind of state machine.
//!
//! An entry raises the cluster version. A member without the new version stops at that entry, so it
//! never skips a command that another member applies.
//!
//! New clusters, old data and old backups begin below [`version::MINIMUM`], where commands must
//! wait. The rise to that version therefore waits neither for silent members nor for common types.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use octopii_rpc::{Code, SelfDescribing, Status};
use octopii_transport::{EventKind, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use serde_bytes::ByteBuf;

use crate::consensus::request::leader_operations::{AttemptResult, LeaderOperations};
use crate::network::message::{self, Upgraded, VersionReply};
use crate::protocol::member::Member;
use crate::protocol::proposal::EntryContent;
use crate::protocol::version::{self, SupportedVersions, Upgrade, runs_older_release};
use crate::state_machine::kind::{self, MachineKind};

/// What a member has answered to the question for its versions.
type VersionAnswer = (NodeId, Result<SupportedVersions, Status>);

/// Pause between two attempts, while this program supports more than the cluster uses.
const PAUSE: Duration = Duration::from_millis(500);

impl LeaderOperations {
    /// Runs until the cluster uses the newest version of this program, or consensus stops.
    pub(crate) async fn upgrade_when_possible(self) {
        let mut metrics = self.local.role_changes();
        let machine = &self.network.machine;
        let newest = machine.typed.as_ref().map_or(&[][..], |typed| typed.newest());
        let mut logged = None;
        while metrics.wait_until(|metrics| metrics.state.is_leader()).await.is_ok() {
            let version = machine.version();
            if version.number == version::LATEST && version.types == newest {
                return;
            }
            match self.upgrade(newest).await {
                AttemptResult::Done(Upgraded { obstacle: None, .. })
                | AttemptResult::Stopped(_) => return,
                AttemptResult::Done(Upgraded { obstacle: Some(obstacle), .. })
                    if logged.as_ref() != Some(&obstacle) =>
                {
                    let number = machine.version().number;
                    let message = format!("the cluster keeps version {number}: {obstacle}");
                    self.network.endpoint.monitor().record(EventKind::ClusterVersion, message);
                    logged = Some(obstacle);
                }
                _ => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Raises the version, unless the cluster has [`version::MINIMUM`] already. Fails while a
    /// member reports that it lacks that version.
    pub(super) async fn reach_minimum_version(&self) -> AttemptResult<()> {
        let machine = &self.network.machine;
        let is_reached = || machine.version().number >= version::MINIMUM;
        if is_reached() {
            return AttemptResult::Done(());
        }

        let newest = machine.typed.as_ref().map_or(&[][..], |typed| typed.newest());
        let mut applied = machine.applied();
        let reaching = async { applied.wait_for(|_| is_reached()).await.is_ok() };
        let attempt = tokio::select! {
            biased;
            attempt = Box::pin(self.upgrade(newest)) => attempt,
            // Another request has begun earlier, and has waited for the members already.
            true = reaching => return AttemptResult::Done(()),
        };
        match attempt {
            _ if is_reached() => AttemptResult::Done(()),
            AttemptResult::Done(Upgraded { obstacle: Some(obstacle), .. }) => {
                AttemptResult::Failed(obstacle)
            }
            failure => failure.map(drop),
        }
    }

    /// Raises the version as far as all members allow. `wanted` are the newest types of the node
    /// that asks.
    pub(crate) async fn upgrade(&self, wanted: &[u8]) -> AttemptResult<Upgraded> {
        if !self.local.is_leader() {
            return AttemptResult::NotLeader;
        }
        let machine = &self.network.machine;
        let membership = self.local.membership();
        let asking = membership
            .nodes()
            .map(|(&id, member)| async move { (id, self.support_of(id, member).await) });
        let answers: Vec<VersionAnswer> = join_all(asking).await;
        if let Some((id, _)) = answers.iter().find(|(_, answer)| lacks_minimum(answer)) {
            let obstacle = Some(runs_older_release(*id));
            return AttemptResult::Done(Upgraded { since: machine.version().since, obstacle });
        }

        let _changing = self.change_lock.lock().await;
        let version = machine.version();
        let (upgrade, obstacle) = match self.select(answers, wanted) {
            Ok(selected) => selected,
            // A silent member counts as supporting the minimum. Its types are unknown.
            Err(obstacle) => (version.upgrade_to_minimum(), Some(obstacle)),
        };
        if upgrade.number > version.number || upgrade.types != version.types {
            if self.local.membership().log_id() != membership.log_id() {
                return AttemptResult::Failed("the membership has changed".to_owned());
            }
            let written = self.write(EntryContent::Upgrade(upgrade.clone())).await;
            let now = machine.version();
            if !matches!(written, AttemptResult::Done(_)) {
                return written.map(|_| Upgraded { since: now.since, obstacle: None });
            } else if (now.number, &now.types) != (upgrade.number, &upgrade.types) {
                return AttemptResult::Failed(
                    "the upgrade failed, because an earlier leader had already changed the \
                     cluster's data formats: try again"
                        .to_owned(),
                );
            }
            tracing::info!("upgraded the data formats, with cluster version {}", now.number);
        }
        AttemptResult::Done(Upgraded { since: machine.version().since, obstacle })
    }

    /// Returns the newest version that all members support, and the reason if it is not the wanted
    /// one. Fails unless every member has answered.
    fn select(
        &self,
        answers: Vec<VersionAnswer>,
        wanted: &[u8],
    ) -> Result<(Upgrade, Option<String>), String> {
        let mut members = Vec::new();
        for (id, answer) in answers {
            let support = answer.map_err(|e| format!("node {id} does not answer ({})", e.code))?;
            members.push((id, support));
        }

        let version = self.network.machine.version();
        let typed = &self.network.machine.typed;
        let oldest = members.iter().min_by_key(|(_, support)| support.number);
        let (oldest, number) = oldest
            .map(|(id, support)| (*id, support.number))
            .ok_or("the cluster has no members")?;
        if number < version.number {
            return Err(runs_older_release(oldest));
        }
        if let Some((id, _)) =
            members.iter().find(|(_, support)| support.types.is_empty() != typed.is_none())
        {
            return Err(format!("node {id} runs a different kind of state machine"));
        }
        let mut obstacle = (number < version::LATEST).then(|| runs_older_release(oldest));
        let mut types = Vec::new();
        if let Some(typed) = typed {
            let members: Vec<_> =
                members.into_iter().map(|(id, support)| (id, support.types)).collect();
            types = typed.select(&version.types, &members)?;
            let lacks = |(id, supported): &(NodeId, Vec<u8>)| {
                typed
                    .reads(supported, wanted)
                    .err()
                    .map(|difference| format!("on node {id}, {difference}"))
            };
            obstacle = obstacle.or_else(|| members.iter().find_map(lacks));
        }
        Ok((Upgrade { replaces: version.since, number, types }, obstacle))
    }

    /// Checks that a node runs the same kind of state machine as this one.
    pub(crate) async fn check_kind(&self, id: NodeId, member: &Member) -> AttemptResult<()> {
        let own = self.network.machine.kind;
        match self.kind_of(id, member).await {
            Ok(Some(kind)) if kind != own => AttemptResult::Refused(format!(
                "node {id} runs a {kind}, but node {} runs a {own}: start every member with the same state machine",
                self.local.node_id
            )),
            Ok(_) => AttemptResult::Done(()),
            Err(status) => AttemptResult::Failed(format!(
                "cannot ask node {id} which state machine it runs: {status}"
            )),
        }
    }

    /// Checks that the initial members can agree on their types.
    pub(crate) async fn check_common_types(
        &self,
        members: &BTreeMap<NodeId, Member>,
    ) -> AttemptResult<()> {
        let Some(typed) = &self.network.machine.typed else { return AttemptResult::Done(()) };
        let mut supported = Vec::new();
        for (&id, member) in members {
            match self.support_of(id, member).await {
                Ok(support) if support.types.is_empty() => {}
                Ok(support) => match self.check_initial_state(id, member, &support).await {
                    AttemptResult::Done(()) => supported.push((id, support.types)),
                    failure => return failure,
                },
                Err(status) => {
                    return AttemptResult::Failed(format!(
                        "node {id} does not report its version: {status}"
                    ));
                }
            }
        }
        match typed.select(&[], &supported) {
            Ok(_) => AttemptResult::Done(()),
            Err(difference) => AttemptResult::Refused(format!(
                "{difference}. Restart all members with the same types"
            )),
        }
    }

    /// Checks that a node with the same types would apply the log to the same state as this one.
    async fn check_initial_state(
        &self,
        id: NodeId,
        member: &Member,
        support: &SupportedVersions,
    ) -> AttemptResult<()> {
        let Some(typed) = &self.network.machine.typed else { return AttemptResult::Done(()) };
        if id == self.local.node_id || support.types != typed.supported() {
            return AttemptResult::Done(());
        }
        let limit = self.network.check_time();
        for version in typed.version_numbers() {
            let own = self.network.log.initial_state(version).unwrap_or_default();
            let asking = self.network.call(id, member, message::INITIAL_STATE, version, limit);
            let other: ByteBuf = match asking.await {
                Ok(other) => other,
                Err(status) if status.code == Code::Unimplemented => break,
                Err(status) => {
                    return AttemptResult::Failed(format!(
                        "node {id} does not report its initial state: {status}"
                    ));
                }
            };
            // The order of a hash map is no difference.
            let lacks = |whole, part| matches!(SelfDescribing::find_loss(part, whole), Ok(Some(_)));
            let are_recorded = !own.is_empty() && !other.is_empty();
            if are_recorded && (lacks(&own, &other) || lacks(&other, &own)) {
                return AttemptResult::Refused(format!(
                    "node {id} begins with another state than node {}: pass the same value to \
                     `replicate` on every member, and add data with commands",
                    self.local.node_id
                ));
            }
        }
        AttemptResult::Done(())
    }

    /// Returns `None` for a kind that this version does not know.
    pub(crate) async fn kind_of(
        &self,
        id: NodeId,
        member: &Member,
    ) -> Result<Option<MachineKind>, Status> {
        if id == self.local.node_id {
            return Ok(Some(self.network.machine.kind));
        }
        let timeout = message::HELLO_TIMEOUT.max(self.config.election_timeout_max);
        let name: String = self.network.call(id, member, message::MACHINE, (), timeout).await?;
        Ok(kind::parse(name.as_bytes()))
    }

    /// Checks that a node can read the log and the snapshots of this cluster.
    pub(super) async fn check_joiner(&self, id: NodeId, member: &Member) -> AttemptResult<()> {
        if let refused @ (AttemptResult::Refused(_) | AttemptResult::Failed(_)) =
            self.check_kind(id, member).await
        {
            return refused;
        }
        let machine = &self.network.machine;
        let (last, purged) = {
            let metrics = self.local.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.last_log.map(|id| id.index), metrics.purged.map(|id| id.index))
        };
        // The log of a new leader can contain an upgrade that it has not applied yet.
        let mut applied = machine.applied();
        let applying = async { applied.wait_for(|applied| applied.index >= last).await.is_ok() };
        if tokio::time::timeout(message::HELLO_TIMEOUT, applying).await != Ok(true) {
            return AttemptResult::Failed("the leader is still applying its Raft log".to_owned());
        }
        let support = match self.support_of(id, member).await {
            Ok(support) => support,
            Err(status) => {
                return AttemptResult::Failed(format!(
                    "node {id} does not report its version: {status}"
                ));
            }
        };
        let version = machine.version();
        let needed = version.number.max(version::MINIMUM);
        if support.number < needed {
            return AttemptResult::Refused(format!(
                "the cluster needs the data formats of cluster version {needed}, but {}. Then add \
                 the node again",
                runs_older_release(id)
            ));
        }
        let Some(typed) = &machine.typed else { return AttemptResult::Done(()) };
        let is_unchanged = typed.is_unchanged(&support.types);
        let fits = if version.types.is_empty() {
            is_unchanged.clone()
        } else {
            typed.reads(&support.types, &version.types)
        };
        match fits {
            Err(difference) => AttemptResult::Refused(format!(
                "on node {id}, {difference}: start node {id} with the same types as the members"
            )),
            Ok(())
                if is_unchanged.is_err()
                    && version.follows_other_types
                    && purged < Some(version.since) =>
            {
                AttemptResult::Failed(format!(
                    "node {id} cannot join yet: the Raft log still has commands with older data \
                     types, which that node may not be able to read"
                ))
            }
            // A snapshot would replace the initial state.
            Ok(()) if purged.is_none() => self.check_initial_state(id, member, &support).await,
            Ok(()) => AttemptResult::Done(()),
        }
    }

    async fn support_of(&self, id: NodeId, member: &Member) -> Result<SupportedVersions, Status> {
        if id == self.local.node_id {
            return Ok(self.network.machine.support());
        }
        Ok(self.ask_version(id, member).await?.support)
    }

    pub(crate) async fn ask_version(
        &self,
        id: NodeId,
        member: &Member,
    ) -> Result<VersionReply, Status> {
        let timeout = message::HELLO_TIMEOUT.max(self.config.election_timeout_max);
        self.network.call(id, member, message::VERSION, (), timeout).await
    }
}

/// Returns whether a member has shown that it is too old. The oldest ones lack the question.
fn lacks_minimum(answer: &Result<SupportedVersions, Status>) -> bool {
    match answer {
        Ok(support) => support.number < version::MINIMUM,
        Err(status) => status.code == Code::Unimplemented,
    }
}
