//! The parents and groups of this machine's processes, from `/proc`. Every call fails without it,
//! as on macOS.
//!
//! The crate `procfs` would add 14,000 lines to each build, for these three fields.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::{fs, io};

use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, getpid, waitid};

/// The fields of `/proc/PID/stat` that relate a process to others. An id is 0 if it lies outside of
/// the PID namespace.
#[derive(Debug, PartialEq, Eq)]
pub struct ProcessStat {
    parent: i32,
    /// Its process group.
    pub group: i32,
    /// The process group that gets the keys of its terminal, or -1 without a terminal.
    pub(super) foreground_group: i32,
}

impl ProcessStat {
    /// Reads the fields of a process, which is a number or `self`.
    pub fn read(process: impl Display) -> io::Result<Self> {
        let path = format!("/proc/{process}/stat");
        let stat = fs::read(&path)?;
        Self::parse(&stat).ok_or_else(|| io::Error::other(format!("{path} has an unknown format")))
    }

    /// The format is `PID (NAME) STATE …`, and the name can contain any bytes.
    fn parse(stat: &[u8]) -> Option<Self> {
        let rest = stat.rsplit(|byte| *byte == b')').next()?;
        let fields: Vec<_> = str::from_utf8(rest).ok()?.split_whitespace().collect();
        let [_state, parent, group, _session, _terminal, foreground_group, ..] = fields[..] else {
            return None;
        };
        Some(Self {
            parent: parent.parse().ok()?,
            group: group.parse().ok()?,
            foreground_group: foreground_group.parse().ok()?,
        })
    }
}

/// A snapshot of processes by their parent. It has at least those below this process.
#[derive(Debug)]
pub struct ProcessTree {
    children: BTreeMap<i32, Vec<Pid>>,
}

impl ProcessTree {
    /// Reads one file for each process of the machine, unless this process has no child.
    pub fn read() -> io::Result<Self> {
        // The numbers of another namespace would name other processes.
        let own = getpid().as_raw_pid().to_string();
        if !fs::read_link("/proc/self").is_ok_and(|shown| shown == *own) {
            return Err(io::Error::other("/proc does not show this process: mount /proc"));
        }

        let mut children = BTreeMap::<_, Vec<_>>::new();
        let only_look = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if matches!(waitid(WaitId::All, only_look), Err(Errno::CHILD)) {
            return Ok(Self { children });
        }

        for entry in fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let Some(pid) = name.to_str().and_then(|name| Pid::from_raw(name.parse().ok()?)) else {
                continue;
            };
            // The process may have ended.
            if let Ok(stat) = ProcessStat::read(pid.as_raw_pid()) {
                children.entry(stat.parent).or_default().push(pid);
            }
        }
        Ok(Self { children })
    }

    /// Removes the children of `parent` from the snapshot, and returns them.
    pub fn take_children(&mut self, parent: Pid) -> Vec<Pid> {
        self.children.remove(&parent.as_raw_pid()).unwrap_or_default()
    }

    /// Returns the `roots` and all processes below them, each parent before its children.
    pub fn with_descendants(mut self, roots: Vec<Pid>) -> Vec<Pid> {
        let mut waiting = roots;
        let mut found = Vec::new();
        while let Some(pid) = waiting.pop() {
            waiting.extend(self.take_children(pid));
            found.push(pid);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_hide_the_fields() {
        let stat = ProcessStat::parse(b"7 (a) S 1 \xff\n) R 42 8 9 0 -1 4194304");
        assert_eq!(stat, Some(ProcessStat { parent: 42, group: 8, foreground_group: -1 }));
    }

    #[test]
    fn walk_ends_although_a_reused_id_forms_a_cycle() {
        let pids = |ids: &[i32]| Vec::from_iter(ids.iter().map(|id| Pid::from_raw(*id).unwrap()));
        let children = BTreeMap::from([(1, pids(&[5])), (2, pids(&[3])), (3, pids(&[2]))]);
        assert_eq!(ProcessTree { children }.with_descendants(pids(&[2])), pids(&[2, 3, 2]));
    }
}
