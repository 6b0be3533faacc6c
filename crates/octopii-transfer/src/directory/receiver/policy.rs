//! Receive policies for directories.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use octopii_sha256::internal::HashCache;
use octopii_transport::{PeerIdentity, Rights};
use octopii_vfs::Attributes;

use super::destination::{TreeDestination, TreeLimits};
use super::hidden_files::kind::RootKind;
use super::rules::bundle::BundleRoot;
use super::rules::{AcceptedNames, RuleSet};
use super::stored_files::StoredFiles;
use crate::plan::precedence::Precedence;
use crate::{
    Digest, EntryOutcome, Exclude, Existing, Refusal, TransferError, TransferId, TreeReport,
};

/// A directory that a peer offers to send. Only `peer` and `remote_addr` are verified. The sender
/// chooses all other fields.
#[derive(Debug, Clone)]
pub struct TreeOffer {
    /// Id of the transfer.
    pub id: TransferId,
    /// Selects the policy. At most 64 bytes.
    pub purpose: String,
    /// Proposed name of the directory. At most 255 bytes, with any content.
    pub name: PathBuf,
    /// Data from the sending application. At most 64 KiB.
    pub meta: Bytes,
    /// Whether the sender requests the removal of everything that its source does not have. The
    /// receiver refuses this unless [`TreeDestination::delete`] allows it.
    pub delete: bool,
    /// Whether this is a dry run. The receiver then changes nothing, and calls only `accept` and
    /// `terms` of the policy. See [`TreeTerms::reports_dry_run`].
    pub dry_run: bool,
    /// Identity of the sender, from its verified certificate.
    pub peer: PeerIdentity,
    /// Address of the sender.
    pub remote_addr: SocketAddr,
}

/// Rules of the receiver for one directory, beyond its [`TreeDestination`]. The receiver enforces
/// them regardless of the sender's options, so a node that has requested the directory need not
/// trust the sender to follow them.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TreeTerms {
    /// Entries that are neither written nor removed. Default: those that the sender excludes.
    pub exclude: Exclude,
    /// Maximum number of entries to remove; see
    /// [`TransferPlan::max_delete`](crate::TransferPlan::max_delete). If the policy later returns a
    /// different limit, the new limit applies from then on. Default: the limit of the sender.
    pub max_delete: Option<u64>,
    /// Whether the transfer fails instead of removing anything if the source has no entries.
    /// Default: no.
    pub refuses_empty_source: bool,
    /// Whether the transfer fails at anything that only an [archive](crate::TransferPlan::archive)
    /// has, such as a hard link or an extended attribute. Default: no.
    pub refuses_archive: bool,
    /// Whether an empty directory with the name is used under every [`Existing`]. Default: no.
    pub uses_empty_directory: bool,
    /// Whether the transfer fails if the name is taken, instead of getting a numeric suffix.
    #[doc(hidden)]
    pub needs_exact_name: bool,
    /// Replaces the destination, if this directory is recorded as a copy of the same source.
    #[doc(hidden)]
    pub earlier_copy: Option<TreeDestination>,
    /// Whether the policy also gets the entries and the result of a dry run. Default: no.
    pub reports_dry_run: bool,
    /// Older copies to link from, at any path; see
    /// [`TransferPlan::link_dest`](crate::TransferPlan::link_dest). Those of the sender follow
    /// them. Default: none.
    #[doc(hidden)]
    pub link_dest: Vec<PathBuf>,
    /// Digests that files of those copies should have, by device and inode. A file is not read for
    /// other content.
    #[doc(hidden)]
    pub known_digests: Arc<BTreeMap<(u64, u64), Digest>>,
    /// Whether the sender can link from any directory that this process can read, as after a login.
    #[doc(hidden)]
    pub allows_any_link_dest: bool,
    /// Whether the sender can create symbolic links with any target, as after a login.
    #[doc(hidden)]
    pub allows_any_symlink: bool,
    /// Takes the place of the sender's wish, if the receiver's user has ordered the transfer.
    #[doc(hidden)]
    pub precedence: Option<Precedence>,
    /// Real path of a missing directory that [`TreeDestination::dir`] stands for in a dry run.
    #[doc(hidden)]
    pub stands_for: Option<PathBuf>,
    /// Replaces [`TransferOptions::idle_timeout`](crate::TransferOptions::idle_timeout) for the
    /// directory, but not for its large files.
    #[doc(hidden)]
    pub idle_timeout: Option<std::time::Duration>,
    /// How the receiver opens the directory.
    #[doc(hidden)]
    pub root: RootKind,
    /// What decides about its entries.
    #[doc(hidden)]
    pub rules: RuleSet,
    /// The directory of a sender in this process. Its large files are cloned where the file system
    /// can.
    #[doc(hidden)]
    pub local_source: Option<octopii_vfs::DirHandle>,
    /// The cache of a sender in this process. What that sender has hashed is not hashed again.
    #[doc(hidden)]
    pub hash_cache: HashCache,
    /// What earlier transfers have stored. This one adds to it, and keeps all other files.
    #[doc(hidden)]
    pub stored_files: Option<Arc<StoredFiles>>,
}

impl TreeTerms {
    /// Returns the terms for a bundle that can have these `names`.
    #[doc(hidden)]
    pub fn for_bundle(names: Arc<dyn AcceptedNames>) -> Self {
        let root = RootKind::Shared(Arc::new(BundleRoot));
        Self { root, rules: RuleSet::Bundle(names), ..Self::default() }
    }
}

/// A received directory. All files and removals in its report are durable.
#[derive(Debug, Clone)]
pub struct ReceivedTree {
    /// The offer of the sender.
    pub offer: TreeOffer,
    /// Path of the directory.
    pub path: PathBuf,
    /// Outcome of the transfer. The sender gets the same counts.
    pub report: TreeReport,
}

/// Decides about the directories of one purpose, and processes the results.
///
/// All methods run on blocking threads.
pub trait TreePolicy: Send + Sync + 'static {
    /// Accepts or refuses an offer. The sender receives the message of the refusal.
    ///
    /// The receiver also asks with a dry run for each name in
    /// [`link_dest`](crate::TransferPlan::link_dest).
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal>;

    /// Returns whether to pass this offer to [`accept`](Self::accept) even though the sender's
    /// permissions do not allow it. Default: no.
    fn admits_limited(&self, _offer: &TreeOffer, _rights: &Rights) -> bool {
        false
    }

    /// Returns the rules for an accepted offer. The receiver asks again before it removes files.
    fn terms(&self, _offer: &TreeOffer) -> TreeTerms {
        TreeTerms::default()
    }

    /// Called with the outcome of each entry, in no particular order.
    ///
    /// Stored files are durable at this point. Removals are durable when
    /// [`received`](Self::received) is called.
    fn entry(&self, _offer: &TreeOffer, _path: &Path, _outcome: &EntryOutcome) {}

    /// Called before the outcome of an entry of which only the metadata changes. See
    /// [`TransferPlan::on_corrected`](crate::TransferPlan::on_corrected).
    fn corrected(&self, _offer: &TreeOffer, _path: &Path) {}

    /// Called while a large file arrives, with its verified bytes. Must return quickly.
    #[doc(hidden)]
    fn receiving(&self, _offer: &TreeOffer, _path: &Path, _verified: u64) {}

    /// Called for a large file that the receiver has hashed itself, with the attributes that it is
    /// about to get.
    #[doc(hidden)]
    fn hashed(&self, _offer: &TreeOffer, _file: Attributes, _digest: Digest) {}

    /// Called when all entries have an outcome, before the sender gets its acknowledgement.
    ///
    /// If the acknowledgement is lost and the sender repeats the transfer, this method is called
    /// again.
    fn received(&self, received: ReceivedTree);

    /// Called when an accepted transfer has failed. Completed files remain, and a repeated transfer
    /// does not send them again.
    fn failed(&self, _offer: &TreeOffer, _error: &TransferError) {}

    /// Called when the receiver has refused an offer, or has skipped it.
    #[doc(hidden)]
    fn refused(&self, _offer: &TreeOffer, _refusal: &Refusal) {}

    /// Returns the parent directories of received directories. When the policy is installed, the
    /// receiver removes temporary files of a crashed process from them.
    fn directories(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    /// Returns whether [`Existing::KeepBoth`] also keeps a complete directory of the same source,
    /// instead of updating it. An interrupted transfer still continues in its directory. Default:
    /// no.
    fn is_fresh(&self) -> bool {
        false
    }

    /// Returns whether the sender of an accepted offer can choose owners, set-id bits and all
    /// extended attributes, and can create devices and any symbolic link. Default: no.
    ///
    /// If this process runs as root, such a sender can gain root privileges. The receiver still
    /// never follows a symlink.
    fn is_privileged(&self, _offer: &TreeOffer) -> bool {
        false
    }
}

type OnReceived = Box<dyn Fn(ReceivedTree) + Send + Sync>;

/// Receives directories into one parent directory, under the names that the senders propose.
///
/// By default, it updates an existing directory only for the same source; see [`Existing`].
#[must_use]
pub struct TreeInbox {
    destination: TreeDestination,
    is_fresh: bool,
    is_privileged: bool,
    on_received: Option<OnReceived>,
}

impl TreeInbox {
    /// Creates an inbox in `dir`. The first transfer creates this directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            destination: TreeDestination::new(dir, ""),
            is_fresh: false,
            is_privileged: false,
            on_received: None,
        }
    }

    /// Sets the treatment of existing files and directories.
    pub fn existing(mut self, existing: Existing) -> Self {
        self.destination.existing = existing;
        self
    }

    /// Sets whether every transfer gets a new directory; see [`TreePolicy::is_fresh`].
    pub fn fresh(mut self, fresh: bool) -> Self {
        self.is_fresh = fresh;
        self
    }

    /// Sets the limits for each received directory.
    pub fn limits(mut self, limits: TreeLimits) -> Self {
        self.destination.limits = limits;
        self
    }

    /// Sets the permission bits that files and directories can have.
    pub fn mode_mask(mut self, mask: u32) -> Self {
        self.destination.mode_mask = mask;
        self
    }

    /// Sets whether to create symbolic links, if they cannot point outside the directory. Default:
    /// yes.
    pub fn links(mut self, links: bool) -> Self {
        self.destination.links = links;
        self
    }

    /// Sets whether senders can choose owners, set-id bits and all extended attributes, and can
    /// create devices and any symbolic link; see [`TreePolicy::is_privileged`].
    pub fn privileged(mut self, privileged: bool) -> Self {
        self.is_privileged = privileged;
        self
    }

    /// Sets whether senders can have files removed that their source does not have; see
    /// [`TreeDestination::delete`].
    pub fn delete(mut self, delete: bool) -> Self {
        self.destination.delete = delete;
        self
    }

    /// Sets a callback for received directories. It runs on a blocking thread, before the sender
    /// gets its acknowledgement.
    pub fn on_received(mut self, f: impl Fn(ReceivedTree) + Send + Sync + 'static) -> Self {
        self.on_received = Some(Box::new(f));
        self
    }
}

impl fmt::Debug for TreeInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TreeInbox").field("destination", &self.destination).finish_non_exhaustive()
    }
}

impl TreePolicy for TreeInbox {
    fn accept(&self, offer: &TreeOffer) -> Result<TreeDestination, Refusal> {
        // The caller checks the name, as for every policy.
        Ok(TreeDestination { name: offer.name.clone(), ..self.destination.clone() })
    }

    fn received(&self, received: ReceivedTree) {
        if let Some(f) = &self.on_received {
            f(received);
        }
    }

    fn directories(&self) -> Vec<PathBuf> {
        vec![self.destination.dir.clone()]
    }

    fn is_fresh(&self) -> bool {
        self.is_fresh
    }

    fn is_privileged(&self, _: &TreeOffer) -> bool {
        self.is_privileged
    }
}
