//! The options that leave an entry out.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use octopii_transfer::display_path;
use octopii_transfer::internal::is_unsafe_link;

use super::entry::EntryAtDestination;
use super::metadata::MetadataRules;
use crate::change::flags::EntryClass;
use crate::change::{Change, NOT_COPIED};
use crate::options::Options;

/// Why an entry is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SkipReason {
    /// `--existing`
    New,
    /// `--ignore-existing`
    Exists,
    /// Its class needs `-l`, `--specials`, or `--devices` and root.
    NotCopied,
    /// `--safe-links`
    UnsafeLink,
    /// `--max-size`
    TooLarge,
    /// `--min-size`
    TooSmall,
    /// `-u`
    NewerAtDestination,
}

/// Returns the first reason, in the order in which rsync checks them.
pub(super) fn should_skip(
    rules: &MetadataRules,
    entry: &EntryAtDestination<'_>,
) -> Option<SkipReason> {
    let options = &rules.options;
    if entry.is_root() {
        return None;
    }
    if options.existing && entry.occupant.is_none() {
        return Some(SkipReason::New);
    }
    // New entries can lie in an existing directory.
    let is_entered = entry.is_directory() && entry.occupant_of_its_class().is_some();
    if options.ignore_existing && entry.occupant.is_some() && !is_entered {
        return Some(SkipReason::Exists);
    }
    if !is_copied(rules, entry.class) {
        return Some(SkipReason::NotCopied);
    }
    match entry.class {
        EntryClass::Link if options.safe_links && is_unsafe_link(entry.target, entry.path) => {
            Some(SkipReason::UnsafeLink)
        }
        EntryClass::File if options.max_size.is_some_and(|max| entry.len > max) => {
            Some(SkipReason::TooLarge)
        }
        EntryClass::File if options.min_size.is_some_and(|min| entry.len < min) => {
            Some(SkipReason::TooSmall)
        }
        EntryClass::File if options.update && is_newer_at_destination(rules, entry) => {
            Some(SkipReason::NewerAtDestination)
        }
        _ => None,
    }
}

fn is_copied(rules: &MetadataRules, class: EntryClass) -> bool {
    match class {
        EntryClass::File | EntryClass::Directory => true,
        EntryClass::Link => rules.options.links,
        EntryClass::Device => rules.options.devices && rules.is_superuser(),
        EntryClass::Special => rules.options.specials,
    }
}

fn is_newer_at_destination(rules: &MetadataRules, entry: &EntryAtDestination<'_>) -> bool {
    let Some(found) = entry.occupant_of_its_class() else { return false };
    let time = found.attributes.modified;
    time > entry.inode.modified && !rules.is_same_time(time, entry.inode.modified)
}

impl SkipReason {
    /// Returns rsync's line about the entry, if the options ask for one.
    pub(super) fn notice(
        self,
        options: &Options,
        entry: &EntryAtDestination<'_>,
    ) -> Option<Change> {
        // The word of `--info`, and the number of `-v` that turn it on.
        let (topic, verbosity) = match self {
            Self::NotCopied => ("nonreg", 0),
            Self::UnsafeLink => ("name", 1),
            _ => ("skip", 2),
        };
        let is_shown =
            options.info.get(topic).map_or(options.verbose >= verbosity, |level| *level > 0);
        if !is_shown {
            return None;
        }
        let path = display_path(entry.path);
        let line = match self {
            Self::New if entry.is_directory() => format!("not creating new directory \"{path}\""),
            Self::New => format!("not creating new file \"{path}\""),
            Self::Exists => format!("{path} exists"),
            Self::NotCopied => format!("{NOT_COPIED} \"{path}\""),
            Self::UnsafeLink => {
                let target = display_path(OsStr::from_bytes(entry.target).as_ref());
                format!("ignoring unsafe symlink \"{path}\" -> \"{target}\"")
            }
            Self::TooLarge => format!("{path} is over max-size"),
            Self::TooSmall => format!("{path} is under min-size"),
            Self::NewerAtDestination => format!("{path} is newer"),
        };
        Some(if self == Self::NotCopied { Change::NotCopied(line) } else { Change::Notice(line) })
    }
}
