//! The methods of a member for releases, with their rights.

use std::sync::Arc;

use futures_util::FutureExt;
use octopii_files::internal::releases::{
    TransferCallResponses, VerifyDepth, VersionRepository, done, label, respond,
};
use octopii_raft::internal::releases::{Change, check_name};
use octopii_raft::{Consensus, ConsensusError};
use octopii_rpc::{Code, Context, Status};
use octopii_transport::internal::RUNS_OLDER_VERSION;
use octopii_transport::{NodeId, Right};

use super::ReleaseReplicator;
use super::wakeups::read_orders;
use crate::release::known_orders::KnownOrders;
use crate::release::protocol::{
    ARCHIVE, Demand, EXAMINE, FullView, ROOM, Read, UPDATE, View, WORK, Work,
};
use crate::release::requests::READ_WAIT;
use crate::service::builtins::BuiltinRouter;
use crate::service::{change_status, explain, query_status, require_administrator, status};

impl ReleaseReplicator {
    pub(crate) fn register(self: &Arc<Self>, router: &mut BuiltinRouter) {
        router.add(EXAMINE, Right::Connect, self, async |replicator, context, read: Read| {
            replicator.view_for(&context, read).await.map(FullView::from)
        });
        router.require(EXAMINE, Right::Connect).mark_long_poll(EXAMINE);
        router.add(
            UPDATE,
            Right::Connect,
            self,
            async |replicator, context, (name, change): (String, Change)| {
                let change = admit(&context, &replicator.consensus, &name, change)?;
                replicator.consensus.change_release(&name, change).await.map_err(|error| {
                    match error {
                        // The usual message blames a state machine, which the user of releases
                        // does not know.
                        ConsensusError::Rejected(why) => {
                            Status::new(Code::FailedPrecondition, why.reason())
                        }
                        error => change_status(error),
                    }
                })
            },
        );
        router.add(ROOM, Right::Connect, self, async |replicator, context, demand: Demand| {
            require_publisher(&context, &replicator.consensus, &demand.name)?;
            match demand.is_for_voters {
                true => Ok(replicator.shortages_of_voters(&demand).await),
                false => replicator.own_shortage(&demand).await.map(Vec::from_iter),
            }
        });
        let replicator = Arc::clone(self);
        router.require(WORK, Right::Connect).register_server_stream(
            WORK,
            move |context, (name, version, work)| {
                Arc::clone(&replicator).work(context, name, version, work).boxed()
            },
        );
        let replicator = Arc::clone(self);
        router.require(ARCHIVE, Right::Unlimited).register_server_stream(
            ARCHIVE,
            move |context: Context, request| {
                let replicator = Arc::clone(&replicator);
                async move {
                    require_administrator(&context, Some(&replicator.consensus))?;
                    replicator.archive(request).await
                }
            },
        );
    }

    /// Returns the part of a view that the caller can read.
    async fn view_for(&self, context: &Context, read: Read) -> Result<View, Status> {
        match &read.name {
            Some(name) => context.rights.check_release(name, false)?,
            None => context.rights.check_release_list()?,
        }
        let mut view =
            self.view(context, read).await.map_err(|status| explain(&self.consensus, status))?;
        let can_read = |name: &str| context.rights.check_release(name, false).is_ok();
        view.stored.records.retain(|record| can_read(&record.name));
        view.stored.ledgers.retain(|name, _| can_read(name));
        view.stored.origins.retain(|name, _| can_read(name));
        Ok(view)
    }

    async fn view(&self, context: &Context, read: Read) -> Result<View, Status> {
        let Read { name, known, has_followers } = read;
        let consensus = &self.consensus;
        let name = name.as_deref();
        name.map(check_name).transpose().map_err(|why| Status::new(Code::InvalidArgument, why))?;
        let orders = KnownOrders::of_request(&context.metadata)?;
        let waiting = async {
            if let Some(known) = known {
                self.until_changed(name, known).await;
            }
            if let Some(orders) = orders {
                self.until_concerned(name, context.peer.node_id, orders).await;
            }
        };
        let mut is_closed = self.is_closed.subscribe();
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|is_closed| *is_closed) => {
                return Err(Status::new(Code::Unavailable, "the member is shutting down"));
            }
            _ = self.endpoint.executor().timeout(READ_WAIT, waiting) => {}
        }
        consensus.current_revision().await.map_err(query_status)?;
        let stored = consensus.stored_details(name, has_followers).await.map_err(query_status)?;
        Ok(View {
            formation: consensus.formation().id.unwrap_or(0),
            members: status(consensus.node_id(), self.endpoint.local_addr(), Some(consensus))
                .members,
            stored,
        })
    }

    /// Waits until the record has changed after the revision `known`. A member that lags behind
    /// waits too. The linearizable read that follows reports any error.
    async fn until_changed(&self, name: Option<&str>, known: u64) {
        let mut changes = self.consensus.release_changes();
        while let Ok((_, records)) = self.consensus.stored_releases(name).await
            && records.first().map_or(known == 0, |record| record.changed <= known)
            && changes.changed().await.is_ok()
        {}
    }

    /// Waits until the orders of a follower of `node` differ from the `known` ones.
    async fn until_concerned(&self, name: Option<&str>, node: NodeId, known: KnownOrders) {
        let mut waiting = self.wakeups.register(known.follower);
        while let Ok(orders) = read_orders(&self.consensus, name).await
            && orders.values().any(|orders| orders.known_to(node, known.follower) == known)
        {
            waiting.woken().await;
        }
    }

    async fn work(
        self: Arc<Self>,
        context: Context,
        name: String,
        version: u64,
        work: Work,
    ) -> Result<TransferCallResponses, Status> {
        match work {
            Work::Send(_) => context.rights.check_release(&name, false)?,
            Work::Upload | Work::Verify => require_publisher(&context, &self.consensus, &name)?,
        }
        let node = self.consensus.node_id();
        let (_, mut record) = self.read(&name).await?;
        let gone =
            || Status::new(Code::NotFound, format!("version {version} of {name} no longer exists"));
        let known = record.versions.remove(&version).ok_or_else(gone)?;
        match work {
            Work::Upload if known.is_committed || !known.holders.is_empty() => Ok(done()),
            Work::Upload => {
                let earlier = {
                    let _opening = self.repositories.read().await;
                    self.repository(&name).await?
                };
                let alone = self.uploads.begin(&name, &known.content).await?;
                self.transfers.wait_for_earlier_upload(&earlier, &known.content).await;
                // The earlier upload can have been one of this version.
                let known = self.read(&name).await?.1.versions.remove(&version).ok_or_else(gone)?;
                if known.is_committed || !known.holders.is_empty() {
                    return Ok(done());
                }
                let opening = self.repositories.read().await;
                let repository = self.repository(&name).await?;
                // The publisher can have left between the end of an upload and its record.
                let is_adopted = move |repository: &VersionRepository| match repository.has(version)
                {
                    true if repository
                        .adopt(version, &known.content, VerifyDepth::Full)
                        .is_ok() =>
                    {
                        Ok(true)
                    }
                    true => repository.remove(version).map(|()| false),
                    false => Ok(false),
                };
                if self.transfers.blocking(&repository, is_adopted).await? {
                    return self
                        .change(&name, Change::Hold { version, node })
                        .await
                        .map(|()| done());
                }
                let (room, claim) = self.claim_room(&known.content).await;
                let received = self
                    .transfers
                    .receive_upload(
                        repository,
                        label(&name, version, true),
                        context.peer.node_id,
                        version,
                        known.content,
                        room,
                    )
                    .await?;
                drop(opening);
                let holding = async move {
                    received.await?;
                    drop(claim);
                    drop(alone);
                    self.change(&name, Change::Hold { version, node }).await
                };
                Ok(respond(holding.boxed(), Arc::default()))
            }
            _ if !known.is_held_by(node) => Err(Status::new(
                Code::Unavailable,
                format!("node {node} does not hold version {version} of {name}"),
            )),
            Work::Verify => Ok(respond(
                async move { self.inspect(&name, version, known.content).await }.boxed(),
                Arc::default(),
            )),
            Work::Send(how) => Ok(self.send((name, version, how), known.content, &context)),
        }
    }
}

/// Returns the change that a caller can make.
fn admit(
    context: &Context,
    consensus: &Consensus,
    name: &str,
    mut change: Change,
) -> Result<Change, Status> {
    if let Change::Publish { origin, .. } = &mut change {
        origin.node = context.peer.node_id;
    }
    match &mut change {
        Change::Begin { .. } | Change::Use { .. } | Change::FollowerStatusV1(_) => {
            let message = format!("the caller {RUNS_OLDER_VERSION}");
            return Err(Status::new(Code::PermissionDenied, message));
        }
        Change::FollowerStatusV2 { report, .. } | Change::FollowerStatusV3 { report, .. } => {
            context.rights.check_release(name, true)?;
            report.node = context.peer.node_id;
        }
        Change::Hold { .. } | Change::Lack { .. } | Change::Leftovers { .. } => {
            return Err(Status::new(
                Code::PermissionDenied,
                "only a member itself can report which release versions it stores",
            ));
        }
        Change::Pin | Change::Waive(_) => require_administrator(context, Some(consensus))?,
        _ if name.is_empty() => require_administrator(context, Some(consensus))?,
        _ => require_publisher(context, consensus, name)?,
    }
    Ok(change)
}

/// Followers run what a release contains, so the right to write keys does not include this one.
fn require_publisher(context: &Context, consensus: &Consensus, name: &str) -> Result<(), Status> {
    if require_administrator(context, Some(consensus)).is_ok() || context.rights.publishes(name) {
        return Ok(());
    }
    let message = format!(
        "this certificate cannot change the release {name}: use an operator's certificate, or a \
         certificate from `octopii cluster issue --role client --publish {name}`"
    );
    Err(Status::new(Code::PermissionDenied, message))
}
