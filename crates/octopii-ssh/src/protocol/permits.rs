//! What the source host of `send --from` may store on a destination.
//!
//! The command derives the permits from its own command line, and each destination enforces them.
//! So a source host that is not trustworthy can do no more than the user has asked for.

use std::ffi::OsString;
use std::path::PathBuf;

use octopii_transfer::{Depth, Exclude};
use serde::{Deserialize, Serialize};

/// The job of a destination.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Permits {
    /// The only names that the destination accepts.
    pub items: Vec<Permit>,
    /// Whether directories can contain symbolic links.
    pub links: bool,
    /// Whether the command has the option `-l`.
    pub explicit_links: bool,
    /// Whether the command has the option `-p`.
    pub source_modes: bool,
    /// Whether the command has the option `--exit-code`.
    pub only_compares: bool,
    /// Maximum number of entries to remove from each directory.
    pub max_delete: Option<u64>,
    /// Whether that limit is for each transfer, and not for the whole command.
    pub is_watch: bool,
    /// The older copies to link from.
    pub link_dest: Vec<OsString>,
}

/// The permission for one file or directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Permit {
    pub(crate) name: OsString,
    /// The entries that stay as they are. `None` for a file.
    pub(crate) exclude: Option<PortableExclude>,
    /// Number of entries that earlier remote sides of this command have removed.
    pub(crate) removed: u64,
}

impl Permit {
    /// Permits a file with this name.
    pub fn file(name: OsString) -> Self {
        Self { name, exclude: None, removed: 0 }
    }

    /// Permits a directory with this name.
    pub fn directory(name: OsString, exclude: &Exclude) -> Self {
        Self { name, exclude: Some(exclude.into()), removed: 0 }
    }
}

/// An [`Exclude`] on its way to a host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PortableExclude {
    patterns: String,
    /// The listed paths, each with its depth.
    selected: Option<Vec<(OsString, Depth)>>,
}

impl From<&Exclude> for PortableExclude {
    fn from(exclude: &Exclude) -> Self {
        let selected = exclude
            .selected()
            .map(|paths| paths.map(|(path, depth)| (path.into(), depth)).collect());
        Self { patterns: exclude.as_text().to_owned(), selected }
    }
}

impl From<PortableExclude> for Exclude {
    fn from(portable: PortableExclude) -> Self {
        let mut exclude = Self::default();
        exclude.add(&portable.patterns);
        if let Some(paths) = portable.selected {
            exclude.select(paths.into_iter().map(|(path, depth)| (PathBuf::from(path), depth)));
        }
        exclude
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_and_lists_arrive_unchanged() {
        let mut exclude = Exclude::default();
        exclude.add("*\n!*.jpg");
        exclude.search("*/");
        assert_eq!(Exclude::from(PortableExclude::from(&exclude)), exclude);

        for listed in [&[Depth::Entry, Depth::Children, Depth::All][..], &[]] {
            exclude.select(listed.iter().map(|depth| (format!("a/{depth:?}").into(), *depth)));
            assert_eq!(Exclude::from(PortableExclude::from(&exclude)), exclude);
        }
    }
}
