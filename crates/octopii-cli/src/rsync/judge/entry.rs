//! The decision about one entry, and its line of `-i`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::transfer::judge::{Listed, Ruling, Setter};
use octopii::transfer::{EntryError, FailureReason, display_path};
use octopii_vfs::{DirHandle, EntryKind, Status, Timestamp};

use super::hard_links::{First, link_key};
use super::metadata::{Compared, Place, Wanted, default_mode};
use super::{Destination, Snapshot, State, class, item, size};
use crate::rsync::change::{Change, Item};
use crate::rsync::names::{ACLS, is_acl, value};
use crate::rsync::source::{NO_SOURCE, is_same_file, is_unsafe};

/// An entry of an older snapshot, with its name there.
type Older<'a> = (&'a Snapshot, &'a Path, Compared);

impl Destination {
    /// Returns the ruling, and what to report once it is carried out.
    pub(super) fn decide(
        &self,
        state: &mut State,
        base: &DirHandle,
        listed: &Listed<'_>,
    ) -> Result<(Ruling, Option<Change>), EntryError> {
        let options = &self.rules.options;
        let path = listed.path;
        let kind = listed.status.attributes.kind;
        let is_root = listed.entry == 0;
        let is_directory = kind == EntryKind::Directory;
        if !is_root && !options.is_remote && !self.scope.admits(path, is_directory) {
            let why = "the host has sent it, although it is excluded or was not requested";
            return Err(EntryError::new(FailureReason::BadName, why));
        }
        let found = listed.found.filter(|found| class(found) == class(&listed.status));
        let key = link_key(listed).filter(|_| options.hard_links && !is_directory);
        if state.is_prelude && !(is_directory && found.is_some()) {
            return Ok((self.note_names(state, listed, key, found)?, None));
        }
        if let Some(notice) = self.skip(listed).filter(|_| !is_root) {
            return Ok((Ruling::Skip, notice.map(Change::Notice)));
        }
        if options.remove_source_files
            && found.is_some()
            && is_same_file(&listed.inode.attributes, &**base, path)
        {
            return Err(EntryError::new(
                FailureReason::NameConflict,
                "is the destination itself, so it stays",
            ));
        }
        let is_bare = state.is_prelude
            || if is_root {
                !self.scope.has_root() || value(&listed.inode.attributes, NO_SOURCE).is_some()
            } else {
                !options.implied_dirs && self.scope.is_implied(path)
            };
        let first = key.as_ref().and_then(|key| state.hard_links.first(key));
        // A new name takes the place of an existing one that the manifest lists later.
        let later = key.as_ref().filter(|_| first.is_none() && found.is_none());
        let later = later.and_then(|key| state.hard_links.existing(key));
        let (name, at, found) = match &later {
            Some(later) => (&*later.path, (&later.top, later.below_top()), Some(later.status)),
            None => (path, (base, path), found),
        };
        let found_mode = found.map(|found| found.attributes.mode);
        let needs_default = found.is_none() && (is_bare || !options.perms);
        let new_mode = if needs_default { self.new_mode(state, base, path) } else { 0 };
        let place = Place { kind, found_mode, new_mode, is_bare };
        let wanted = self.rules.wanted(listed.inode, place);
        let own = found.map(|found| self.compare(listed, &wanted, at, found));
        let is_current = own.is_some_and(|own| own.has_content);
        let is_as_long =
            |found: Status| later.is_none() && found.attributes.len >= listed.status.attributes.len;
        if options.append_verify && kind == EntryKind::File && !is_current && found.is_some_and(is_as_long) {
            return Ok((Ruling::Skip, None));
        }
        let keeps_time = is_directory || is_current && !options.checksum;
        let setter = self.setter(path, place, found.filter(|_| keeps_time).map(|it| it.attributes.modified));
        let replaces_dir =
            !is_directory && listed.found.is_some_and(|it| it.attributes.kind == EntryKind::Directory);
        let may_share = own.is_none() && !replaces_dir || kind == EntryKind::File;
        // An older snapshot can have the file under another one of its names.
        let others = key.as_ref().filter(|_| first.is_none()).map(|key| state.hard_links.older_names(key));
        let others = others.iter().flatten().map(PathBuf::as_path);
        let same_name = may_share.then(|| self.older(listed, &wanted, [name])).flatten();
        let older =
            same_name.or_else(|| self.older(listed, &wanted, others.filter(|_| may_share && !is_current)));
        let equal = older.filter(|(_, _, it)| !is_directory && it.is_equal());
        let id = found.map(|found| found.attributes.id);
        let mut link = Vec::new();
        // `shown` is what the line of `-i` compares with.
        let mut shown = own.or(same_name.map(|(_, _, it)| it)).filter(|_| later.is_none());
        // Another name of the entry can be in an older snapshot, which must not change.
        let can_stay =
            |own: Compared| own.is_equal() || own.status.links == 1 || options.link_dest.is_empty();
        let keeps = || later.as_ref().is_none_or(|later| (listed.link)(&later.real));
        let kept = if later.is_some() { (Ruling::Linked, 'h') } else { (Ruling::Keep, '.') };
        let mut stays = false;
        let mut shared = None;
        let (ruling, update) = match (&first, equal) {
            (Some(first), _) if id.is_some() && first.id == id => {
                let before = first.later.as_deref().filter(|(name, _)| name == path);
                shown = before.map(|(_, before)| *before).or(shown);
                (Ruling::Keep, if before.is_some() { '.' } else { 'h' })
            }
            (Some(first), _) => {
                link = [b" => ", first.path.as_os_str().as_bytes()].concat();
                (Ruling::Link(first.entry, first.path.clone()), 'h')
            }
            _ if is_directory => {
                let prunes =
                    options.delete && !state.has_removed && !state.only_looks && self.scope.deletes_in(path);
                if options.delete && !options.delete_after {
                    // An error returns before the first removal here, and prevents it.
                    let _ = self.scope.enter(&self.dir, path);
                }
                (Ruling::Enter(setter, prunes), if own.is_some() { '.' } else { 'c' })
            }
            (_, Some((_, _, equal))) if id == Some(equal.status.attributes.id) && keeps() => {
                stays = true;
                kept
            }
            (_, Some(((dir, _), older_name, equal))) if (listed.link)(&dir.join(older_name)) => {
                shared = Some(equal.status.attributes.id);
                if older_name == name {
                    shown = Some(equal);
                } else {
                    link = [b" => ", older_name.as_os_str().as_bytes()].concat();
                }
                (Ruling::Linked, 'h')
            }
            _ if is_current && own.is_some_and(can_stay) && keeps() => {
                // With `-c`, rsync also corrects a time within `--modify-window`.
                let is_exact = keeps_time || !options.link_dest.is_empty();
                if !(options.dry_run || is_exact && own.is_some_and(|own| own.is_equal())) {
                    setter.0(at.0.open_inode(at.1), listed.inode, true);
                }
                stays = true;
                kept
            }
            _ => {
                later.iter().for_each(|_| (listed.suggest)(at.0, at.1, false));
                older.iter().for_each(|((_, dir), name, it)| (listed.suggest)(dir, name, it.has_content));
                let is_sent = kind == EntryKind::File && !shown.is_some_and(|it| it.has_content);
                (Ruling::Store(setter), if is_sent { '>' } else { 'c' })
            }
        };
        if let Some(key) = key.filter(|_| first.is_none()) {
            let id = id.filter(|_| stays).or(shared);
            let later = later.filter(|_| stays).map(|it| it.path).zip(own);
            later.iter().for_each(|(name, _)| link = [b" => ", name.as_os_str().as_bytes()].concat());
            state.hard_links.note_first(
                key,
                First { entry: listed.entry, path: path.to_owned(), id, later: later.map(Box::new) },
            )?;
        }
        if replaces_dir {
            state.replaced.insert(path.to_owned());
        }
        let flags = self.flags(listed, &wanted, update, shown, !link.is_empty());
        // A further name is no news if the older snapshot has it too.
        let is_quiet = flags.ends_with(' ') && (link.is_empty() || own.is_none());
        let is_unreal = options.existing && options.dry_run && own.is_none();
        if is_bare
            || is_unreal && is_root
            || is_quiet && options.itemize_changes < 2 && options.level("name") < 2
        {
            return Ok((ruling, None));
        }
        if kind == EntryKind::Link && link.is_empty() {
            link = [b" -> ", listed.target].concat();
        }
        let (user, group) = listed.inode.owner.unwrap_or_default();
        let owner = (wanted.owner[0].unwrap_or(user), wanted.owner[1].unwrap_or(group));
        let size = size(listed);
        let mode = wanted.mode;
        let modified = listed.inode.modified.seconds;
        Ok((
            ruling,
            Some(Change::Item(Item { link, size, mode, modified, owner, ..item(flags, path, kind) })),
        ))
    }

    /// In a prelude, remembers where the destination and the older snapshots have a file with several names.
    fn note_names(
        &self,
        state: &mut State,
        listed: &Listed<'_>,
        key: Option<Vec<u8>>,
        found: Option<Status>,
    ) -> Result<Ruling, EntryError> {
        let path = listed.path;
        let snapshots = self.older.get().map_or(&[][..], Vec::as_slice);
        if listed.entry > 0 && self.skip(listed).is_some() {
            return Ok(Ruling::Skip);
        }
        let Some(key) = key else {
            let looks = self.rules.options.hard_links && !snapshots.is_empty();
            return Ok(if looks { Ruling::Look } else { Ruling::Skip });
        };
        for older in snapshots.iter().filter_map(|(_, dir)| dir.status(path).ok()) {
            state.hard_links.note_older(&key, path, older.attributes.id)?;
        }
        if let Some(found) = found {
            let real = self.keep.lock().behind_link(path).unwrap_or_else(|| state.real_dir.join(path));
            state.hard_links.note_existing(key, path, real, found.attributes.id)?;
        }
        Ok(Ruling::Skip)
    }

    /// Returns what sets the metadata of an entry. It gets the source anew, which can change in transit.
    fn setter(&self, path: &Path, place: Place, old_time: Option<Timestamp>) -> Setter {
        let rules = Arc::clone(&self.rules);
        let report = Arc::clone(&self.report);
        let path = path.to_owned();
        Setter(Arc::new(move |target, source, is_last| {
            // Other runs can use the destination itself.
            if place.is_bare && path == Path::new("") {
                return;
            }
            let mut wanted = rules.wanted(source, place);
            if !is_last {
                wanted.mode |= 0o700;
                wanted.modified = None;
            }
            if let (Err(e), true) = (target.and_then(|it| rules.apply(&*it, &wanted, old_time)), is_last) {
                report(Change::Error(format!("cannot set the metadata of ./{}: {e}", display_path(&path))));
            }
        }))
    }

    /// Returns `Some` if the options leave the entry out, with the line about it if they ask for one.
    fn skip(&self, listed: &Listed<'_>) -> Option<Option<String>> {
        let options = &self.rules.options;
        let source = listed.status.attributes;
        let kind = class(&listed.status);
        let found = listed.found.map(|found| (class(&found), found.attributes.modified));
        let is_newer = |(kind, time): (usize, Timestamp)| {
            kind == 0 && time > source.modified && !self.rules.is_same_time(time, source.modified)
        };
        let is_copied =
            [true, true, options.links, options.devices && self.rules.groups.is_none(), options.specials];
        let (topic, verbose, text) = match kind {
            _ if options.existing && found.is_none() => (
                "skip",
                2,
                if kind == 1 { "not creating new directory \"{}\"" } else { "not creating new file \"{}\"" },
            ),
            _ if options.ignore_existing && found.is_some_and(|it| (kind, it.0) != (1, 1)) => {
                ("skip", 2, "{} exists")
            }
            _ if !is_copied[kind] => ("nonreg", 0, "skipping non-regular file \"{}\""),
            2 if options.safe_links && is_unsafe(listed.target, listed.path) => {
                ("name", 1, "ignoring unsafe symlink \"{}\"")
            }
            0 if options.max_size.is_some_and(|max| source.len > max) => ("skip", 2, "{} is over max-size"),
            0 if options.min_size.is_some_and(|min| source.len < min) => ("skip", 2, "{} is under min-size"),
            0 if options.update && found.is_some_and(is_newer) => ("skip", 2, "{} is newer"),
            _ => return None,
        };
        let is_shown = options.info.get(topic).map_or(options.verbose >= verbose, |level| *level > 0);
        let target = display_path(Path::new(std::ffi::OsStr::from_bytes(listed.target))).to_string();
        let target = if topic == "name" { format!(" -> \"{target}\"") } else { String::new() };
        Some(is_shown.then(|| text.replace("{}", &display_path(listed.path).to_string()) + &target))
    }

    /// Returns the permissions that the default ACL of its directory, or else the umask, allows a new entry.
    fn new_mode(&self, state: &mut State, base: &DirHandle, path: &Path) -> u32 {
        let dir = path.parent().unwrap_or(path);
        state.new_mode.take_if(|(known, _)| known != dir);
        let read = || {
            let attributes = base.extended_attributes(dir).unwrap_or_default();
            (dir.to_owned(), value(&attributes, ACLS[1]).map_or(0o777 & !self.rules.umask, default_mode))
        };
        state.new_mode.get_or_insert_with(read).1
    }

    fn compare(
        &self,
        listed: &Listed<'_>,
        wanted: &Wanted,
        (dir, path): (&DirHandle, &Path),
        status: Status,
    ) -> Compared {
        let options = &self.rules.options;
        let source = listed.status.attributes;
        let found = status.attributes;
        let has_time = self.rules.is_same_time(found.modified, source.modified);
        let has_content = match source.kind {
            EntryKind::File if found.len != source.len => false,
            EntryKind::File if options.checksum => (listed.has_content)(dir, path),
            EntryKind::File => options.size_only || has_time && !options.ignore_times,
            EntryKind::Link => dir.read_link(path).is_ok_and(|to| to.as_bytes() == listed.target),
            _ => status.special == listed.status.special,
        };
        let (user, group) = status.owner.unzip();
        let is_other =
            |wanted: Option<u32>, found: Option<u32>| wanted.zip(found).is_some_and(|(a, b)| a != b);
        let changes = self.rules.changes(wanted, found.mode, || dir.extended_attributes(path));
        // Setting unreadable attributes reports the cause.
        let has_changes =
            |acls: bool| changes.as_ref().map_or(!acls, |all| all.iter().any(|it| is_acl(&it.0) == acls));
        let has_mode = source.kind == EntryKind::Link
            || found.mode == wanted.mode
            || !(options.perms
                || options.executability && (found.mode & 0o111 == 0) != (wanted.mode & 0o111 == 0));
        let differs = [
            found.len != source.len,
            wanted.modified.is_some() && !has_time,
            !has_mode,
            is_other(wanted.owner[0], user),
            is_other(wanted.owner[1], group),
            has_changes(true),
            has_changes(false),
        ];
        Compared { status, has_content, differs }
    }

    /// Returns the first of the best matches for one of `names` below `--link-dest`.
    fn older<'a>(
        &'a self,
        listed: &Listed<'_>,
        wanted: &Wanted,
        names: impl IntoIterator<Item = &'a Path>,
    ) -> Option<Older<'a>> {
        let snapshots = self.older.get()?;
        let places = names.into_iter().flat_map(|name| snapshots.iter().map(move |older| (older, name)));
        let matches = places.filter_map(|(older @ (_, dir), name)| {
            let status = dir.status(name).ok().filter(|it| class(it) == class(&listed.status))?;
            Some((older, name, self.compare(listed, wanted, (dir, name), status)))
        });
        matches.min_by_key(|(_, _, it)| (!it.has_content, !it.is_equal()))
    }

    fn flags(
        &self,
        listed: &Listed<'_>,
        wanted: &Wanted,
        update: char,
        found: Option<Compared>,
        is_linked: bool,
    ) -> String {
        let kind = listed.status.attributes.kind;
        let letter = b"fdLDS"[class(&listed.status)] as char;
        let Some(Compared { status, has_content, differs: [s, t, p, o, g, a, x] }) = found else {
            return format!("{update}{letter}+++++++++");
        };
        let c = match kind {
            EntryKind::File => update == '>' && self.rules.options.checksum,
            _ => kind != EntryKind::Directory && update == 'c',
        };
        // A new directory is compared with that below `--link-dest`, and its time counts even with `-O`.
        let shows_time = update == 'c' && kind == EntryKind::Directory && self.rules.options.times;
        let t =
            t || shows_time && !self.rules.is_same_time(status.attributes.modified, listed.inode.modified);
        let is_made = update == '>' || is_linked || update == 'c' && (!has_content || p || o || g || a || x);
        let gets_now = wanted.modified.is_none() && !shows_time && is_made;
        let all = [c, s, t || gets_now, p, o, g, false, a, x];
        let none = if update == '>' || all.contains(&true) { '.' } else { ' ' };
        // With `-t -J`, rsync has the small letter for a link, although it gets the current time.
        let is_capital = gets_now && !(kind == EntryKind::Link && self.rules.options.times);
        let letters = if is_capital { "csTpoguax" } else { "cstpoguax" }.chars().zip(all);
        [update, letter]
            .into_iter()
            .chain(letters.map(|(letter, is_set)| if is_set { letter } else { none }))
            .collect()
    }
}
