//! Names in a directory: the current ones, the durable ones and the unsynced changes between them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use super::stamp::Stamp;
use super::unit::CrashUnit;

/// Inode number: identifies a file or directory.
pub(super) type Ino = u64;

/// Inode number of the root directory.
pub(super) const ROOT: Ino = 1;

/// An unsynced change of names. A crash keeps or loses it as a whole.
#[derive(Debug, Clone)]
struct NameChange {
    removes: Option<OsString>,
    adds: Option<(OsString, Ino)>,
    /// Number of a rename between two directories. The rename is one change in each of them, both
    /// with this number.
    rename_id: Option<u64>,
    /// Whether this is the departure of a directory. It survives with its arrival, because a
    /// directory has only one name.
    follows_arrival: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Directory {
    live: BTreeMap<OsString, Ino>,
    durable: BTreeMap<OsString, Ino>,
    unsynced: Vec<NameChange>,
    pub(super) stamp: Stamp,
}

impl Directory {
    pub(super) fn get(&self, name: &OsStr) -> Option<Ino> {
        self.live.get(name).copied()
    }

    pub(super) fn names(&self) -> &BTreeMap<OsString, Ino> {
        &self.live
    }

    pub(super) fn add(&mut self, name: &OsStr, ino: Ino, rename_id: Option<u64>) {
        self.change(NameChange {
            removes: None,
            adds: Some((name.to_owned(), ino)),
            rename_id,
            follows_arrival: false,
        });
    }

    pub(super) fn remove(&mut self, name: &OsStr, rename_id: Option<u64>, follows_arrival: bool) {
        self.change(NameChange {
            removes: Some(name.to_owned()),
            adds: None,
            rename_id,
            follows_arrival,
        });
    }

    pub(super) fn rename(&mut self, from: &OsStr, to: &OsStr, ino: Ino) {
        self.change(NameChange {
            removes: Some(from.to_owned()),
            adds: Some((to.to_owned(), ino)),
            rename_id: None,
            follows_arrival: false,
        });
    }

    /// Makes every change durable. Returns the numbers of the renames that moved a file out of this
    /// directory: the caller must make their changes in the target directories durable too.
    pub(super) fn sync(&mut self) -> Vec<u64> {
        self.stamp.sync();
        let changes = std::mem::take(&mut self.unsynced);
        for change in &changes {
            apply(&mut self.durable, change);
        }
        changes
            .iter()
            .filter(|change| change.removes.is_some())
            .filter_map(|change| change.rename_id)
            .collect()
    }

    /// Makes the arrival of a renamed file durable, if the change is still unsynced in this
    /// directory.
    pub(super) fn sync_arrival(&mut self, rename_id: u64) {
        let durable = &mut self.durable;
        self.unsynced.retain(|change| {
            let arrives = change.rename_id == Some(rename_id) && change.adds.is_some();
            if arrives {
                apply(durable, change);
            }
            !arrives
        });
    }

    /// Returns the unit of each unsynced change.
    pub(super) fn units(&self) -> impl Iterator<Item = CrashUnit> + use<> {
        (0..self.unsynced.len()).map(CrashUnit::Change)
    }

    /// First part of a power cut: drops the unsynced changes that do not survive. Returns the
    /// numbers of the renames that lost their arrival in this directory.
    pub(super) fn choose_survivors(
        &mut self,
        mut survives: impl FnMut(CrashUnit) -> bool,
    ) -> Vec<u64> {
        let mut units = self.units();
        let mut lost = Vec::new();
        self.unsynced.retain(|change| {
            let keeps = units.next().is_some_and(&mut survives) || change.follows_arrival;
            if !keeps && change.adds.is_some() {
                lost.extend(change.rename_id);
            }
            keeps
        });
        lost
    }

    /// Second part of a power cut: applies the surviving changes. A file remains in this directory
    /// if its arrival in the target directory was lost.
    pub(super) fn crash(&mut self, lost_arrivals: &BTreeSet<u64>) {
        for change in std::mem::take(&mut self.unsynced) {
            let stays = change.adds.is_none()
                && change.rename_id.is_some_and(|rename_id| lost_arrivals.contains(&rename_id));
            if !stays {
                apply(&mut self.durable, &change);
            }
        }
        self.live = self.durable.clone();
    }

    /// Returns all files and directories that a name in this directory refers to, now or after a
    /// crash.
    pub(super) fn references(&self) -> impl Iterator<Item = Ino> {
        let pending =
            self.unsynced.iter().filter_map(|change| change.adds.as_ref().map(|(_, ino)| *ino));
        self.live.values().chain(self.durable.values()).copied().chain(pending)
    }

    fn change(&mut self, change: NameChange) {
        apply(&mut self.live, &change);
        self.unsynced.push(change);
    }
}

fn apply(names: &mut BTreeMap<OsString, Ino>, change: &NameChange) {
    if let Some(name) = &change.removes {
        names.remove(name);
    }
    if let Some((name, ino)) = &change.adds {
        names.insert(name.clone(), *ino);
    }
}
