//! Directories on file systems that lack modes, fine times or creation times.

use std::fs;
use std::io::ErrorKind;
use std::sync::Arc;

use super::limited_dir::Limited;
use super::{counts, put};
use crate::nodes::{Node, content, quick};

fn nodes(vfs: &Limited) -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::with(2, Arc::new(vfs.clone()), quick()));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "d/small", b"small");
    put(&a.tree(), "large", &content(1_500_000));
    (a, b)
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_attributes_are_one_warning() {
    for kind in [ErrorKind::PermissionDenied, ErrorKind::Unsupported] {
        let (a, b) = nodes(&Limited { refuses: Some(kind), ..Limited::default() });
        let received = b.open_trees(|inbox| inbox);
        let report = a.send_tree(&b).await.unwrap();
        assert_eq!((counts(&report), report.is_complete(), report.errors().count()), ((2, 0, 2, 0), true, 0));
        let warnings: Vec<_> = report.warnings().map(|entry| entry.error.message.clone()).collect();
        assert_eq!(warnings, [format!("the receiver cannot set mode or time: {kind}; also for 3 more")]);
        assert_eq!(received.recv().unwrap().report.failures, report.failures);
        assert_eq!(fs::read(b.inbox().join("tree/d/small")).unwrap(), b"small");
        assert!(fs::read(b.inbox().join("tree/large")).unwrap() == content(1_500_000));
    }
}

/// A network file system can report a failed write when the time is set.
#[tokio::test(flavor = "multi_thread")]
async fn other_errors_of_attributes_are_failures() {
    let (a, b) = nodes(&Limited { refuses: Some(ErrorKind::StorageFull), ..Limited::default() });
    let report = a.send_tree(&b).await.unwrap();
    assert_eq!((counts(&report), report.warnings().count()), ((0, 0, 0, 4), 0));
}
