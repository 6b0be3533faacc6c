//! Finds and ends all processes below this one, also those that have left its group or session.

use std::io;
use std::time::Duration;

use octopii_ssh::internal::ProcessTree;
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait, waitpid,
};
use tokio::time::{Instant, sleep};

/// Time for which killed processes can take to end.
const KILL_WAIT: Duration = Duration::from_secs(10);

/// Time for which a child that has announced its end can take to exit.
const EXIT_WAIT: Duration = Duration::from_millis(200);

/// The processes below this one.
pub(super) struct DescendantProcesses {
    /// Children from before, such as the reader in `octopii … > >(tee log)`.
    spared: Vec<Pid>,
}

impl DescendantProcesses {
    /// Makes this process the parent of every descendant that loses its own. Spares the current
    /// children.
    pub(super) fn adopt() -> io::Result<Self> {
        set_child_subreaper(Some(getpid())).map_err(|e| {
            io::Error::other(format!(
                "this system does not support PR_SET_CHILD_SUBREAPER ({e}), so the command's \
                 processes could outlive the lock: run Octopii directly on Linux, not under \
                 qemu-user or gVisor"
            ))
        })?;
        Ok(Self { spared: ProcessTree::read()?.take_children(getpid()) })
    }

    /// Sends a signal to every process, and returns them.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<Vec<Pid>> {
        let mut tree = ProcessTree::read()?;
        let mut children = tree.take_children(getpid());
        children.retain(|child| !self.spared.contains(child));

        let found = tree.with_descendants(children);
        for pid in &found {
            // The process may have ended, or belong to another user. The caller checks what
            // remains.
            let _ = kill_process(*pid, signal);
        }
        Ok(found)
    }

    /// Reaps a child that is about to exit. If it was the last one, [`kill`](Self::kill) need not
    /// examine the processes of the machine.
    pub(super) async fn reap_ending_child() {
        let end = Instant::now() + EXIT_WAIT;
        while matches!(wait(WaitOptions::NOHANG), Ok(None)) && Instant::now() < end {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Kills every process, and waits until none is left.
    pub(super) async fn kill(&self) -> io::Result<()> {
        let end = Instant::now() + KILL_WAIT;
        loop {
            // A process can start another one at any moment. But then a child of this process still
            // exists.
            let found = self.signal(Signal::KILL)?;
            let Some(last) = found.last() else { return Ok(()) };
            if Instant::now() > end {
                let pid = last.as_raw_nonzero();
                return Err(io::Error::other(format!(
                    "process {pid} is still running after SIGKILL: stop it yourself"
                )));
            }
            sleep(Duration::from_millis(2)).await;
            for pid in found {
                // Fails for the child of another process.
                let _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
        }
    }
}
