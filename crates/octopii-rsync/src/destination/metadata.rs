//! The metadata that an entry gets at the destination.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

use octopii_transfer::display_path;
use octopii_transfer::internal::rules::{
    AttributeScope, Inode, SetMetadata, WantedAttributes, WantedInode,
};
use octopii_vfs::{ExtendedAttributes, Timestamp, VfsInode};
use rustix::fs::Mode;
use rustix::process::{getegid, geteuid, getgroups, umask};

use super::chmod::ChmodRule;
use crate::change::flags::EntryClass;
use crate::change::{Change, ChangeCallback};
use crate::error::{Error, ExitCode, describe};
use crate::names::{ACLS, OwnerIdMap, account, acl_entries, acl_kind, is_acl};
use crate::options::Options;

/// Tags of ACL entries.
const ACL_OWNER: u16 = 1;
const ACL_GROUP: u16 = 4;
const ACL_MASK: u16 = 16;
const ACL_OTHERS: u16 = 32;

/// What the options and the rights of this user make of the metadata of a source.
#[derive(Debug)]
pub(super) struct MetadataRules {
    pub(super) options: Options,
    chmod: Vec<ChmodRule>,
    pub(super) umask: u32,
    /// The groups that this user can give a file. `None` for root, which can choose users too.
    pub(super) groups: Option<Vec<u32>>,
    /// User and group of `--chown`.
    chown_user: Option<u32>,
    chown_group: Option<u32>,
    ids: OwnerIdMap,
}

/// What the destination adds to the metadata of one entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct MetadataContext {
    pub(super) class: EntryClass,
    /// Mode of the existing entry of this class.
    pub(super) found_mode: Option<u32>,
    /// Permissions that a new entry can have without `-p`.
    pub(super) new_mode: u32,
    /// Whether the entry only leads to the listed ones, and takes nothing from its source.
    pub(super) ignores_source: bool,
}

/// The metadata of one entry. `None` stays as it is.
#[derive(Debug, Default)]
pub(super) struct WantedMetadata {
    pub(super) mode: u32,
    pub(super) modified: Option<Timestamp>,
    pub(super) user: Option<u32>,
    pub(super) group: Option<u32>,
    attributes: Option<ExtendedAttributes>,
    /// Whether a directory keeps the set-group-id bit that it has inherited.
    inherits: bool,
}

/// Sets the metadata of one entry.
pub(super) struct MetadataSetter {
    pub(super) rules: Arc<MetadataRules>,
    pub(super) report: ChangeCallback,
    pub(super) path: PathBuf,
    pub(super) metadata_context: MetadataContext,
    /// The time of the existing entry, if that can stay within `--modify-window`.
    pub(super) tolerated_time: Option<Timestamp>,
}

impl WantedMetadata {
    /// Returns the wanted user and group, with those of `other` where the options set none.
    pub(super) fn owner_or(&self, other: (u32, u32)) -> (u32, u32) {
        (self.user.unwrap_or(other.0), self.group.unwrap_or(other.1))
    }
}

impl MetadataRules {
    pub(super) fn new(options: &Options) -> Result<Self, Error> {
        // There is no call that only reads it. A file created meanwhile is private.
        let mask = umask(Mode::RWXG | Mode::RWXO);
        umask(mask);
        let umask = u32::from(mask.bits() as u16);
        let parse = |item| {
            ChmodRule::parse(item, umask).ok_or_else(|| {
                Error::new(ExitCode::USAGE, format!("--chmod has an invalid item: {item:?}"))
            })
        };
        let chmod = options
            .chmod
            .iter()
            .flat_map(|items| items.split(','))
            .map(parse)
            .collect::<Result<_, _>>()?;
        let groups =
            getgroups().into_iter().flatten().chain([getegid()]).map(|group| group.as_raw());
        let groups = (!geteuid().is_root()).then(|| groups.collect());
        Ok(Self {
            options: options.clone(),
            chmod,
            umask,
            groups,
            chown_user: None,
            chown_group: None,
            ids: OwnerIdMap::default(),
        })
    }

    /// Looks the names of `--chown` up. Returns a line for each unknown one, which then has no
    /// effect, as in rsync.
    pub(super) fn resolve_chown(&mut self) -> Vec<String> {
        let both = self.options.chown.as_deref().unwrap_or_default();
        let (user, group) = both.split_once(':').unwrap_or((both, ""));
        let mut unknown = Vec::new();
        let mut resolve = |kind, name: &str| {
            if name.is_empty() {
                return None;
            }
            let id = name.parse().ok().or_else(|| account(kind, name).map(|(_, id)| id));
            if id.is_none() {
                unknown.push(format!("--chown: the receiver has no user or group {name:?}"));
            }
            id
        };
        self.chown_user = resolve('u', user);
        self.chown_group = resolve('g', group);
        unknown
    }

    pub(super) fn is_superuser(&self) -> bool {
        self.groups.is_none()
    }

    pub(super) fn wanted(
        &self,
        source: &Inode,
        metadata_context: MetadataContext,
    ) -> WantedMetadata {
        let MetadataContext { class, found_mode, new_mode, ignores_source } = metadata_context;
        let inherits = class == EntryClass::Directory
            && found_mode.is_none()
            && (ignores_source || !self.options.perms);
        if ignores_source {
            return WantedMetadata {
                mode: found_mode.unwrap_or(new_mode),
                inherits,
                ..WantedMetadata::default()
            };
        }
        WantedMetadata {
            mode: self.mode(source, metadata_context),
            modified: self.sets_time(class).then_some(source.modified),
            user: self.user(source),
            group: self.group(source),
            attributes: self.copied_attributes(source),
            inherits,
        }
    }

    fn mode(&self, source: &Inode, metadata_context: MetadataContext) -> u32 {
        let is_directory = metadata_context.class == EntryClass::Directory;
        let mode = self
            .chmod
            .iter()
            .fold(source.mode, |mode, item| item.apply(mode, source.mode, is_directory));
        if self.options.perms {
            return mode;
        }
        let Some(found) = metadata_context.found_mode else {
            return mode & metadata_context.new_mode;
        };
        if !self.options.executability || metadata_context.class != EntryClass::File {
            found
        } else if mode & 0o111 == 0 {
            found & !0o111
        } else if found & 0o111 == 0 {
            // Whoever can read the file can run it.
            found | (found & 0o444) >> 2
        } else {
            found
        }
    }

    fn user(&self, source: &Inode) -> Option<u32> {
        if !self.options.owner || !self.is_superuser() {
            return None;
        }
        let (user, _) = source.owner?;
        Some(self.chown_user.unwrap_or_else(|| self.local_id('u', user, source)))
    }

    fn group(&self, source: &Inode) -> Option<u32> {
        if !self.options.group {
            return None;
        }
        let (_, group) = source.owner?;
        let group = self.chown_group.unwrap_or_else(|| self.local_id('g', group, source));
        self.groups.as_ref().is_none_or(|own| own.contains(&group)).then_some(group)
    }

    /// Returns the id of the user or the group with the same name on this machine.
    fn local_id(&self, kind: char, id: u32, source: &Inode) -> u32 {
        if self.options.numeric_ids { id } else { self.ids.get(kind, id, &source.attributes) }
    }

    fn copied_attributes(&self, source: &Inode) -> Option<ExtendedAttributes> {
        if !self.options.acls && !self.options.xattrs {
            return None;
        }
        let mut attributes: Vec<_> =
            source.attributes.iter().filter(|(name, _)| self.includes(name)).cloned().collect();
        let local = |tag, id| acl_kind(tag).map_or(id, |kind| self.local_id(kind, id, source));
        for (_, acl) in attributes.iter_mut().filter(|(name, _)| is_acl(name)) {
            *acl = map_acl(acl, |(tag, bits, id)| (tag, bits, local(tag, id)));
        }
        Some(attributes)
    }

    pub(super) fn sets_time(&self, class: EntryClass) -> bool {
        let is_omitted = match class {
            EntryClass::Directory => self.options.omit_dir_times,
            EntryClass::Link => self.options.omit_link_times,
            _ => false,
        };
        self.options.times && !is_omitted
    }

    pub(super) fn is_same_time(&self, a: Timestamp, b: Timestamp) -> bool {
        u64::try_from(self.options.modify_window)
            .map_or(a == b, |window| a.seconds.abs_diff(b.seconds) <= window)
    }

    /// Returns the extended attributes for an entry that has this `mode` now. `None` if the options
    /// copy none.
    pub(super) fn attributes(
        &self,
        wanted: &WantedMetadata,
        mode: u32,
    ) -> Option<WantedAttributes<'_>> {
        let mut values = wanted.attributes.clone()?;
        // Three entries of an ACL are the mode, which has its own rules.
        let permissions = |tag, bits| match tag {
            ACL_OWNER => (mode >> 6 & 7) as u16,
            ACL_MASK => (mode >> 3 & 7) as u16,
            ACL_OTHERS => (mode & 7) as u16,
            _ => bits,
        };
        for (_, acl) in values.iter_mut().filter(|(name, _)| name == ACLS[0]) {
            *acl = map_acl(acl, |(tag, bits, id)| (tag, permissions(tag, bits), id));
        }
        Some(WantedAttributes { values: Cow::Owned(values), scope: self })
    }
}

impl AttributeScope for MetadataRules {
    fn includes(&self, name: &OsStr) -> bool {
        let has = |start: &str| name.as_bytes().starts_with(start.as_bytes());
        let is_own =
            has("system.") || has("octopii.") || has("user.octopii.") || has("user.rsync.%");
        let is_allowed = self.is_superuser() || has("user.") || cfg!(target_os = "macos");
        if is_acl(name) { self.options.acls } else { self.options.xattrs && is_allowed && !is_own }
    }
}

impl SetMetadata for MetadataSetter {
    fn set(&self, target: io::Result<Box<dyn VfsInode>>, source: &Inode) {
        if let Err(e) = self.write(target, &self.rules.wanted(source, self.metadata_context)) {
            let path = display_path(&self.path);
            (self.report)(Change::Error(format!(
                "cannot set the metadata of ./{path}: {}",
                describe(&e)
            )));
        }
    }

    fn prepare_directory(&self, target: io::Result<Box<dyn VfsInode>>, source: &Inode) {
        let mut wanted = self.rules.wanted(source, self.metadata_context);
        wanted.mode |= 0o700;
        wanted.modified = None;
        if let Err(e) = self.write(target, &wanted) {
            tracing::debug!(
                target: "octopii::rsync::destination::metadata",
                "cannot set a directory's metadata yet; trying again after its content has \
                 arrived: {e}"
            );
        }
    }
}

impl MetadataSetter {
    /// Returns the first error. Blocks.
    fn write(
        &self,
        target: io::Result<Box<dyn VfsInode>>,
        wanted: &WantedMetadata,
    ) -> io::Result<()> {
        // Other runs can use the destination itself.
        if self.metadata_context.ignores_source && self.path.as_os_str().is_empty() {
            return Ok(());
        }
        let target = target?;
        let status = target.status()?;
        let found = status.attributes;
        let is_close_enough = |time| {
            self.tolerated_time == Some(found.modified)
                && self.rules.is_same_time(time, found.modified)
        };
        let inherited = if wanted.inherits { found.mode & 0o2000 } else { 0 };
        let inode = WantedInode {
            owner: status.owner.map(|owner| wanted.owner_or(owner)),
            attributes: self.rules.attributes(wanted, found.mode),
            mode: wanted.mode | inherited,
            mode_without_acl: None,
            modified: wanted.modified.filter(|time| !is_close_enough(*time)),
        };
        inode.write(&*target, status)?.into_result()
    }
}

impl fmt::Debug for MetadataSetter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setter").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Returns the permissions that a default ACL allows a new entry.
pub(super) fn default_mode(acl: &[u8]) -> u32 {
    let bits =
        |tag| acl_entries(acl).find(|entry| entry.0 == tag).map(|entry| u32::from(entry.1 & 7));
    [bits(ACL_OWNER), bits(ACL_MASK).or(bits(ACL_GROUP)), bits(ACL_OTHERS)]
        .iter()
        .fold(0, |mode, bits| mode << 3 | bits.unwrap_or(0))
}

/// Returns an ACL with changed entries, in the order of Linux.
fn map_acl(acl: &[u8], change: impl Fn((u16, u16, u32)) -> (u16, u16, u32)) -> Vec<u8> {
    let mut entries: Vec<_> = acl_entries(acl).map(change).collect();
    entries.sort_by_key(|(tag, _, id)| (*tag, *id));
    let encode = |(tag, bits, id)| {
        (u64::from(tag) | u64::from(bits) << 16 | u64::from(id) << 32).to_le_bytes()
    };
    acl.iter().copied().take(4).chain(entries.into_iter().flat_map(encode)).collect()
}
