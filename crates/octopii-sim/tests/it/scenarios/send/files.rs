//! The sources, and what the hosts have of them.
#![expect(clippy::disallowed_methods, reason = "the files of this scenario are real")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use octopii_testkit::Rng;
use octopii_vfs::{LockGuard, RealVfs, Vfs};

use super::case::{LARGE, SourceChange, SourceShape};

pub(super) const SMALL: u64 = 5_000;

/// The directory in a source that only its owner can enter.
pub(super) const PRIVATE: &str = "css";

/// The content of each file below a path. That of a single file has the empty path.
type Contents = BTreeMap<PathBuf, Vec<u8>>;

/// Writes a source. `generation` selects the content and the time of its files.
pub(super) fn create(path: &Path, shape: SourceShape, generation: u64, change: SourceChange) {
    let large = match change {
        SourceChange::Nothing | SourceChange::Content | SourceChange::Type => LARGE,
        SourceChange::Shorter => LARGE / 4,
        SourceChange::Longer => LARGE + (1 << 20),
    };
    match shape {
        SourceShape::SmallFile => write(path, SMALL, generation),
        SourceShape::LargeFile => write(path, large, generation),
        SourceShape::SmallDirectory | SourceShape::LargeDirectory => {
            for name in ["index", "css/main", "css/print"] {
                write(&path.join(name), SMALL, generation);
            }
            set_mode(&path.join(PRIVATE), 0o700);
            if !path.join("home").is_symlink() {
                symlink("index", path.join("home")).unwrap();
            }
        }
    }
    if shape == SourceShape::LargeDirectory && change == SourceChange::Type {
        fs::remove_dir_all(path.join("data")).unwrap();
        write(&path.join("data"), SMALL, generation);
    } else if shape == SourceShape::LargeDirectory {
        write(&path.join("data/large"), large, generation);
    }
}

pub(super) fn write(path: &Path, len: u64, generation: u64) {
    let mut content = vec![0; len as usize];
    Rng::labelled(generation, path.file_name().unwrap().to_str().unwrap()).fill(&mut content);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
    set_mode(path, 0o644);

    // A sender waits for a file that has just changed, by the real clock.
    let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + generation);
    fs::File::open(path).unwrap().set_modified(modified).unwrap();
}

pub(super) fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Locks the copy of `source` in `dir`, as another command does.
pub(super) fn lock(dir: &Path, source: &Path) -> Box<dyn LockGuard> {
    let name = Path::new(source.file_name().unwrap());
    fs::create_dir_all(dir.join(name)).unwrap();
    RealVfs.open_dir(dir).unwrap().lock_dir(name).unwrap().unwrap()
}

/// Returns whether `copy` has all files of `source`, and no others except hidden ones.
pub(super) fn is_copy(source: &Path, copy: &Path) -> bool {
    let mut found = contents(copy);
    found.retain(|path, _| !is_hidden(path));
    found == contents(source)
}

pub(super) fn size(path: &Path) -> u64 {
    contents(path).values().map(|content| content.len() as u64).sum()
}

/// Returns the partial files below `dir`.
pub(super) fn partial_files(dir: &Path) -> Vec<PathBuf> {
    let paths = contents(dir).into_keys();
    paths.filter(|path| path.extension().is_some_and(|it| it == "part")).collect()
}

pub(super) fn is_hidden(path: &Path) -> bool {
    path.iter().any(|name| name.as_encoded_bytes().starts_with(b".octopii"))
}

fn contents(root: &Path) -> Contents {
    let mut all = Contents::new();
    let mut todo = vec![root.to_owned()];
    while let Some(path) = todo.pop() {
        if path.is_dir() {
            todo.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if let Ok(content) = fs::read(&path) {
            all.insert(path.strip_prefix(root).unwrap().to_owned(), content);
        }
    }
    all
}
