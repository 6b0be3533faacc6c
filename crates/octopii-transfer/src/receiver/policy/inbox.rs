//! The default policy: all files go to one directory.

use std::fmt;
use std::path::PathBuf;

use crate::{
    AckLevel, Destination, Existing, FailureCode, Offer, ReceivePolicy, ReceivedChunk, Refusal,
};

/// Receives files into one directory, under the names that the senders propose.
///
/// Names must pass [`check_file_name`](crate::check_file_name). A chunk without a name is called
/// `chunk-` and its transfer id.
#[must_use]
pub struct InboxPolicy {
    dir: PathBuf,
    existing: Existing,
    max_size: u64,
    least_ack: AckLevel,
    is_privileged: bool,
    on_received: Option<Box<dyn Fn(ReceivedChunk) + Send + Sync>>,
}

impl InboxPolicy {
    /// Creates an inbox in `dir`. The first file creates the directory.
    ///
    /// The free disk space limits the size of a file. For files with holes,
    /// [`max_sparse_size`](crate::TransferOptions::max_sparse_size) applies too.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            existing: Existing::default(),
            max_size: u64::MAX,
            least_ack: AckLevel::Received,
            is_privileged: false,
            on_received: None,
        }
    }

    /// Sets the treatment of existing files. Default: [`Existing::KeepBoth`].
    pub fn existing(mut self, existing: Existing) -> Self {
        self.existing = existing;
        self
    }

    /// Refuses chunks of more than `bytes`, and chunks of unknown size.
    pub fn max_size(mut self, bytes: u64) -> Self {
        self.max_size = bytes;
        self
    }

    /// Sets the minimum acknowledgement level, for senders that request less (see
    /// [`ReceivePolicy::least_ack`]).
    pub fn least_ack(mut self, level: AckLevel) -> Self {
        self.least_ack = level;
        self
    }

    /// Sets whether senders can choose owners, set-id bits and all extended attributes (see
    /// [`ReceivePolicy::is_privileged`]).
    pub fn privileged(mut self, privileged: bool) -> Self {
        self.is_privileged = privileged;
        self
    }

    /// Calls `f` for every received chunk, on a blocking thread.
    ///
    /// The sender gets its acknowledgement after `f` has returned, except at the level
    /// [`AckLevel::Received`].
    pub fn on_received(mut self, f: impl Fn(ReceivedChunk) + Send + Sync + 'static) -> Self {
        self.on_received = Some(Box::new(f));
        self
    }
}

impl fmt::Debug for InboxPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InboxPolicy")
            .field("dir", &self.dir)
            .field("existing", &self.existing)
            .field("max_size", &self.max_size)
            .field("least_ack", &self.least_ack)
            .finish_non_exhaustive()
    }
}

impl ReceivePolicy for InboxPolicy {
    fn accept(&self, offer: &Offer) -> Result<Destination, Refusal> {
        if offer.size.unwrap_or(u64::MAX) > self.max_size {
            let message = format!("the inbox accepts at most {} bytes per file", self.max_size);
            return Err(Refusal::new(FailureCode::TooLarge, message));
        }
        let name = match &offer.name {
            Some(name) => name.clone(),
            None => format!("chunk-{}", offer.id),
        };
        // The receiver checks the name, as for every policy.
        Ok(Destination::File { dir: self.dir.clone(), name, existing: self.existing })
    }

    fn received(&self, received: ReceivedChunk) {
        if let Some(f) = &self.on_received {
            f(received);
        }
    }

    fn least_ack(&self) -> AckLevel {
        self.least_ack
    }

    fn is_privileged(&self, _: &Offer) -> bool {
        self.is_privileged
    }

    fn directories(&self) -> Vec<PathBuf> {
        vec![self.dir.clone()]
    }
}
