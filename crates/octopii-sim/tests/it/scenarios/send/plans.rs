//! The plans of a case, as `octopii-cli` makes them from what it finds.

use std::path::PathBuf;

use octopii::release::Batch;
use octopii::transfer::{Existing, TransferPlan};
use octopii_copy::internal::{
    CopyPlan, FetchPlanner, Found, FoundKind, Item, ItemKind, Landing, Mode, ReleaseOptions,
    Reporting, SharedSources,
};
use octopii_ssh::internal::{Error, Session};

use super::case::{Case, JobKind};

/// Plans a `get` in which each host has its destination.
pub(super) struct ByHost<'a> {
    pub(super) case: &'a Case,
    pub(super) session: &'a Session,
    pub(super) destinations: &'a [PathBuf],
}

pub(super) fn to_send(case: &Case, found: Vec<Vec<Found>>) -> CopyPlan {
    let mut options = case.options(TransferPlan::push());
    let mode = match case.job {
        JobKind::Copy { quorum } => {
            options.set_quorum(quorum);
            Mode::Copy
        }
        JobKind::Release { batch, .. } => Mode::Release(ReleaseOptions {
            batch: batch.map(Batch::Count),
            undoes_on_failure: true,
            forced_run: None,
            has_hook: true,
            hook_timeout: case.hook_timeout,
        }),
        JobKind::Watch => Mode::Watch,
        JobKind::Get => unreachable!("the hosts send"),
    };

    let item = |it: Found| Item::new(it.path.clone().into(), kind(&it), it.size, &options);
    let items = found.into_iter().flatten().map(item).collect();
    CopyPlan { items, options, mode, reporting: Reporting::default() }
}

impl FetchPlanner for ByHost<'_> {
    async fn plan(
        &self,
        position: usize,
        found: Vec<Vec<Found>>,
        _: &SharedSources<'_>,
    ) -> Result<CopyPlan, Error> {
        let mut options = self.case.options(TransferPlan::fetch());
        options.set_existing(Existing::Replace);
        let landing = Landing {
            argument: self.session.hosts()[position].name(),
            destination: Some(self.destinations[position].join("")),
            restores: true,
            is_match: false,
        };

        let item = |it: Found| Item {
            kind: kind(&it),
            path: it.path.into(),
            size: it.size,
            options: options.clone(),
            landing: Some(landing.clone()),
        };
        let items = found.into_iter().flatten().map(item).collect();
        Ok(CopyPlan { items, options, mode: Mode::Copy, reporting: Reporting::default() })
    }
}

fn kind(found: &Found) -> ItemKind {
    match &found.kind {
        FoundKind::File => ItemKind::File,
        FoundKind::Directory(_) => ItemKind::Directory,
        other => panic!("{:?} is {other:?}", found.path),
    }
}
