//! The content of a version as a value.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use octopii_testkit::Rng;
use octopii_vfs::{EntryKind, OpenMode, Timestamp, Vfs, VfsDir};

/// Entries by their paths, without the root.
pub(crate) type Tree = BTreeMap<PathBuf, Entry>;

/// A file with the position of its tree among all that were built.
pub(crate) const BUILD: &str = "build";

/// Length of a file that travels alone, and not in a pack.
pub(crate) const LARGE: usize = (1 << 20) + 1;

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    Directory(u32),
    File(u32, Vec<u8>),
    Link(PathBuf),
}

pub(crate) fn random_file(rng: &mut Rng, len: usize) -> Entry {
    let mut content = vec![0; len];
    rng.fill(&mut content);
    Entry::File(rng.pick(&[0o444, 0o444, 0o555]), content)
}

/// Returns the successor of a tree. Most entries stay, and changed files often keep their size.
pub(crate) fn build(number: u8, mut tree: Tree, rng: &mut Rng) -> Tree {
    tree.insert(BUILD.into(), Entry::File(0o444, vec![number]));
    tree.insert("dir".into(), Entry::Directory(0o755));
    for path in ["a", "dir/b", "dir/c"].map(PathBuf::from) {
        if !tree.contains_key(&path) || rng.one_in(3) {
            let len = rng.pick(&[0, 700, 700, 700, 3000]);
            tree.insert(path, random_file(rng, len));
        }
    }
    if let Some(Entry::File(_, large)) = tree.get_mut(Path::new("large"))
        && rng.one_in(3)
    {
        large[rng.below(LARGE as u64) as usize] ^= 1;
    }
    if rng.one_in(2) {
        tree.retain(|path, _| !path.starts_with("any"));
        match rng.below(4) {
            0 => tree
                .extend([("any".into(), Entry::Link(rng.pick(&["a", "dir", "/outside"]).into()))]),
            1 => tree.extend([("any".into(), random_file(rng, 100))]),
            2 => {
                tree.extend([
                    ("any".into(), Entry::Directory(0o750)),
                    ("any/d".into(), random_file(rng, 9)),
                ]);
            }
            _ => {}
        }
    }
    tree
}

/// Writes a source. All its files have the same time, as in a reproducible build.
pub(crate) fn write(vfs: &dyn Vfs, root: &Path, tree: &Tree) -> io::Result<()> {
    vfs.create_dir_all(root)?;
    let (dir, time) = (vfs.open_dir(root)?, Some(Timestamp { seconds: 1000, nanoseconds: 0 }));
    dir.set_attributes(Path::new(""), 0o755, None)?;
    tree.iter().try_for_each(|(path, entry)| match entry {
        Entry::Directory(mode) => {
            dir.create_dir(path).and_then(|()| dir.set_attributes(path, *mode, time))
        }
        Entry::File(mode, content) => {
            dir.open(path, OpenMode::CreateNew)?.write_all_at(content, 0)?;
            dir.set_attributes(path, mode | 0o200, time)
        }
        Entry::Link(target) => dir.create_link(path, target.as_os_str()),
    })
}

pub(crate) fn read(vfs: &dyn Vfs, root: &Path) -> io::Result<Tree> {
    let mut tree = Tree::new();
    read_below(&*vfs.open_dir(root)?, Path::new(""), &mut tree).map(|()| tree)
}

fn read_below(dir: &dyn VfsDir, parent: &Path, tree: &mut Tree) -> io::Result<()> {
    for path in dir.names(parent)?.into_iter().map(|name| parent.join(name)) {
        let found = dir.attributes(&path)?;
        let entry = match found.kind {
            EntryKind::Directory => {
                read_below(dir, &path, tree).map(|()| Entry::Directory(found.mode))?
            }
            EntryKind::Link => Entry::Link(dir.read_link(&path)?.into()),
            _ => {
                let mut content = vec![0; found.len as usize];
                dir.open(&path, OpenMode::Read)?.read_exact_at(&mut content, 0)?;
                Entry::File(found.mode, content)
            }
        };
        tree.insert(path, entry);
    }
    Ok(())
}

pub(crate) fn describe(entry: Option<&Entry>) -> String {
    match entry {
        None => "missing".to_owned(),
        Some(Entry::Directory(mode)) => format!("a directory with mode {mode:o}"),
        Some(Entry::File(mode, content)) => {
            format!("a file with mode {mode:o} and {} B from {:?}", content.len(), content.first())
        }
        Some(Entry::Link(target)) => format!("a link to {}", target.display()),
    }
}
