//! Sends all items to all destinations. Each destination works through them at its own pace.

mod batch;
mod bundle;
mod ledger;
mod locks;
mod outcome_queue;
mod versions;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_ssh::internal::{Error, ErrorKind, PeerName, STOPPED_AT_START, StopSignal};
use octopii_transfer::internal::{WORTH_A_CHAIN, WORTH_A_CHUNK};
use octopii_transfer::{TransferError, display_path};
use octopii_transport::ConnectError;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use self::bundle::SmallFileBundler;
use self::ledger::OutcomeLedger;
use self::locks::{OwnLocks, is_locked_out};
use self::outcome_queue::{OutcomeQueue, OutputPosition};
use crate::destination::groups::DestinationGrouper;
use crate::destination::{Destination, Destinations, describe_absent};
use crate::event::{Event, TransferKind};
use crate::item::ItemReceivers;
use crate::job::SendJob;
use crate::outcome::{PeerAnswer, PeerOutcome};
use crate::plan::SendItemKind;
use crate::source_host::resumption::SourceHostResumption;

/// A destination that shares the transfer of an item.
struct GroupMember {
    at: usize,
    peer: (PeerName, SocketAddr),
    /// Gets the outcome if the destination is locked out, and is dropped after any other one.
    locked_out: oneshot::Sender<PeerOutcome>,
}

/// A shared transfer that is due.
struct TransferGroup {
    item: usize,
    members: Vec<GroupMember>,
}

struct SendScheduler<'a> {
    job: SendJob<'a>,
    destinations: Vec<Destination>,
    grouper: DestinationGrouper<GroupMember>,
    locks: OwnLocks,
    /// Holds at most one group for each destination.
    due: mpsc::UnboundedSender<TransferGroup>,
    ledger: RefCell<OutcomeLedger<'a>>,
    /// Outcomes by destination and item. Each waits for those of the items before it.
    uncounted: RefCell<BTreeMap<(usize, usize), PeerOutcome>>,
    unreported: RefCell<OutcomeQueue<PeerOutcome>>,
    recorded: Notify,
}

/// Sends the items, and reports each result as it arrives.
pub(crate) async fn run(
    job: SendJob<'_>,
    to: Destinations<'_>,
    stop: &mut StopSignal,
    resumption: SourceHostResumption<'_>,
) -> Result<(), Error> {
    let destinations = to.to_vec();
    let all = destinations.len();
    let labels = destinations.iter().map(Destination::label).collect();
    let (due, groups) = mpsc::unbounded_channel();
    let scheduler = SendScheduler {
        job,
        destinations,
        grouper: DestinationGrouper::new(all),
        locks: OwnLocks::default(),
        due,
        ledger: RefCell::new(OutcomeLedger::new(job, labels, resumption)),
        uncounted: RefCell::default(),
        unreported: RefCell::new(OutcomeQueue::new()),
        recorded: Notify::new(),
    };

    let working = async {
        scheduler.run(groups).await;
        scheduler.check_versions().await;
    };
    if stop.guard_transfer(job.node, "", pin!(working)).await.is_err() {
        return scheduler.conclude_stopped();
    }

    let absent = scheduler.ledger.borrow().absent();
    if let Some(session) = to.session()
        && absent == all
    {
        return session.first_logins().await;
    }
    scheduler.ledger.borrow().conclude()?;
    if all - absent < job.plan.options.quorum().unwrap_or(all) {
        return Err(Error::failed(describe_absent(absent, all)));
    }
    Ok(())
}

impl SendScheduler<'_> {
    async fn run(&self, groups: mpsc::UnboundedReceiver<TransferGroup>) {
        let serving = join_all((0..self.destinations.len()).map(|at| self.serve(at).boxed_local()));
        let mut working = pin!(async {
            tokio::select! {
                biased;
                _ = serving => {}
                never = self.run_groups(groups) => match never {},
                never = self.report_overdue() => match never {},
            }
        });
        tokio::select! {
            biased;
            () = &mut working => return,
            () = self.until_quorum() => {}
        }

        self.give_up_unfinished();
        // Dropping a transfer first would cancel it, and the peer would remove its partial file.
        self.job.node.shutdown().boxed_local().await;
    }

    /// Lets each file fail that was rewritten between its transfers. Every peer has reported
    /// success, but they have different content.
    async fn check_versions(&self) {
        let SendJob { node, plan, .. } = self.job;
        let changed = self.ledger.borrow().changed_files();
        for (at, versions) in changed {
            let item = &plan.items[at];
            let vfs = node.transfer_service().vfs();
            let path = item.path.clone();
            let comparing = move || versions.are_prefixes_of(&*vfs, &path);
            // An error means that the file has shrunk or is gone, so nothing shows mere growth.
            if matches!(node.executor().blocking(comparing).await, Ok(true)) {
                continue;
            }

            let message = format!(
                "{} has changed between its transfers, so the peers have different versions: send \
                 it again",
                display_path(&item.path)
            );
            if item.options.allow_changing() {
                self.job.emit(Event::Warning(&message));
            } else {
                self.ledger.borrow_mut().fail(at, Error::failed(message));
            }
        }
    }

    async fn serve(&self, at: usize) {
        if let Destination::Host(host) = &self.destinations[at]
            && host.first_login().await.is_err()
        {
            self.ledger.borrow_mut().mark_absent(at);
            self.report_in_order();
        } else {
            self.send_items(at).await;
        }
        self.grouper.leave(at);
    }

    async fn send_items(&self, at: usize) {
        let SendJob { node, plan, .. } = self.job;
        let destination = &self.destinations[at];
        let mut takes_any_order = None;
        let mut bundler = SmallFileBundler::new(matches!(destination, Destination::Host(_)));
        loop {
            let next = self.ledger.borrow().next_item(at);
            let Some(item) = plan.items.get(next) else { return };
            if self.ledger.borrow().has_only_unreachable_left() {
                let failure = Error::unreachable("not tried, because no peer answers");
                self.record(at, next, PeerOutcome::without_transfer(PeerAnswer::NotTried(failure)));
                continue;
            }

            let addr = match destination.resolve(node).await {
                Ok(addr) => addr,
                Err(error) => {
                    let answer = PeerAnswer::failed(item, error.into());
                    self.record(at, next, PeerOutcome::without_transfer(answer));
                    continue;
                }
            };
            let peer = (destination.label(), addr);

            if let Some(items) = bundler.select(plan, next) {
                for (item, receipt) in bundler.send(self.job, items, &peer).boxed_local().await {
                    self.record(at, item, PeerOutcome::of_receipt(addr, receipt));
                }
                continue;
            }

            // A receiver that counts its files must get them one by one.
            let mut batch = batch::select(plan, next);
            if let Some((&(_, arrived), _)) =
                self.uncounted.borrow().range((at, next)..(at, batch.end)).next()
            {
                batch.end = arrived;
            }
            if batch.len() > 1 && takes_any_order.is_none() {
                takes_any_order = Some(node.takes_any_order(addr).await);
            }
            if batch.len() > 1 && takes_any_order == Some(true) {
                let record = |item, outcome| self.record(at, item, outcome);
                batch::send(self.job, batch, &peer, &record).await;
            } else {
                self.send_item(at, next, peer).await;
            }
        }
    }

    /// Sends one item. Repeats a directory as long as its lock can end by itself.
    async fn send_item(&self, at: usize, item: usize, peer: (PeerName, SocketAddr)) {
        let destination = &self.destinations[at];
        let has_limit = self.job.plan.items[item].options.max_delete().is_some();
        let mut is_first_attempt = true;
        let mut orphans_end = Instant::now();
        loop {
            let logins = destination.logins();
            let is_shared = is_first_attempt && self.is_shared(item);
            let mark = self.locks.begin(item);
            let refusal = self.attempt(at, item, peer.clone(), is_shared).await;
            self.locks.end(mark, refusal.is_some());
            let Some(refusal) = refusal else { return };

            let has_lost_login = destination.logins() != logins;
            if is_first_attempt || has_lost_login {
                orphans_end = Instant::now() + destination.orphan_wait(self.job.plan.options);
            }
            // A new transfer would not know what the lost login has removed.
            let forgets_removals = has_limit && has_lost_login;
            if forgets_removals || !self.locks.may_end(mark, orphans_end) {
                return self.record(at, item, refusal);
            }
            if is_first_attempt {
                self.job.emit(Event::Locked { item: &self.job.plan.items[item], peer: &peer.0 });
            }
            if !self.locks.wait(mark, orphans_end).await {
                return self.record(at, item, refusal);
            }
            is_first_attempt = false;
        }
    }

    /// Makes one transfer, together with other destinations if it `is_shared`. Records its outcome,
    /// or returns it if the destination is locked out.
    async fn attempt(
        &self,
        at: usize,
        item: usize,
        peer: (PeerName, SocketAddr),
        is_shared: bool,
    ) -> Option<PeerOutcome> {
        let (locked_out, refusal) = oneshot::channel();
        let member = GroupMember { at, peer, locked_out };
        if !is_shared {
            self.send_to_group(TransferGroup { item, members: vec![member] }).await;
        } else if let Some(members) = self.grouper.join(at, item, member).await {
            // The receiver outlives this future.
            drop(self.due.send(TransferGroup { item, members }));
        }
        refusal.await.ok()
    }

    /// Returns whether a transfer together with other destinations can save an upload.
    fn is_shared(&self, item: usize) -> bool {
        let item = &self.job.plan.items[item];
        if self.destinations.len() == 1 || item.options.dry_run() {
            return false;
        }
        let is_large = || item.path.metadata().is_ok_and(|found| found.len() >= WORTH_A_CHAIN);
        match item.kind {
            SendItemKind::Directory => is_worth_relaying(&item.path),
            SendItemKind::File => item.options.quorum().is_some() || is_large(),
            SendItemKind::Stream(_) | SendItemKind::Unusable(_) => false,
        }
    }

    /// Runs the shared transfers. None belongs to a destination, which goes on after its outcome.
    async fn run_groups(&self, mut groups: mpsc::UnboundedReceiver<TransferGroup>) -> Infallible {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(group) = groups.recv() => running.push(self.send_to_group(group)),
                Some(()) = running.next() => {}
            }
        }
    }

    async fn send_to_group(&self, TransferGroup { item, members }: TransferGroup) {
        let peers: Vec<_> = members.iter().map(|member| member.peer.clone()).collect();
        let to = ItemReceivers { peers: &peers, kind: TransferKind::Item };

        let members = RefCell::new(members.into_iter().enumerate().collect::<BTreeMap<_, _>>());
        let record = |position, outcome: PeerOutcome| {
            let Some(member) = members.borrow_mut().remove(&position) else { return };
            if is_locked_out(&outcome.answer) {
                // An error means that the job has stopped.
                drop(member.locked_out.send(outcome));
            } else {
                self.record(member.at, item, outcome);
            }
        };
        self.job.send(&self.job.plan.items[item], to, &record).boxed_local().await;
    }

    /// Counts and reports the outcome of an item, in the order of the items.
    fn record(&self, at: usize, item: usize, outcome: PeerOutcome) {
        self.uncounted.borrow_mut().insert((at, item), outcome);
        loop {
            let next = self.ledger.borrow().next_item(at);
            let Some(outcome) = self.uncounted.borrow_mut().remove(&(at, next)) else { break };
            self.count(at, next, outcome);
        }
        self.report_in_order();
        self.recorded.notify_waiters();
    }

    fn count(&self, at: usize, item: usize, mut outcome: PeerOutcome) {
        let destination = &self.destinations[at];
        let source = &self.job.plan.items[item];
        // The loss of a host says more than the failed dial.
        if let (Destination::Host(host), Some(TransferError::Connect(_))) =
            (destination, outcome.answer.error())
            && let Some((addr, loss)) = host.addr().zip(host.loss())
        {
            let error = ConnectError::InvalidAddress { addr, reason: loss.to_string() };
            outcome.answer = PeerAnswer::failed(source, error.into());
        }

        self.ledger.borrow_mut().record(at, item, &outcome.answer);
        self.unreported.borrow_mut().push(OutputPosition { item, destination: at }, outcome);
    }

    fn report_in_order(&self) {
        let first_missing = self.ledger.borrow().first_missing();
        self.report_before(first_missing);
    }

    async fn report_overdue(&self) -> Infallible {
        loop {
            let recorded = self.recorded.notified();
            let deadline = self.unreported.borrow().deadline();
            let Some(deadline) = deadline else {
                recorded.await;
                continue;
            };
            sleep_until(deadline).await;
            if self.unreported.borrow().deadline() == Some(deadline) {
                self.report_before(None);
            }
        }
    }

    /// Reports the outcomes before `end`, or else all.
    fn report_before(&self, end: Option<OutputPosition>) {
        let peers = self.destinations.len() - self.ledger.borrow().absent();
        let due = self.unreported.borrow_mut().take(end);
        for (OutputPosition { item, destination }, outcome) in due {
            let item = &self.job.plan.items[item];
            let peer = &self.destinations[destination].label();
            self.job.emit(Event::Outcome { item, peer, peers, outcome: &outcome });
        }
        self.ledger.borrow_mut().collect_results();
    }

    /// Waits until enough peers have each file. Without a quorum, waits for ever.
    async fn until_quorum(&self) {
        loop {
            let recorded = self.recorded.notified();
            if self.ledger.borrow().has_all_quorums() {
                return;
            }
            recorded.await;
        }
    }

    fn give_up_unfinished(&self) {
        let items = self.job.plan.items;
        for at in 0..self.destinations.len() {
            let next = self.ledger.borrow().next_item(at);
            for (position, item) in items.iter().enumerate().skip(next) {
                let answer = PeerAnswer::failed(item, TransferError::Unfinished);
                self.record(at, position, PeerOutcome::without_transfer(answer));
            }
        }
    }

    fn conclude_stopped(&self) -> Result<(), Error> {
        if !self.destinations.iter().any(Destination::is_reached) {
            return Err(Error::new(ErrorKind::Stopped, STOPPED_AT_START));
        }
        for ((at, item), outcome) in self.uncounted.take() {
            self.count(at, item, outcome);
        }
        self.report_before(None);
        self.ledger.borrow_mut().stop();
        self.ledger.borrow().conclude()
    }
}

/// Returns whether a directory has enough content that peers could relay it. In a shared transfer,
/// each peer waits for the round trips of the farthest one. Blocks, but reads few entries.
fn is_worth_relaying(dir: &Path) -> bool {
    const MANY_ENTRIES: usize = 256;

    let mut dirs = vec![dir.to_owned()];
    let mut entries = 0;
    let mut bytes = 0;
    while let Some(dir) = dirs.pop() {
        // The transfer reports what cannot be read.
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            let Ok(found) = entry.path().metadata() else { continue };
            if found.is_dir() {
                dirs.push(entry.path());
            } else {
                bytes += found.len();
            }
            entries += 1;
            if entries >= MANY_ENTRIES || bytes >= WORTH_A_CHUNK {
                return true;
            }
        }
    }
    false
}
