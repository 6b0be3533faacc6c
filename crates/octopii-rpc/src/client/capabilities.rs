//! Which parts of the protocol a server supports.
//!
//! A server announces no version. The client draws its conclusions from refusals, when a call first
//! needs them.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::OnceCell;

use crate::reflection::{SCHEMA, TYPES};
use crate::status::{Code, Status};

/// What the server at the other end of one connection supports.
#[derive(Debug, Default)]
pub(super) struct ServerCapabilities {
    lacks_types: AtomicBool,
    lacks_schema: AtomicBool,
    confirms_streams: OnceCell<bool>,
}

/// A built-in method that describes the types of another method.
#[derive(Clone, Copy)]
pub(super) enum ReflectionMethod {
    /// Also registers the caller's response type, which permits self-describing bodies.
    Types,
    /// The predecessor of `Types`.
    Schema,
}

impl ReflectionMethod {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Types => TYPES,
            Self::Schema => SCHEMA,
        }
    }
}

impl ServerCapabilities {
    /// Returns whether the server has said that it does not implement `method`.
    pub(super) fn lacks(&self, method: ReflectionMethod) -> bool {
        self.lacks_flag(method).load(Ordering::Relaxed)
    }

    /// Records that the server lacks `method`, if `refusal` says so. Other refusals can depend on
    /// the call.
    pub(super) fn record_refusal(&self, method: ReflectionMethod, refusal: &Status) {
        if refusal.code == Code::Unimplemented {
            self.lacks_flag(method).store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the server confirms streams. Sends a probe, unless an earlier one has
    /// decided it.
    pub(super) async fn confirms_streams<F: Future<Output = Result<Bytes, Status>>>(
        &self,
        send_probe: impl FnOnce() -> F,
    ) -> bool {
        let ask = || async move { Self::shows_confirmations(&send_probe().await).ok_or(()) };
        self.confirms_streams.get_or_try_init(ask).await == Ok(&true)
    }

    /// Returns whether the answer to a probe comes from a server that confirms streams. Returns
    /// `None` if the answer does not tell, as when the server drains or is lost.
    pub(super) fn shows_confirmations(answer: &Result<Bytes, Status>) -> Option<bool> {
        match answer {
            // The servers that confirm streams also mark their refusals.
            Err(refusal) if refusal.code == Code::Unimplemented => Some(refusal.is_declined()),
            _ => None,
        }
    }

    fn lacks_flag(&self, method: ReflectionMethod) -> &AtomicBool {
        match method {
            ReflectionMethod::Types => &self.lacks_types,
            ReflectionMethod::Schema => &self.lacks_schema,
        }
    }
}
