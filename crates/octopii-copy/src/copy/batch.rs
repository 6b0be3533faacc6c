//! Small files of `octopii send` that travel at the same time, so that the receiver can share their
//! syncs.
//!
//! Each file is still a transfer of its own, with its own name, policy, retries and result.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::ops::Range;

use futures_util::FutureExt;
use futures_util::future::join_all;
use octopii_ssh::internal::PeerName;
use octopii_transfer::{FailureCode, TransferError};

use crate::event::TransferKind;
use crate::item::ItemReceivers;
use crate::job::SendJob;
use crate::outcome::PeerOutcome;
use crate::plan::SendPlan;
use crate::small_files::{AT_ONCE, count_concurrent};

/// Returns the items from `start` on that can travel together.
pub(super) fn select(plan: SendPlan<'_>, start: usize) -> Range<usize> {
    let items = plan.items;
    // The first and the last item are alone, because they can mark the beginning and the end.
    if start == 0 || items.len() <= AT_ONCE {
        return start..start;
    }
    let rest = items.get(start..items.len() - 1).unwrap_or_default();

    let files = rest.iter().map(|item| {
        let found = item.is_file().then(|| item.path.metadata())?.ok()?;
        Some((item.path.as_path(), found.len()))
    });
    start..start + count_concurrent(plan.options, files)
}

/// Sends the `items` to one peer, and passes each outcome on with the position of its item.
pub(super) async fn send(
    job: SendJob<'_>,
    items: Range<usize>,
    peer: &(PeerName, SocketAddr),
    on_outcome: &dyn Fn(usize, PeerOutcome),
) {
    let to = ItemReceivers { peers: std::slice::from_ref(peer), kind: TransferKind::SmallFile };
    let send = async |at: usize, on_outcome: &dyn Fn(usize, PeerOutcome)| {
        let item = &job.plan.items[at];
        job.send(item, to, &|_, outcome| on_outcome(at, outcome)).boxed_local().await;
    };

    // The peer takes fewer files at a time, and has not begun these.
    let refused = RefCell::new(Vec::new());
    let unless_busy = |at, outcome: PeerOutcome| match outcome.answer.error() {
        Some(TransferError::Refused { refusal, .. }) if refusal.code == FailureCode::Busy => {
            refused.borrow_mut().push(at);
        }
        _ => on_outcome(at, outcome),
    };
    join_all(items.map(|at| send(at, &unless_busy))).await;

    for at in refused.take() {
        send(at, on_outcome).await;
    }
}
