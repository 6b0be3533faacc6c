//! Decides how many hosts of a command are logged in at the same time.

use super::SessionPlan;
use crate::error::Error;
use crate::machine::resources::Resources;
use crate::protocol::message::Task;

/// A login has three pipes and the handle of its process, and a socket for questions or for TCP.
/// Its ssh starts a second one for a jump host.
const LOGIN: Resources = Resources { files: 5, tasks: 2 };

/// The files that a host has open while it copies at its own pace.
const FILES_OF_TRANSFERS: u64 = 4;

/// For the node and its threads, and for the transfers that all hosts share.
const RESERVE: Resources = Resources { files: 32, tasks: 32 };

/// With this much, the node still makes progress.
const MIN_RESERVE: Resources = Resources { files: 12, tasks: 8 };

/// Each host needs about half a megabyte here, and several in its ssh.
const MAX_AT_ONCE: u64 = 192;

impl SessionPlan {
    /// Returns the number of hosts that can be logged in at once. Fails if the job needs more than
    /// the limits of the system allow.
    pub(crate) fn hosts_at_once(&self) -> Result<usize, Error> {
        let hosts = self.paths.len() as u64;
        if hosts <= 1 {
            return Ok(1);
        }
        let files_of_host = LOGIN.files + FILES_OF_TRANSFERS;
        let free = self.machine.free_resources(RESERVE.files + hosts * files_of_host);
        let Some(job) = self.job_with_all_hosts() else {
            let files = free.files.saturating_sub(RESERVE.files);
            let by_tasks = free.tasks.saturating_sub(RESERVE.tasks) / LOGIN.tasks;
            let fitting = (files / files_of_host).min(by_tasks).min(MAX_AT_ONCE);
            return Ok(fitting.clamp(1, hosts) as usize);
        };

        // Only what is certain refuses a job: a jump host is rare, and work can wait for a thread.
        let by_tasks = free.tasks.saturating_sub(MIN_RESERVE.tasks);
        let by_files = free.files.saturating_sub(MIN_RESERVE.files) / LOGIN.files;
        let (fitting, limit) = if by_files <= by_tasks {
            (by_files, "open files (`ulimit -Hn`, `LimitNOFILE`)")
        } else {
            (by_tasks, "processes (`ulimit -u`, `TasksMax`, `--pids-limit`)")
        };
        if fitting >= hosts {
            return Ok(self.paths.len());
        }
        Err(Error::failed(format!(
            "{job} needs all {hosts} hosts at once, but the limit of {limit} allows only {}, so \
             nothing was copied: raise that limit, or split the hosts among several commands",
            fitting.max(1)
        )))
    }

    /// Returns the name of the job, if no host can finish before the last one has begun.
    fn job_with_all_hosts(&self) -> Option<&'static str> {
        match self.task {
            Task::Release => Some("--release"),
            _ if self.is_watch => Some("--watch"),
            _ if self.revisits_hosts => Some("a list of sources that returns to an earlier host"),
            _ => None,
        }
    }
}
