//! Who can write on a host, and what: only the command or its source host, and only as the user has
//! asked.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_files::internal::FileNodeBuilder;
use octopii_transfer::internal::{BUNDLE, Precedence};
use octopii_transfer::{
    Destination, EntryOutcome, Existing, INBOX, InboxPolicy, Offer, ReceivePolicy, ReceivedChunk,
    ReceivedTree, Refusal, TransferError, TreeDestination, TreeInbox, TreeOffer, TreePolicy,
    TreeTerms,
};
use octopii_transport::NodeId;
use tempfile::TempDir;

use super::bundles::BundlePolicy;
use super::destination::InboxDir;
use super::limits::PermitEnforcer;
use crate::node::NOT_REQUESTED;
use crate::protocol::message::ReceivePermissions;

/// Lets `client` store files and directories in `dir`. That is the command, or a source host within
/// its `limits`.
pub(super) fn install(
    mut builder: FileNodeBuilder,
    dir: &InboxDir,
    client: NodeId,
    consent: ReceivePermissions,
    limits: Option<PermitEnforcer>,
) -> FileNodeBuilder {
    let ReceivePermissions { delete, force, archive, dry_run } = consent;
    let limits = limits.map(Arc::new);

    // Anyone who can log in can already change these files, so they are replaced without an option.
    let inbox = InboxPolicy::new(dir.path()).existing(Existing::Replace).privileged(archive);
    let files = ClientFilePolicy {
        client,
        dry_run,
        limits: limits.clone(),
        inbox,
        name: dir.file_name.clone(),
    };

    if !dry_run && dir.file_name.is_none() {
        let bundles =
            BundlePolicy { client, dir: dir.path().to_owned(), archive, limits: limits.clone() };
        builder = builder.receive_trees(BUNDLE, bundles);
    }

    let inbox = TreeInbox::new(dir.path())
        .existing(Existing::Replace)
        .links(limits.as_ref().is_none_or(|limits| limits.links))
        .delete(delete)
        .privileged(archive);
    let trees = ClientTreePolicy {
        client,
        force,
        dry_run,
        archive,
        limits,
        inbox,
        missing: dir.missing.clone(),
        _stand_in: dir.stand_in.clone(),
    };

    builder.any_order(true).receive(INBOX, files).receive_trees(INBOX, trees)
}

/// An inbox for the files of the client alone. The other hosts have certificates too.
struct ClientFilePolicy {
    client: NodeId,
    dry_run: bool,
    limits: Option<Arc<PermitEnforcer>>,
    inbox: InboxPolicy,
    /// Replaces the name of the offer.
    name: Option<String>,
}

impl ReceivePolicy for ClientFilePolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        if offer.peer.node_id != self.client {
            return Err(Refusal::rejected(NOT_REQUESTED));
        }

        if let Some(limits) = &self.limits {
            limits.check_file(offer.name.as_deref())?;
        }

        let mut offer = offer.clone();
        offer.name = self.name.clone().or(offer.name);
        self.inbox.accept(&offer)
    }

    fn is_dry_run(&self) -> bool {
        self.dry_run
    }

    fn precedence(&self, _: &Offer) -> Option<Precedence> {
        self.limits.as_ref().map(|limits| limits.precedence)
    }

    fn received(&self, _: ReceivedChunk) {}

    fn is_privileged(&self, offer: &Offer) -> bool {
        self.inbox.is_privileged(offer)
    }
}

/// The same for directories.
struct ClientTreePolicy {
    client: NodeId,
    force: bool,
    dry_run: bool,
    archive: bool,
    limits: Option<Arc<PermitEnforcer>>,
    inbox: TreeInbox,
    /// The destination and the directories above it, as far as they were missing.
    missing: Vec<PathBuf>,
    _stand_in: Option<Arc<TempDir>>,
}

impl TreePolicy for ClientTreePolicy {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        if offer.peer.node_id != self.client || offer.dry_run != self.dry_run {
            return Err(Refusal::rejected(NOT_REQUESTED));
        }
        if let Some(limits) = &self.limits {
            limits.check_directory(&offer.name)?;
        }
        self.inbox.accept(offer)
    }

    fn entry(&self, offer: &TreeOffer, _: &Path, outcome: &EntryOutcome) {
        if let (Some(limits), EntryOutcome::Removed) = (&self.limits, outcome) {
            limits.count_removal(&offer.name);
        }
    }

    fn received(&self, received: ReceivedTree) {
        if let Some(limits) = &self.limits {
            limits.report_removals(&received.offer.name);
        }
    }

    fn failed(&self, offer: &TreeOffer, _: &TransferError) {
        if let Some(limits) = &self.limits {
            limits.report_removals(&offer.name);
        }
        // After the refusal of an overlap, the new directories would stay in the source.
        if let Err(e) = self.missing.iter().try_for_each(std::fs::remove_dir) {
            tracing::debug!(target: "octopii::ssh::remote", "cannot remove a directory that was \
                created for the failed transfer: {e}");
        }
    }

    fn is_privileged(&self, offer: &TreeOffer) -> bool {
        self.inbox.is_privileged(offer)
    }

    fn terms(&self, offer: &TreeOffer) -> TreeTerms {
        let mut terms = TreeTerms::default();
        if let Some(limits) = &self.limits {
            limits.restrict(&offer.name, &mut terms);
            terms.refuses_archive = !self.archive;
        } else {
            terms.allows_any_link_dest = true;
            terms.allows_any_symlink = true;
        }
        // An empty source is often a missing mount or a failed build.
        terms.refuses_empty_source = !self.force;
        if self.dry_run {
            terms.stands_for = self.missing.first().cloned();
        }
        terms
    }

    fn directories(&self) -> Vec<PathBuf> {
        if self.dry_run { Vec::new() } else { self.inbox.directories() }
    }
}
