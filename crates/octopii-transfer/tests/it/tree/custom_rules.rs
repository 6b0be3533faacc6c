//! A receiver with a shared root and the order of rsync, and a sender that breaks the format.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_testkit::simulated;
use octopii_transfer::internal::rules::{
    Action, Decision, EntryFailure, EntryPlace, IncomingEntry, LinkOrSpecial as NewNode,
    ListedKind, ManifestOrder, ReceiveRules, RootKind, RuleSet, RuleSettings, SharedRoot,
};
use octopii_transfer::{ReceivedTree, Refusal, TreeDestination, TreeOffer, TreePolicy, TreeTerms};
use octopii_vfs::DirHandle;

use super::raw_tree::{READY, RawTree, link, opening_with, time};
use crate::nodes::Node;

/// Stores the directories and links in a directory.
#[derive(Debug, Clone)]
struct Lenient(PathBuf);

impl TreePolicy for Lenient {
    fn accept(&self, _: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Ok(TreeDestination::new(&self.0, "unused"))
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        terms.root = RootKind::Shared(Arc::new(self.clone()));
        terms.rules = RuleSet::Custom(Arc::new(self.clone()));
        terms
    }

    fn received(&self, _: ReceivedTree) {}
}

impl SharedRoot for Lenient {
    fn is_new(&self) -> bool {
        false
    }

    fn requests_files(&self) -> bool {
        true
    }

    fn key(&self) -> u32 {
        0
    }

    fn open(&self, base: DirHandle, _: &Path) -> io::Result<DirHandle> {
        Ok(base)
    }

    fn behind_link(&self, _: &Path) -> Option<PathBuf> {
        None
    }
}

impl ReceiveRules for Lenient {
    fn conventions(&self) -> RuleSettings {
        RuleSettings { order: ManifestOrder::DirectoriesLast, ..RuleSettings::default() }
    }

    fn decide(
        &self,
        listed: &IncomingEntry,
        _: &EntryPlace<'_>,
    ) -> Result<Box<dyn Decision>, EntryFailure> {
        Ok(Box::new(match &listed.content {
            ListedKind::Directory { .. } => Action::Enter { setter: None, prunes: false },
            ListedKind::Link { target, .. } => {
                Action::Create { node: NewNode::Link(target.clone()), metadata: None }
            }
            _ => Action::Skip,
        }))
    }
}

fn nodes() -> (Node, Node) {
    let (a, b) = (Node::new(1), Node::new(2));
    b.transfer.receive_trees("tree", Lenient(b.inbox()));
    (a, b)
}

async fn offer(from: &Node, to: &Node, id: u128) -> RawTree {
    let mut hand = RawTree::silent(&from.endpoint, to).await;
    // Extended pages.
    hand.write(&opening_with(32, id, b"tree")).await;
    hand
}

fn inode() -> Vec<u8> {
    [&0o755_u16.to_le_bytes()[..], &time(), &[0; 10]].concat()
}

fn begin(name: &[u8]) -> Vec<u8> {
    [&[10, name.len() as u8][..], name, &inode()].concat()
}

#[simulated]
async fn directory_cannot_have_the_name_of_a_link() {
    let (a, b) = nodes();
    let mut hand = offer(&a, &b, 1).await;
    let (tag, body) = hand.read().await;
    assert_eq!((tag, &body[..]), (READY, &[2, 0][..]));
    let link = [link(b"x", b"/"), vec![1], inode()].concat();
    hand.extended_page(&[begin(b""), link]).await;
    assert_eq!(hand.read().await.1[10..], [0, 2]);
    hand.extended_page(&[begin(b"x")]).await;
    hand.expect_fail(7).await;
}

/// A second transfer could otherwise replace the directories of the running one.
#[simulated]
async fn shared_root_gets_one_transfer_at_a_time() {
    let (a, b) = nodes();
    let mut first = offer(&a, &b, 1).await;
    assert_eq!(first.read().await.0, READY);
    offer(&a, &b, 2).await.expect_fail(6).await;
    // The same id is another attempt, which ends the first one.
    assert_eq!(offer(&a, &b, 1).await.read().await.0, READY);
}
