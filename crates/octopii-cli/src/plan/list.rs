//! The list of `--files-from`: paths below the directory to send, one per line or between NUL
//! characters.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use octopii::internal::{ContentKind, CopyLinks, classify_content};
use octopii::transfer::{Depth, Exclude, display_path};
use octopii_ssh::internal::paths::LinkPolicy;

use super::patterns::read_input;
use crate::exit::Failure;

/// Maximum size of a list in bytes.
const MAX_LIST: usize = 64 << 20;

/// Reads a list, and checks that `dir` contains all its paths. As in rsync, a listed directory
/// includes its content only if `is_recursive`, and its direct content if it ends with a slash.
pub(super) fn read(
    list: &Path,
    dir: &Path,
    is_recursive: bool,
    links: CopyLinks,
    followed: LinkPolicy,
) -> Result<Vec<(PathBuf, Depth)>, Failure> {
    let failed = |why| failure(list, why);
    let bytes = read_bounded(list, followed)?;
    let real = dir.canonicalize().map_err(|e| Failure::at(dir, e))?;
    let mut paths = Vec::new();
    for (line, number) in lines(&bytes).zip(1..) {
        let trimmed = line.trim_ascii();
        let path = match find(line, dir, &real, links) {
            Ok(path) => path,
            Err(_) if matches!(trimmed, [] | [b'#' | b';', ..]) => continue,
            // The message must not quote a key.
            Err(why) => {
                check_is_text(list, &bytes)?;
                let line = display_path(as_path(&line[..line.len().min(300)]));
                return Err(failed(format!("line {number}, {line}: {why}")));
            }
        };
        let is_directory = real.join(&path).is_dir() && !stays_link(&real, &path, links);
        paths.push((path, if is_directory { depth(trimmed, is_recursive) } else { Depth::Entry }));
    }
    Ok(paths)
}

/// Reads a list of paths in the directory of a peer, which checks them. Each line is the exact
/// path.
pub(super) fn read_for_peer(
    list: &Path,
    is_recursive: bool,
    followed: LinkPolicy,
) -> Result<Vec<(PathBuf, Depth)>, Failure> {
    let bytes = read_bounded(list, followed)?;
    // The peer must not get the lines of a key.
    if !bytes.is_empty() && !bytes.contains(&0) {
        check_is_text(list, &bytes)?;
    }
    let lines = lines(&bytes).map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let paths = lines.filter(|line| !matches!(line.trim_ascii(), [] | [b'#' | b';', ..]));
    Ok(paths.map(|line| (relative(as_path(line)), depth(line, is_recursive))).collect())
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

/// Returns how much of a directory a line selects.
fn depth(line: &[u8], is_recursive: bool) -> Depth {
    match line.ends_with(b"/") {
        _ if is_recursive => Depth::All,
        true => Depth::Children,
        false => Depth::Entry,
    }
}

fn failure(list: &Path, why: String) -> Failure {
    Failure::failed(format!("--files-from {}: {why}", display_path(list)))
}

fn read_bounded(list: &Path, followed: LinkPolicy) -> Result<Vec<u8>, Failure> {
    followed.check(list)?;
    let bytes = read_input(list, MAX_LIST, followed).map_err(|e| failure(list, e.to_string()))?;
    if bytes.len() > MAX_LIST {
        return Err(failure(
            list,
            "the list is larger than 64 MiB: split it, or use patterns".to_owned(),
        ));
    }
    Ok(bytes)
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

/// Returns the path below `dir` that a line names. A name can contain spaces and quotes, so the
/// exact line comes first. `find DIR` prints the directory before each path.
fn find(line: &[u8], dir: &Path, real: &Path, links: CopyLinks) -> Result<PathBuf, String> {
    let trimmed = line.trim_ascii();
    let unquoted =
        trimmed.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(trimmed);
    let spellings = [line, line.strip_suffix(b"\r").unwrap_or(line), trimmed, unquoted];
    let mut first_error = None;
    let dir_below = relative(dir);
    for typed in spellings.into_iter().filter(|typed| !typed.is_empty()).map(as_path) {
        let path = relative(typed);
        let inside = [path.strip_prefix(&dir_below).ok(), typed.strip_prefix(real).ok()];
        for path in [&*path].into_iter().chain(inside.into_iter().flatten()) {
            match check(real, path, links) {
                Ok(()) => return Ok(path.to_owned()),
                Err(why) => first_error = first_error.or(Some(why)),
            }
        }
    }
    Err(match first_error {
        Some(error) if error.kind() != io::ErrorKind::NotFound => error.to_string(),
        _ => not_contained(dir),
    })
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
