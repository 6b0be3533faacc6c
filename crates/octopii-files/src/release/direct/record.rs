//! What a host remembers about its deployments, beside the state that it shares with followers.
//!
//! The record is a file of its own, which 0.1.6 ignores. So it can be missing, or older than the
//! link. It never has the text of a command, which can contain secrets, or fit only one build.

use serde::{Deserialize, Serialize};

use super::protocol::{SwitchKind, SwitchOrder};
use crate::release::local::error::{DiskErrorCause, ReleaseDiskError};
use crate::release::local::site::DeploySite;

const FILE: &str = "deployments";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct DeploymentRecord {
    pub(super) has_used_hook: bool,
    /// A kept version that the latest deployment has brought again, until the link moves.
    pub(super) offered: Option<u64>,
    /// The latest switch, if it was a rollback.
    rollback: Option<Rollback>,
    pub(super) withdrawn: Vec<u64>,
    /// The `run` of the latest [`SwitchKind::Force`].
    pub(super) forced_run: Option<u64>,
    /// A version whose forced command has not succeeded. Clearing `announced` instead would
    /// overwrite the previous good version.
    pub(super) unconfirmed: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Rollback {
    from: Option<u64>,
    to: u64,
}

impl DeploymentRecord {
    /// Reads the record. Damage must not prevent a rollback, so it gives the cautious default.
    pub(super) fn load(site: &DeploySite) -> Self {
        match site.repository.load(FILE) {
            Ok(record) => record.unwrap_or_default(),
            Err(error) => {
                tracing::warn!("{}", error.message);
                Self { has_used_hook: true, ..Self::default() }
            }
        }
    }

    /// Changes the record durably. A full disk is no error, because it must not prevent a rollback.
    pub(super) fn update(
        site: &DeploySite,
        change: impl FnOnce(&mut Self),
    ) -> Result<(), ReleaseDiskError> {
        let before = Self::load(site);
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }

        record.withdrawn.retain(|version| site.repository.has(*version));
        match site.with_reserve(|| site.repository.store(FILE, &record)) {
            Err(error) if error.cause == DiskErrorCause::Full => {
                tracing::warn!("cannot record the deployment: {}", error.message);
                Ok(())
            }
            stored => stored,
        }
    }

    /// Records an `order` before the link moves away from the version `linked`.
    pub(super) fn begin(&mut self, order: &SwitchOrder, linked: Option<u64>) {
        let to = order.target.version;
        self.has_used_hook |= order.has_hook;
        if let SwitchKind::Force { run } = order.kind {
            self.forced_run = Some(run);
            self.unconfirmed = Some(to);
        }
        if linked == Some(to) {
            return;
        }

        self.rollback = None;
        self.withdrawn.retain(|version| *version != to && Some(*version) != linked);
        if order.kind == SwitchKind::Rollback {
            self.rollback = Some(Rollback { from: linked, to });
            self.withdrawn.extend(linked);
        }
    }

    /// Returns the target of the latest rollback, unless 0.1.6 or an operator has since moved the
    /// link elsewhere.
    pub(super) fn rollback_target(&self, linked: Option<u64>) -> Option<u64> {
        let Rollback { from, to } = self.rollback?;
        (linked == from || linked == Some(to)).then_some(to)
    }
}
