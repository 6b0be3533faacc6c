//! Names of users and groups, and the identity of hard links. Both travel as attributes that no
//! receiver stores.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::process::Command;

use octopii_vfs::internal::read_file;
use octopii_vfs::{EntryKind, ExtendedAttributes, RealVfs, Status};
use parking_lot::Mutex;

use super::options::Options;

/// Lines such as `u1000:ann` and `g100:users`.
const NAMES: &str = "octopii.names";
/// Device and inode of an entry with several names.
pub(super) const INODE: &str = "octopii.inode";
pub(super) const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];

/// Maximum number of remembered answers. After that, ids without an answer stay numbers.
const MAX_KNOWN: usize = 1 << 16;

/// Adds the attributes of this module to those of a source entry.
pub(super) fn describe(options: &Options, status: &Status, attributes: &mut ExtendedAttributes) {
    let (user, group) = status.owner.unwrap_or_default();
    let acls = attributes.iter().filter(|(name, _)| is_acl(name));
    let named = acls
        .flat_map(|(_, acl)| acl_entries(acl))
        .filter_map(|(tag, _, id)| Some((acl_kind(tag)?, id)));
    let ids = [options.owner.then_some(('u', user)), options.group.then_some(('g', group))]
        .into_iter()
        .flatten();
    // The id 0 is root everywhere, under any name.
    let ids = ids.chain(named).filter(|(_, id)| *id != 0 && !options.numeric_ids);
    let line = |(kind, id): (char, u32)| {
        Some(format!("{kind}{id}:{}\n", account(kind, &id.to_string())?.0))
    };
    let names: String = ids.filter_map(line).collect();
    attributes.extend((!names.is_empty()).then(|| (NAMES.into(), names.into_bytes())));
    if options.hard_links && status.links > 1 && status.attributes.kind != EntryKind::Directory {
        let (device, inode) = status.attributes.id;
        attributes.push((INODE.into(), [device, inode].map(u64::to_le_bytes).concat()));
    }
    attributes.sort();
}

/// The local ids for those of the sender. A file that has changed in transit comes without names,
/// and needs them too.
#[derive(Debug, Default)]
pub(super) struct OwnerIdMap(Mutex<BTreeMap<(char, u32), u32>>);

impl OwnerIdMap {
    /// Returns the id with the same name, or else the same id. `kind` is `u` or `g`.
    pub(super) fn get(&self, kind: char, id: u32, attributes: &ExtendedAttributes) -> u32 {
        let mut known = self.0.lock();
        if !known.contains_key(&(kind, id)) && id != 0 && known.len() < MAX_KNOWN {
            let lines = String::from_utf8_lossy(value(attributes, NAMES).unwrap_or_default());
            let start = format!("{kind}{id}:");
            let name = lines
                .lines()
                .find_map(|line| line.strip_prefix(&start))
                .filter(|name| name.len() < 256);
            known.extend(
                name.map(|name| ((kind, id), account(kind, name).map_or(id, |(_, id)| id))),
            );
        }
        known.get(&(kind, id)).copied().unwrap_or(id)
    }
}

/// Returns name and id of the user (`u`) or group (`g`) with this name or id. Blocks.
pub(super) fn account(kind: char, key: &str) -> Option<(String, u32)> {
    type Accounts = BTreeMap<(char, String), Option<(String, u32)>>;
    static KNOWN: Mutex<Accounts> = Mutex::new(BTreeMap::new());
    let mut known = KNOWN.lock();
    let database = if kind == 'u' { "passwd" } else { "group" };
    let find = |table: Vec<u8>| {
        String::from_utf8_lossy(&table).lines().find_map(|line| {
            match line.split(':').collect::<Vec<_>>()[..] {
                [name, _, id, ..] if name == key || id == key => {
                    Some((name.to_owned(), id.parse().ok()?))
                }
                _ => None,
            }
        })
    };
    let look_up = || {
        // A static binary cannot load the modules for LDAP and the like.
        let ask = || find(Command::new("getent").args(["--", database, key]).output().ok()?.stdout);
        read_file(&RealVfs, format!("/etc/{database}").as_ref(), 64 << 20)
            .ok()
            .and_then(find)
            .or_else(ask)
    };
    match known.len() < MAX_KNOWN {
        true => known.entry((kind, key.to_owned())).or_insert_with(look_up).clone(),
        false => known.get(&(kind, key.to_owned()))?.clone(),
    }
}

pub(super) fn value<'a>(attributes: &'a ExtendedAttributes, name: &str) -> Option<&'a [u8]> {
    attributes.iter().find(|(known, _)| known == name).map(|(_, value)| &value[..])
}

pub(super) fn is_acl(name: &OsStr) -> bool {
    ACLS.iter().any(|acl| name == *acl)
}

/// Returns tag, permissions and id of each entry in an ACL of Linux.
pub(super) fn acl_entries(acl: &[u8]) -> impl Iterator<Item = (u16, u16, u32)> {
    let entries = acl
        .get(4..)
        .unwrap_or_default()
        .as_chunks()
        .0
        .iter()
        .map(|entry| u64::from_le_bytes(*entry));
    entries.map(|entry| (entry as u16, (entry >> 16) as u16, (entry >> 32) as u32))
}

/// Returns `u` or `g` for the tag of an ACL entry that names a user or a group.
pub(super) fn acl_kind(tag: u16) -> Option<char> {
    [(2, 'u'), (8, 'g')].into_iter().find(|(known, _)| *known == tag).map(|(_, kind)| kind)
}
