//! Links a source host of `send --from` with its command, which outlives it.

use std::cell::RefCell;

use crate::outcome::summary::ItemResult;
use crate::source_host::message::{SendRequest, SourceHostReport};

/// The results of earlier logins to a source host, and the way for its new ones. The default is for
/// every other sender.
#[derive(Default)]
pub struct SourceHostResumption<'a> {
    /// The results of the first items.
    pub(crate) finished: Vec<ItemResult>,
    /// The destinations that have each of those which any destination has. The others start at the
    /// first item.
    pub(crate) served: Vec<String>,
    report: Option<&'a dyn Fn(SourceHostReport)>,
    /// The destinations in the latest [`SourceHostReport::Begun`].
    reported: RefCell<Option<Vec<String>>>,
}

impl<'a> SourceHostResumption<'a> {
    /// Continues after the results in the `request`, and passes further ones to `report`.
    pub fn new(request: &SendRequest, report: &'a dyn Fn(SourceHostReport)) -> Self {
        let finished = request.finished.iter().take(request.sources.len());
        Self {
            finished: finished.cloned().map(ItemResult::from).collect(),
            served: request.served.clone(),
            report: Some(report),
            reported: RefCell::default(),
        }
    }

    /// Reports the result of the item at `position`. The `served` destinations need neither
    /// this item, nor those before it.
    pub(crate) fn report_result(&self, position: usize, result: &ItemResult, served: Vec<String>) {
        let Some(report) = self.report else { return };
        if self.reported.borrow().as_ref() != Some(&served) {
            report(SourceHostReport::Begun { served: served.clone(), kept: position });
            self.reported.replace(Some(served));
        }
        report(SourceHostReport::Finished(result.into()));
    }

    /// Reports the number of items that a destination has `passed` ahead of all others.
    pub(crate) fn report_progress(&self, passed: usize) {
        let Some(report) = self.report else { return };
        report(SourceHostReport::Ahead(passed));
    }
}
