//! The report of a busy receiver that an offer waits in its queue.

use crate::cause::Cause;
use crate::{FailureCode, Refusal};

/// The two highest bits of a report. No number of verified bytes has them.
const MARK: u64 = 0b10 << 62;
const LACKS_MEMORY: u64 = 1 << 32;
const IS_STILL_STORING: u64 = 1 << 33;

/// Why an offer waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Queued {
    /// The receiver's limit of concurrent transfers.
    pub(crate) slots: u32,
    /// Whether the offer waits for memory, and not for a slot.
    pub(crate) lacks_memory: bool,
    /// See [`Cause::is_still_storing`].
    pub(crate) is_still_storing: bool,
}

impl Queued {
    pub(crate) fn encode(self) -> u64 {
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        MARK | flag(self.lacks_memory, LACKS_MEMORY)
            | flag(self.is_still_storing, IS_STILL_STORING)
            | u64::from(self.slots)
    }

    /// Returns `None` if the value is no such report.
    pub(crate) fn decode(value: u64) -> Option<Self> {
        (value >> 62 == MARK >> 62).then_some(Self {
            slots: value as u32,
            lacks_memory: value & LACKS_MEMORY != 0,
            is_still_storing: value & IS_STILL_STORING != 0,
        })
    }

    /// Returns the refusal with which either side ends the wait.
    pub(crate) fn to_refusal(self) -> Refusal {
        let Self { slots, lacks_memory, is_still_storing } = self;
        let reason = match lacks_memory {
            true => "the receiver's memory for incoming transfers is in use".to_owned(),
            false => format!("the receiver is at its limit of {slots} concurrent transfers"),
        };
        let cause = Cause {
            is_at_limit: !lacks_memory,
            lacks_memory,
            is_still_storing,
            ..Cause::default()
        };
        Refusal { code: FailureCode::Busy, message: format!("{reason}; try again later"), cause }
    }
}
