//! Directories that are as deep as a path allows.

use std::path::{Path, PathBuf};

use octopii_testkit::simulated;
use octopii_vfs::{OpenMode, RealVfs, Vfs};

use crate::nodes::{Node, content, names};
use crate::sending::{Adjust, Sending, tree_plan};

/// The deepest path is too long for a system call as soon as it has the path of the source or the
/// inbox before it.
#[simulated]
async fn deepest_directory_is_sent_and_removed() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    let (source, mut path) = (RealVfs.open_dir(&a.tree()).unwrap(), PathBuf::new());
    for _ in 0..256 {
        path.push("d".repeat(15));
        source.create_dir(&path).unwrap();
    }
    assert_eq!(path.as_os_str().len(), 4095);
    let files = [("s".repeat(255), content(10)), ("large".to_owned(), content(1_500_000))];
    for (name, content) in &files {
        source
            .open(&path.join(name), OpenMode::CreateNew)
            .unwrap()
            .write_all_at(content, 0)
            .unwrap();
    }
    let options = || tree_plan("tree").with(|it| it.set_delete(true));
    let report = a.transfer.send_tree(b.addr(), a.tree(), options()).await.unwrap();
    assert_eq!((super::counts(&report), report.failures), ((2, 0, 257, 0), vec![]));
    assert_eq!(report.warnings, []);
    for (name, content) in &files {
        let at = Path::new("tree").join(&path).join(name);
        let (file, mut read) =
            (RealVfs.open_dir(&b.inbox()).unwrap().open(&at, OpenMode::Read), content.clone());
        read.fill(0);
        file.unwrap().read_exact_at(&mut read, 0).unwrap();
        assert!(read == *content);
    }
    std::fs::remove_dir_all(a.tree().join("d".repeat(15))).unwrap();
    let report = a.send_plan(&b, |plan| plan.set_delete(true).set_force(true)).await.unwrap();
    assert_eq!((report.removed, report.failed, names(&b.inbox().join("tree"))), (258, 0, vec![]));
}
