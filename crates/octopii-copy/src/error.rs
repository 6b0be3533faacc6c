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
}

/// The state of the hosts after a rollback.
#[derive(Debug)]
pub struct FailedRollout {
    /// Number of hosts whose switch has failed.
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
