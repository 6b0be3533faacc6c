//! The list of `--files-from`: paths below the directory to send, one per line or between NUL
//! characters.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use octopii::internal::{ContentKind, CopyLinks, classify_content};
use octopii::transfer::{Depth, Exclude, display_path};
use octopii_copy::internal::{DirectoryEntries, MAX_READ};
use octopii_ssh::internal::paths::LinkPolicy;

use super::patterns::read_input;
use crate::exit::Failure;

/// Maximum size of a list in bytes.
const MAX_LIST: usize = 64 << 20;

/// UTF-16 without its mark looks like single letters in a list of `find -print0`.
const HAS_NUL: &str =
    ". The list was split at its NUL characters: if it is in UTF-16, save it as UTF-8";

/// The lines of a list.
pub(super) struct PathList {
    file: PathBuf,
    bytes: Vec<u8>,
    /// As in rsync, a listed directory includes its content only with this option, and its direct
    /// content if it ends with a slash.
    is_recursive: bool,
}

/// The directories of another machine that a list has needed.
type KnownDirectories = BTreeMap<PathBuf, BTreeSet<OsString>>;

impl PathList {
    pub(super) fn read(
        file: &Path,
        is_recursive: bool,
        followed: LinkPolicy,
    ) -> Result<Self, Failure> {
        followed.check(file)?;
        let bytes =
            read_input(file, MAX_LIST, followed).map_err(|e| failure(file, e.to_string()))?;
        if bytes.len() > MAX_LIST {
            let why = "the list is larger than 64 MiB: split it, or use patterns";
            return Err(failure(file, why.to_owned()));
        }
        Ok(Self { file: file.to_owned(), bytes, is_recursive })
    }

    /// Fails for a file that is no list. A peer must not get the lines of a key.
    pub(super) fn for_peer(self) -> Result<Self, Failure> {
        if !self.bytes.is_empty() && !self.bytes.contains(&0) {
            check_is_text(&self.file, &self.bytes)?;
        }
        Ok(self)
    }

    /// Returns the listed paths below a local `dir`. Fails unless it contains all of them.
    pub(super) fn select(
        &self,
        dir: &Path,
        links: CopyLinks,
    ) -> Result<Vec<(PathBuf, Depth)>, Failure> {
        let real = dir.canonicalize().map_err(|e| Failure::at(dir, e))?;
        let mut paths = Vec::new();
        for (line, number) in lines(&self.bytes).zip(1..) {
            let path = match find(line, dir, &real, links) {
                Ok(path) => path,
                Err(_) if is_comment(line) => continue,
                // The message must not quote a key.
                Err(why) => {
                    check_is_text(&self.file, &self.bytes)?;
                    let is_letter = line.len() == 1 && self.bytes.contains(&0);
                    let hint = if is_letter { HAS_NUL } else { "" };
                    let line = display_path(as_path(&line[..line.len().min(300)]));
                    return Err(failure(&self.file, format!("line {number}, {line}: {why}{hint}")));
                }
            };
            let is_directory = real.join(&path).is_dir() && !stays_link(&real, &path, links);
            paths.push((path, if is_directory { self.depth(line) } else { Depth::Entry }));
        }
        Ok(paths)
    }

    /// The same for a directory of another machine, which checks the paths itself. Only a line with
    /// several readings needs the `entries` of a directory below `dir`.
    pub(super) async fn select_remote(
        &self,
        dir: &Path,
        real: &Path,
        entries: &impl AsyncFn(&Path) -> DirectoryEntries,
    ) -> Vec<(PathBuf, Depth)> {
        let mut known = KnownDirectories::new();
        let mut paths = Vec::new();
        // With its carriage return, each line of a list from Windows would need a directory.
        for line in lines(&self.bytes).map(|line| line.strip_suffix(b"\r").unwrap_or(line)) {
            let mut readings = readings(line, dir, real);
            let mut selected = if is_comment(line) { None } else { readings.pop() };
            for path in readings {
                if exists(&path, &mut known, entries).await.unwrap_or(!is_comment(line)) {
                    selected = Some(path);
                    break;
                }
            }
            paths.extend(selected.map(|path| (path, self.depth(line))));
        }
        paths
    }

    /// Returns how much of a directory a line selects.
    fn depth(&self, line: &[u8]) -> Depth {
        match line.trim_ascii().ends_with(b"/") {
            _ if self.is_recursive => Depth::All,
            true => Depth::Children,
            false => Depth::Entry,
        }
    }
}

/// Returns `None` if a directory has too many entries to tell.
async fn exists(
    path: &Path,
    known: &mut KnownDirectories,
    entries: &impl AsyncFn(&Path) -> DirectoryEntries,
) -> Option<bool> {
    let mut dir = PathBuf::new();
    for name in path {
        if !known.contains_key(&dir) {
            let names = entries(&dir).await.into_iter().map(|(name, _)| name).collect();
            known.insert(dir.clone(), names);
        }
        if !known[&dir].contains(name) {
            return (known[&dir].len() < MAX_READ).then_some(false);
        }
        dir.push(name);
    }
    Some(true)
}

/// Returns whether a line is to be skipped, unless a file has that name.
fn is_comment(line: &[u8]) -> bool {
    matches!(line.trim_ascii(), [] | [b'#' | b';', ..])
}

/// Returns the paths below `dir` that a line can name, in order of preference. A name can contain
/// spaces and quotes, so the exact line comes first. `find DIR` prints the directory before each
/// path.
fn readings(line: &[u8], dir: &Path, real: &Path) -> Vec<PathBuf> {
    let trimmed = line.trim_ascii();
    let unquoted =
        trimmed.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(trimmed);
    let spellings = [line, line.strip_suffix(b"\r").unwrap_or(line), trimmed, unquoted];
    let dir_below = relative(dir.strip_prefix("~").unwrap_or(dir));

    let mut readings = Vec::<PathBuf>::new();
    for typed in spellings.into_iter().filter(|typed| !typed.is_empty()).map(as_path) {
        let path = relative(typed);
        let below_real = typed.strip_prefix(real).ok().filter(|_| real.is_absolute());
        for path in
            [Some(&*path), path.strip_prefix(&dir_below).ok(), below_real].into_iter().flatten()
        {
            if !readings.iter().any(|known| known == path) {
                readings.push(path.to_owned());
            }
        }
    }
    readings
}

/// Returns the first reading of a line that exists in a local directory.
fn find(line: &[u8], dir: &Path, real: &Path, links: CopyLinks) -> Result<PathBuf, String> {
    let mut first_error = None;
    for path in readings(line, dir, real) {
        match check(real, &path, links) {
            Ok(()) => return Ok(path),
            Err(why) => first_error = first_error.or(Some(why)),
        }
    }
    Err(match first_error {
        Some(error) if error.kind() != io::ErrorKind::NotFound => error.to_string(),
        _ => not_contained(dir),
    })
}

/// Fails unless a transfer of `dir` reaches all paths that another machine has selected.
pub(super) fn check_selected(
    dir: &Path,
    exclude: &Exclude,
    links: CopyLinks,
) -> Result<(), Failure> {
    for (path, _) in exclude.selected().into_iter().flatten() {
        let why = match check(dir, path, links) {
            Ok(()) => continue,
            Err(e) if e.kind() == io::ErrorKind::NotFound => not_contained(dir),
            Err(e) => e.to_string(),
        };
        return Err(Failure::failed(format!("--files-from lists {}: {why}", display_path(path))));
    }
    Ok(())
}

fn not_contained(dir: &Path) -> String {
    format!("{} does not contain it; nothing was sent", display_path(dir))
}

fn failure(list: &Path, why: String) -> Failure {
    Failure::failed(format!("--files-from {}: {why}", display_path(list)))
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let separator = if text.contains(&0) { 0 } else { b'\n' };
    text.split(move |byte| *byte == separator)
}

/// Fails if the content seems to be something other than a list.
fn check_is_text(list: &Path, text: &[u8]) -> Result<(), Failure> {
    match classify_content(text) {
        ContentKind::Format(found) => Err(failure(
            list,
            format!("it seems to be {found}: name a text file in UTF-8 with one path per line"),
        )),
        _ => Ok(()),
    }
}

/// Fails unless a transfer of `dir` reaches `path`.
fn check(dir: &Path, path: &Path, links: CopyLinks) -> io::Result<()> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(io::Error::other(
            "the path contains `..`: send a parent directory, and list the paths relative to it",
        ));
    }
    std::fs::symlink_metadata(dir.join(path))?;
    for above in path.ancestors().skip(1).filter(|above| !above.as_os_str().is_empty()) {
        if stays_link(dir, above, links) {
            let link = display_path(above);
            return Err(io::Error::other(format!(
                "{link} is a symbolic link: list its target instead, or add --copy-links"
            )));
        }
    }
    Ok(())
}

/// Returns whether `path` is a symbolic link that a transfer of `dir` does not follow.
fn stays_link(dir: &Path, path: &Path, links: CopyLinks) -> bool {
    dir.join(path)
        .read_link()
        .is_ok_and(|target| !links.follows(target.as_os_str().as_bytes(), path))
}

/// Removes `./`, and the first slash as rsync does.
fn relative(path: &Path) -> PathBuf {
    path.components()
        .filter(|part| !matches!(part, Component::RootDir | Component::CurDir))
        .collect()
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
