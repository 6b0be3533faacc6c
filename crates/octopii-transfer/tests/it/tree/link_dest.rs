//! Snapshots that share their unchanged files with older ones.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};

use octopii_testkit::simulated;
use octopii_transfer::{Existing, FailureCode, TransferError, TransferPlan, TreeReport};

use super::snapshot::{set_attribute, snapshot};
use super::{chmod, put, read_tree};
use crate::nodes::{BLOCK, Node, content, names};

impl Node {
    /// Sends the tree with a plan that `adjust` changes.
    pub(super) async fn send_plan(
        &self,
        to: &Node,
        adjust: impl FnOnce(&mut TransferPlan) -> &mut TransferPlan,
    ) -> Result<TreeReport, TransferError> {
        let mut plan = TransferPlan::push();
        adjust(plan.set_purpose("tree".into()));
        let sent = self.transfer.execute(self.tree().into(), vec![to.addr()], plan).await.remove(0);
        sent.or_else(TransferError::into_receipt).map(|receipt| *receipt.tree.unwrap())
    }
}

fn named<'a>(plan: &'a mut TransferPlan, name: &str, older: &[&str]) -> &'a mut TransferPlan {
    plan.set_name(Some(name.into())).set_link_dest(older.iter().map(Into::into).collect())
}

fn is_shared(b: &Node, first: &str, second: &str) -> bool {
    let id = |path| fs::metadata(b.inbox().join(path)).unwrap().ino();
    id(first) == id(second)
}

#[simulated]
async fn only_equal_files_are_linked_and_the_older_copy_never_changes() {
    for archive in [false, true] {
        let (a, b) = (Node::new(1), Node::new(2));
        b.open_trees(|inbox| inbox);
        let mut large = content(3 * BLOCK);
        put(&a.tree(), "large", &large);
        ["d/same", "later", "mode"].iter().for_each(|name| put(&a.tree(), name, &content(5000)));
        // The first snapshot has no older one.
        a.send_plan(&b, |plan| named(plan, "1", &["../0"]).set_archive(archive)).await.unwrap();
        let before = snapshot(&b.inbox().join("1"));
        large[BLOCK] ^= 1;
        put(&a.tree(), "large", &large);
        chmod(&a.tree().join("mode"), 0o600);
        let second = async |dry_run| {
            let sending = a.send_plan(&b, |plan| {
                named(plan, "2", &["../0", "../1"]).set_archive(archive).set_dry_run(dry_run)
            });
            sending.await.unwrap()
        };
        assert_eq!((second(true).await.unchanged, names(&b.inbox())), (2, vec!["1".into()]));
        let report = second(false).await;
        assert_eq!((report.unchanged, report.stored), (2, 2));
        assert!(report.sent_bytes < BLOCK as u64, "{report:?}");
        assert!(is_shared(&b, "1/d/same", "2/d/same") && is_shared(&b, "1/later", "2/later"));
        assert_eq!(read_tree(&b.inbox().join("2")), read_tree(&a.tree()));
        // An update of the new copy must not reach the older one through a link.
        chmod(&a.tree().join("later"), 0o600);
        assert_eq!(second(false).await.sent_bytes, 0);
        assert_eq!(read_tree(&b.inbox().join("2")), read_tree(&a.tree()));
        assert_eq!(snapshot(&b.inbox().join("1")), before);
    }
}

/// Two separate files of the source must not become one because the older copy has them as hard
/// links.
#[simulated]
async fn archive_links_no_file_with_other_attributes_names_or_content() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox);
    ["a", "attribute", "rotten"].iter().for_each(|name| put(&a.tree(), name, b"old"));
    fs::hard_link(a.tree().join("a"), a.tree().join("b")).unwrap();
    a.send_plan(&b, |plan| named(plan, "1", &[]).set_archive(true)).await.unwrap();
    let rewrite = |name: &str, content: &[u8]| {
        let (path, time) =
            (a.tree().join(name), a.tree().join(name).metadata().unwrap().modified().unwrap());
        fs::remove_file(&path).and_then(|()| fs::write(&path, content)).unwrap();
        fs::File::open(path).unwrap().set_modified(time).unwrap();
    };
    rewrite("b", b"old");
    rewrite("rotten", b"new");
    set_attribute(&a.tree().join("attribute"), "user.colour", Some(b"red"));
    a.send_plan(&b, |plan| named(plan, "2", &["../1"]).set_archive(true).set_checksum(true))
        .await
        .unwrap();
    assert_eq!(snapshot(&b.inbox().join("2")), snapshot(&a.tree()));
    assert!(is_shared(&b, "1/a", "2/a"));
}

#[simulated]
async fn sender_links_only_from_what_it_could_update() {
    let (a, b, other) = (Node::new(1), Node::new(2), Node::new(3));
    b.open_trees(|inbox| inbox);
    put(&a.tree(), "f", b"secret");
    put(&other.tree(), "f", b"secret");
    other.send_plan(&b, |plan| named(plan, "theirs", &[])).await.unwrap();
    symlink(a.tree(), b.inbox().join("link")).unwrap();
    let (outside, before) = (a.tree().to_str().unwrap().to_owned(), names(&b.inbox()));
    let refuses = async |older: &str| {
        let error = a.send_plan(&b, |plan| named(plan, "new", &[older])).await.unwrap_err();
        let is_refused = matches!(&error, TransferError::Refused { refusal, .. } if refusal.code == FailureCode::Rejected);
        assert!(is_refused && error.to_string().contains("cannot link from"), "{older}: {error}");
        assert_eq!(names(&b.inbox()), before);
    };
    refuses("../theirs").await;
    b.open_trees(|inbox| inbox.existing(Existing::Replace));
    for older in [
        &outside,
        "../link",
        "../link/.",
        "../..",
        "..",
        "../theirs/../..",
        "theirs",
        "../.octopii-trees",
    ] {
        refuses(older).await;
    }
    // Nor does a link inside the older copy lead anywhere.
    put(&a.tree(), "d/f", b"secret");
    symlink(a.tree().join("d"), b.inbox().join("theirs/d")).unwrap();
    a.send_plan(&b, |plan| named(plan, "new", &["../theirs"])).await.unwrap();
    assert_eq!(a.tree().join("d/f").metadata().unwrap().nlink(), 1);
}
