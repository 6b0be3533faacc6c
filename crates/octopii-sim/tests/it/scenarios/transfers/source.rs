//! The source during a transfer: other programs change it, and its file system misleads the sender.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_testkit::Trace;
use octopii_vfs::{EntryKind, OpenMode, Status, VfsDir};
use parking_lot::Mutex;

use super::case::{Case, Change, Edit, Fault};
use super::disk::{Call, Disk, Mount, Observer, below};
use super::tree::Tree;

pub(super) const SOURCE: &str = "/source/tree";

const EIO: i32 = 5;

#[derive(Debug)]
pub(super) struct LiveSource {
    case: Arc<Case>,
    disk: Disk,
    trace: Trace,
    pub(super) history: Mutex<History>,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The source at first, and after each change.
    pub(super) versions: Vec<Tree>,
    /// The changes that have happened.
    pub(super) changes: Vec<Change>,
    /// Files that the sender had opened before they changed.
    pub(super) changed_after_opening: BTreeSet<PathBuf>,
    opened: BTreeSet<PathBuf>,
    /// Whether changes and faults happen.
    pub(super) is_disturbed: bool,
    calls: u64,
    has_missed: bool,
}

impl LiveSource {
    pub(super) fn new(case: &Arc<Case>, disk: &Disk, trace: &Trace) -> Self {
        let history =
            History { versions: vec![disk.direct().tree(SOURCE.as_ref())], ..History::default() };
        Self {
            case: Arc::clone(case),
            disk: disk.clone(),
            trace: trace.clone(),
            history: Mutex::new(history),
        }
    }

    fn faults(&self) -> &[Fault] {
        if self.history.lock().is_disturbed { &self.case.faults } else { &[] }
    }

    fn apply(&self, change: Change) {
        let disk = self.disk.direct();
        if edit(&disk, &below(SOURCE.as_ref(), &change.path), &change.edit).is_some() {
            self.trace.record("source", format_args!("{change:?}"), &[]);
            let mut history = self.history.lock();
            history.versions.push(disk.tree(SOURCE.as_ref()));
            if history.opened.contains(&change.path) {
                history.changed_after_opening.insert(change.path.clone());
            }
            history.changes.push(change);
        }
    }
}

/// Returns `None` if the edit is not possible, mostly because of an earlier one.
fn edit(disk: &Mount, path: &Path, edit: &Edit) -> Option<()> {
    let only_name =
        || disk.status(path).ok().filter(|status| status.links == 1).and_then(|_| disk.entry(path));
    let write = |data: &[u8], at| {
        disk.open(path, OpenMode::ReadWrite).unwrap().write_all_at(data, at).unwrap();
    };
    match edit {
        Edit::Save(file) => {
            disk.entry(path.parent()?)?;
            disk.put(Path::new("/saved"), file);
            disk.rename(Path::new("/saved"), path, true).unwrap();
        }
        Edit::Overwrite => {
            let mut content = only_name()?.content;
            *content.first_mut()? ^= 1;
            *content.last_mut()? ^= 2;
            write(&content, 0);
        }
        Edit::Append => write(b"one more line\n", only_name()?.content.len() as u64),
        Edit::MakePrivate => disk.set_attributes(path, 0o400, None).ok()?,
        Edit::Remove => {
            for path in disk.paths(path).iter().rev() {
                match disk.attributes(path).ok()?.kind {
                    EntryKind::Directory => disk.remove_dir(path).unwrap(),
                    _ => disk.remove_file(path).unwrap(),
                }
            }
        }
        Edit::Rename(to) => disk.rename(path, &below(SOURCE.as_ref(), to), false).ok()?,
    }
    Some(())
}

impl Observer for LiveSource {
    fn before(&self, call: Call, path: &Path) -> io::Result<()> {
        let Ok(path) = path.strip_prefix(SOURCE) else { return Ok(()) };
        let calls = {
            let mut history = self.history.lock();
            if !history.is_disturbed {
                return Ok(());
            }
            history.calls += 1;
            history.calls
        };
        let due = self.case.changes.iter().filter(|change| change.after + 1 == calls);
        due.for_each(|change| self.apply(change.clone()));
        if call == Call::Open {
            self.history.lock().opened.insert(path.to_owned());
        }
        self.faults().iter().try_for_each(|fault| match (fault, call) {
            (Fault::Unreadable(at), Call::Open | Call::List) if at == path => {
                Err(ErrorKind::PermissionDenied.into())
            }
            (Fault::BadSector(at), Call::Read) if at == path => {
                Err(io::Error::from_raw_os_error(EIO))
            }
            (Fault::SeemsRemoved(at), Call::List) if at == path => Err(ErrorKind::NotFound.into()),
            _ => Ok(()),
        })
    }

    fn listed(&self, dir: &Path, names: &mut Vec<OsString>) {
        for fault in self.faults() {
            let position = |path: &Path| {
                names.iter().position(|name| dir.join(name) == Path::new(SOURCE).join(path))
            };
            match fault {
                Fault::RepeatedName(path) => {
                    if let Some(at) = position(path) {
                        names.insert(at, names[at].clone());
                    }
                }
                Fault::MissedName(path, file) => {
                    if let Some(at) = position(path)
                        && !std::mem::replace(&mut self.history.lock().has_missed, true)
                    {
                        self.apply(Change {
                            after: 0,
                            path: path.clone(),
                            edit: Edit::Save(file.clone()),
                        });
                        names.remove(at);
                    }
                }
                _ => {}
            }
        }
    }

    fn looked(&self, status: &mut Status) {
        for fault in self.faults() {
            if let (Fault::LinkCount(links), EntryKind::Directory) = (fault, status.attributes.kind)
            {
                status.links = *links;
            }
        }
    }
}
