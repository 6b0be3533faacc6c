//! The loop that keeps a copy of a directory in sync. A watch that pushes and a watch that fetches
//! both run it.
//!
//! Every error leads to a transfer of the whole directory, which sends all differences. Nothing is
//! stored on either side, so a restart has the same effect.
//!
//! With `-L`, the targets of symlinks are polled, which takes about 300 bytes for each. The loop
//! can therefore report that the copy is in sync between two polls.

use std::mem::take;
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_transfer::{FailureReason, TreeReport};
use octopii_transport::Executor;
use octopii_transport::internal::Backoff;
use octopii_vfs::internal::ChangedDirs;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum number of events that the application has not read. Transfers wait for it.
const EVENTS: usize = 64;
/// Pauses between attempts to transfer an entry that fails, for example an unreadable file.
const ENTRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(600));

/// The events of a watch. Dropping them ends its task.
#[derive(Debug)]
pub(crate) struct SyncEvents<E> {
    pub(crate) queue: mpsc::Receiver<E>,
    _task: JoinSet<()>,
}

impl<E> SyncEvents<E> {
    pub(crate) fn spawn(
        executor: &Executor,
        task: impl FnOnce(mpsc::Sender<E>) -> BoxFuture<'static, ()>,
    ) -> Self {
        let (events, queue) = mpsc::channel(EVENTS);
        let mut _task = JoinSet::new();
        _task.spawn_on(task(events), executor.handle());
        Self { queue, _task }
    }
}

/// What follows from a failed transfer.
pub(crate) enum SyncFailure<E> {
    /// Only a transfer of the whole directory can succeed, for example because the copy lacks a
    /// directory. It follows at once, without an event.
    NeedsAll,
    /// The whole directory follows after a pause. Only the first of consecutive interruptions sends
    /// its event.
    Interrupted(E),
    /// The watch ends, after this event.
    Final(Option<E>),
}

/// The part of a watch that depends on its direction.
pub(crate) trait SyncDirection {
    type Event;
    /// Result of a successful transfer.
    type Done;
    /// Pauses between attempts to reach the peer.
    const BACKOFF: Backoff;

    /// Transfers the directories in `due`. It can add others that have changed.
    async fn transfer(
        &mut self,
        due: &mut ChangedDirs,
    ) -> Result<Self::Done, SyncFailure<Self::Event>>;

    /// Waits for changed directories. Cancel-safe.
    async fn changes(&mut self) -> ChangedDirs;

    /// Returns whether [`changes`](Self::changes) has something already.
    fn has_changes(&mut self) -> bool;

    fn report(done: &Self::Done) -> Option<&TreeReport>;

    fn event(&self, done: Self::Done, in_sync: bool) -> Self::Event;
}

/// Transfers the whole directory and then its changes, until a failure is final or nobody reads the
/// events.
pub(crate) async fn keep_in_sync<D: SyncDirection>(
    mut direction: D,
    events: mpsc::Sender<D::Event>,
) {
    // `incomplete` has the directories with failed entries. They are due again at `retry_at`.
    let mut due = ChangedDirs::all();
    let mut incomplete = ChangedDirs::default();
    let mut retry_at = Instant::now();
    let mut retries = 0_u32;
    let mut interruptions = 0_u32;
    // The failed entries and `in_sync` of the latest event.
    let mut reported = None;
    loop {
        if due.is_all() {
            // Merged, because only these sets name files that were replaced without a new size or
            // time.
            due.merge(&take(&mut incomplete));
        }
        let done = match direction.transfer(&mut due).await {
            Ok(done) => done,
            Err(failure) => {
                due.merge(&ChangedDirs::all());
                match failure {
                    SyncFailure::NeedsAll => {}
                    SyncFailure::Interrupted(event) => {
                        if interruptions == 0 && events.send(event).await.is_err() {
                            return;
                        }
                        interruptions = interruptions.saturating_add(1);
                        retries = 0;
                        reported = None;
                        sleep(D::BACKOFF.jittered(interruptions)).await;
                    }
                    // An error means that nobody reads the event.
                    SyncFailure::Final(Some(event)) => return drop(events.send(event).await),
                    SyncFailure::Final(None) => return,
                }
                continue;
            }
        };
        interruptions = 0;
        let (changes, failed, omitted) = D::report(&done).map_or((1, 0, 0), |report| {
            (report.stored + report.removed, report.failed, report.omitted)
        });
        // Later failures do not postpone the next attempt.
        if incomplete.is_empty() {
            retries = if failed > omitted { retries.saturating_add(1) } else { 0 };
            retry_at = Instant::now() + ENTRY_BACKOFF.jittered(retries);
        }
        if failed > omitted {
            incomplete.merge(&due);
        }
        let postponed = D::report(&done).map(|report| postponed(report, &due)).unwrap_or_default();
        let in_sync = !direction.has_changes() && incomplete.is_empty() && postponed.is_empty();
        let is_news = reported.replace((failed, in_sync)) != Some((failed, in_sync)) || changes > 0;
        if is_news && events.send(direction.event(done, in_sync)).await.is_err() {
            return;
        }
        due = tokio::select! {
            biased;
            () = sleep_until(retry_at), if !incomplete.is_empty() => take(&mut incomplete),
            changed = direction.changes() => changed,
            // A change of an excluded file can postpone a removal too, and causes no further
            // transfer.
            () = sleep(Duration::from_secs(1)), if !postponed.is_empty() => ChangedDirs::default(),
        };
        due.merge(&postponed);
    }
}

/// Returns the directories in which the copy keeps entries that can have moved. The move causes
/// another transfer, but it can have happened in other directories.
fn postponed(report: &TreeReport, due: &ChangedDirs) -> ChangedDirs {
    let mut dirs = ChangedDirs::default();
    let vanished =
        report.failures.iter().filter(|entry| entry.error.reason == FailureReason::Vanished);
    vanished.filter_map(|entry| entry.path.parent()).for_each(|dir| dirs.add(dir));
    // The report lists only the first failures.
    if !dirs.is_empty() && report.failed > report.failures.len() as u64 {
        dirs.merge(due);
    }
    dirs
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::path::Path;

    use super::*;

    type Outcome = Result<(), SyncFailure<&'static str>>;

    /// Has the same change again and again, and notes what is due.
    struct Script<'a> {
        outcomes: VecDeque<Outcome>,
        due: &'a mut Vec<(bool, bool)>,
    }

    impl SyncDirection for Script<'_> {
        type Event = &'static str;
        type Done = ();
        const BACKOFF: Backoff = ENTRY_BACKOFF;

        async fn transfer(&mut self, due: &mut ChangedDirs) -> Outcome {
            self.due.push((due.is_all(), due.is_replaced(Path::new("a/file"))));
            self.outcomes.pop_front().unwrap_or(Err(SyncFailure::Final(Some("end"))))
        }

        async fn changes(&mut self) -> ChangedDirs {
            let mut changed = ChangedDirs::default();
            changed.add(Path::new("a"));
            changed.add_replaced(Path::new("a/file"));
            changed
        }

        fn has_changes(&mut self) -> bool {
            false
        }

        fn report((): &()) -> Option<&TreeReport> {
            None
        }

        fn event(&self, (): (), _: bool) -> &'static str {
            "done"
        }
    }

    fn with_vanished_entry() -> TreeReport {
        use octopii_transfer::{Digest, EntryError, FailedEntry, TransferId};
        let failures = [("a/moved", FailureReason::Vanished), ("b/link", FailureReason::Link)].map(
            |(path, reason)| FailedEntry { path: path.into(), error: EntryError::new(reason, "") },
        );
        TreeReport {
            id: TransferId(1),
            name: "logs".into(),
            stored: 0,
            stored_bytes: 0,
            resumed_bytes: 0,
            sent_bytes: 0,
            unchanged: 0,
            retries: 0,
            stored_before: 0,
            stored_bytes_before: 0,
            removed_before: 0,
            directories: 3,
            removed: 0,
            failed: 2,
            omitted: 2,
            failures: failures.into(),
            warnings: Vec::new(),
            manifest: Digest([0; 32]),
            duration: Duration::ZERO,
        }
    }

    /// Postpones a removal in its first transfer, and never sees a change.
    struct Quiet(u32);

    impl SyncDirection for Quiet {
        type Event = bool;
        type Done = Option<TreeReport>;
        const BACKOFF: Backoff = ENTRY_BACKOFF;

        async fn transfer(
            &mut self,
            due: &mut ChangedDirs,
        ) -> Result<Self::Done, SyncFailure<bool>> {
            assert!(due.affects(Path::new("a")));
            self.0 += 1;
            Ok((self.0 == 1).then(with_vanished_entry))
        }

        async fn changes(&mut self) -> ChangedDirs {
            std::future::pending().await
        }

        fn has_changes(&mut self) -> bool {
            false
        }

        fn report(done: &Self::Done) -> Option<&TreeReport> {
            done.as_ref()
        }

        fn event(&self, _: Self::Done, in_sync: bool) -> bool {
            in_sync
        }
    }

    #[tokio::test(start_paused = true)]
    async fn postponed_removal_needs_no_further_change() {
        let (events, mut queue) = mpsc::channel(EVENTS);
        tokio::time::timeout(Duration::from_secs(60), keep_in_sync(Quiet(0), events))
            .await
            .unwrap_err();
        assert_eq!(std::iter::from_fn(|| queue.try_recv().ok()).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn directories_with_vanished_entries_are_due_again() {
        let mut report = with_vanished_entry();
        let all = ChangedDirs::all();
        assert_eq!(postponed(&report, &all).iter().collect::<Vec<_>>(), [(Path::new("a"), false)]);
        report.failed += 1;
        assert_eq!(postponed(&report, &all), all);
        report.failures.remove(0);
        assert!(postponed(&report, &all).is_empty());
    }

    /// Without the names of replaced files, the whole directory would count them as unchanged.
    #[tokio::test(start_paused = true)]
    async fn failures_lead_to_the_whole_directory_and_keep_the_replaced_files() {
        let lost = |event| Err(SyncFailure::Interrupted(event));
        let outcomes = [
            Ok(()),
            Err(SyncFailure::NeedsAll),
            lost("first"),
            lost("second"),
            Ok(()),
            lost("again"),
        ]
        .into();
        let (mut due, (events, mut queue)) = (Vec::new(), mpsc::channel(EVENTS));
        keep_in_sync(Script { outcomes, due: &mut due }, events).await;
        let (part, all) = ((false, true), (true, true));
        assert_eq!(due, [(true, false), part, all, all, all, part, all]);
        let events: Vec<_> = std::iter::from_fn(|| queue.try_recv().ok()).collect();
        assert_eq!(events, ["done", "first", "done", "again", "end"]);
    }
}
