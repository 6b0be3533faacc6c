//! What the destinations have before a command, and rules 7 to 9 about it.
#![expect(clippy::disallowed_methods, reason = "the files of this scenario are real")]

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use super::case::Obstacle;
use super::files::{self, PRIVATE, SMALL};
use super::fleet::Command;
use super::rules::Places;

/// The user and the group of an older file, if the test may choose them.
const SERVICE: u32 = 4_321;

/// Gives each destination older files, with the size and the time of their sources.
pub(super) fn create_older_copy(places: &Places) {
    for (source, copy) in pairs(places) {
        let older = older_file(&source, &copy);
        let original = fs::metadata(older_file(&source, &source)).unwrap();
        files::write(&older, original.len().min(SMALL), 0);
        fs::File::open(&older).unwrap().set_modified(original.modified().unwrap()).unwrap();
        files::set_mode(&older, 0o640);
        if original.uid() == 0 {
            chown(&older, Some(SERVICE), Some(SERVICE)).unwrap();
        }
        if source.is_dir() {
            fs::create_dir_all(copy.join(PRIVATE)).unwrap();
            files::set_mode(&copy.join(PRIVATE), 0o755);
            files::set_mode(&copy, 0o750);
        }
    }
}

/// Rules 7 to 9, whatever the result of the command was.
pub(super) fn check(command: &Command, places: &Places, has_succeeded: bool) {
    let processes = command.hosts.iter().flat_map(|host| host.processes.borrow().clone());
    for process in processes.chain([command.process.clone()]) {
        assert!(!process.disk.writes.borrow().has_exposed, "rule 9: a private directory was open");
    }

    for (source, copy) in pairs(places) {
        if command.case.has_older_copy {
            let older = fs::metadata(older_file(&source, &copy)).unwrap();
            let own = fs::metadata(&source).unwrap();
            let owner = if own.uid() == 0 { (SERVICE, SERVICE) } else { (own.uid(), own.gid()) };
            assert_eq!((older.uid(), older.gid()), owner, "rule 8: {copy:?}");
            assert_eq!(older.mode() & 0o777, 0o640, "rule 8: {copy:?}");
            let mode = fs::metadata(&copy).unwrap().mode();
            assert_eq!(mode & 0o027, 0, "rule 8: {copy:?} has the mode {mode:o}");
        }
        if has_succeeded && source.is_dir() {
            let target = fs::read_link(copy.join("home")).ok();
            assert_eq!(target, Some("index".into()), "rule 7: the link in {copy:?}");
            let mode = fs::metadata(copy.join(PRIVATE)).unwrap().mode();
            assert_eq!(mode & 0o1777, 0o700, "rule 9: {copy:?}");
        }
    }
}

impl Obstacle {
    /// Puts the obstacle into the last source or its copies, and a new file behind it.
    pub(super) fn create(self, places: &Places) {
        let source = places.sources.last().unwrap();
        files::write(&source.join("new"), SMALL, 5);
        match self {
            Self::LinkOutOfSource => symlink("../outside", source.join("added")).unwrap(),
            Self::LinkAtDestination => files::write(&source.join("added"), SMALL, 5),
            Self::FileInPlaceOfDirectory => files::write(&source.join("added/file"), SMALL, 5),
        }
        for added in copies(places, source).map(|copy| copy.join("added")) {
            match self {
                Self::LinkAtDestination if !added.is_symlink() => symlink("index", added).unwrap(),
                Self::FileInPlaceOfDirectory => fs::write(added, "own").unwrap(),
                _ => {}
            }
        }
    }

    /// Rules 7 and 8 for the command that has met it.
    pub(super) fn check(self, places: &Places, result: &Result<(), String>) {
        assert!(result.is_err(), "rule 7: success in spite of {self:?}");
        let source = places.sources.last().unwrap();
        for copy in copies(places, source) {
            for name in ["index", "new"] {
                let has_arrived = files::is_copy(&source.join(name), &copy.join(name));
                assert!(has_arrived, "rule 7: {copy:?} lacks {name}: {result:?}");
            }
            let added = copy.join("added");
            let is_kept = match self {
                Self::LinkOutOfSource => added.symlink_metadata().is_err(),
                Self::LinkAtDestination => added.is_symlink(),
                Self::FileInPlaceOfDirectory => fs::read(added).is_ok_and(|own| own == b"own"),
            };
            assert!(is_kept, "rule 8: {self:?} in {copy:?}");
        }
    }
}

fn pairs(places: &Places) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    let sources = places.sources.iter();
    sources.flat_map(|source| copies(places, source).map(|copy| (source.clone(), copy)))
}

fn copies(places: &Places, source: &Path) -> impl Iterator<Item = PathBuf> {
    places.destinations.iter().map(move |dir| dir.join(source.file_name().unwrap()))
}

/// Returns the file that an older copy of `source` has at `root`.
fn older_file(source: &Path, root: &Path) -> PathBuf {
    if source.is_dir() { root.join("index") } else { root.to_owned() }
}
