//! The metadata that an entry gets at the destination.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;

use octopii::transfer::judge::Inode;
use octopii_vfs::{EntryKind, ExtendedAttributes, Status, Timestamp, VfsInode};
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, getgroups, umask};

use crate::rsync::chmod::Chmod;
use crate::rsync::names::{ACLS, LocalIds, account, acl_entries, acl_kind, is_acl};
use crate::rsync::options::{Options, Refusal};

/// Tags of ACL entries.
const ACL_OWNER: u16 = 1;
const ACL_GROUP: u16 = 4;
const ACL_MASK: u16 = 16;
const ACL_OTHERS: u16 = 32;

/// What the options and the rights of this user make of the metadata of a source.
#[derive(Debug)]
pub(super) struct Rules {
    pub(super) options: Options,
    chmod: Vec<Chmod>,
    pub(super) umask: u32,
    /// The groups that this user can give a file. `None` for root, which can choose users too.
    pub(super) groups: Option<Vec<u32>>,
    /// User and group of `--chown`.
    chown: [Option<u32>; 2],
    ids: LocalIds,
}

/// What the destination adds to the metadata of one entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Place {
    pub(super) kind: EntryKind,
    /// Mode of the existing entry of this kind.
    pub(super) found_mode: Option<u32>,
    /// Permissions that a new entry can have without `-p`.
    pub(super) new_mode: u32,
    /// Whether the entry only leads to the listed ones, and takes nothing from its source.
    pub(super) is_bare: bool,
}

/// The metadata of one entry. `None` stays as it is.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    pub(super) mode: u32,
    pub(super) modified: Option<Timestamp>,
    pub(super) owner: [Option<u32>; 2],
    attributes: Option<ExtendedAttributes>,
    /// Whether a directory keeps the set-group-id bit that it has inherited.
    inherits: bool,
}

/// An existing entry of the same kind as a listed one, at the destination or below `--link-dest`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Compared {
    pub(super) status: Status,
    pub(super) has_content: bool,
    /// Whether the size, the time, the mode, the user, the group, the ACLs and the other attributes differ.
    pub(super) differs: [bool; 7],
}

impl Compared {
    pub(super) fn is_equal(&self) -> bool {
        self.has_content && !self.differs.contains(&true)
    }
}

impl Rules {
    pub(super) fn new(options: &Options) -> Result<Self, Refusal> {
        // There is no call that only reads it. A file created meanwhile is private.
        let mask = umask(Mode::RWXG | Mode::RWXO);
        umask(mask);
        let umask = u32::from(mask.bits() as u16);
        let parse = |item| {
            Chmod::parse(item, umask).ok_or_else(|| (1, format!("--chmod cannot have the item {item:?}")))
        };
        let chmod =
            options.chmod.iter().flat_map(|items| items.split(',')).map(parse).collect::<Result<_, _>>()?;
        let groups = getgroups().into_iter().flatten().chain([getegid()]).map(|group| group.as_raw());
        let groups = (!geteuid().is_root()).then(|| groups.collect());
        Ok(Self {
            options: options.clone(),
            chmod,
            umask,
            groups,
            chown: [None; 2],
            ids: LocalIds::default(),
        })
    }

    /// Looks the names of `--chown` up. Returns a line for each unknown one, which then has no effect, as in rsync.
    pub(super) fn resolve_chown(&mut self) -> Vec<String> {
        let names = self.options.chown.iter().flat_map(|both| both.splitn(2, ':'));
        let resolve = |((name, kind), id): ((&str, char), &mut Option<u32>)| {
            *id =
                name.parse().ok().or_else(|| Some(account(kind, Some(name).filter(|it| !it.is_empty())?)?.1));
            (id.is_none() && !name.is_empty())
                .then(|| format!("--chown: the receiver does not know {name:?}"))
        };
        names.zip(['u', 'g']).zip(&mut self.chown).filter_map(resolve).collect()
    }

    pub(super) fn wanted(&self, source: &Inode, place: Place) -> Wanted {
        let options = &self.options;
        let is_directory = place.kind == EntryKind::Directory;
        let inherits = is_directory && place.found_mode.is_none() && (place.is_bare || !options.perms);
        if place.is_bare {
            return Wanted {
                mode: place.found_mode.unwrap_or(place.new_mode),
                inherits,
                ..Wanted::default()
            };
        }
        let mode =
            self.chmod.iter().fold(source.mode, |mode, item| item.apply(mode, source.mode, is_directory));
        let mode = match place.found_mode {
            _ if options.perms => mode,
            None => mode & place.new_mode,
            Some(found) if !options.executability || place.kind != EntryKind::File => found,
            Some(found) if mode & 0o111 == 0 => found & !0o111,
            Some(found) if found & 0o111 == 0 => found | (found & 0o444) >> 2,
            Some(found) => found,
        };
        let local =
            |kind, id| if options.numeric_ids { id } else { self.ids.get(kind, id, &source.attributes) };
        let (user, group) = source.owner.unzip();
        let user = user.filter(|_| options.owner && self.groups.is_none());
        let user = user.map(|id| self.chown[0].unwrap_or_else(|| local('u', id)));
        let group = group.filter(|_| options.group).map(|id| self.chown[1].unwrap_or_else(|| local('g', id)));
        let group = group.filter(|id| self.groups.as_ref().is_none_or(|own| own.contains(id)));
        let mut attributes: Vec<_> =
            source.attributes.iter().filter(|(name, _)| self.copies(name)).cloned().collect();
        for (_, acl) in attributes.iter_mut().filter(|(name, _)| is_acl(name)) {
            *acl =
                map_acl(acl, |(tag, bits, id)| (tag, bits, acl_kind(tag).map_or(id, |kind| local(kind, id))));
        }
        let modified = self.sets_time(place.kind).then_some(source.modified);
        let attributes = (options.acls || options.xattrs).then_some(attributes);
        Wanted { mode, modified, owner: [user, group], attributes, inherits }
    }

    pub(super) fn sets_time(&self, kind: EntryKind) -> bool {
        let Options { times, omit_dir_times, omit_link_times, .. } = self.options;
        times
            && !(kind == EntryKind::Directory && omit_dir_times || kind == EntryKind::Link && omit_link_times)
    }

    pub(super) fn is_same_time(&self, a: Timestamp, b: Timestamp) -> bool {
        u64::try_from(self.options.modify_window)
            .map_or(a == b, |window| a.seconds.abs_diff(b.seconds) <= window)
    }

    /// Returns whether the options copy this extended attribute, and remove it if the source lacks it.
    fn copies(&self, name: &OsStr) -> bool {
        let has = |start: &str| name.as_bytes().starts_with(start.as_bytes());
        let is_own = has("system.") || has("octopii.") || has("user.octopii.") || has("user.rsync.%");
        let is_allowed = self.groups.is_none() || has("user.") || cfg!(target_os = "macos");
        if is_acl(name) { self.options.acls } else { self.options.xattrs && is_allowed && !is_own }
    }

    /// Returns the extended attributes to set or remove, for an entry with this mode. Calls `read` if it matters.
    pub(super) fn changes(
        &self,
        wanted: &Wanted,
        mode: u32,
        read: impl FnOnce() -> io::Result<ExtendedAttributes>,
    ) -> io::Result<Vec<(OsString, Option<Vec<u8>>)>> {
        let Some(wanted) = &wanted.attributes else { return Ok(Vec::new()) };
        let present = read()?;
        let mut wanted = wanted.clone();
        // Three entries of an ACL are the mode, which has its own rules.
        for (_, acl) in wanted.iter_mut().filter(|(name, _)| name == ACLS[0]) {
            let shift =
                |tag| [(ACL_OWNER, 6), (ACL_MASK, 3), (ACL_OTHERS, 0)].into_iter().find(|it| it.0 == tag);
            *acl = map_acl(acl, |(tag, bits, id)| {
                (tag, shift(tag).map_or(bits, |it| (mode >> it.1 & 7) as u16), id)
            });
        }
        // With SELinux, every file has a label.
        let is_extra = |name: &OsStr| {
            self.copies(name) && name != "security.selinux" && wanted.iter().all(|it| it.0 != name)
        };
        let extra: Vec<_> =
            present.iter().filter(|it| is_extra(&it.0)).map(|it| (it.0.clone(), None)).collect();
        let missing =
            wanted.into_iter().filter(|it| !present.contains(it)).map(|(name, value)| (name, Some(value)));
        Ok(extra.into_iter().chain(missing).collect())
    }

    /// Sets the metadata. A time within `--modify-window` stays if it is `old_time`. Returns the first error. Blocks.
    pub(super) fn apply(
        &self,
        target: &dyn VfsInode,
        wanted: &Wanted,
        old_time: Option<Timestamp>,
    ) -> io::Result<()> {
        let Status { attributes: found, owner, .. } = target.status()?;
        let mut mode = wanted.mode | if wanted.inherits { found.mode & 0o2000 } else { 0 };
        let mut result = Ok(());
        let mut is_changed = false;
        // First, because a new owner clears set-id bits and capabilities.
        if let Some((user, group)) = owner
            && let new = (wanted.owner[0].unwrap_or(user), wanted.owner[1].unwrap_or(group))
            && new != (user, group)
        {
            result = target.set_owner(new.0, new.1);
            is_changed = true;
            // The program would run with the rights of the wrong user.
            mode &= if result.is_ok() { !0 } else { !0o6000 };
        }
        let mut set_attributes = || {
            let mut changes = self.changes(wanted, found.mode, || target.extended_attributes())?;
            // Only root can change attributes of `user.` without write access, which an ACL takes away again.
            if !changes.is_empty() && found.mode & 0o600 != 0o600 && self.groups.is_some() {
                target.set_mode(found.mode | 0o600)?;
            }
            changes.sort_by_key(|(name, _)| is_acl(name));
            is_changed |= !changes.is_empty();
            changes
                .iter()
                .map(|(name, value)| target.set_extended_attribute(name, value.as_deref()))
                .fold(Ok(()), Result::and)
        };
        result = result.and(set_attributes());
        if found.kind != EntryKind::Link && (is_changed || mode != found.mode) {
            result = result.and(target.set_mode(mode));
        }
        let stays = |time| {
            time == found.modified
                || old_time == Some(found.modified) && self.is_same_time(time, found.modified)
        };
        result.and(
            wanted.modified.filter(|time| !stays(*time)).map_or(Ok(()), |time| target.set_modified(time)),
        )
    }
}

/// Returns the permissions that a default ACL allows a new entry.
pub(super) fn default_mode(acl: &[u8]) -> u32 {
    let bits = |tag| acl_entries(acl).find(|entry| entry.0 == tag).map(|entry| u32::from(entry.1 & 7));
    [bits(ACL_OWNER), bits(ACL_MASK).or(bits(ACL_GROUP)), bits(ACL_OTHERS)]
        .iter()
        .fold(0, |mode, bits| mode << 3 | bits.unwrap_or(0))
}

/// Returns an ACL with changed entries, in the order of Linux.
fn map_acl(acl: &[u8], change: impl Fn((u16, u16, u32)) -> (u16, u16, u32)) -> Vec<u8> {
    let mut entries: Vec<_> = acl_entries(acl).map(change).collect();
    entries.sort_by_key(|(tag, _, id)| (*tag, *id));
    let encode =
        |(tag, bits, id)| (u64::from(tag) | u64::from(bits) << 16 | u64::from(id) << 32).to_le_bytes();
    acl.iter().copied().take(4).chain(entries.into_iter().flat_map(encode)).collect()
}
