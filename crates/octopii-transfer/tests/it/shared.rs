//! Directories from which peers select, and content with a known digest.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_testkit::simulated;
use octopii_transfer::internal::SharedDir;
use octopii_transfer::{
    ChunkSource, Destination, Digest, Existing, Offer, ReceivePolicy, ReceivedChunk, Refusal,
    SourceError, TransferError,
};
use octopii_vfs::{DirHandle, RealVfs, Vfs, VfsLayer};

use crate::nodes::{
    BLOCK, CHECKPOINT, Node, content, names, quick, read, send_and_cut, sha256, slowly,
};
use crate::sending::{Adjust, Sending, plan_for};
use crate::tree::put;

#[test]
fn shared_directories_show_nothing_outside_and_no_hidden_files() {
    let home = tempfile::tempdir().unwrap();
    let root = home.path().join("root");
    put(&root, "a/b", b"content");
    put(&root, ".octopii-0.new", b"partial");
    put(&root, ".octopii-trees/1/x", b"partial");
    put(home.path(), "secret", b"secret");
    symlink("../secret", root.join("link")).unwrap();
    symlink("..", root.join("up")).unwrap();
    let dir = SharedDir::open(&RealVfs::shared(), &root).unwrap();
    assert_eq!(dir.names(Path::new("")).unwrap(), ["a", "link", "up"]);
    assert_eq!(dir.digest(Path::new("a/b"), 7, &|| true).unwrap(), Digest::of(b"content"));
    let absolute = home.path().join("secret");
    for hostile in [
        "..",
        "../secret",
        "a/../../secret",
        "up/secret",
        "up/root/a/b",
        ".octopii-0.new",
        ".octopii-trees/1/x",
        "a/b/c",
        "a\0",
        absolute.to_str().unwrap(),
    ] {
        dir.attributes(Path::new(hostile)).expect_err(hostile);
        dir.digest(Path::new(hostile), 6, &|| true).expect_err(hostile);
    }
    dir.digest(Path::new("link"), 6, &|| true).unwrap_err();
}

/// Replaces `inside` by a link to `outside` just before it is opened.
#[derive(Debug)]
struct Swap {
    inside: PathBuf,
    outside: PathBuf,
}

impl VfsLayer for Swap {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        if path == self.inside && path.is_dir() && !path.is_symlink() {
            fs::rename(path, path.with_extension("old")).unwrap();
            symlink(&self.outside, path).unwrap();
        }
        RealVfs.open_dir(path)
    }
}

#[simulated]
async fn directory_that_becomes_a_link_is_not_sent() {
    let home = tempfile::tempdir().unwrap();
    // Without links on the way to the directory, the layer can compare paths.
    let home = home.path().canonicalize().unwrap();
    put(&home, "root/inside/file", b"public");
    put(&home, "outside/file", b"secret");
    let (inside, outside) = (home.join("root/inside"), home.join("outside"));
    let vfs: Arc<dyn Vfs> = Arc::new(Swap { inside, outside });
    let (a, b) = (Node::with(1, Arc::clone(&vfs), quick()), Node::new(2));
    b.open_trees(|inbox| inbox);
    let dir = SharedDir::open(&vfs, home.join("root")).unwrap();
    let sent = a
        .transfer
        .send(
            b.addr(),
            octopii_transfer::Source::shared(dir.clone(), "inside".into()),
            plan_for("tree"),
        )
        .await;
    assert!(matches!(sent, Err(TransferError::Source(SourceError::Replaced(_)))), "{sent:?}");
    assert!(names(&b.inbox()).is_empty(), "{:?}", names(&b.inbox()));
}

/// Accepts only content with this digest.
struct Only(PathBuf, Digest);

impl ReceivePolicy for Only {
    fn accept(&self, _: &Offer) -> Result<Destination, Refusal> {
        Ok(Destination::File {
            dir: self.0.clone(),
            name: "source".into(),
            existing: Existing::default(),
        })
    }

    fn required_digest(&self, _: &Offer) -> Option<Digest> {
        Some(self.1)
    }

    fn received(&self, _: ReceivedChunk) {}
}

#[simulated]
async fn content_with_another_digest_is_discarded() {
    let (a, b) = (Node::new(1), Node::new(2));
    let (right, wrong) = (content(6 * BLOCK), content(6 * BLOCK + 1));
    b.transfer.receive("file", Only(b.inbox(), sha256(&right)));
    let send = async |name: &str, data: &[u8]| {
        let source = ChunkSource::File(a.source(name, data));
        a.transfer.send(b.addr(), &source, plan_for("file")).await
    };
    let refused = send("wrong", &wrong).await;
    assert!(matches!(refused, Err(TransferError::DigestMismatch(_))), "{refused:?}");
    assert!(names(&b.inbox()).is_empty(), "{:?}", names(&b.inbox()));
    send("right", &right).await.unwrap();
    assert!(read(&b.inbox().join("source")) == right);
}

/// The first sender has other content than its digest says, so its partial file is useless.
#[simulated]
async fn senders_of_the_same_content_continue_each_others_partial_files() {
    let (b, data) = (Node::new(2), content(6 * BLOCK));
    b.open_inbox();
    let (path, other) =
        (b.source("source", &data), b.source("other", &content(6 * BLOCK + 1)[1..]));

    let options =
        slowly().with(|it| it.set_digest(Some(sha256(&data))).set_name(Some("source".into())));
    send_and_cut(&Node::new(1), &other, &b, CHECKPOINT, options.clone()).await;
    let verified = send_and_cut(&Node::new(3), &path, &b, CHECKPOINT, options.clone()).await;
    let receipt =
        Node::new(4).transfer.send(b.addr(), &ChunkSource::File(path), options).await.unwrap();
    // Transfers resume at multiples of 4 MiB.
    let checkpoint = verified - verified % (4 << 20);
    assert!(receipt.resumed >= checkpoint, "{} of {verified}", receipt.resumed);
    assert_eq!(receipt.resumed + receipt.sent_bytes, receipt.bytes, "nothing was sent twice");
    assert!(read(&b.inbox().join("source")) == data);
}
