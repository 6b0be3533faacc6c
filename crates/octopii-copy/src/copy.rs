//! Copies all items with all peers. Each peer works through them at its own pace.

mod held_entries;
pub(crate) mod ledger;
mod locks;
mod outcome_queue;
mod together;
mod versions;
mod window;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_ssh::internal::{Error, ErrorKind, STOPPED_AT_START, StopSignal};
use octopii_transfer::internal::WORTH_A_CHAIN;
use octopii_transfer::{TransferError, display_path};
use octopii_transport::Executor;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use self::held_entries::HeldEntries;
use self::ledger::OutcomeLedger;
use self::locks::OwnLocks;
use self::outcome_queue::{OutcomeQueue, OutputPosition};
pub(crate) use self::together::IN_ORDER;
use self::together::Lane;
use crate::event::{Event, TransferKind};
use crate::job::CopyJob;
use crate::outcome::summary::Summary;
use crate::outcome::{Cause, Outcome};
use crate::peer::groups::DestinationGrouper;
use crate::peer::{Peer, Peers, describe_absent};
use crate::plan::{Item, ItemKind};
use crate::report::Reached;
use crate::{pull, push};

/// The end of the error of a `send` with several items.
pub(crate) const NOT_EVERYWHERE: &str = "did not reach all peers";

/// Time for a transfer to report its result after its node has shut down.
const LAST_RESULT: Duration = Duration::from_millis(250);

/// Time for which a host that has everything keeps its login, while others can fetch from it.
const RELAY_GRACE: Duration = Duration::from_secs(5);

/// Separate transfers each read their own copy of an item. If these copies would have this number
/// of bytes in all, the peers share one transfer.
const MAX_SEPARATE_COPIES: u64 = 64 << 20;

/// A peer that shares the transfer of an item.
struct GroupMember {
    at: usize,
    peer: Reached,
    /// Gets the outcome if the peer is locked out, and is dropped after any other one.
    locked_out: oneshot::Sender<Outcome>,
}

/// A copy of an item that counts in its quorum.
struct CountedCopy {
    at: usize,
    addr: SocketAddr,
    instance: Option<u64>,
}

/// A shared transfer that is due.
struct TransferGroup {
    item: usize,
    members: Vec<GroupMember>,
}

/// Decides when each item is transferred, and with which peers.
pub(crate) struct Scheduler<'a> {
    job: CopyJob<'a>,
    peers: Vec<Peer>,
    /// Number of peers with which the command works at the same time, also in other jobs.
    pub(crate) rivals: usize,
    /// Whether the peers are nodes without other senders, as with a ticket.
    pub(crate) has_peer_alone: bool,
    /// Further peers that can have the content of a digest.
    pub(crate) others: Vec<Peer>,
    /// Gets each outcome as it is counted.
    pub(crate) on_counted: &'a dyn Fn(usize, &Outcome),
    /// Gets it earlier, even if that of an item before it never comes.
    pub(crate) on_recorded: &'a dyn Fn(usize, &Outcome),
    /// Gets each peer that the items need no longer.
    pub(crate) on_done: &'a dyn Fn(&Peer),
    pub(crate) ledger: RefCell<OutcomeLedger<'a>>,
    grouper: DestinationGrouper<GroupMember>,
    /// For each peer, has a receiver for each of its transfers that still runs for any peer.
    relaying: Vec<watch::Sender<()>>,
    /// For each peer, when its latest run of items, or its latest successful transfer, has begun.
    progressed: Vec<Cell<Instant>>,
    /// For each item, if the job has a quorum.
    copies: RefCell<BTreeMap<usize, Vec<CountedCopy>>>,
    locks: OwnLocks,
    /// Holds at most one group for each peer.
    due: mpsc::UnboundedSender<TransferGroup>,
    groups: Cell<Option<mpsc::UnboundedReceiver<TransferGroup>>>,
    /// Outcomes by peer and item. Each waits for those of the items before it.
    uncounted: RefCell<BTreeMap<(usize, usize), Outcome>>,
    unreported: RefCell<OutcomeQueue<Outcome>>,
    held_entries: HeldEntries,
    recorded: Notify,
    is_stopping: Cell<bool>,
}

/// Sends the items that follow the `earlier` outcomes of each peer.
pub(crate) async fn send(
    job: CopyJob<'_>,
    to: Peers<'_>,
    earlier: Vec<Vec<Outcome>>,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    let mut scheduler = Scheduler::new(job, to.to_vec());
    scheduler.on_done = &Peer::release;
    scheduler.ledger.borrow_mut().replay(&earlier);
    let summary = scheduler.run_until(stop).await?;

    let all = scheduler.peers.len();
    let absent = all - summary.peers;
    if let Some(session) = to.session()
        && absent == all
    {
        return session.first_logins().await;
    }
    job.emit(Event::Summary(summary.clone()));
    summary.check(NOT_EVERYWHERE)?;
    if summary.peers < job.plan.options.quorum().unwrap_or(all) {
        return Err(Error::failed(describe_absent(absent, all)));
    }
    summary.check_differences(job.plan.reporting)
}

impl<'a> Scheduler<'a> {
    pub(crate) fn new(job: CopyJob<'a>, peers: Vec<Peer>) -> Self {
        let names = peers.iter().map(|peer| peer.name().to_string()).collect();
        let (due, groups) = mpsc::unbounded_channel();
        Self {
            job,
            rivals: peers.len(),
            has_peer_alone: false,
            others: Vec::new(),
            on_counted: &|_, _| {},
            on_recorded: &|_, _| {},
            on_done: &|_| {},
            ledger: RefCell::new(OutcomeLedger::new(job.plan, names)),
            grouper: DestinationGrouper::new(peers.len(), job.plan.options.quorum()),
            relaying: peers.iter().map(|_| watch::Sender::new(())).collect(),
            progressed: vec![Cell::new(Instant::now()); peers.len()],
            peers,
            copies: RefCell::default(),
            locks: OwnLocks::default(),
            due,
            groups: Cell::new(Some(groups)),
            uncounted: RefCell::default(),
            unreported: RefCell::new(OutcomeQueue::new()),
            held_entries: HeldEntries::new(job.events),
            recorded: Notify::new(),
            is_stopping: Cell::new(false),
        }
    }

    /// Copies the items, unless `stop` completes first. Fails if it does so before any login.
    pub(crate) async fn run_until(&self, stop: &mut StopSignal) -> Result<Summary, Error> {
        let mut running = pin!(self.run());
        if stop.guard_transfer(self.job.node, "", running.as_mut()).await.is_ok() {
            return Ok(self.ledger.borrow().summary());
        }
        if !self.peers.iter().any(Peer::is_reached) {
            return Err(Error::new(ErrorKind::Stopped, STOPPED_AT_START));
        }

        // A transfer can have ended just before the signal.
        self.is_stopping.set(true);
        if timeout(LAST_RESULT, running).await.is_err() {
            tracing::debug!("not all transfers have ended with their node");
        }
        for ((at, item), outcome) in self.uncounted.take() {
            self.count(at, item, outcome);
        }
        self.report_before(None);
        self.ledger.borrow_mut().stop(None);
        Ok(self.ledger.borrow().summary())
    }

    /// Copies the items, and reports each outcome as it arrives. Call it once.
    pub(crate) async fn run(&self) {
        let groups = self.groups.take().expect("a scheduler runs once");
        let serving = join_all((0..self.peers.len()).map(|at| self.serve(at).boxed_local()));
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
            () = &mut working => {}
            () = self.until_quorum() => {
                self.give_up_unfinished();
                // Dropping a transfer first would cancel it, and the peer would remove its partial
                // file.
                self.job.node.shutdown().boxed_local().await;
            }
        }
        self.report_in_order();
        if !self.is_stopping.get() {
            self.check_versions().await;
        }
    }

    /// Lets each file fail that was rewritten between its transfers. Every peer has reported
    /// success, but they have different content.
    async fn check_versions(&self) {
        let CopyJob { node, plan, .. } = self.job;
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
                self.job.emit(Event::Warning(message));
            } else {
                self.ledger.borrow_mut().fail(at, Error::failed(message));
            }
        }
    }

    async fn serve(&self, at: usize) {
        if let Peer::Host(host) = &self.peers[at]
            && host.first_login().await.is_err()
        {
            self.ledger.borrow_mut().mark_absent(at);
            self.report_in_order();
        } else {
            self.copy_items(at).await;
        }
        self.grouper.leave(at);

        if timeout(RELAY_GRACE, self.relaying[at].closed()).await.is_err() {
            tracing::debug!("slower peers can lose their supplier");
        }
        (self.on_done)(&self.peers[at]);
    }

    async fn copy_items(&self, at: usize) {
        let name = self.peers[at].name();
        let lane = Lane::new(self, at);
        let mut latest = None;
        let mut is_dead = false;
        while !self.is_stopping.get() {
            let next = self.ledger.borrow().next_item(at);
            let Some(item) = self.job.plan.items.get(next) else { return };
            if let ItemKind::Unusable(error) = &item.kind {
                self.record(at, next, Outcome::failed(item, &name, Cause::Unusable, error));
                continue;
            }
            // Each further item would wait for the same silence as the latest one.
            if let Some((addr, limit)) = latest.take() {
                let deadline = Executor::after(self.progressed[at].get(), limit);
                is_dead = !self.peers[at].answers_by(self.job.node, addr, deadline).await;
            }
            if is_dead || self.ledger.borrow().has_only_unreachable_left() {
                let who = if is_dead { "the peer does not answer" } else { "no peer answers" };
                let error = Error::unreachable(format!("not tried, because {who}"));
                self.record(at, next, Outcome::failed(item, &name, Cause::NotTried, &error));
                continue;
            }

            if !self.others.is_empty() {
                let peers = Vec::from_iter([&self.peers[at]].into_iter().chain(&self.others));
                let outcome = pull::from_any(self.job, item, &peers).boxed_local().await;
                self.record(at, next, outcome);
                continue;
            }
            match self.peers[at].resolve(self.job.node).await {
                Ok(addr) => {
                    self.progressed[at].set(Instant::now());
                    latest = item.options.timeout().map(|limit| (addr, limit));
                    lane.advance(next, &(name.clone(), addr)).await;
                }
                Err(error) => self.record(at, next, Outcome::of_error(item, &name, error.into())),
            }
        }
    }

    /// Fails if another peer has counted with the same address or the same process.
    fn count_once(&self, item: usize, copy: CountedCopy) -> Result<(), Error> {
        let mut copies = self.copies.borrow_mut();
        let copies = copies.entry(item).or_default();
        let is_same = |other: &&CountedCopy| {
            other.addr == copy.addr || (copy.instance.is_some() && other.instance == copy.instance)
        };
        let Some(first) = copies.iter().find(is_same) else {
            copies.push(copy);
            return Ok(());
        };
        Err(Error::failed(format!(
            "this is the same peer as {}, and counts only once in the quorum: name it once",
            self.peers[first.at].name()
        )))
    }

    /// Copies one item. Repeats a sent directory as long as its lock can end by itself.
    async fn copy_alone(&self, at: usize, item: usize, peer: Reached) {
        let other_end = &self.peers[at];
        let source = &self.job.plan.items[item];
        let mut is_first_attempt = true;
        let mut orphans_end = Instant::now();
        loop {
            let logins = other_end.logins();
            let is_shared = is_first_attempt && self.is_shared(source);
            let mark = self.locks.begin(item);
            let refusal = self.attempt(at, item, peer.clone(), is_shared).await;
            self.locks.end(mark, refusal.is_some());
            let Some(refusal) = refusal else { return };

            let has_lost_login = other_end.logins() != logins;
            if is_first_attempt || has_lost_login {
                orphans_end = Instant::now() + other_end.orphan_wait(&self.job.plan.options);
            }
            // A new transfer would not know what the lost login has removed.
            let forgets_removals = source.options.max_delete().is_some() && has_lost_login;
            if forgets_removals || !self.locks.may_end(mark, orphans_end) {
                return self.record(at, item, refusal);
            }
            if is_first_attempt {
                let source = source.path.clone();
                self.job.emit(Event::Locked { source, peer: peer.0.to_string() });
            }
            if !self.locks.wait(mark, orphans_end).await {
                return self.record(at, item, refusal);
            }
            is_first_attempt = false;
        }
    }

    /// Makes one transfer, together with other peers if it `is_shared`. Records its outcome, or
    /// returns it if the peer is locked out.
    async fn attempt(
        &self,
        at: usize,
        item: usize,
        peer: Reached,
        is_shared: bool,
    ) -> Option<Outcome> {
        let (locked_out, refusal) = oneshot::channel();
        let member = GroupMember { at, peer, locked_out };
        if !is_shared {
            self.copy_with_group(TransferGroup { item, members: vec![member] }).await;
        } else if let Some(members) = self.grouper.join(at, item, member).await {
            // The receiver outlives this future.
            drop(self.due.send(TransferGroup { item, members }));
        }
        refusal.await.ok()
    }

    /// Returns whether a transfer together with other peers can save an upload. In such a transfer,
    /// each peer waits for the round trips of the farthest one.
    fn is_shared(&self, item: &Item) -> bool {
        if self.peers.len() == 1 || item.options.dry_run() {
            return false;
        }
        let large = WORTH_A_CHAIN.min(MAX_SEPARATE_COPIES / self.peers.len() as u64);
        match item.kind {
            ItemKind::Directory => item.size.is_none_or(|size| size >= large),
            ItemKind::File => item.options.quorum().is_some() || item.size >= Some(large),
            _ => false,
        }
    }

    /// Runs the shared transfers. None belongs to a peer, which goes on after its outcome.
    async fn run_groups(&self, mut groups: mpsc::UnboundedReceiver<TransferGroup>) -> Infallible {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(group) = groups.recv() => running.push(self.copy_with_group(group)),
                Some(()) = running.next() => {}
            }
        }
    }

    async fn copy_with_group(&self, TransferGroup { item, members }: TransferGroup) {
        let source = &self.job.plan.items[item];
        let peers: Vec<_> = members.iter().map(|member| member.peer.clone()).collect();
        let relaying = members.iter().map(|member| self.relaying[member.at].subscribe());
        let relaying = RefCell::new(Vec::from_iter(relaying));
        let members = RefCell::new(members.into_iter().enumerate().collect::<BTreeMap<_, _>>());
        let record = |position, mut outcome: Outcome| {
            let Some(member) = members.borrow_mut().remove(&position) else { return };
            let copy =
                CountedCopy { at: member.at, addr: member.peer.1, instance: outcome.instance };
            if self.job.plan.options.quorum().is_some()
                && outcome.failure().is_none()
                && let Err(error) = self.count_once(item, copy)
            {
                outcome = Outcome::failed(source, &member.peer.0, Cause::Other, &error);
            }
            if members.borrow().is_empty() {
                relaying.borrow_mut().clear();
            }
            let is_sent_directory = source.is_directory() && source.landing.is_none();
            if is_sent_directory && outcome.cause == Some(Cause::Busy) {
                // An error means that the job has stopped.
                drop(member.locked_out.send(outcome));
            } else {
                self.record(member.at, item, outcome);
            }
        };
        self.transfer(self.job, source, &peers, TransferKind::Item, &record).await;
    }

    /// Makes one transfer in the direction of the item. Passes each outcome on with the position of
    /// its peer.
    async fn transfer(
        &self,
        job: CopyJob<'_>,
        item: &Item,
        peers: &[Reached],
        kind: TransferKind,
        on_outcome: &dyn Fn(usize, Outcome),
    ) {
        match item.landing {
            Some(_) => {
                self.peers[0].restore().await;
                on_outcome(0, pull::item(job, item, peers, kind).boxed_local().await);
            }
            None => push::item(job, item, peers, kind, on_outcome).boxed_local().await,
        }
    }

    /// Counts and reports the outcome of an item, in the order of the items.
    pub(crate) fn record(&self, at: usize, item: usize, outcome: Outcome) {
        // The stop has caused such an error.
        if self.is_stopping.get() && outcome.cause.is_some() {
            return;
        }
        if outcome.cause.is_none() {
            // A fetch can also succeed after a long wait for the last word of a silent peer.
            let begun = Instant::now() - Duration::from_secs_f64(outcome.seconds);
            self.progressed[at].update(|latest| latest.max(begun));
        }
        (self.on_recorded)(item, &outcome);
        self.uncounted.borrow_mut().insert((at, item), outcome);
        loop {
            let next = self.ledger.borrow().next_item(at);
            let Some(outcome) = self.uncounted.borrow_mut().remove(&(at, next)) else { break };
            self.count(at, next, outcome);
        }
        self.report_in_order();
        self.recorded.notify_waiters();
    }

    fn count(&self, at: usize, item: usize, mut outcome: Outcome) {
        // The loss of a host says more than the failed dial.
        if let (Peer::Host(host), Some(Cause::Unreachable)) = (&self.peers[at], outcome.cause)
            && let Some(loss) = host.loss()
        {
            outcome.error = Some(loss.to_string());
        }

        (self.on_counted)(item, &outcome);
        self.ledger.borrow_mut().record(at, item, &outcome);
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
        let peers = self.ledger.borrow().present();
        let items = self.job.plan.items.len();
        let due = self.unreported.borrow_mut().take(end);
        for (place, outcome) in due {
            self.held_entries.report(place);
            let position = place.destination;
            self.job.emit(Event::Outcome { position, peers, items, outcome: Box::new(outcome) });
        }
        let quorums = self.ledger.borrow_mut().collect_results();
        quorums.into_iter().for_each(|event| self.job.emit(event));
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
        for (at, peer) in self.peers.iter().enumerate() {
            let next = self.ledger.borrow().next_item(at);
            for (position, item) in self.job.plan.items.iter().enumerate().skip(next) {
                let outcome = Outcome::of_error(item, &peer.name(), TransferError::Unfinished);
                self.record(at, position, outcome);
            }
        }
    }
}
