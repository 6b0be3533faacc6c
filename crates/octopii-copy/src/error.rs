//! Why a job has failed.

use octopii_rpc::Status;
use octopii_ssh::internal::{Error, Stopped};

/// Why a whole job has failed.
#[derive(Debug)]
pub enum JobError {
    /// The error has all that the user needs.
    Failed(Error),
    /// The source of a release cannot be read.
    Source(Status),
    /// A switch has failed, and the hosts were to roll back.
    Rollout(FailedRollout),
    /// A switch has failed, and the later batches have not begun.
    Halted(HaltedRollout),
}

/// The state of the hosts after a rollout has halted.
#[derive(Debug)]
pub struct HaltedRollout {
    /// Number of hosts that have failed to switch.
    pub failed: usize,
    /// Number of hosts that still wait for their batch.
    pub waiting: usize,
    /// All hosts.
    pub hosts: Vec<String>,
    /// The short digest of the previous version, if all hosts have the same one.
    pub undo_to: Option<String>,
}

/// The state of the hosts after a rollback.
#[derive(Debug)]
pub struct FailedRollout {
    /// Number of hosts that have failed to switch.
    pub failed: usize,
    /// Number of all hosts.
    pub hosts: usize,
    /// The hosts that may still have the new version.
    pub not_rolled_back: Vec<String>,
    /// Whether a second signal has stopped the rollback.
    pub is_stopped: bool,
}

impl JobError {
    /// Returns the error for the user. The command can say more about a rollback.
    pub fn into_error(self) -> Error {
        match self {
            Self::Failed(error) => error,
            Self::Source(status) => status.into(),
            Self::Rollout(FailedRollout { failed, hosts, .. }) => {
                Error::failed(format!("{failed} of {hosts} hosts failed"))
            }
            Self::Halted(HaltedRollout { failed, hosts, .. }) => {
                Error::failed(format!("{failed} of {} hosts failed", hosts.len()))
            }
        }
    }
}

impl From<Error> for JobError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Stopped> for JobError {
    fn from(stopped: Stopped) -> Self {
        Self::Failed(stopped.into())
    }
}
