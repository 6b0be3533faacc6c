//! How often the sender lists directories, and listings that are wrong.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io};

use octopii_testkit::simulated;
use octopii_transfer::TransferPlan;

use octopii_vfs::internal::ChangedDirs;
use octopii_vfs::{
    Attributes, DirHandle, FileHandle, OpenMode, RealVfs, Timestamp, Vfs, VfsDir, VfsLayer,
};

use super::{counts, put};
use crate::nodes::{Node, names, quick};
use crate::sending::{Adjust, Sending, tree_plan};

/// Counts listings. Each has all names twice, as on XFS. The first one misses `saved` while that is
/// replaced, as on btrfs.
#[derive(Debug, Clone, Default)]
struct Listings(Arc<AtomicUsize>);

#[derive(Debug)]
struct ListedDir(DirHandle, Listings);

impl VfsLayer for Listings {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        Ok(Arc::new(ListedDir(RealVfs.open_dir(path)?, self.clone())))
    }
}

macro_rules! forward {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($arg: $type),*) -> io::Result<$result> {
            self.0.$name($($arg),*)
        })*
    };
}

impl VfsDir for ListedDir {
    fn names(&self, path: &Path) -> io::Result<Vec<OsString>> {
        let mut names = self.0.names(path)?;
        if self.1.0.fetch_add(1, Ordering::Relaxed) == 0 && names.iter().any(|name| name == "saved")
        {
            names.retain(|name| name != "saved");
            self.0.set_attributes(path, 0o755, Some(Timestamp::default()))?;
        }
        Ok([names.clone(), names].concat())
    }

    forward! {
        attributes(path: &Path) -> Attributes;
        open(path: &Path, mode: OpenMode) -> FileHandle;
        create_dir(path: &Path) -> ();
        read_link(path: &Path) -> OsString;
        create_link(path: &Path, target: &OsStr) -> ();
        rename(from: &Path, to: &Path, replace: bool) -> ();
        remove_file(path: &Path) -> ();
        remove_dir(path: &Path) -> ();
        set_attributes(path: &Path, mode: u32, modified: Option<Timestamp>) -> ();
        sync_dir(path: &Path) -> ();
        sync_file_system() -> ();
    }
}

fn nodes() -> (Node, Node, Arc<AtomicUsize>) {
    let listings = Listings::default();
    let (a, b) = (Node::with(1, Arc::new(listings.clone()), quick()), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    (a, b, listings.0)
}

fn pictures(delete: bool) -> TransferPlan {
    let mut options = tree_plan("tree").with(|it| it.set_delete(delete));
    let mut exclude = octopii_transfer::Exclude::default();
    exclude.add("*");
    exclude.search("*/");
    exclude.add("!*.jpg");
    options.set_exclude(exclude);
    options
}

#[simulated]
async fn repeated_and_missed_names_arrive_once() {
    let (a, b, _) = nodes();
    ["d/f", "saved"].iter().for_each(|path| put(&a.tree(), path, b"x"));
    assert_eq!(counts(&a.send_tree(&b).await.unwrap()), (2, 0, 2, 0));
}

/// Each level also has a directory with a picture before the next level, and one without.
#[simulated]
async fn search_lists_each_directory_a_few_times() {
    let (a, b, listings) = nodes();
    for depth in 0..30 {
        put(&a.tree(), &format!("{}a/1.jpg", "d/".repeat(depth)), b"");
        put(&a.tree(), &format!("{}z/1.txt", "d/".repeat(depth)), b"");
    }
    let report = a.transfer.send_tree(b.addr(), a.tree(), pictures(false)).await.unwrap();
    assert_eq!(counts(&report), (30, 0, 60, 0));
    assert!(listings.load(Ordering::Relaxed) <= 2 * 90, "{listings:?}");
}

#[simulated]
async fn changed_picture_needs_no_search_of_other_directories() {
    for delete in [false, true] {
        let (a, b, listings) = nodes();
        let copy = b.inbox().join("tree");
        for path in ["d/a/1.jpg", "d/m/1.jpg", "d/z/x/1.txt", "other/x/1.jpg", "plain/x/1.txt"] {
            put(&a.tree(), path, b"");
        }
        a.transfer.send_tree(b.addr(), a.tree(), pictures(delete)).await.unwrap();
        let mut changed = ChangedDirs::default();
        changed.add(Path::new("d/m"));
        let options = pictures(delete).with(|it| it.set_changed(Some(changed)));
        put(&a.tree(), "d/m/2.jpg", b"");
        listings.store(0, Ordering::Relaxed);
        let report = a.transfer.send_tree(b.addr(), a.tree(), options.clone()).await.unwrap();
        // The search lists `d` and `d/m`. The walk lists these and the root, which is also checked
        // for an empty source.
        assert_eq!(
            (counts(&report), report.removed, listings.load(Ordering::Relaxed)),
            ((1, 1, 3, 0), 0, 5 + usize::from(delete))
        );
        // Only unchanged directories have pictures now, and those must stay.
        fs::remove_dir_all(a.tree().join("d/m")).unwrap();
        a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        assert_eq!(names(&copy), ["d", "other"]);
        assert!(copy.join("d/a/1.jpg").exists() && copy.join("other/x/1.jpg").exists());
        assert_eq!(copy.join("d/m/1.jpg").exists(), !delete);
    }
}

#[simulated]
async fn change_without_a_picture_needs_no_search_below_it() {
    use std::os::unix::fs::PermissionsExt;
    for delete in [false, true] {
        let (a, b, listings) = nodes();
        let copy = b.inbox().join("tree");
        for n in 0..20 {
            ["plain", "mixed"]
                .iter()
                .for_each(|dir| put(&a.tree(), &format!("{dir}/{n}/1.txt"), b""));
        }
        put(&a.tree(), "mixed/0/1.jpg", b"");
        a.transfer.send_tree(b.addr(), a.tree(), pictures(delete)).await.unwrap();
        let mut changed = ChangedDirs::default();
        for dir in ["plain/new", "mixed/new"] {
            fs::create_dir(a.tree().join(dir)).unwrap();
            changed.add_all_below(Path::new(dir));
        }
        let options = pictures(delete).with(|it| it.set_changed(Some(changed)));
        fs::set_permissions(a.tree().join("mixed"), fs::Permissions::from_mode(0o710)).unwrap();
        listings.store(0, Ordering::Relaxed);
        let report = a.transfer.send_tree(b.addr(), a.tree(), options).await.unwrap();
        // The search and the walk list the two directories and the new ones. The walk also lists
        // the root, and so does the check for an empty source.
        assert_eq!(
            (counts(&report), report.removed, listings.load(Ordering::Relaxed)),
            ((0, 0, 2, 0), 0, 9 + usize::from(delete))
        );
        assert_eq!([names(&copy), names(&copy.join("mixed"))], [["mixed"], ["0"]]);
        assert_eq!(copy.join("mixed").metadata().unwrap().permissions().mode() & 0o777, 0o710);
    }
}
