//! Sends a chunk to several peers, and lets their transfers continue after a quorum.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::Transfer;
use crate::fanout::unfinished::{UnfinishedCost, UnfinishedReservation};
use crate::fanout::{self, PeerOutcome, Recipient};
use crate::peer_address::PeerAddress;
use crate::sender::SendOutcome;
use crate::sender::block_source::SendSource;
use crate::tracker::UNFINISHED;
use crate::{ChunkSource, TransferError, TransferPlan, TransferResult};

impl Transfer {
    /// Like [`execute`](Self::execute) for a chunk. The results also have the byte counts of
    /// failed transfers.
    pub fn distribute_chunk(
        &self,
        source: ChunkSource,
        peers: Vec<SocketAddr>,
        mut plan: TransferPlan,
    ) -> BoxFuture<'_, Vec<TransferResult>> {
        Box::pin(async move {
            let failed = |error| SendOutcome::failed(error, Duration::ZERO);
            let addresses = Vec::from_iter(peers.iter().copied().map(PeerAddress::from));
            let is_on_disk = matches!(source, ChunkSource::File(_));
            let outcomes = match self.wait_for_turn(is_on_disk, &addresses, &mut plan).await {
                Ok(_turn) => self.distribute(SendSource::Chunk(source), addresses, plan).await,
                Err(errors) => errors.into_iter().map(failed).collect(),
            };
            peers.into_iter().zip(outcomes).map(to_result).collect()
        })
    }

    /// Returns the outcome for each peer, when all are known or the quorum is decided.
    pub(crate) async fn distribute(
        &self,
        source: SendSource,
        peers: Vec<PeerAddress>,
        plan: TransferPlan,
    ) -> Vec<SendOutcome> {
        let shared = self.sender_for(&plan);
        let cost = UnfinishedCost::of(&source, &plan);
        let peers: Vec<Recipient> = peers.into_iter().map(Recipient::from).collect();
        let (tx, mut arriving) = mpsc::channel(peers.len().max(1));
        let sending = fanout::dispatch(shared, source, peers.clone(), plan.clone(), tx);
        let sending = AbortOnDropHandle::new(self.executor().spawn(sending));
        let quorum = plan.quorum;
        let addresses = Vec::from_iter(peers.iter().map(|peer| peer.addr.given().clone()));
        let report = move |at: usize, outcome: &SendOutcome| {
            plan.report_result(&addresses[at], || outcome.result.clone());
        };
        let (mut outcomes, has_unfinished) =
            fanout::collect(&mut arriving, peers.len(), quorum, &report).await;

        // Without a quorum, an outcome is missing only if the runtime has ended.
        let mut why_missing = TransferError::ShuttingDown;
        if has_unfinished {
            why_missing = TransferError::Unfinished;
            let reservations = self.reserve_or_cancel(&peers, &mut outcomes, cost);
            self.continue_in_background(sending, arriving, reservations, report);
        }
        let missing = || SendOutcome::failed(why_missing.clone(), Duration::ZERO);
        outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(missing)).collect()
    }

    /// Reserves room for each peer without an outcome. A peer that has none gets its outcome.
    fn reserve_or_cancel(
        &self,
        peers: &[Recipient],
        outcomes: &mut [Option<SendOutcome>],
        cost: UnfinishedCost,
    ) -> BTreeMap<usize, UnfinishedReservation> {
        let mut reservations = BTreeMap::new();
        for (at, peer) in peers.iter().enumerate() {
            if outcomes[at].is_some() {
                continue;
            }
            match self.service.unfinished.reserve(&peer.addr, cost) {
                Ok(reservation) => drop(reservations.insert(at, reservation)),
                Err(error) => {
                    self.state().endpoint.monitor().hit(UNFINISHED);
                    peer.cancellation.cancel();
                    outcomes[at] = Some(SendOutcome::failed(error, Duration::ZERO));
                }
            }
        }
        reservations
    }

    /// Keeps the task that is `sending`, and reports the outcome of each peer with a reservation.
    fn continue_in_background(
        &self,
        sending: AbortOnDropHandle<()>,
        mut arriving: mpsc::Receiver<PeerOutcome>,
        mut reservations: BTreeMap<usize, UnfinishedReservation>,
        report: impl Fn(usize, &SendOutcome) + Send + 'static,
    ) {
        let finishing = async move {
            let _sending = sending;
            while let Some((at, outcome)) = arriving.recv().await {
                if reservations.remove(&at).is_some() {
                    report(at, &outcome);
                }
            }
        };
        let background = self.service.background.token().clone();
        self.executor().spawn(background.run_until_cancelled_owned(Box::pin(finishing)));
    }
}

fn to_result((peer, outcome): (SocketAddr, SendOutcome)) -> TransferResult {
    let SendOutcome { result, verified, sent_bytes, duration, .. } = outcome;
    TransferResult {
        peer,
        success: result.is_ok(),
        bytes_transferred: verified,
        checksum_verified: result.is_ok(),
        duration,
        sent_bytes,
        error: result.as_ref().err().cloned(),
        receipt: result.ok(),
    }
}
