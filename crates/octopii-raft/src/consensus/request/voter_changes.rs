//! Changes of the voters on the leader: promotion, replacement and removal, with their checks.
//!
//! Before the leader removes itself, a remaining voter must have applied the log, so that the two
//! can compare their revisions. The command waits for that until its timeout.

use std::collections::BTreeSet;

use octopii_rpc::Code;
use octopii_rpc::internal::Cause;
use octopii_transport::NodeId;
use octopii_transport::internal::WorkClass;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use crate::apply::state::DIVERGED;
use crate::consensus::request::leader_operations::{
    AttemptResult, IN_PROGRESS, LeaderOperations, RETRY_PAUSE,
};
use crate::consensus::request::working_members::{
    UnfitMember, VoterChangeError, check_change, check_member, check_state, wait_until_caught_up,
};
use crate::member_health::MemberHealth;
use crate::network::message::{self, StateLoss};
use crate::protocol::proposal::Command;
use crate::store::disk_machine::Objection;

impl LeaderOperations {
    /// Makes a learner a voter, unless there are `enough` voters.
    pub(super) async fn promote(
        &self,
        id: NodeId,
        enough: usize,
        deadline: Instant,
    ) -> AttemptResult<()> {
        let ready = self.wait_for_learner(id, deadline).await;
        if ready != AttemptResult::Done(()) {
            return ready;
        }
        let Some((_changing, mut voters)) = self.lock_voters().await else {
            return AttemptResult::Failed(IN_PROGRESS.to_owned());
        };
        if voters.len() >= enough || !voters.insert(id) {
            return AttemptResult::Done(());
        }
        let checking = self.check_new_voters(&voters, Some(id), None, StateLoss::Refused, deadline);
        if let Err(attempt) = checking.await {
            return attempt;
        }
        self.commit_change(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await
    }

    /// Gives the vote of `old` to `new` and removes `old`, in one change.
    pub(super) async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        loss: StateLoss,
        deadline: Instant,
    ) -> AttemptResult<()> {
        if old == new {
            return AttemptResult::Refused(format!(
                "node {old} cannot replace itself: give the new node another id"
            ));
        }
        let ready = self.wait_for_learner(new, deadline).await;
        if ready != AttemptResult::Done(()) {
            return ready;
        }
        let Some((_changing, voters)) = self.lock_voters().await else {
            return AttemptResult::Failed(IN_PROGRESS.to_owned());
        };
        match (self.local.member(old).is_some(), voters.contains(&new)) {
            (true, false) => self.commit_removal(voters, old, Some(new), loss, deadline).await,
            (true, true) => AttemptResult::Refused(format!(
                "node {new} is already a voter, so it cannot replace node {old}: choose a learner \
                 as the replacement, or just remove node {old}"
            )),
            (false, true) => AttemptResult::Done(()),
            (false, false) => {
                AttemptResult::Refused(format!("node {old} is not a member: check its id"))
            }
        }
    }

    /// Waits until a learner has caught up. Returns at once for a voter.
    async fn wait_for_learner(&self, id: NodeId, deadline: Instant) -> AttemptResult<()> {
        let membership = self.local.membership();
        if membership.voter_ids().any(|voter| voter == id) {
            return AttemptResult::Done(());
        }
        if membership.get_node(&id).is_none() {
            return AttemptResult::Refused(format!("node {id} is not a learner: add it first"));
        }
        // A lagging voter would delay every commit that needs its vote.
        // The last quarter of the time is for the commit of the change.
        let end = deadline - deadline.saturating_duration_since(Instant::now()) / 4;
        match wait_until_caught_up(&self.local, id, end).await {
            Ok(()) => AttemptResult::Done(()),
            // Commands of 0.1.6 match "cannot be promoted until it has caught up".
            Err(lag) => AttemptResult::Delayed(
                Cause::LearnerBehind,
                format!(
                    "learner {id} lags by {lag} Raft log entries, and cannot be promoted until it \
                     has caught up: check that it runs, and try again with a longer --timeout"
                ),
            ),
        }
    }

    pub(super) async fn remove(
        &self,
        id: NodeId,
        loss: StateLoss,
        deadline: Instant,
    ) -> AttemptResult<()> {
        let Some((_changing, voters)) = self.lock_voters().await else {
            return AttemptResult::Failed(IN_PROGRESS.to_owned());
        };
        if self.local.member(id).is_none() {
            return AttemptResult::Done(());
        }
        if voters == [id].into() {
            return AttemptResult::Refused(format!(
                "node {id} is the only voter: promote another node first"
            ));
        }
        self.commit_removal(voters, id, None, loss, deadline).await
    }

    /// Takes `change_lock` and returns the voters. Returns `None` if the previous holder left its
    /// change unfinished.
    async fn lock_voters(&self) -> Option<(MutexGuard<'_, ()>, BTreeSet<NodeId>)> {
        let changing = self.change_lock.lock().await;
        self.is_change_complete().then(|| (changing, self.local.membership().voter_ids().collect()))
    }

    /// Removes the member `old`, and gives its vote to `successor`. The caller holds `change_lock`.
    async fn commit_removal(
        &self,
        mut voters: BTreeSet<NodeId>,
        old: NodeId,
        successor: Option<NodeId>,
        loss: StateLoss,
        deadline: Instant,
    ) -> AttemptResult<()> {
        if !voters.contains(&old) {
            if let Err(attempt) = self.ask_machine(&voters, Some(old), loss).await {
                return attempt;
            }
            return self.commit_change(ChangeMembers::RemoveNodes([old].into()), true).await;
        }
        voters.remove(&old);
        voters.extend(successor);
        let checking = self.check_new_voters(&voters, successor, Some(old), loss, deadline);
        if let Err(attempt) = checking.await {
            return attempt;
        }
        self.commit_change(ChangeMembers::ReplaceAllVoters(voters), false).await
    }

    /// Checks that the cluster would work with `voters`, that the `added` member works, and that no
    /// release needs the `removed` member.
    async fn check_new_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        added: Option<NodeId>,
        removed: Option<NodeId>,
        loss: StateLoss,
        deadline: Instant,
    ) -> Result<(), AttemptResult<()>> {
        self.leave_to_successor_if_diverged()?;
        if let Some(id) = added {
            match check_member(&self.local, &self.network, id, deadline).await {
                Err(UnfitMember::Diverged(_)) if loss == StateLoss::Accepted => {}
                checked => checked.map_err(|fault| refuse_vote(&fault))?,
            }
            // An earlier release may have added the learner.
            if let Some(member) = self.local.member(id)
                && let AttemptResult::Refused(reason) | AttemptResult::Failed(reason) =
                    self.check_kind(id, &member).await
            {
                return Err(AttemptResult::Refused(reason));
            }
        }
        let health = self.test_voters(voters, loss, deadline).await.map_err(|error| {
            match error {
            VoterChangeError::NoQuorum(faults) if removed.is_some() => {
                AttemptResult::Failed(format!("no majority of the voters is working: {faults}"))
            }
            VoterChangeError::NoQuorum(faults) | VoterChangeError::Harmful(faults) => {
                AttemptResult::Refused(format!(
                    "the change would leave the cluster without a quorum of healthy voters: \
                     {faults}. First repair, replace or remove these voters"
                ))
            }
            VoterChangeError::LosesState(faults) => AttemptResult::Refused(format!(
                "the change could lose the only good state of the cluster: {faults}. First repair \
                 these members, as `octopii cluster status` describes. To accept the loss of \
                 acknowledged writes, use `remove` or `replace` with --force"
            )),
            // Commands of 0.1.6 match "no remaining voter has applied the log yet".
            VoterChangeError::Unconfirmed => AttemptResult::Delayed(
                Cause::Unconfirmed,
                "no remaining voter has applied the log yet, so it is unknown whether one has the \
                 state of the leader: try again with a longer --timeout, or accept the risk with \
                 --force"
                    .to_owned(),
            ),
        }
        })?;
        if let Some(id) = added
            && loss == StateLoss::Refused
        {
            check_state(&health, id).map_err(|fault| refuse_vote(&fault))?;
        }
        // This check is the last one, so that the state cannot change much before the membership
        // does.
        self.ask_machine(voters, removed, loss).await?;
        if loss == StateLoss::Accepted {
            self.let_keep_state(&health.beyond_repair(voters), voters).await?;
        }
        Ok(())
    }

    /// A diverged leader cannot judge the members, and hands over soon.
    fn leave_to_successor_if_diverged(&self) -> Result<(), AttemptResult<()>> {
        if self.network.machine.is_diverged() {
            return Err(AttemptResult::Failed(DIVERGED.to_owned()));
        }
        Ok(())
    }

    /// Tells the `diverged` members to answer from their states again, once the cluster has
    /// `voters`. No member will be left to repair them from.
    async fn let_keep_state(
        &self,
        diverged: &BTreeSet<NodeId>,
        voters: &BTreeSet<NodeId>,
    ) -> Result<(), AttemptResult<()>> {
        let limit = self.config.request_timeout;
        for (&id, member) in self.local.membership().nodes().filter(|(id, _)| diverged.contains(id))
        {
            let keeping =
                self.network.call::<_, ()>(id, member, message::KEEP_STATE, voters, limit);
            keeping.await.map_err(|status| {
                AttemptResult::Failed(format!("cannot tell node {id} to keep its state: {status}"))
            })?;
        }
        Ok(())
    }

    /// Writes an entry that changes nothing, and judges `voters` by the members that store it.
    async fn test_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        loss: StateLoss,
        deadline: Instant,
    ) -> Result<MemberHealth, VoterChangeError> {
        let last = self.local.raft.metrics().borrow_watched().last_log_index;
        let test_entry = last.map_or(0, |last| last + 1);
        let writing = async {
            // The change may remove the member that holds the cluster version back.
            let write =
                || Box::pin(self.propose_at_any_version([Command::no_op()].into(), deadline));
            // A new leader refuses writes until a majority has answered it.
            while !matches!(write().await, AttemptResult::Done(_)) {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            std::future::pending().await
        };
        let checking = check_change(&self.local, &self.network, voters, loss, test_entry, deadline);
        tokio::select! {
            biased;
            never = writing => never,
            checked = checking => checked,
        }
    }

    /// Asks the state machine about a change of the members. Unless `loss` permits it, a leader
    /// with a disputed state refuses the change, even the removal of a learner.
    async fn ask_machine(
        &self,
        voters: &BTreeSet<NodeId>,
        removed: Option<NodeId>,
        loss: StateLoss,
    ) -> Result<(), AttemptResult<()>> {
        self.leave_to_successor_if_diverged()?;
        if loss == StateLoss::Refused {
            let trusted = self.network.machine.check_trusted();
            let refuse = |error| format!("{error}. To change the members anyway, add --force");
            trusted.map_err(refuse).map_err(AttemptResult::Refused)?;
        }
        let Some(machine) = self.network.machine.disk_machine.clone() else { return Ok(()) };
        let members =
            self.local.membership().nodes().map(|(id, member)| (*id, member.incarnation)).collect();
        let voters = voters.clone();
        let checking =
            self.network.machine.read_even_if_doubtful(WorkClass::Cluster, move |state| {
                machine.check_voters(state, &members, &voters, removed)
            });
        match checking.await {
            Ok(None) => Ok(()),
            Ok(Some(Objection::ForNow(cause, reason))) => {
                Err(AttemptResult::Delayed(cause, reason))
            }
            Ok(Some(Objection::Lasting(reason))) => Err(AttemptResult::Refused(reason)),
            Err(error) => Err(AttemptResult::Refused(error.to_string())),
        }
    }
}

fn refuse_vote(fault: &UnfitMember) -> AttemptResult<()> {
    let reason = format!("{fault}, so it cannot vote: see `octopii cluster status`");
    match fault {
        UnfitMember::NotWorking { status, .. }
            if matches!(status.code, Code::Unavailable | Code::DeadlineExceeded) =>
        {
            AttemptResult::Delayed(Cause::NodeSilent, reason)
        }
        _ => AttemptResult::Refused(reason),
    }
}
