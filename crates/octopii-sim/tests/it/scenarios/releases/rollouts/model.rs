//! What the followers have done during a rollout, and what they must not do.

use std::collections::{BTreeMap, BTreeSet};

use octopii::release::{Release, RolloutState};

use super::FOLLOWERS;
use crate::scenarios::releases::model::Verdict;

/// What a build does on one follower, or on all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    Good,
    Fails(Option<&'static str>),
    /// Its command runs into its time limit.
    Hangs(Option<&'static str>),
    /// It fails its check.
    IsRefused(Option<&'static str>),
}

impl Behaviour {
    pub(super) fn hits_only(self, host: &str) -> bool {
        matches!(self, Self::Fails(Some(only)) | Self::Hangs(Some(only)) | Self::IsRefused(Some(only)) if only == host)
    }
}

#[derive(Default)]
pub(super) struct Model {
    behaviours: BTreeMap<u8, Behaviour>,
    /// The build of each version that a follower has checked.
    builds: BTreeMap<u64, u8>,
    followers: BTreeMap<String, Follower>,
    rollout: Option<Rollout>,
}

#[derive(Default)]
struct Follower {
    link: Option<u64>,
    /// The version for which a command runs.
    command: Option<u64>,
    /// The version of the service: the last command has succeeded for it.
    service: Option<u64>,
    /// Whether the command that runs has taken a working service down.
    was_healthy: bool,
}

struct Rollout {
    build: u8,
    places: usize,
    /// The version at which an automatic rollback must end, unless the operator hastens it.
    way_back: Option<u64>,
    /// The followers that have switched, and have not completed their command.
    unconfirmed: BTreeSet<String>,
    /// Once a command has failed: the followers that were unconfirmed then, or have switched since.
    /// They must be one batch.
    last_batch: Option<BTreeSet<String>>,
    /// Once the operator has seen a halt: the followers with a turn, which cannot know of the halt
    /// at once.
    turns_at_halt: Option<BTreeSet<String>>,
}

impl Model {
    pub(super) fn begin_rollout(&mut self, build: u8, behaviour: Behaviour, places: usize) {
        self.set_behaviour(build, behaviour);
        self.rollout = Some(Rollout {
            build,
            places,
            way_back: None,
            unconfirmed: BTreeSet::new(),
            last_batch: None,
            turns_at_halt: None,
        });
    }

    pub(super) fn set_behaviour(&mut self, build: u8, behaviour: Behaviour) {
        self.behaviours.insert(build, behaviour);
    }

    pub(super) fn expect_rollback_to(&mut self, version: Option<u64>) {
        self.rollout.iter_mut().for_each(|rollout| rollout.way_back = version);
    }

    pub(super) fn continue_rollout(&mut self) {
        let Rollout { build, places, .. } = self.rollout.take().unwrap();
        self.begin_rollout(build, self.behaviours[&build], places);
    }

    pub(super) fn end_rollout(&mut self) {
        self.rollout = None;
    }

    pub(super) fn has_failed(&self) -> bool {
        self.rollout.as_ref().is_some_and(|rollout| rollout.last_batch.is_some())
    }

    pub(super) fn all_serve(&self, version: u64) -> bool {
        let serves = |it: &Follower| it.link == Some(version) && it.service == it.link;
        FOLLOWERS.iter().all(|name| self.followers.get(*name).is_some_and(serves))
    }

    /// Notes the check of a version, and returns how its build behaves.
    pub(super) fn identify(&mut self, version: u64, build: u8) -> Behaviour {
        self.builds.insert(version, build);
        self.behaviours.get(&build).copied().unwrap_or(Behaviour::Good)
    }

    pub(super) fn see_status(&mut self, release: &Release) {
        let halted = release.rollout().filter(|it| it.state() == RolloutState::Halted);
        if let Some(rollout) = halted.and_then(|halted| self.rollout_of(halted.version())) {
            let turns = release.followers().iter().filter(|it| it.has_turn());
            rollout
                .turns_at_halt
                .get_or_insert_with(|| turns.map(|it| it.label().to_owned()).collect());
        }
    }

    /// Checks that nobody switches after a halt.
    pub(super) fn see_link(&mut self, host: &str, version: u64) -> Verdict {
        if self.followers.entry(host.to_owned()).or_default().link.replace(version) == Some(version)
        {
            return Ok(());
        }
        let Some(rollout) = self.rollout_of(version) else { return Ok(()) };
        rollout.unconfirmed.insert(host.to_owned());
        if rollout.turns_at_halt.as_ref().is_some_and(|turns| !turns.contains(host)) {
            return Err(format!("{host} has switched to version {version} after the halt"));
        }
        let Some(last_batch) = &mut rollout.last_batch else { return Ok(()) };
        last_batch.insert(host.to_owned());
        match last_batch.len() > rollout.places {
            true => {
                Err(format!("{last_batch:?} have switched to version {version} around its failure"))
            }
            false => Ok(()),
        }
    }

    /// Checks that never more than a batch runs its command. In an automatic rollback, only the
    /// healthy followers count.
    pub(super) fn begin_command(&mut self, host: &str, version: u64) -> Verdict {
        self.see_link(host, version)?;
        let follower = self.followers.get_mut(host).unwrap();
        follower.was_healthy = follower.service.take().is_some_and(|served| served != version);
        if let Some(other) = follower.command.replace(version) {
            return Err(format!(
                "{host} runs the commands for the versions {other} and {version} at once"
            ));
        }
        let running = self.followers.values().filter(|it| it.command == Some(version));
        let healthy = running.clone().filter(|it| it.was_healthy).count();
        if self
            .rollout
            .as_ref()
            .is_some_and(|it| it.way_back == Some(version) && healthy > it.places)
        {
            return Err(format!(
                "{healthy} healthy followers roll back to version {version} at once"
            ));
        }
        let running = running.count();
        match self.rollout_of(version) {
            Some(rollout) if running > rollout.places => {
                Err(format!("{running} followers run the command for version {version}"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn succeed(&mut self, host: &str, version: u64) {
        self.followers.get_mut(host).unwrap().service = Some(version);
        if let Some(rollout) = self.rollout_of(version) {
            rollout.unconfirmed.remove(host);
        }
    }

    pub(super) fn fail(&mut self, version: u64) {
        if let Some(rollout) = self.rollout_of(version) {
            rollout.last_batch.get_or_insert_with(|| rollout.unconfirmed.clone());
        }
    }

    /// Also for a command that is dropped.
    pub(super) fn end_command(&mut self, host: &str) {
        self.followers.get_mut(host).unwrap().command = None;
    }

    fn rollout_of(&mut self, version: u64) -> Option<&mut Rollout> {
        let build = self.builds.get(&version);
        self.rollout.as_mut().filter(|rollout| Some(&rollout.build) == build)
    }
}
