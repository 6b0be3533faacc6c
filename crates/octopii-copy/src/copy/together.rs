//! Transfers the small items of one peer concurrently, so that they share round trips and syncs.
//!
//! Small files go in bundles. Every other item stays a transfer of its own, with its own name, lock,
//! policy, removals and retries, and runs beside others. Company is only a shortcut: an item that
//! fails because of it is repeated alone.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_files::internal::FILES_AT_ONCE;
use octopii_transfer::internal::{Bundle, WORTH_A_CHAIN, is_own_name};
use octopii_transfer::{Existing, TransferPlan};
use tokio::sync::OnceCell;
use tokio::time::sleep_until;

use super::Scheduler;
use super::outcome_queue::OutputPosition;
use super::window::{Admission, Window};
use crate::event::TransferKind;
use crate::job::CopyJob;
use crate::outcome::{Cause, Outcome};
use crate::plan::Item;
use crate::report::Reached;
use crate::{pull, push};

/// Up to this many typed items keep their order. The manual promises that.
pub(crate) const IN_ORDER: usize = 16;

/// Number of transfers at a time with a node that can have other senders: half of its default.
const WITH_NODE: usize = 16;

/// Fewer files are no bundle, because it costs more round trips than a file.
const MIN_BUNDLE: usize = 8;
const MAX_BUNDLED_SIZE: u64 = 1 << 20;

/// The state of the work with one peer.
pub(super) struct Lane<'a, 'job> {
    scheduler: &'a Scheduler<'job>,
    /// Position of the peer.
    at: usize,
    window: RefCell<Window>,
    /// Number of transfers that the peer takes at once.
    at_once: OnceCell<usize>,
    /// Is cleared when a bundle fails as a whole.
    takes_bundles: Cell<bool>,
    /// Whether the next item has not been copied in company.
    must_go_alone: Cell<bool>,
}

/// The items of a run that have not started.
#[derive(Default)]
struct Waiting {
    for_bundles: VecDeque<usize>,
    singles: VecDeque<usize>,
}

/// The items of one transfer.
enum Parcel {
    Single(usize),
    Bundle(Vec<usize>),
}

/// What a transfer has left to do.
enum Remainder {
    /// These files have not arrived in their bundle. Their own transfers tell why.
    Files(Vec<usize>),
    /// The peer or the link cannot take so much.
    Overload,
}

impl<'a, 'job> Lane<'a, 'job> {
    pub(super) fn new(scheduler: &'a Scheduler<'job>, at: usize) -> Self {
        let plan = scheduler.job.plan;
        // The policy of a node is promised each file that is sent to it.
        let takes_bundles = scheduler.peers[at].is_host() || plan.items[0].landing.is_some();
        Self {
            scheduler,
            at,
            window: RefCell::new(Window::new(&plan.options)),
            at_once: OnceCell::new(),
            takes_bundles: Cell::new(takes_bundles && !plan.options.dry_run()),
            must_go_alone: Cell::new(false),
        }
    }

    /// Copies the item at `next`, or as many from there on as can be transferred together.
    pub(super) async fn advance(&self, next: usize, peer: &Reached) {
        // Only a transfer waits for a node that starts late.
        let connects = next == 0 && self.must_ask();
        let is_alone = self.must_go_alone.take() || connects || self.at_once.get() == Some(&1);
        let run = if is_alone { next..next } else { self.run_from(next) };
        if run.len() > 1 && self.at_once(peer).await > 1 {
            return self.copy_together(run, peer).await;
        }

        let alone = self.scheduler.copy_alone(self.at, next, peer.clone());
        if next == 0 && self.run_from(1).len() > 1 {
            // Ask while the first item is being sent. `advance` asks again if it is too slow.
            let mut alone = pin!(alone);
            tokio::select! {
                biased;
                () = &mut alone => {}
                _ = self.at_once(peer) => alone.await,
            }
        } else {
            alone.await;
        }
    }

    /// A receiving node can count its files, and must then get them one by one.
    fn must_ask(&self) -> bool {
        let Scheduler { job, peers, .. } = self.scheduler;
        !peers[self.at].is_host() && job.plan.items[0].landing.is_none()
    }

    async fn at_once(&self, (_, addr): &Reached) -> usize {
        let Scheduler { job, peers, rivals, .. } = self.scheduler;
        let share = (3 * FILES_AT_ONCE / 2 / rivals).clamp(4, 3 * FILES_AT_ONCE / 4);
        let asking = async || {
            if peers[self.at].is_host() {
                return share;
            }
            if self.must_ask() && !job.node.takes_any_order(*addr).await {
                return 1;
            }
            if self.scheduler.has_peer_alone { share } else { share.min(WITH_NODE) }
        };
        *self.at_once.get_or_init(asking).await
    }

    /// Returns the items from `start` on that can be transferred together.
    fn run_from(&self, start: usize) -> Range<usize> {
        let items = &self.scheduler.job.plan.items;
        // A file that the user has named first or last can mark the beginning or the end.
        let is_mark = |item: &Item| !item.is_directory() && !item.is_match();
        let end = items.len() - usize::from(items.last().is_some_and(is_mark));
        if start >= end || (start == 0 && is_mark(&items[0])) {
            return start..start;
        }

        let mut names = BTreeSet::new();
        let fits = |item: &&Item| {
            let name = item.path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            // The order decides which of two files gets a name such as `a (1)`.
            let can_lose_its_name = name.contains(" (") && !self.replaces(&item.options);
            self.likes_company(item) && !can_lose_its_name && names.insert(name)
        };
        start..start + items[start..end].iter().take_while(fits).count()
    }

    /// Returns whether `item` can be transferred beside other items. The item must be smaller than
    /// `WORTH_A_CHAIN`, and the job must have no quorum. A share does not report the size of a
    /// directory, so the directories of a share are transferred one after another.
    fn likes_company(&self, item: &Item) -> bool {
        let plan = self.scheduler.job.plan;
        let has_order = plan.items.len() <= IN_ORDER && !item.is_match();
        let is_small = item.size.is_some_and(|size| size < WORTH_A_CHAIN);
        is_small && !has_order && plan.options.quorum().is_none()
    }

    fn replaces(&self, options: &TransferPlan) -> bool {
        let is_host = self.scheduler.peers[self.at].is_host();
        options.chosen_existing().map_or(is_host, |existing| existing == Existing::Replace)
    }

    /// Returns when all items of the `run` have an outcome, or after an overload.
    async fn copy_together(&self, run: Range<usize>, peer: &Reached) {
        let at_once = self.at_once(peer).await;
        let mut waiting = self.sort(run);
        let mut running = FuturesUnordered::new();
        loop {
            let is_open = !self.must_go_alone.get() && !self.scheduler.is_stopping.get();
            let mut due = None;
            while is_open && let Some(size) = self.next_size(&waiting) {
                match self.window.borrow().admit(size, at_once) {
                    Admission::Now => {}
                    Admission::At(time) => {
                        due = Some(time);
                        break;
                    }
                    Admission::AfterAnother => break,
                }
                let (parcel, size) = self.take(&mut waiting);
                self.window.borrow_mut().start(size);
                let is_alone = running.is_empty() && self.window.borrow().is_full();
                running.push(self.deliver(parcel, peer, is_alone).map(move |rest| (size, rest)));
            }

            let (size, remainder) = tokio::select! {
                biased;
                ended = running.next() => match ended {
                    Some(ended) => ended,
                    None => return,
                },
                () = sleep_until(due.unwrap_or_else(tokio::time::Instant::now)), if due.is_some() => {
                    continue;
                }
            };
            self.window.borrow_mut().end(size);
            match remainder {
                Remainder::Files(files) => waiting.singles.extend(files),
                Remainder::Overload if self.must_go_alone.replace(true) => {}
                Remainder::Overload => self.window.borrow_mut().shrink(at_once),
            }
        }
    }

    /// Leaves out the items that have an outcome from an earlier run.
    fn sort(&self, run: Range<usize>) -> Waiting {
        let uncounted = self.scheduler.uncounted.borrow();
        let open = run.filter(|item| !uncounted.contains_key(&(self.at, *item)));
        let (mut for_bundles, mut singles): (VecDeque<_>, VecDeque<_>) = open.partition(|at| {
            let item = &self.scheduler.job.plan.items[*at];
            let name = item.path.file_name().unwrap_or_default().as_bytes();
            item.is_file() && item.size <= Some(MAX_BUNDLED_SIZE) && !is_own_name(name)
        });
        if for_bundles.len() < MIN_BUNDLE || !self.takes_bundles.get() {
            singles.append(&mut for_bundles);
            singles.make_contiguous().sort_unstable();
        }
        Waiting { for_bundles, singles }
    }

    fn size_of(&self, item: usize) -> u64 {
        self.scheduler.job.plan.items[item].size.unwrap_or(0)
    }

    /// Returns the room that the next transfer needs in the window.
    fn next_size(&self, waiting: &Waiting) -> Option<u64> {
        match waiting.for_bundles.front() {
            Some(_) => Some(self.bundle_of(waiting).1),
            None => waiting.singles.front().map(|item| self.size_of(*item)),
        }
    }

    /// Returns the number of files in the next bundle, and their size.
    fn bundle_of(&self, waiting: &Waiting) -> (usize, u64) {
        let items = &self.scheduler.job.plan.items;
        let most_bytes = self.window.borrow().bundle_size();
        let mut parents = BTreeSet::new();
        let mut count = 0;
        let mut bytes = 0;
        for &item in waiting.for_bundles.iter().take(Bundle::MAX_FILES) {
            parents.insert(items[item].path.parent());
            let is_full = count > 0 && bytes + self.size_of(item) > most_bytes;
            if is_full || parents.len() > Bundle::MAX_DIRECTORIES {
                break;
            }
            count += 1;
            bytes += self.size_of(item);
        }
        (count, bytes)
    }

    fn take(&self, waiting: &mut Waiting) -> (Parcel, u64) {
        let (count, bytes) = self.bundle_of(waiting);
        if count > 1 && self.takes_bundles.get() {
            return (Parcel::Bundle(waiting.for_bundles.drain(..count).collect()), bytes);
        }
        if !self.takes_bundles.get() {
            waiting.singles.append(&mut waiting.for_bundles);
        }
        let next = waiting.for_bundles.pop_front().or_else(|| waiting.singles.pop_front());
        let item = next.expect("an item waits");
        (Parcel::Single(item), self.size_of(item))
    }

    async fn deliver(&self, parcel: Parcel, peer: &Reached, is_alone: bool) -> Remainder {
        match parcel {
            Parcel::Single(item) => self.deliver_single(item, peer, is_alone).await,
            Parcel::Bundle(items) => self.deliver_bundle(items, peer).boxed_local().await,
        }
    }

    async fn deliver_single(&self, at: usize, peer: &Reached, is_alone: bool) -> Remainder {
        let scheduler = self.scheduler;
        let item = &scheduler.job.plan.items[at];
        let kind = if is_alone { TransferKind::Item } else { TransferKind::Brief };
        let ended = Cell::new(None);
        let mark = scheduler.locks.begin(at);
        let keep = |_, outcome: Outcome| ended.set(Some(outcome));
        let position = OutputPosition { item: at, destination: self.at };
        let job = CopyJob { events: &scheduler.held_entries.holding(position), ..scheduler.job };
        scheduler.transfer(job, item, std::slice::from_ref(peer), kind, &keep).await;

        let outcome = ended.take().expect("a transfer has an outcome for its peer");
        let cause = outcome.cause;
        scheduler.locks.end(mark, cause == Some(Cause::Busy));
        // A second transfer would not know what the first one has removed.
        let can_repeat = !is_alone && (item.is_file() || item.options.max_delete().is_none());
        if cause == Some(Cause::Busy) || (cause == Some(Cause::Timeout) && can_repeat) {
            if item.options.dry_run() {
                scheduler.held_entries.discard(position);
            }
            return Remainder::Overload;
        }
        scheduler.record(self.at, at, outcome);
        match cause {
            Some(Cause::Unreachable | Cause::Timeout) => Remainder::Overload,
            _ => Remainder::Files(Vec::new()),
        }
    }

    async fn deliver_bundle(&self, positions: Vec<usize>, peer: &Reached) -> Remainder {
        let job = self.scheduler.job;
        let items: Vec<_> = positions.iter().map(|at| &job.plan.items[*at]).collect();
        let outcomes = match items[0].landing {
            Some(_) => {
                self.scheduler.peers[self.at].restore().await;
                pull::bundle(job, &items, peer).await.map_err(|error| error.to_string())
            }
            None => push::bundle(job, &items, peer).await.map_err(|error| error.to_string()),
        };
        let outcomes = match outcomes {
            Ok(outcomes) => outcomes,
            Err(error) => {
                tracing::debug!(peer = peer.0.as_str(), "a bundle has failed: {error}");
                self.takes_bundles.set(false);
                return Remainder::Overload;
            }
        };

        let mut missing = Vec::new();
        for (at, outcome) in positions.into_iter().zip(outcomes) {
            match outcome {
                Some(outcome) => self.scheduler.record(self.at, at, outcome),
                None => missing.push(at),
            }
        }
        Remainder::Files(missing)
    }
}
