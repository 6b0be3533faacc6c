//! Fallbacks for receivers of directories before version 0.1.2.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;

use crate::directory::messages::TreeMessage;
use crate::directory::protocol::{self, OpenMessage, Tag};
use crate::directory::sender::TreeSender;
use crate::directory::sender::walk::SourceWalk;
use crate::{EntryError, FailureCode, FailureReason, Refusal, TransferError};

/// Maximum wait for the answer to the greeting, where it saves a search.
const VERSION_WAIT: Duration = Duration::from_millis(500);

/// The same, where the transfer fails without the answer.
const OVERLAP_WAIT: Duration = Duration::from_secs(3);

impl TreeSender {
    /// Returns a second open message if `answer` is that of version 0.1.0, which refuses the flags
    /// that it does not know. Then also limits `walk` to what this version can take.
    pub(super) fn fall_back(
        &self,
        answer: &TreeMessage,
        walk: &mut SourceWalk,
    ) -> Result<Option<OpenMessage>, TransferError> {
        let has_refused_flags = answer.tag == Tag::Refuse
            && protocol::decode_refusal(&answer.body)?.code == FailureCode::Protocol;
        if !has_refused_flags || self.plan.archive {
            return Ok(None);
        }

        walk.use_earlier_format();
        Ok(Some(OpenMessage { origin: None, ..self.opening(walk)? }))
    }

    /// Names the option that an earlier version has refused as a violation of the protocol.
    pub(super) fn explain_refusal(&self, refusal: Refusal) -> Refusal {
        if refusal.code != FailureCode::Protocol {
            return refusal;
        }
        let message = if !self.plan.link_dest.is_empty() {
            "its version of Octopii cannot hard-link to older copies: update Octopii there, or \
             send without the option `--link-dest`"
        } else if self.plan.archive {
            "its version of Octopii cannot preserve owners and other attributes: update Octopii \
             there, or send without the option `--archive`"
        } else if self.max_delete.is_some() {
            "its version of Octopii cannot limit removals: update Octopii there, or send without \
             the limit"
        } else {
            return refusal;
        };
        Refusal::new(refusal.code, message)
    }

    /// A receiver of version 0.1.0 silently removes nothing after an entry has failed.
    pub(super) fn explain_missing_removal(&self) {
        if self.capabilities().has_extended_pages() {
            return;
        }
        if self.plan.delete && self.state.lock().outcome_log.counts.failed > 0 {
            let why = "nothing was removed, because some files were skipped or failed. To delete \
                 in spite of that, update Octopii at the receiver";
            self.settle_unlisted(vec![(
                PathBuf::new(),
                EntryError::new(FailureReason::Limit, why),
            )]);
        }
    }

    /// Returns whether the receiver compares the marks of the source with its destination, and
    /// states the mark of the destination. Can wait for the welcome.
    pub(super) async fn receiver_checks_overlap(&self) -> bool {
        self.await_welcome(OVERLAP_WAIT).await
    }

    /// Returns whether the manifest can have optional directories. Can wait for the welcome.
    pub(super) async fn receiver_knows_optional_dirs(&self) -> bool {
        self.await_welcome(VERSION_WAIT).await
    }

    /// Returns whether the receiver has answered the greeting. Versions before 0.1.2 say nothing,
    /// so the wait is limited.
    async fn await_welcome(&self, wait: Duration) -> bool {
        let changed = self.changed.notified();
        let has_welcomed = || self.capabilities().has_welcomed();
        has_welcomed() || (timeout(wait, changed).await.is_ok() && has_welcomed())
    }
}
