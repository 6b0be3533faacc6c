//! Finds and ends all processes below this one, also those that have left its group or session.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io};

use rustix::process::{
    Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid,
};
use tokio::time::{Instant, sleep};

/// Time for which killed processes can take to end.
const KILL_WAIT: Duration = Duration::from_secs(10);

/// The processes below this one.
pub(super) struct DescendantProcesses {
    /// Children from before, such as the reader in `octopii … > >(tee log)`.
    spared: Vec<Pid>,
}

impl DescendantProcesses {
    /// Makes this process the parent of every descendant that loses its own. Spares the current
    /// children.
    pub(super) fn adopt() -> io::Result<Self> {
        // The numbers of another namespace would name other processes.
        if !fs::read_link("/proc/self")
            .is_ok_and(|own| own == *getpid().as_raw_nonzero().to_string())
        {
            return Err(io::Error::other("/proc does not show this process: mount /proc"));
        }
        set_child_subreaper(Some(getpid())).map_err(|e| {
            io::Error::other(format!(
                "this system does not support PR_SET_CHILD_SUBREAPER ({e}), so the command's \
                 processes could outlive the lock: run Octopii directly on Linux, not under \
                 qemu-user or gVisor"
            ))
        })?;
        Ok(Self {
            spared: children_by_parent()?
                .remove(&getpid().as_raw_nonzero().get())
                .unwrap_or_default(),
        })
    }

    /// Sends a signal to every process, and returns them.
    pub(super) fn signal(&self, signal: Signal) -> io::Result<Vec<Pid>> {
        let mut children = children_by_parent()?;
        let mut of =
            |parent: Pid| children.remove(&parent.as_raw_nonzero().get()).unwrap_or_default();
        let mut found = Vec::new();
        let mut next = of(getpid());
        next.retain(|child| !self.spared.contains(child));
        while let Some(pid) = next.pop() {
            // The process may have ended, or belong to another user. The caller checks what
            // remains.
            let _ = kill_process(pid, signal);
            next.extend(of(pid));
            found.push(pid);
        }
        Ok(found)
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

fn children_by_parent() -> io::Result<BTreeMap<i32, Vec<Pid>>> {
    let mut children = BTreeMap::<_, Vec<_>>::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) =
            entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?))
        else {
            continue;
        };
        // The process may have ended.
        if let Some(parent) =
            fs::read(entry.path().join("stat")).ok().as_deref().and_then(parent_in)
        {
            children.entry(parent).or_default().push(pid);
        }
    }
    Ok(children)
}

/// Reads the parent from `PID (NAME) STATE PARENT …`. The name can contain any bytes.
fn parent_in(stat: &[u8]) -> Option<i32> {
    let rest = stat.rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(rest).ok()?.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_cannot_hide_the_parent() {
        assert_eq!(super::parent_in(b"7 (a) S 1 \xff\n) R 42 7 7"), Some(42));
    }
}
