//! The requests of a client for releases, and the copy of a version from a holder.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use octopii_files::internal::releases::{
    DiskErrorCause, OnProgress, ReleaseTransfers, TransferCall, VerifyDepth, VersionReceivePermit,
    VersionRepository, installed, is_transient, label, unfinished,
};
use octopii_macros::compile_once;
use octopii_raft::internal::releases::{Change, Content};
use octopii_rpc::{Bincode, Code, Codec, Status};
use octopii_transfer::{Transfer, TransferOptions};
use octopii_transport::Address;
use octopii_vfs::Vfs;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::Client;
use crate::client::failover::RetryRule;
use crate::client::member_connections::MemberConnections;
use crate::release::protocol::{
    Demand, EXAMINE, FullView, ROOM, Read, Sending, Shortage, UPDATE, View, WORK, Work,
};
use crate::service::{Member, decode_response};

/// Longest wait of a member for a change.
pub(crate) const READ_WAIT: Duration = Duration::from_secs(5);

/// Time that a member can take to ask the others about their room.
const ROOM_WAIT: Duration = Duration::from_secs(4);

/// A version to copy to a repository.
pub(crate) struct WantedVersion<'a> {
    pub(crate) repository: &'a VersionRepository,
    pub(crate) name: &'a str,
    pub(crate) version: u64,
    pub(crate) content: Content,
    /// The check of a copy that the repository has already.
    pub(crate) depth: VerifyDepth,
    /// Maximum size of the new files.
    pub(crate) room: u64,
    pub(crate) on_progress: Option<&'a OnProgress>,
}

impl Client {
    /// Returns the transfer service of this client. The first call starts it.
    pub(crate) fn transfers(
        &self,
        vfs: Arc<dyn Vfs>,
        options: TransferOptions,
    ) -> ReleaseTransfers {
        let min_free_space = options.min_free_space;
        let start = || {
            Transfer::start(&self.endpoint, Arc::clone(&vfs), options)
                .expect("a client has no other one")
        };
        self.transfers
            .get_or_init(|| ReleaseTransfers::install(&start(), &vfs, min_free_space))
            .clone()
    }

    #[compile_once]
    pub(crate) async fn read_releases(&self, read: &Read) -> Result<View, Status> {
        let hold = if read.known.is_some() { READ_WAIT } else { Duration::ZERO };
        let view = self.ask_patiently::<FullView>(EXAMINE, read, hold).await;
        view.map(View::from).map_err(|status| self.explain_missing_method(status))
    }

    /// Returns the revision of the change.
    #[compile_once]
    pub(crate) async fn change_release(&self, name: &str, change: Change) -> Result<u64, Status> {
        // A late copy of any other change is rejected, or is harmless.
        let is_final = matches!(change, Change::Publish { .. } | Change::Remove(_) | Change::Pin);
        let rule = if is_final { RetryRule::OnlyIfNotExecuted } else { RetryRule::Numbered };
        let changed = self.ask_typed(UPDATE, &(name, &change), rule).await;
        changed.map_err(|status| self.explain_missing_method(status))
    }

    fn explain_missing_method(&self, status: Status) -> Status {
        if status.code != Code::Unimplemented || !self.is_own_node {
            return status;
        }
        let cause = "this node was configured without consensus, so it is not a cluster member: \
                     use `Client::releases`";
        Status::new(status.code, cause)
    }

    /// Returns the voters without room for a version, if they prevent a majority.
    pub(crate) async fn shortages(&self, demand: &Demand) -> Result<Vec<Shortage>, Status> {
        match self.ask_patiently(ROOM, demand, ROOM_WAIT).await {
            Err(status) if is_transient(&status) => Ok(Vec::new()),
            shortages => shortages,
        }
    }

    /// Asks one member about its own room.
    pub(crate) async fn shortage_of(
        &self,
        member: &Address,
        demand: &Demand,
    ) -> Result<Option<Shortage>, Status> {
        let own = Demand { is_for_voters: false, ..demand.clone() };
        let body = self.ask_one(member, ROOM, Bincode::encode(&own)?.into()).await?;
        Ok(decode_response::<Vec<Shortage>>(&body)?.pop())
    }

    /// Sends a request that changes nothing, and for which a member can take the time `hold`.
    pub(super) async fn ask_patiently<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &(impl Serialize + Sync),
        hold: Duration,
    ) -> Result<T, Status> {
        let end = self.executor().deadline(self.timeout.saturating_add(2 * hold));
        let mut patient = self.clone();
        patient.hold = hold;
        decode_response(
            &patient
                .ask_until(end, method, Bincode::encode(request)?.into(), RetryRule::ReadOnly)
                .await?,
        )
    }

    /// Runs `attempt` with one member after the other, as long as it fails with an error that
    /// `is_local` to a member. The nodes of this client come first, then the other members, or only
    /// those that hold the version `held` of `name`.
    pub(crate) async fn with_any_member<T, F: Future<Output = Result<T, Status>>>(
        &self,
        name: &str,
        held: Option<u64>,
        is_local: fn(&Status) -> bool,
        attempt: impl Fn(SocketAddr) -> F,
    ) -> Result<T, Status> {
        let mut own = MemberConnections::new(self, self.executor().deadline(self.timeout));
        let mut others = None;
        let mut cause = None;
        // The first lasting error explains most, and otherwise the latest one.
        let note = |cause: &mut Option<Status>, error| {
            *cause = cause.take().filter(|it| !is_transient(it)).or(Some(error));
        };
        loop {
            let member = match others.as_mut().map(Vec::pop) {
                Some(Some(other)) => {
                    self.reach(&other).await.map_err(|error| note(&mut cause, error)).ok()
                }
                Some(None) => return Err(cause.unwrap_or_else(|| own.into_error())),
                None => own.next().await.map(|(_, member)| member.remote_addr()),
            };
            let Some(member) = member else {
                if others.is_none() {
                    others = Some(self.other_members(name, held).await);
                }
                continue;
            };
            match attempt(member).await {
                Err(error) if is_local(&error) => note(&mut cause, error),
                ended => return ended,
            }
            own.end = self.executor().deadline(self.timeout);
        }
    }

    /// Lets this clone ask the members of `view` too, after its own nodes.
    pub(crate) fn add_members(&mut self, view: &View) {
        for member in &view.members {
            if !self.nodes.contains(&member.addr) {
                self.nodes.push(member.addr.clone());
            }
        }
    }

    pub(crate) async fn begin_work(
        &self,
        member: SocketAddr,
        work: (&str, u64, Work),
    ) -> Result<Option<TransferCall>, Status> {
        TransferCall::open(self.executor(), &self.rpc, member, WORK, &work)
            .await
            .map_err(|status| self.explain_missing_method(status))
    }

    /// Makes sure that a repository has a version, verified and durable. Returns whether that has
    /// needed a transfer.
    ///
    /// A damaged copy is repaired in its place, because a link can lead there. What a program has
    /// added to a follower's copy stays.
    pub(crate) async fn obtain(
        &self,
        transfers: &ReleaseTransfers,
        wanted: WantedVersion<'_>,
    ) -> Result<bool, Status> {
        let WantedVersion { repository, name, version, content, depth, room, on_progress } = wanted;
        let check = move |repository: &VersionRepository| {
            repository.has(version).then(|| repository.adopt(version, &content, depth))
        };
        let (place, mut how) = match transfers.blocking(repository, check).await {
            Some(Err(damage)) if damage.cause == DiskErrorCause::Damaged => {
                tracing::warn!("fetching version {version} of {name} again: {}", damage.message);
                (
                    installed(version),
                    Sending { is_suspect: true, keeps_added: depth != VerifyDepth::Full },
                )
            }
            Some(adopted) => return Ok(adopted.map(|()| false)?),
            None => (unfinished(&content, false), Sending::default()),
        };
        let mut others = transfers.blocking(repository, VersionRepository::versions).await?;
        others.retain(|other| *other != version);
        others.sort_by_key(|other| other.abs_diff(version));
        let link_dest: Vec<_> =
            others.iter().map(|other| repository.path.join(installed(*other))).collect();
        loop {
            let receive = async |member| {
                let permit = VersionReceivePermit {
                    from: None,
                    root: repository.path.join(&place),
                    link_dest: link_dest.clone(),
                    known_digests: Arc::default(),
                    room,
                };
                let expected = transfers.expect(label(name, version, false), permit)?;
                if let Some(call) =
                    self.begin_work(member, (name, version, Work::Send(how))).await?
                {
                    // The call ends only with the slowest receiver of its chain.
                    tokio::select! {
                        biased;
                        ended = expected.ended() => ended?,
                        ended = call.finish(on_progress) => ended?,
                    }
                }
                Ok(repository.knowing(expected.close()))
            };
            let at = place.clone();
            let depth = if how.keeps_added { VerifyDepth::Listed } else { VerifyDepth::Full };
            let install = move |repository: &VersionRepository| {
                repository
                    .verify(&at, &content, depth)
                    .and_then(|()| repository.install(&at, version))
            };
            let installed =
                match Box::pin(self.with_any_member(name, Some(version), is_transient, receive))
                    .await
                {
                    Ok(repository) => transfers.blocking_locked(&repository, &place, install).await,
                    Err(error) if is_transient(&error) => {
                        Err(Box::pin(self.blame(name, version, error)).await)
                    }
                    Err(error) => Err(error),
                };
            match installed {
                Err(damage) if damage.code == Code::DataLoss && !how.is_suspect => {
                    tracing::warn!(
                        "fetching version {version} of {name} again, this time comparing files by \
                         content: {}",
                        damage.message
                    );
                    how.is_suspect = true;
                }
                ended => return ended.map(|()| true),
            }
        }
    }

    /// Explains the `error` of a member that could not send a version, which need not be a holder.
    async fn blame(&self, name: &str, version: u64, error: Status) -> Status {
        let read = Read { name: Some(name.to_owned()), ..Read::default() };
        let View { members, stored, .. } = self.read_releases(&read).await.unwrap_or_default();
        let Some(known) = stored.records.first().and_then(|record| record.versions.get(&version))
        else {
            return error;
        };
        let holders: Vec<_> =
            known.holders.iter().map(|(node, _)| format!("node {node}")).collect();
        // After a recovery, a member can still be reading its copy.
        if holders.is_empty() && members.iter().all(|it| known.troubles.contains_key(&it.id)) {
            let why = format!(
                "no member holds version {version} of the release: publish the version again, or \
                 restore it from a backup"
            );
            return Status::new(Code::FailedPrecondition, why);
        }
        let holders = if holders.is_empty() { "none yet".to_owned() } else { holders.join(", ") };
        let why = format!(
            "cannot download version {version} of the release from the members that store it \
             ({holders}), so check that at least one of them is running: {}",
            error.message
        );
        Status { message: why, ..error }
    }

    /// Returns the members that are not among the nodes of this client, the last choice first.
    /// Without an answer, it knows none.
    async fn other_members(&self, name: &str, held: Option<u64>) -> Vec<Member> {
        let read = Read { name: Some(name.to_owned()), ..Read::default() };
        let View { members, stored, .. } = self.read_releases(&read).await.unwrap_or_default();
        let known =
            stored.records.first().zip(held).and_then(|(record, held)| record.versions.get(&held));
        let nodes: Vec<_> = match held {
            Some(_) => known.iter().flat_map(|it| &it.holders).map(|(node, _)| *node).collect(),
            None => members.iter().map(|member| member.id).collect(),
        };
        let members =
            nodes.iter().rev().filter_map(|node| members.iter().find(|member| member.id == *node));
        members.filter(|member| !self.nodes.contains(&member.addr)).cloned().collect()
    }
}
