//! What must hold for the copy. Each function returns the first violation.

use std::path::{Path, PathBuf};

use octopii_vfs::EntryKind;

use super::case::{Case, Edit, Fault};
use super::source::History;
use super::tree::{Entry, Metadata, Tree, is_hidden};

pub(super) type Verdict = Result<(), String>;

/// No name leads to partial content, or to content with a mode, an owner or a time that it never
/// had.
pub(super) fn name_is_whole(case: &Case, history: &History, path: &Path, found: &Entry) -> Verdict {
    // A directory gets its metadata after its entries.
    if found.is_dir() || is_hidden(path) {
        return Ok(());
    }
    let versions: Vec<_> = history.versions.iter().filter_map(|tree| tree.get(path)).collect();
    let older = case.older.get(path);
    let Metadata { mode, owner, modified } = found.metadata;
    // A file that has changed keeps its listed time, so that the next transfer compares it.
    let has_time = |version: &Entry| {
        versions.iter().any(|other| other.metadata.modified == modified)
            || !keeps_time(case, version)
    };
    let is_sent = |version: &&Entry| {
        found.has_content_of(version)
            && mode == version.metadata.mode
            && (owner == version.metadata.owner || !case.options.archive)
            && has_time(version)
    };
    // A file that the receiver already has gets its new metadata in several steps.
    let is_kept = older.is_some_and(|older| {
        let all = || versions.iter().chain([&older]).map(|version| version.metadata);
        found.has_content_of(older)
            && all().any(|it| it.mode == mode)
            && (all().any(|it| it.owner == owner) || !case.options.archive)
    });
    match is_kept || versions.iter().any(is_sent) {
        true => Ok(()),
        false => Err(format!(
            "wrong file: {path:?} is {found:?}\n  the source had {versions:?}\n  the copy had {older:?}"
        )),
    }
}

/// The receiver loses nothing that the source has, and nothing at all that it was not asked to
/// remove.
pub(super) fn nothing_is_lost(case: &Case, history: &History, copy: &Tree) -> Verdict {
    let History { versions, changes, .. } = history;
    let is_file = |tree: &Tree, path: &Path| tree.get(path).is_some_and(|entry| !entry.is_dir());
    for (path, old) in case.older.iter().filter(|(_, old)| !old.is_dir()) {
        let has_stayed = versions.iter().all(|tree| is_file(tree, path));
        let is_spared =
            case.is_excluded(path) || !(case.options.delete || case.source.contains_key(path));
        if has_stayed && !is_file(copy, path)
            || is_spared && copy.get(path).is_none_or(|it| !it.has_content_of(old))
        {
            return Err(format!("lost file: {path:?} is gone"));
        }
    }
    // The sender cannot know that what it cannot read is the new place of a file.
    if case
        .faults
        .iter()
        .any(|fault| matches!(fault, Fault::Unreadable(_) | Fault::SeemsRemoved(_)))
    {
        return Ok(());
    }
    let under_either = |old: &Path, new: &Path| match is_file(copy, old) || is_file(copy, new) {
        true => Ok(()),
        false => Err(format!("lost in a move: the copy has neither {old:?} nor {new:?}")),
    };
    for (new, old) in &case.moved {
        // A hard link fails together with its first name.
        let mut names =
            versions[0].iter().filter(|(_, entry)| entry.inode == versions[0][new].inode);
        if is_file(&case.source, new) && names.all(|(path, _)| is_untouched(versions, path)) {
            under_either(old, new)?;
        }
    }
    if let [change] = &changes[..]
        && let Edit::Rename(to) = &change.edit
    {
        for old in case
            .source
            .keys()
            .filter(|path| is_file(&case.source, path) && is_file(&case.older, path))
        {
            if let Ok(rest) = old.strip_prefix(&change.path)
                && !case.is_excluded(old)
                // The sender can have found the file under another of its names.
                && !case.source.iter().any(|(other, it)| other != old && it.inode == case.source[old].inode && is_file(copy, other))
            {
                under_either(old, &to.join(rest))?;
            }
        }
    }
    Ok(())
}

/// Without a fault, each file arrives in one of its versions, unless it is removed or changes while
/// it is read.
pub(super) fn live_files_arrive(case: &Case, history: &History, copy: &Tree) -> Verdict {
    let versions = &history.versions;
    for (path, first) in
        versions[0].iter().filter(|(path, it)| !it.is_dir() && !case.is_excluded(path))
    {
        let names = || {
            versions[0].iter().filter(|(_, entry)| entry.inode == first.inode).map(|(path, _)| path)
        };
        let is_readable = |path| {
            versions.iter().all(|tree| tree.contains_key(path))
                && !history.changed_after_opening.contains(path)
                && history.changes.iter().filter(|change| change.path == *path).count() <= 1
        };
        let is_missed =
            case.faults.iter().any(|fault| matches!(fault, Fault::MissedName(at, _) if at == path));
        let has_arrived =
            |found: &Entry| versions.iter().any(|tree| found.has_content_of(&tree[path]));
        // A hard link is sent as a reference to its first name, and fails if another file has taken
        // that name.
        let is_saved = |name: &PathBuf| versions.iter().any(|tree| tree[name].inode != first.inode);
        let has_lost_first_name =
            || case.options.archive && names().next().is_some_and(|it| it != path && is_saved(it));
        if names().all(is_readable)
            && !is_missed
            && !has_lost_first_name()
            && !copy.get(path).is_some_and(has_arrived)
        {
            return Err(format!("not sent: {path:?} is {:?}", copy.get(path)));
        }
    }
    Ok(())
}

/// The copy equals the source, as far as the options say.
pub(super) fn is_equal(case: &Case, source: &Tree, copy: &Tree) -> Verdict {
    let sent = || source.iter().filter(|(path, _)| !case.is_excluded(path));
    for (path, wanted) in sent() {
        let first_name = |tree: &Tree| {
            sent()
                .find(|(other, _)| tree.get(*other).map(|it| it.inode) == Some(tree[path].inode))
                .map(|it| it.0)
        };
        let is_same = copy.get(path).is_some_and(|found| {
            let (has, wants) = (found.metadata, wanted.metadata);
            found.has_content_of(wanted)
                && has.mode == wants.mode
                && (has.modified == wants.modified || !keeps_time(case, wanted))
                && (!case.options.archive
                    || has.owner == wants.owner && first_name(copy) == first_name(source))
        });
        if !is_same {
            return Err(format!(
                "unequal: {path:?} is {:?}\n  the source has {wanted:?}",
                copy.get(path)
            ));
        }
    }
    let is_extra = |path: &&PathBuf| match case.options.delete {
        // An excluded file keeps its directory.
        true => {
            !source.contains_key(*path)
                && !copy.keys().any(|kept| kept.starts_with(path) && case.is_excluded(kept))
        }
        false => is_hidden(path),
    };
    copy.keys().find(is_extra).map_or(Ok(()), |path| Err(format!("unequal: {path:?} is left")))
}

/// The older snapshot has its entries, content and metadata from before the first transfer.
pub(super) fn snapshot_is_intact(before: &Tree, now: &Tree) -> Verdict {
    match before.keys().chain(now.keys()).find(|path| before.get(*path) != now.get(*path)) {
        Some(path) => Err(format!(
            "changed snapshot: {path:?} is {:?}\n  it was {:?}",
            now.get(path),
            before.get(path)
        )),
        None => Ok(()),
    }
}

/// Without a fault or a change, each new file that the older snapshot has is a hard link to it.
pub(super) fn equal_files_are_shared(case: &Case, snapshot: &Tree, copy: &Tree) -> Verdict {
    for (path, file) in case.source.iter().filter(|(_, it)| it.kind == EntryKind::File) {
        let is_new = !case.older.contains_key(path) && !case.is_excluded(path);
        let has_one_name = case.source.values().filter(|it| it.inode == file.inode).count() == 1;
        if is_new
            && has_one_name
            && case.snapshot.get(path) == Some(file)
            && copy.get(path) != snapshot.get(path)
        {
            return Err(format!("not shared: {path:?} is {:?}", copy.get(path)));
        }
    }
    Ok(())
}

fn is_untouched(versions: &[Tree], path: &Path) -> bool {
    versions.iter().all(|tree| tree.get(path) == versions[0].get(path))
}

fn keeps_time(case: &Case, entry: &Entry) -> bool {
    entry.kind != EntryKind::Link || case.options.archive
}

/// After a signal, only the call that has begun may still remove or replace an entry.
pub(super) fn signal_stops_the_work(at_signal: &Tree, copy: &Tree) -> Verdict {
    let mut lost = Vec::new();
    for (path, before) in at_signal.iter().filter(|(path, _)| !is_hidden(path)) {
        if copy.get(path).is_none_or(|now| now.inode != before.inode) {
            lost.push(path);
        }
    }
    if lost.len() > 1 {
        return Err(format!("removed or replaced after the signal: {lost:?}"));
    }
    Ok(())
}
