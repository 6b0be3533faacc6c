//! What has happened to an entry, and the eleven characters with which `-i` shows it.

use std::fmt::{self, Write};

use octopii_vfs::{EntryKind, SpecialFile, Status};
use serde::{Deserialize, Serialize};

/// The kinds of entries that rsync tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryClass {
    File,
    Directory,
    Link,
    Device,
    /// A pipe or a socket.
    Special,
}

/// A host sends the flags as their text, such as `>f.st......`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) enum Flags {
    Removed,
    Listed {
        update: UpdateKind,
        class: EntryClass,
        /// `None` for a new entry.
        changes: Option<ChangedAttributes>,
    },
}

/// How an entry has got its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateKind {
    Transferred,
    /// Made at the destination, without content from the source.
    Created,
    HardLinked,
    Kept,
}

/// The parts of an entry that differ from its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ChangedAttributes {
    /// The checksum of a file, the target of a link, or the number of a device.
    pub(crate) value: bool,
    pub(crate) size: bool,
    pub(crate) time: bool,
    /// Whether the new time is that of the transfer, instead of that of the source.
    pub(crate) is_time_now: bool,
    pub(crate) mode: bool,
    pub(crate) user: bool,
    pub(crate) group: bool,
    pub(crate) acls: bool,
    pub(crate) attributes: bool,
}

impl EntryClass {
    pub(crate) const ALL: [Self; 5] =
        [Self::File, Self::Directory, Self::Link, Self::Device, Self::Special];

    pub(crate) fn of(status: &Status) -> Self {
        match (status.attributes.kind, status.special) {
            (EntryKind::File, _) => Self::File,
            (EntryKind::Directory, _) => Self::Directory,
            (EntryKind::Link, _) => Self::Link,
            (_, Some(SpecialFile::Pipe | SpecialFile::Socket)) => Self::Special,
            _ => Self::Device,
        }
    }

    fn letter(self) -> char {
        match self {
            Self::File => 'f',
            Self::Directory => 'd',
            Self::Link => 'L',
            Self::Device => 'D',
            Self::Special => 'S',
        }
    }
}

impl UpdateKind {
    const ALL: [Self; 4] = [Self::Transferred, Self::Created, Self::HardLinked, Self::Kept];

    fn letter(self) -> char {
        match self {
            Self::Transferred => '>',
            Self::Created => 'c',
            Self::HardLinked => 'h',
            Self::Kept => '.',
        }
    }
}

impl ChangedAttributes {
    pub(crate) fn is_empty(self) -> bool {
        self == Self::default()
    }
}

impl Flags {
    pub(crate) fn is_transfer(self) -> bool {
        matches!(self, Self::Listed { update: UpdateKind::Transferred, .. })
    }

    /// Returns whether the entry is equal to the one that it was compared with.
    pub(crate) fn is_unchanged(self) -> bool {
        !self.is_transfer()
            && matches!(self, Self::Listed { changes: Some(changes), .. } if changes.is_empty())
    }

    pub(crate) fn is_only_time_of_directory(self) -> bool {
        let changes = Some(ChangedAttributes { time: true, ..ChangedAttributes::default() });
        self == Self::Listed { update: UpdateKind::Kept, class: EntryClass::Directory, changes }
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Listed { update, class, changes } = self else {
            return f.write_str("*deleting  ");
        };
        f.write_char(update.letter())?;
        f.write_char(class.letter())?;
        let Some(changes) = changes else { return f.write_str("+++++++++") };
        let columns = [
            ('c', changes.value),
            ('s', changes.size),
            (if changes.is_time_now { 'T' } else { 't' }, changes.time),
            ('p', changes.mode),
            ('o', changes.user),
            ('g', changes.group),
            // Times of access are not copied.
            ('u', false),
            ('a', changes.acls),
            ('x', changes.attributes),
        ];
        let unset = if self.is_unchanged() { ' ' } else { '.' };
        columns
            .into_iter()
            .try_for_each(|(letter, is_set)| f.write_char(if is_set { letter } else { unset }))
    }
}

impl From<Flags> for String {
    fn from(flags: Flags) -> Self {
        flags.to_string()
    }
}

/// Ignores the letters that this version does not know.
impl From<String> for Flags {
    fn from(text: String) -> Self {
        let mut letters = text.chars();
        let update = letters.next();
        let class = letters.next();
        if update == Some('*') {
            return Self::Removed;
        }
        let has = |letter| letters.as_str().contains(letter);
        let changes = ChangedAttributes {
            value: has('c'),
            size: has('s'),
            time: has('t') || has('T'),
            is_time_now: has('T'),
            mode: has('p'),
            user: has('o'),
            group: has('g'),
            acls: has('a'),
            attributes: has('x'),
        };
        Self::Listed {
            update: UpdateKind::ALL
                .into_iter()
                .find(|it| update == Some(it.letter()))
                .unwrap_or(UpdateKind::Kept),
            class: EntryClass::ALL
                .into_iter()
                .find(|it| class == Some(it.letter()))
                .unwrap_or(EntryClass::File),
            changes: (!has('+')).then_some(changes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_a_host_keep_their_text() {
        for text in [
            "*deleting  ",
            ">f+++++++++",
            ">f.........",
            ">fcstpog.ax",
            ">f..T......",
            ".d..t......",
            ".d         ",
            "hS         ",
            "cLc.t......",
            "cD+++++++++",
        ] {
            let flags = Flags::from(text.to_owned());
            assert_eq!(flags.to_string(), text);
            assert_eq!(flags.is_only_time_of_directory(), text == ".d..t......");
        }
        for unknown in ["", "é", "??????????????"] {
            assert!(Flags::from(unknown.to_owned()).is_unchanged());
        }
    }
}
