//! Where the files of the command land on a host. All functions block.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_transfer::{display_path, encode_name};
use octopii_vfs::internal::{check_creatable, create_dir_durable, real_path};
use tempfile::TempDir;

use crate::error::Error;
use crate::paths::address::names_file;
use crate::paths::advice;
use crate::paths::shell::expand_home;
use crate::private_dir::private_dir;

/// The directory for received files.
#[derive(Default)]
pub(super) struct InboxDir {
    path: PathBuf,
    /// Name of the only file, if the user has typed its full path.
    pub(super) file_name: Option<String>,
    /// Real paths of the directories that did not exist before, the innermost one first.
    pub(super) missing: Vec<PathBuf>,
    /// An empty directory that a dry run uses in place of a missing `path`.
    pub(super) stand_in: Option<Arc<TempDir>>,
}

impl InboxDir {
    /// Creates the directory that the user means by `typed`, except in a dry run. `file` is the
    /// name of the only file that the command sends.
    pub(super) fn prepare(
        typed: &OsStr,
        file: Option<&OsStr>,
        dry_run: bool,
    ) -> Result<Self, Error> {
        let (path, file_name) = split_file(typed, file)?;
        let shown = display_path(&path);
        if path.metadata().is_ok_and(|found| !found.is_dir()) {
            return Err(Error::failed(format!(
                "{shown} is not a directory: to replace this file, send to its parent directory, \
                 and pass the file's name with --as NAME"
            )));
        }

        let dir = Path::new(".").join(&path);
        let missing = missing_directories(&dir);
        let stand_in = create(&dir, dry_run).map_err(|e| {
            Error::failed(format!("cannot create {shown}: {e}; choose another directory or user"))
        })?;
        Ok(Self { path, file_name, missing, stand_in: stand_in.map(Arc::new) })
    }

    /// Returns the existing directory that the receiver opens.
    pub(super) fn path(&self) -> &Path {
        match &self.stand_in {
            Some(stand_in) => stand_in.path(),
            None => &self.path,
        }
    }
}

/// Returns the directory to receive into. If `typed` is the full path for the only `file`, also
/// returns its name.
fn split_file(typed: &OsStr, file: Option<&OsStr>) -> Result<(PathBuf, Option<String>), Error> {
    let path = expand_home(typed)?;

    // Several sources, or a directory, always go into the typed path.
    let Some(file) = file else { return Ok((path, None)) };
    let Some(name) = path.file_name() else { return Ok((path, None)) };
    if !names_file(typed, name) {
        return Ok((path, None));
    }

    // An existing file is replaced, whatever its name. A new path is a file only if it is named
    // like one. Otherwise, a nightly `send dump-DATE host:backups` would overwrite itself.
    let is_full_path = path.is_file() || (is_named_like(name, file) && !path.exists());
    if is_full_path {
        let dir = Path::new(".").join(path.with_file_name(""));
        return Ok((dir, Some(encode_name(name))));
    }

    if !path.exists() {
        advice::warn_of_new_directory(&path, file);
    }
    Ok((path, None))
}

/// Returns whether `name` is that of `file`, has its extension, or is its name with a dot and a
/// suffix.
fn is_named_like(name: &OsStr, file: &OsStr) -> bool {
    let extension = Path::new(file).extension().filter(|extension| !extension.is_empty());
    let has_extension = extension.is_some() && Path::new(name).extension() == extension;
    let suffix = name.as_encoded_bytes().strip_prefix(file.as_encoded_bytes());
    has_extension || matches!(suffix, Some([] | [b'.', _, ..]))
}

/// Returns the real paths of `dir` and of the directories above it, as far as they do not exist.
fn missing_directories(dir: &Path) -> Vec<PathBuf> {
    let Some(real) = real_path(dir) else { return Vec::new() };
    real.ancestors().take_while(|dir| !dir.exists()).map(Path::to_owned).collect()
}

/// Creates `dir` durably, like `mkdir -p`. The receiver would close it to other users.
///
/// A dry run only checks that it could, and gets an empty directory in place of a missing one.
fn create(dir: &Path, dry_run: bool) -> io::Result<Option<TempDir>> {
    if !dry_run {
        create_dir_durable(dir)?;
        return Ok(None);
    }
    if dir.exists() {
        return Ok(None);
    }

    check_creatable(dir)?;
    private_dir().map(Some)
}
