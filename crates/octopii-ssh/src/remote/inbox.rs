//! Who can write on a host, and what: only the command, and only as it has asked.

use std::path::PathBuf;
use std::sync::Arc;

use octopii::transfer::{
    Destination, Existing, INBOX, InboxPolicy, Offer, ReceivePolicy, ReceivedChunk, ReceivedTree,
    Refusal, TreeDestination, TreeInbox, TreeOffer, TreePolicy, TreeTerms,
};
use octopii::{NodeBuilder, NodeId, TransferError};
use tempfile::TempDir;

use super::destination::InboxDir;
use crate::node::NOT_REQUESTED;

/// What the command has asked for with [`Task::Receive`](crate::message::Task::Receive).
#[derive(Clone, Copy)]
pub(super) struct Consent {
    /// The node of the command.
    pub(super) client: NodeId,
    pub(super) delete: bool,
    pub(super) force: bool,
    pub(super) archive: bool,
    pub(super) dry_run: bool,
}

/// Lets the command store files and directories in `dir`.
pub(super) fn install(builder: NodeBuilder, dir: &InboxDir, consent: Consent) -> NodeBuilder {
    let Consent { client, delete, force, archive, dry_run } = consent;

    // Anyone who can log in can already change these files, so they are replaced without an option.
    let inbox = InboxPolicy::new(dir.path()).existing(Existing::Replace).privileged(archive);
    let files = ClientFiles { client, inbox, name: dir.file_name.clone() };

    let inbox = TreeInbox::new(dir.path())
        .existing(Existing::Replace)
        .links(true)
        .delete(delete)
        .privileged(archive);
    let trees = ClientTrees {
        client,
        force,
        dry_run,
        inbox,
        missing: dir.missing.clone(),
        _stand_in: dir.stand_in.clone(),
    };

    builder.any_order(true).receive(INBOX, files).receive_trees(INBOX, trees)
}

/// An inbox for the files of the command alone. The other hosts have certificates too.
struct ClientFiles {
    client: NodeId,
    inbox: InboxPolicy,
    /// Replaces the name of the offer.
    name: Option<String>,
}

impl ReceivePolicy for ClientFiles {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        if offer.peer.node_id != self.client {
            return Err(Refusal::rejected(NOT_REQUESTED));
        }

        let mut offer = offer.clone();
        offer.name = self.name.clone().or(offer.name);
        self.inbox.accept(&offer)
    }

    fn received(&self, _: ReceivedChunk) {}

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.inbox.is_privileged(offer)
    }
}

/// The same for directories.
struct ClientTrees {
    client: NodeId,
    force: bool,
    dry_run: bool,
    inbox: TreeInbox,
    /// The destination and the directories above it, as far as they were missing.
    missing: Vec<PathBuf>,
    _stand_in: Option<Arc<TempDir>>,
}

impl TreePolicy for ClientTrees {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        if offer.peer.node_id != self.client || offer.dry_run != self.dry_run {
            return Err(Refusal::rejected(NOT_REQUESTED));
        }
        self.inbox.accept(offer)
    }

    fn received(&self, _: ReceivedTree) {}

    /// After the refusal of an overlap, the new directories would stay in the source.
    fn failed(&self, _: &TreeOffer, _: &TransferError) {
        if let Err(e) = self.missing.iter().try_for_each(std::fs::remove_dir) {
            tracing::debug!(target: "octopii::ssh::remote", "a new directory stays: {e}");
        }
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.inbox.is_privileged(offer)
    }

    fn terms(&self, _: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        // An empty source is often a missing mount or a failed build.
        terms.refuses_empty_source = !self.force;
        terms.allows_any_link_dest = true;
        if self.dry_run {
            terms.stands_for = self.missing.first().cloned();
        }
        terms
    }

    fn directories(&self) -> Vec<PathBuf> {
        if self.dry_run { Vec::new() } else { self.inbox.directories() }
    }
}
