//! Sends a version to everyone who asks for it, through relay chains.
//!
//! Members and followers learn of a version at the same moment, and ask the same holder. It gathers
//! them, so that it uploads one copy for a whole batch.
//!
//! This one path serves new versions, late joiners and repairs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use octopii_files::internal::releases::{
    TransferCallResponses, VersionRepository, installed, label, outcome, plan_for, respond,
};
use octopii_raft::internal::releases::Content;
use octopii_rpc::{Code, Context, Status};
use octopii_transfer::{Progress, TransferPlan, TreeProgress};
use octopii_transport::PeerRole;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::ReleaseReplicator;
use crate::release::protocol::Sending;

/// A batch begins after this time without a new caller.
const QUIET: Duration = Duration::from_millis(200);

/// Longest wait of a caller for further ones, and for the end of a batch that has just left.
const PATIENCE: Duration = Duration::from_secs(3);

/// Receivers in a batch, which is the number that a directory transfer serves at once, and batches
/// of one version.
const BATCH: usize = 32;
const MAX_BATCHES: usize = 2;

type DownloadRequest = (String, u64, Sending);

/// The callers that wait. A request has an entry as long as its task runs. The limits of the server
/// bound their number.
#[derive(Default)]
pub(super) struct WaitingDownloaders(Mutex<BTreeMap<DownloadRequest, Vec<WaitingDownloader>>>);

struct WaitingDownloader {
    addr: SocketAddr,
    is_member: bool,
    since: Instant,
    progress: Arc<Mutex<TreeProgress>>,
    sent: oneshot::Sender<Result<(), Status>>,
}

impl ReleaseReplicator {
    /// Adds the caller to the next batch.
    pub(super) fn send(
        self: Arc<Self>,
        request: DownloadRequest,
        content: Content,
        context: &Context,
    ) -> TransferCallResponses {
        let (sent, result) = oneshot::channel();
        let progress = Arc::<Mutex<_>>::default();
        let addr = context.remote_addr;
        let is_member = context.peer.role == PeerRole::Member;
        let mut callers = self.callers.0.lock();
        let waiting = callers.entry(request.clone()).or_insert_with(|| {
            self.endpoint.executor().spawn(Arc::clone(&self).gather(request, content));
            Vec::new()
        });
        waiting.push(WaitingDownloader {
            addr,
            is_member,
            since: Instant::now(),
            progress: Arc::clone(&progress),
            sent,
        });
        let stopped = || {
            Err(Status::new(
                Code::Unavailable,
                "the member that stores this version of the release is shutting down",
            ))
        };
        respond(result.map(move |result| result.unwrap_or_else(|_| stopped())).boxed(), progress)
    }

    async fn gather(self: Arc<Self>, request: DownloadRequest, content: Content) {
        let mut batches = futures_util::stream::FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = batches.next() => {}
                () = sleep(QUIET / 4) => {}
            }
            let mut callers = self.callers.0.lock();
            let waiting = callers.entry(request.clone()).or_default();
            waiting.retain(|caller| !caller.sent.is_closed());
            if waiting.is_empty() && batches.is_empty() {
                callers.remove(&request);
                return;
            }
            let has_waited =
                |time| move |caller: &WaitingDownloader| caller.since.elapsed() >= time;
            let is_quiet = batches.is_empty() && waiting.iter().all(has_waited(QUIET));
            let is_due =
                is_quiet || waiting.len() >= BATCH || waiting.iter().any(has_waited(PATIENCE));
            // The commit waits for the members, so slow followers must not take their place.
            if is_due
                && (batches.len() < MAX_BATCHES || waiting.iter().any(|caller| caller.is_member))
            {
                waiting.sort_by_key(|caller| !caller.is_member);
                let batch = waiting.drain(..waiting.len().min(BATCH)).collect();
                batches.push(Box::pin(self.send_batch(&request, content, batch)));
            }
        }
    }

    async fn send_batch(
        &self,
        (name, version, how): &DownloadRequest,
        content: Content,
        batch: Vec<WaitingDownloader>,
    ) {
        let sending = async {
            if how.is_suspect {
                self.inspect(name, *version, content).await?;
            }
            let repository = self.existing_repository(name).await?;
            let number = *version;
            let restore =
                move |repository: &VersionRepository| repository.restore_modes(number, &content);
            self.transfers.blocking(&repository, restore).await;

            let source = repository.path.join(installed(*version));
            let bars: BTreeMap<_, _> =
                batch.iter().map(|caller| (caller.addr, Arc::clone(&caller.progress))).collect();
            let mut plan = plan_for(label(name, *version, false), TransferPlan::push());
            plan.set_checksum(how.is_suspect)
                .set_delete(!how.keeps_added)
                .set_compress(Some(TransferPlan::COMPRESS_AUTO));
            plan.on_progress(Arc::new(move |now: Progress| {
                bars.get(&now.peer)
                    .zip(now.shown_tree())
                    .into_iter()
                    .for_each(|(bar, tree)| *bar.lock() = tree);
            }));
            Ok(self
                .transfers
                .service
                .execute(source.into(), batch.iter().map(|caller| caller.addr).collect(), plan)
                .await)
        };
        let results: Vec<_> = match sending.await {
            Ok(sent) => sent
                .iter()
                .map(|sent| outcome(sent.as_ref().map(|it| it.tree.as_deref())))
                .collect(),
            // The callers ask the next holder.
            Err(Status { message, .. }) => {
                vec![Err(Status::new(Code::Unavailable, message)); batch.len()]
            }
        };
        // An error means that the caller has seen the end of its transfer, or has left.
        batch.into_iter().zip(results).for_each(|(caller, result)| drop(caller.sent.send(result)));
    }
}
