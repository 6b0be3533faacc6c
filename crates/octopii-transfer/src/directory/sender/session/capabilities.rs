//! What the receiver of a directory can do.
//!
//! The protocol has no message with the receiver's version. The sender learns it in two steps:
//!
//! | version | open message | greeting |
//! |---|---|---|
//! | 0.1.0 | refuses it, and accepts a second one without the newer flags | gets none |
//! | later | accepts it | answers with a welcome, whose flags say more |

use crate::directory::protocol::{OpenMessage, ReadyMessage, WelcomeMessage};

/// What the receiver of a directory supports, as far as the sender knows in this attempt.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TreeCapabilities {
    has_accepted_origin: bool,
    has_extended_pages: bool,
    has_directories_last: bool,
    welcome: Option<WelcomeMessage>,
}

impl TreeCapabilities {
    /// Returns the capabilities of a receiver that has answered `open` with `ready`.
    pub(super) fn new(open: &OpenMessage, ready: &ReadyMessage) -> Self {
        Self {
            has_accepted_origin: open.origin.is_some(),
            has_extended_pages: open.is_extended,
            has_directories_last: ready.has_directories_last,
            welcome: None,
        }
    }

    /// Adds what the answer to the greeting says.
    pub(super) fn add_welcome(&mut self, welcome: WelcomeMessage) {
        self.welcome = Some(welcome);
    }

    /// Returns whether the receiver has accepted extended pages.
    pub(super) fn has_extended_pages(self) -> bool {
        self.has_extended_pages
    }

    /// Returns whether the receiver wants the order of rsync. It can then leave entries out.
    pub(super) fn has_directories_last(self) -> bool {
        self.has_directories_last
    }

    /// Returns whether the sender can send a greeting, and patterns without `--delete`.
    pub(super) fn accepts_greeting(self) -> bool {
        self.has_accepted_origin
    }

    /// Returns whether the receiver accepts a new length for a listed file.
    pub(super) fn accepts_growth(self) -> bool {
        self.has_accepted_origin
    }

    /// Returns whether the receiver accepts any new version of a listed file.
    pub(super) fn accepts_new_versions(self) -> bool {
        self.welcome.is_some()
    }

    /// Returns whether a chunk of packs can omit the digests of its files.
    pub(super) fn accepts_omitted_digests(self) -> bool {
        self.welcome.is_some_and(|welcome| welcome.accepts_omitted_digests)
    }

    /// Returns the answer to the greeting, once it has arrived.
    pub(super) fn welcome(self) -> Option<WelcomeMessage> {
        self.welcome
    }

    /// Returns the mark of the destination, if the receiver has stated it.
    pub(super) fn destination_mark(self) -> Option<u64> {
        self.welcome.map(|welcome| welcome.destination)
    }
}
