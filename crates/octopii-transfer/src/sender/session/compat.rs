//! What the receiver of a chunk can do, and fallbacks for older receivers.
//!
//! The sender first offers everything. An older receiver refuses an offer that it cannot parse, and
//! the sender then repeats the offer with less: first without the features of later versions, then
//! in the first version of the format.

use std::net::SocketAddr;

use crate::protocol::{self, OfferBody};
use crate::{FailureCode, Refusal, check_file_name};

/// What the receiver of a chunk supports, as far as its refusals have shown.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChunkCapabilities {
    /// Whether an offer can have an extension, which the first version of the format lacks.
    accepts_extension: bool,
    /// Whether an offer can have any of the [`OfferFeatures`].
    accepts_features: bool,
    /// Whether an offer can have flags about the file that it would replace.
    accepts_replacement_flags: bool,
}

/// The features of one offer that earlier versions lack.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OfferFeatures {
    pub(super) has_inode: bool,
    pub(super) has_differences: bool,
    has_compressed_relay: bool,
    /// Whether it has a flag about the file that it would replace, which version 0.1.6 lacks.
    has_replacement_flag: bool,
}

impl ChunkCapabilities {
    /// The capabilities of this version, which the sender assumes until the receiver refuses.
    pub(super) const CURRENT: Self =
        Self { accepts_extension: true, accepts_features: true, accepts_replacement_flags: true };

    /// Learns from the refusal of an offer. Returns whether the sender can now offer less.
    pub(super) fn fall_back(
        &mut self,
        peer: SocketAddr,
        code: FailureCode,
        offered: OfferFeatures,
    ) -> bool {
        let is_unparsed = matches!(code, FailureCode::Protocol | FailureCode::UnsupportedVersion);
        if is_unparsed && offered.has_replacement_flag {
            self.accepts_replacement_flags = false;
            return true;
        }
        if is_unparsed && offered.has_any() {
            if offered.has_inode {
                tracing::warn!(%peer, "the receiver cannot keep owners and extended \
                    attributes: update Octopii there");
            }
            self.accepts_features = false;
            return true;
        }
        if code == FailureCode::UnsupportedVersion && self.accepts_extension {
            self.accepts_extension = false;
            return true;
        }
        false
    }

    /// Returns the version of the format, which precedes the offer.
    pub(super) fn format_version(self) -> u8 {
        if self.accepts_extension { protocol::EXTENDED_VERSION } else { protocol::VERSION }
    }

    /// Removes from an offer what the receiver has refused before. Returns the features that are
    /// still on offer.
    pub(super) fn restrict(self, offer: &mut OfferBody) -> OfferFeatures {
        if !self.accepts_features {
            offer.inode = None;
            offer.compressed &= offer.relay.is_none();
            offer.extension.iter_mut().for_each(|extension| extension.differences = false);
        }
        if let Some(extension) = &mut offer.extension {
            extension.source_mode &= self.accepts_replacement_flags;
            extension.no_replace &= self.accepts_replacement_flags;
        }
        let features = OfferFeatures {
            has_inode: offer.inode.is_some(),
            has_differences: offer.extension.is_some_and(|extension| extension.differences),
            has_compressed_relay: offer.relay.is_some() && offer.compressed,
            has_replacement_flag: offer.extension.is_some_and(|it| it.source_mode || it.no_replace),
        };
        offer.extension = self.accepts_extension.then_some(offer.extension.unwrap_or_default());
        features
    }
}

impl OfferFeatures {
    fn has_any(self) -> bool {
        self.has_inode || self.has_differences || self.has_compressed_relay
    }
}

/// Replaces the messages with which version 0.1.0 refuses a valid name.
pub(super) fn explain_bad_name(name: Option<&str>, refusal: Refusal) -> Refusal {
    let is_valid = name.is_some_and(|name| check_file_name(name).is_ok());
    if !is_valid || !is_limit_of_names(&refusal.message) {
        return refusal;
    }
    let message = "the receiver's older version of Octopii refuses a single file if its name \
                   is longer than 240 bytes or is not valid UTF-8: update Octopii there, or \
                   send the directory that contains the file";
    Refusal::new(refusal.code, message)
}

/// Returns whether version 0.1.0 has refused a name for its length or its encoding.
fn is_limit_of_names(message: &str) -> bool {
    message.contains("NUL") || message.contains("longer than 240")
}
