//! `octopii send` to the other side of a ticket. The caller has the connection, and asks again after
//! a loss.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures_util::future::LocalBoxFuture;
use octopii_ssh::internal::{Error, PeerName};
use octopii_transfer::{Exclude, FailureCode, TransferError, TransferId};

use crate::copy::ledger::OutcomeLedger;
use crate::copy::{NOT_EVERYWHERE, Scheduler};
use crate::event::Event;
use crate::job::CopyJob;
use crate::outcome::tally::ItemTally;
use crate::outcome::{Cause, Outcome};
use crate::peer::Peer;
use crate::plan::{Item, ItemKind};

/// Maximum number of remembered transfers of one directory. Each can cost a receiver a dry run.
const MAX_REMEMBERED: usize = 64;

/// Number of machines that one ticket serves at the same time, at most.
const MAX_MACHINES: usize = 32;

/// Sends the items of a job to each machine that comes.
pub struct TicketSender<'a> {
    job: CopyJob<'a>,
    serves_many: bool,
    has_read_stream: Cell<bool>,
    /// The successful transfers of each directory, newest first, to machines that lack other items.
    ///
    /// With `--keep`, a restarted receiver is offered all items again, because the sender cannot
    /// tell it from another machine. With `--existing refuse`, it would then fail on its own copy.
    finished: RefCell<BTreeMap<usize, Vec<TransferId>>>,
}

impl<'a> TicketSender<'a> {
    /// Returns the sender for one machine, or one that `serves_many`.
    pub fn new(job: CopyJob<'a>, serves_many: bool) -> Self {
        Self { job, serves_many, has_read_stream: Cell::new(false), finished: RefCell::default() }
    }

    /// Sends the items from `first` on to the machine at `addr`. Passes their outcomes to `record`
    /// in order, a failed one as an error.
    pub fn send<'b>(
        &'b self,
        addr: SocketAddr,
        first: usize,
        record: &'b dyn Fn(Result<Outcome, Outcome>),
    ) -> LocalBoxFuture<'b, ()> {
        Box::pin(async move {
            let items = &self.job.plan.items;
            let is_good = |at: usize, outcome: &Outcome| {
                let mut tally = ItemTally::default();
                tally.add(&items[at], outcome);
                tally.result(&items[at]).error.is_none()
            };
            let on_recorded = |at, outcome: &Outcome| {
                if is_good(at, outcome) {
                    self.remember(at, outcome);
                }
            };
            let on_counted = |at, outcome: &Outcome| {
                record(if is_good(at, outcome) { Ok } else { Err }(outcome.clone()));
            };
            let name = PeerName::node(&addr.into());
            let mut scheduler =
                Scheduler::new(self.job, vec![Peer::Node(name.clone(), addr.into())]);
            scheduler.on_counted = &on_counted;
            scheduler.on_recorded = &on_recorded;
            scheduler.has_peer_alone = true;
            scheduler.rivals = if self.serves_many { MAX_MACHINES / 4 } else { 1 };
            scheduler.ledger.borrow_mut().skip_to(first);

            for (at, item) in items.iter().enumerate().skip(first) {
                if let Some(outcome) = self.without_transfer(at, item, &name, addr).await {
                    scheduler.record(0, at, outcome);
                }
            }
            scheduler.run().await;
        })
    }

    /// Reports the summary for one machine, and returns its result.
    pub fn conclude(&self, results: Vec<Result<Outcome, Outcome>>) -> Result<(), Error> {
        let outcomes: Vec<_> = results.into_iter().map(|it| it.unwrap_or_else(|it| it)).collect();
        let served: BTreeSet<_> = outcomes.iter().filter_map(|it| it.transfer).collect();
        let peer = outcomes.last().map(|outcome| outcome.peer.clone()).unwrap_or_default();
        let mut ledger = OutcomeLedger::new(self.job.plan, vec![peer]);
        ledger.replay(&[outcomes]);

        let summary = ledger.summary();
        self.job.emit(Event::Summary(summary.clone()));
        summary.check(NOT_EVERYWHERE)?;
        // The next run of a machine that has everything is a new copy.
        self.finished
            .borrow_mut()
            .values_mut()
            .for_each(|ids| ids.retain(|id| !served.contains(id)));
        summary.check_differences(self.job.plan.reporting)
    }

    /// Returns the outcome of an item that must not be sent again.
    async fn without_transfer(
        &self,
        at: usize,
        item: &Item,
        name: &PeerName,
        addr: SocketAddr,
    ) -> Option<Outcome> {
        if let ItemKind::Stream(stream) = &item.kind
            && !stream.is_repeatable()
            && self.has_read_stream.replace(true)
        {
            let error = Error::failed(
                "cannot send standard input again, because it can be read only once: use --exec, \
                 or send a file",
            );
            return Some(Outcome::failed(item, name, Cause::Unusable, &error));
        }

        let transfer = Some(self.refused_copy(at, item, addr).await?);
        let why = Error::failed("the receiver has this directory from its earlier run");
        Some(Outcome { transfer, ..Outcome::failed(item, name, Cause::Skipped, &why) })
    }

    fn remember(&self, at: usize, outcome: &Outcome) {
        let Some(id) = outcome.transfer.filter(|_| outcome.cause.is_none()) else { return };
        let mut finished = self.finished.borrow_mut();
        let ids = finished.entry(at).or_default();
        ids.insert(0, id);
        ids.truncate(MAX_REMEMBERED);
    }

    /// Returns the transfer whose copy makes the peer refuse the item, if it is a finished one. A
    /// receiver admits a repetition of the transfer that made its copy, even if it refuses others.
    ///
    /// After any other error, returns `None`, so that the real transfer meets and reports it.
    async fn refused_copy(&self, at: usize, item: &Item, addr: SocketAddr) -> Option<TransferId> {
        let ids = self.finished.borrow().get(&at).filter(|ids| !ids.is_empty()).cloned()?;
        if !self.is_name_taken(item, addr).await {
            return None;
        }

        for id in ids {
            if self.offer(item, addr, id).await.is_ok() {
                // Every id is admitted if a user has moved the other directory away meanwhile.
                return self.is_name_taken(item, addr).await.then_some(id);
            }
        }
        None
    }

    /// Returns whether the peer refuses a new transfer of the directory because its name exists.
    async fn is_name_taken(&self, item: &Item, addr: SocketAddr) -> bool {
        match self.offer(item, addr, TransferId::random()).await {
            Err(TransferError::Refused { refusal, .. }) => refusal.code == FailureCode::Exists,
            Ok(()) | Err(_) => false,
        }
    }

    /// Asks whether the peer admits the directory under this id, in a dry run without entries. A
    /// real repetition would bypass `--existing`, and undo what a user has changed in the copy.
    async fn offer(
        &self,
        item: &Item,
        addr: SocketAddr,
        id: TransferId,
    ) -> Result<(), TransferError> {
        let mut everything = Exclude::default();
        everything.add("*");
        let mut options = item.options.clone();
        options.set_id(Some(id)).set_exclude(everything).set_delete(false).set_dry_run(true);
        self.job.node.transfer(&item.path, addr).plan(options).await.map(drop)
    }
}
