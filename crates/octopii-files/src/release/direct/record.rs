//! What a host remembers about its deployments, beside the state that it shares with followers.
//!
//! The record is a file of its own, which 0.1.6 ignores. So it can be missing, or older than the
//! link. It never has the text of a command, which can contain secrets, or fit only one build.

use serde::{Deserialize, Serialize};

use super::protocol::{SwitchKind, SwitchOrder};
use crate::release::local::site::DeploySite;

const FILE: &str = ".octopii-deployments";

const GOOD_VERSIONS: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct DeploymentRecord {
    pub(super) has_used_hook: bool,
    /// The version of the latest deployment, unless that was a new one and has not become current.
    pub(super) offered: Option<Step>,
    /// The latest switch, if it was a rollback.
    rollback: Option<Step>,
    pub(super) withdrawn: Vec<u64>,
    /// The `run` of the latest [`SwitchKind::Force`].
    pub(super) forced_run: Option<u64>,
    /// A version whose repeated command has not succeeded. Clearing `announced` instead would
    /// overwrite the previous good version.
    pub(super) unconfirmed: Option<u64>,
    /// Whether the latest switch has come without a command, unlike an earlier one.
    pub(super) has_skipped_hook: bool,
    /// The versions with a successful command, the latest first. The site remembers only two,
    /// and loses the earlier one as soon as another switch begins.
    pub(super) good: Vec<u64>,
}

/// A move of the link. Once it is made, `from` equals `to`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) from: Option<u64>,
    pub(super) to: u64,
}

impl DeploymentRecord {
    /// Reads the record. Damage must not prevent a rollback, so it gives the cautious default.
    pub(super) fn load(site: &DeploySite) -> Self {
        match site.repository.load(FILE) {
            Ok(record) => record.unwrap_or_default(),
            Err(error) => {
                tracing::warn!(target: "octopii::advice", "{}", error.message);
                Self { has_used_hook: true, ..Self::default() }
            }
        }
    }

    /// Changes the record durably. A failure is only logged, because it must not prevent a rollback.
    pub(super) fn update(site: &DeploySite, change: impl FnOnce(&mut Self)) {
        let before = Self::load(site);
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return;
        }

        record.withdrawn.retain(|version| site.repository.has(*version));
        if let Err(error) = site.with_reserve(|| site.repository.store(FILE, &record)) {
            tracing::warn!(target: "octopii::advice", "cannot record the deployment: {}", error.message);
        }
    }

    /// Records an `order` before the link moves away from the version `linked`.
    pub(super) fn begin(&mut self, order: &SwitchOrder, linked: Option<u64>) {
        let to = order.target.version;
        self.has_used_hook |= order.has_hook;
        self.has_skipped_hook = self.has_used_hook && !order.has_hook;
        if let SwitchKind::Force { run } = order.kind {
            self.forced_run = Some(run);
            self.unconfirmed = Some(to);
        }
        if linked == Some(to) {
            self.unconfirmed = Some(to);
            return;
        }

        self.rollback = None;
        self.withdrawn.retain(|version| *version != to && Some(*version) != linked);
        if order.kind == SwitchKind::Rollback {
            self.rollback = Some(Step { from: linked, to });
            self.withdrawn.extend(linked);
        }
    }

    /// Records that the link has moved `to` a version.
    pub(super) fn arrive(&mut self, to: u64) {
        let made = Step { from: Some(to), to };
        self.offered = Some(made);
        self.rollback = self.rollback.filter(|rollback| rollback.to == to).and(Some(made));
    }

    /// Records that the command for a version has succeeded.
    pub(super) fn confirm(&mut self, version: u64) {
        self.unconfirmed = None;
        self.good.retain(|good| *good != version);
        self.good.insert(0, version);
        self.good.truncate(GOOD_VERSIONS);
    }

    /// Returns the good versions, the latest first. If the record has missed a deployment, only the
    /// `site` knows them.
    pub(super) fn good_versions(&self, site: &DeploySite) -> Vec<u64> {
        if self.good.first().copied() == site.last_good() {
            return self.good.clone();
        }
        site.last_good().into_iter().chain(site.good_before()).collect()
    }

    /// Returns the target of the latest rollback.
    pub(super) fn rollback_target(&self, linked: Option<u64>) -> Option<u64> {
        self.rollback?.target(linked)
    }
}

impl Step {
    /// Returns `None` if 0.1.6 or an operator has since moved the link elsewhere.
    pub(super) fn target(self, linked: Option<u64>) -> Option<u64> {
        (linked == self.from || linked == Some(self.to)).then_some(self.to)
    }
}
