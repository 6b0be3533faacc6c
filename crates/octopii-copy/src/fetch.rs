//! `octopii get`: finds the items at each source, and lets a scheduler copy them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use octopii_files::internal::FileNode;
use octopii_ssh::internal::{Error, ErrorKind, STOPPED_AT_START, StopSignal};

use crate::copy::{IN_ORDER, Scheduler};
use crate::event::{Event, Events};
use crate::job::CopyJob;
use crate::outcome::summary::{ItemResult, PeerResult, Summary};
use crate::peer::Peer;
use crate::plan::{CopyPlan, ItemKind, Mode, Reporting};
use crate::pull::place::NewDirectories;
use crate::sources::Found;
use crate::sources::shared::SharedSources;
use crate::watch;

/// The sources of one command.
pub struct FetchJob<'a> {
    /// In the order of the command.
    pub groups: Vec<SourceGroup>,
    /// Whether the groups are fetched at the same time, each into a destination of its own.
    pub is_by_host: bool,
    /// Whether the plan depends on the kind of a named source.
    pub needs_kinds: bool,
    /// What the job reports.
    pub reporting: Reporting,
    /// Gets the events.
    pub events: &'a Events,
}

/// Sources at one peer that follow each other in the command.
pub struct SourceGroup {
    /// The local node that reaches the peer.
    pub node: FileNode,
    /// The peer that has the sources.
    pub peer: Peer,
    /// Further peers that can have the content of a digest.
    pub others: Vec<Peer>,
    /// The paths as typed. A digest has none.
    pub typed: Vec<PathBuf>,
}

/// Makes the plan for a [`SourceGroup`], as soon as its peer answers.
pub trait FetchPlanner {
    /// Returns the plan for what was `found` for each path of the group at `position`.
    fn plan(
        &self,
        position: usize,
        found: Vec<Vec<Found>>,
        sources: &SharedSources<'_>,
    ) -> impl Future<Output = Result<CopyPlan, Error>>;
}

impl<'a> FetchJob<'a> {
    /// Runs the job until it ends, or until `stop` completes. A failure of one source does not stop
    /// the others.
    pub fn run(
        &'a self,
        planner: &'a impl FetchPlanner,
        stop: StopSignal,
    ) -> LocalBoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let stop = stop.0.shared();
            let parts = self.fetch_groups(planner, &|| StopSignal(stop.clone().boxed())).await;

            let mut summary = Summary::default();
            for (group, part) in self.groups.iter().zip(&parts) {
                summary.append(part.clone().unwrap_or_else(|error| group.summary_after(&error)));
            }
            (self.events)(Event::Summary(summary.clone()));
            if let [Err(only)] = &parts[..] {
                return Err(only.clone());
            }
            summary.check("sources failed")?;
            summary.check_differences(self.reporting)
        })
    }

    /// Returns the result of each group. Releases each host after its last group.
    async fn fetch_groups(
        &self,
        planner: &impl FetchPlanner,
        stop: &dyn Fn() -> StopSignal,
    ) -> Vec<Result<Summary, Error>> {
        let unfinished = RefCell::new(BTreeSet::from_iter(0..self.groups.len()));
        let fetch = async |at: usize| {
            let part = self.fetch_group(at, planner, stop()).await;
            let peer = &self.groups[at].peer;
            let mut unfinished = unfinished.borrow_mut();
            unfinished.remove(&at);
            if !unfinished.iter().any(|other| self.groups[*other].peer.is_same_host(peer)) {
                peer.release();
            }
            part
        };
        if self.is_by_host {
            return join_all((0..self.groups.len()).map(fetch)).await;
        }
        let mut parts = Vec::new();
        for at in 0..self.groups.len() {
            parts.push(fetch(at).await);
        }
        parts
    }

    /// Fails if the group has failed as a whole.
    async fn fetch_group(
        &self,
        at: usize,
        planner: &impl FetchPlanner,
        mut stop: StopSignal,
    ) -> Result<Summary, Error> {
        let group = &self.groups[at];
        let planning = async {
            let sources = SharedSources::open(&group.node, &group.peer).await?;
            let needs_kinds = self.needs_kinds || group.typed.len() > IN_ORDER;
            let found = sources.find(&group.typed, needs_kinds).await?;
            planner.plan(at, found, &sources).await
        };
        let planned = stop.guard(STOPPED_AT_START, pin!(planning)).await;
        let fetched = match planned.map_err(Error::from).flatten() {
            Ok(plan) => self.fetch_items(group, &plan, &mut stop).await,
            Err(error) => Err(error),
        };
        fetched.inspect_err(|error| self.report_failure(group, error))
    }

    async fn fetch_items(
        &self,
        group: &SourceGroup,
        plan: &CopyPlan,
        stop: &mut StopSignal,
    ) -> Result<Summary, Error> {
        let job = CopyJob { node: &group.node, plan, events: self.events };
        let usable = plan.items.iter().find(|item| !matches!(item.kind, ItemKind::Unusable(_)));
        let created = usable.map(NewDirectories::create).transpose()?;

        let summary = if matches!(plan.mode, Mode::Watch) && usable.is_some() {
            watch::fetch(job, &group.peer, stop).await.map(|()| Summary::default())
        } else {
            let mut scheduler = Scheduler::new(job, vec![group.peer.clone()]);
            scheduler.others.clone_from(&group.others);
            if self.is_by_host {
                scheduler.rivals = self.groups.len();
            }
            scheduler.run_until(stop).await
        };
        let has_failed = |summary: &Summary| summary.good == 0 && summary.paths > 0;
        if summary.as_ref().map_or(true, has_failed) {
            created.into_iter().for_each(NewDirectories::remove_if_empty);
        }
        summary
    }

    /// The failure of the only group is that of the command.
    fn report_failure(&self, group: &SourceGroup, error: &Error) {
        // A session with several hosts reports each failed login.
        let name = group.peer.name();
        let is_other_host = |other: &SourceGroup| {
            other.peer.is_host() && other.peer.name().as_str() != name.as_str()
        };
        let is_reported = !group.peer.is_reached() && self.groups.iter().any(is_other_host);
        if self.groups.len() > 1 && error.kind() != ErrorKind::Stopped && !is_reported {
            (self.events)(Event::SourceFailed(error.clone()));
        }
    }
}

impl SourceGroup {
    /// Returns the results if all sources have this `error`.
    fn summary_after(&self, error: &Error) -> Summary {
        let peer = self.peer.name().to_string();
        let failed = |path| ItemResult {
            path,
            peer: Some(peer.clone()),
            stopped: error.kind() == ErrorKind::Stopped,
            error: Some(error.clone()),
            ..ItemResult::default()
        };
        let mut items: Vec<_> = self.typed.iter().cloned().map(failed).collect();
        if items.is_empty() {
            items.push(failed(PathBuf::new()));
        }

        let reached = self.peer.is_reached();
        let paths = items.len();
        let result = PeerResult { peer, reached, paths, failed: paths, ..PeerResult::default() };
        Summary { paths, items, by_peer: vec![result], ..Summary::default() }
    }
}
