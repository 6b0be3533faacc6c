//! Transfer of directories over one stream.
//!
//! The sender walks the directory and sends its entries as a manifest, page by page. The receiver
//! answers which files it needs. The sender sends small files in packs, and each large file as a
//! chunk. The receiver makes thousands of files durable together. At the end, both sides have the
//! outcome of every entry.
//!
//! A repeated transfer sends only new and changed files. An interrupted one is therefore resumed by
//! sending the directory again. `formats/tree.md` describes the format.
//!
//! In names of this module, a *tree* is a directory with all its content. An *archive* transfer
//! also keeps owners, extended attributes, hard links and special files.

pub(crate) mod bundle;
pub(crate) mod fanout;
pub(crate) mod hash;
pub(crate) mod messages;
pub(crate) mod overlap;
pub(crate) mod path;
pub(crate) mod protocol;
pub(crate) mod receiver;
pub(crate) mod report;
pub(crate) mod sender;
pub(crate) mod shared_dir;

#[cfg(feature = "fuzzing")]
mod fuzzing;

use std::collections::BTreeMap;
use std::sync::Arc;

use octopii_transport::internal::WorkClass;
use parking_lot::RwLock;
use tokio::sync::Semaphore;

use self::protocol::chunk::{LARGE, PACKS};
use self::receiver::incoming_files::{LargeFilePolicy, PackChunkPolicy, TreeSessions};
use crate::ReceivePolicy;
use crate::receiver::state::{InstalledPolicy, Receivers};

pub(crate) use fanout::send_to_all;
#[cfg(feature = "fuzzing")]
pub use fuzzing::decode_tree_message;
pub(crate) use receiver::admission::serve;
pub use receiver::destination::{TreeDestination, TreeLimits};
pub use receiver::policy::{ReceivedTree, TreeInbox, TreeOffer, TreePolicy, TreeTerms};
pub use shared_dir::SharedDir;

/// State that all incoming directories of a service share.
pub(crate) struct IncomingTrees {
    /// Receives their large files and packs as chunks.
    pub(crate) receivers: Arc<Receivers>,
    policies: RwLock<BTreeMap<String, Arc<dyn TreePolicy>>>,
    sessions: Arc<TreeSessions>,
    /// One permit for all transfers into a shared root. It has no lock, and its rules follow one
    /// manifest at a time.
    shared_root: Arc<Semaphore>,
}

impl IncomingTrees {
    pub(crate) fn new(receivers: &Arc<Receivers>) -> Self {
        let receiver = &receivers[WorkClass::Application];
        let sessions = Arc::<TreeSessions>::default();
        let policies: [(_, Arc<dyn ReceivePolicy>); 2] = [
            (LARGE, Arc::new(LargeFilePolicy(Arc::clone(&sessions)))),
            (PACKS, Arc::new(PackChunkPolicy(Arc::clone(&sessions)))),
        ];
        for (purpose, policy) in policies {
            // The directory transfer holds a slot of the service until these chunks end.
            let parents = Some(Arc::clone(&sessions) as _);
            receiver.install(purpose, InstalledPolicy { policy, handler: None, parents });
        }
        Self {
            receivers: Arc::clone(receivers),
            policies: RwLock::default(),
            sessions,
            shared_root: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn policy(&self, purpose: &str) -> Option<Arc<dyn TreePolicy>> {
        self.policies.read().get(purpose).cloned()
    }

    /// Drops the policies for directories and for chunks. A policy can own the service, which would
    /// then never be freed.
    pub(crate) fn remove_policies(&self) {
        let _dropped_without_the_lock = std::mem::take(&mut *self.policies.write());
        self.receivers[WorkClass::Application].remove_policies();
    }

    pub(crate) fn install(&self, purpose: &str, policy: Arc<dyn TreePolicy>) {
        let _dropped_without_the_lock = self.policies.write().insert(purpose.to_owned(), policy);
    }
}

/// The only entry of a new file system. A source with nothing else counts as empty.
const LOST_AND_FOUND: &str = "lost+found";
