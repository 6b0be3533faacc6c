//! Fallbacks for receivers of directories of version 0.1.0.

use std::path::PathBuf;

use crate::directory::messages::TreeMessage;
use crate::directory::protocol::{self, OpenMessage, Tag};
use crate::directory::sender::TreeSender;
use crate::directory::sender::walk::SourceWalk;
use crate::{EntryError, FailureCode, FailureReason, Refusal, TransferError};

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
}
