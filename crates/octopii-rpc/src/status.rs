//! Status of a failed call, with advice about retries.

mod cause;
#[cfg(feature = "wal")]
mod wal;

use std::time::Duration;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use octopii_transport::{ConnectError, Endpoint};

pub use self::cause::Cause;
use crate::CodecError;

/// Error of a call.
///
/// [`Code::is_retryable`] says that a request was not executed. A handler can create such a status,
/// and its caller receives it unchanged. If the handler passes on such a status from a nested call,
/// a proposal or the store, its caller receives [`Code::Unknown`]: the handler itself has run. See
/// [`nested`](Self::nested).
#[derive(Debug, Clone, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Status {
    /// Kind of the failure, for programs.
    pub code: Code,
    /// Cause and remedy, for people. The wire format truncates it to 4 KiB.
    pub message: String,
    /// Additional data, in a format that the handler defines. The wire format truncates it to
    /// 64 KiB.
    pub details: Bytes,
    /// Advice about retries. Default: [`Advice::Default`].
    pub advice: Advice,
    /// The exact cause, if Octopii itself acts on it.
    #[doc(hidden)]
    pub cause: Option<Cause>,
    /// Public only so that programs can write `Status { message, ..status }`.
    #[doc(hidden)]
    pub origin: Origin,
}

/// Compares the documented fields.
impl PartialEq for Status {
    fn eq(&self, other: &Self) -> bool {
        self.code == other.code
            && self.message == other.message
            && self.details == other.details
            && self.advice == other.advice
    }
}

impl Eq for Status {}

/// Where a failure has arisen, as far as this process knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// In the code that returns it.
    Own,
    /// In an operation of that code. See [`Status::nested`].
    Nested,
    /// Like `Nested`, because the cluster has revoked this node.
    CallerRevoked,
    /// In an attempt that has reached no handler.
    Declined,
}

/// Advice about retries of a failed call.
///
/// It states where and when to retry, not whether that is safe. If the request may have been
/// executed ([`Code::is_outcome_unknown`]), retry it only if a second execution does no harm.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Advice {
    /// No advice beyond [`Code::is_retryable`].
    #[default]
    Default,
    /// Do not retry, because the request would fail again.
    Never,
    /// Retry at the same peer after this time.
    After(Duration),
    /// Retry at another peer. This one is shutting down, or does not support the request.
    Elsewhere,
    /// Retry at the same peer when another call has finished. The peer is full and has not started
    /// this call. A [`Client`](crate::Client) does this itself, within the deadline of the call.
    WhenFree,
}

/// Kind of a failure. Names and numbers are those of gRPC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
#[non_exhaustive]
pub enum Code {
    /// The caller has given up.
    Cancelled = 1,
    /// The request may have been executed. The connection was lost after it was sent, or an
    /// operation of the handler has failed.
    Unknown = 2,
    /// The request is invalid, independent of the state of the system.
    InvalidArgument = 3,
    /// The deadline has passed. The request may have been executed.
    DeadlineExceeded = 4,
    /// The requested object does not exist.
    NotFound = 5,
    /// The object to create already exists.
    AlreadyExists = 6,
    /// The caller has no permission for the request.
    PermissionDenied = 7,
    /// A limit is reached. Retry later and less often.
    ResourceExhausted = 8,
    /// The system is not in the state that the request requires.
    FailedPrecondition = 9,
    /// The request conflicts with another one. Retry the whole operation.
    ///
    /// In a stream, it can also mean that the peer had no memory for the next message. The peer may
    /// have processed earlier messages.
    Aborted = 10,
    /// The peer does not support the method, or the format of the request.
    Unimplemented = 12,
    /// The handler failed or panicked.
    Internal = 13,
    /// The peer cannot be reached, or accepts no calls now. The request was not executed, and can
    /// be retried.
    Unavailable = 14,
    /// Data was lost or damaged.
    DataLoss = 15,
}

impl Code {
    const ALL: [Self; 14] = [
        Self::Cancelled,
        Self::Unknown,
        Self::InvalidArgument,
        Self::DeadlineExceeded,
        Self::NotFound,
        Self::AlreadyExists,
        Self::PermissionDenied,
        Self::ResourceExhausted,
        Self::FailedPrecondition,
        Self::Aborted,
        Self::Unimplemented,
        Self::Internal,
        Self::Unavailable,
        Self::DataLoss,
    ];

    /// Returns whether the request was certainly not executed, and can succeed if it is sent again
    /// unchanged.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Unavailable | Self::ResourceExhausted)
    }

    /// Returns whether the request may have been executed although the call failed.
    pub fn is_outcome_unknown(self) -> bool {
        matches!(self, Self::Unknown | Self::DeadlineExceeded | Self::Cancelled | Self::Internal)
    }

    pub(crate) fn from_byte(byte: u8) -> Self {
        // A code of a later release is a failure too.
        Self::ALL.into_iter().find(|c| *c as u8 == byte).unwrap_or(Self::Unknown)
    }
}

impl std::fmt::Display for Code {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Cancelled => "cancelled",
            Self::Unknown => "outcome unknown",
            Self::InvalidArgument => "invalid argument",
            Self::DeadlineExceeded => "deadline exceeded",
            Self::NotFound => "not found",
            Self::AlreadyExists => "already exists",
            Self::PermissionDenied => "permission denied",
            Self::ResourceExhausted => "resource exhausted",
            Self::FailedPrecondition => "failed precondition",
            Self::Aborted => "aborted",
            Self::Unimplemented => "unimplemented",
            Self::Internal => "internal error",
            Self::Unavailable => "unavailable",
            Self::DataLoss => "data loss",
        })
    }
}

impl Status {
    /// Creates a status without details.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            details: Bytes::new(),
            advice: Advice::Default,
            cause: None,
            origin: Origin::Own,
        }
    }

    /// Returns the status with these details.
    #[must_use]
    pub fn with_details(mut self, details: Bytes) -> Self {
        self.details = details;
        self
    }

    /// Returns the status with this cause.
    #[doc(hidden)]
    #[must_use]
    pub fn with_cause(mut self, cause: Cause) -> Self {
        self.cause = Some(cause);
        self
    }

    /// Returns the status with this advice about retries.
    #[must_use]
    pub fn with_advice(mut self, advice: Advice) -> Self {
        self.advice = advice;
        self
    }

    /// Marks the status as coming from a nested operation, such as a call that a handler makes. If
    /// a handler returns it, "not executed" is true only for that operation, and the caller
    /// receives [`Code::Unknown`].
    ///
    /// Calls, messages, proposals and the store mark their errors themselves. The marked status is
    /// equal to this one. Clones keep the mark, also in other tasks.
    #[must_use]
    pub fn nested(mut self) -> Self {
        self = self.not_declined();
        if self.code.is_retryable() && !self.is_nested() {
            self.origin = Origin::Nested;
        }
        self
    }

    /// Removes the mark of [`nested`](Self::nested), so that the caller of a handler receives the
    /// code unchanged. For handlers that have had no effect before the failed operation, such as a
    /// proxy.
    #[must_use]
    pub fn into_own(mut self) -> Self {
        if self.is_nested() {
            self.origin = Origin::Own;
        }
        self
    }

    pub(crate) fn is_nested(&self) -> bool {
        self.code.is_retryable() && matches!(self.origin, Origin::Nested | Origin::CallerRevoked)
    }

    /// Marks the failure of an attempt that has reached no handler, so that another server can get
    /// the call. The code alone proves nothing, because a handler can return any. A status with
    /// details stays unmarked.
    pub(crate) fn declined(mut self) -> Self {
        if self.details.is_empty() {
            self.origin = Origin::Declined;
        }
        self
    }

    pub(crate) fn not_declined(mut self) -> Self {
        if self.origin == Origin::Declined {
            self.origin = Origin::Own;
        }
        self
    }

    pub(crate) fn is_declined(&self) -> bool {
        self.origin == Origin::Declined && self.details.is_empty()
    }

    /// Converts a failure after the start of a handler, so that it does not claim that nothing was
    /// executed.
    pub(crate) fn after_start(self) -> Self {
        if !self.code.is_retryable() {
            return self;
        }
        let advice = match self.advice {
            // These refer to another peer.
            Advice::Elsewhere | Advice::WhenFree => Advice::Default,
            advice => advice,
        };
        let message =
            format!("the handler has run, and may have had an effect before this error: {self}");
        Self { code: Code::Unknown, message, advice, cause: None, ..self.into_own() }
    }

    /// Converts the failure of a handler to that of its call. [`Advice::WhenFree`] would make the
    /// client send the request again, so a handler cannot give it.
    pub(crate) fn of_handler(mut self) -> Self {
        if self.is_nested() {
            return self.after_start();
        }
        if self.advice == Advice::WhenFree {
            self.advice = Advice::Default;
        }
        self
    }

    /// Returns whether the same request can be sent to the same peer again. This requires that the
    /// request was certainly not executed, and that the advice does not exclude it.
    pub fn is_retryable_here(&self) -> bool {
        match self.advice {
            Advice::Default | Advice::After(_) | Advice::WhenFree => self.code.is_retryable(),
            Advice::Never | Advice::Elsewhere => false,
        }
    }
}

impl From<octopii_transport::Denied> for Status {
    fn from(denied: octopii_transport::Denied) -> Self {
        Self::new(Code::PermissionDenied, denied.to_string())
    }
}

impl From<CodecError> for Status {
    fn from(e: CodecError) -> Self {
        Self::new(Code::InvalidArgument, e.to_string())
    }
}

/// Converts the error of a middleware. A boxed [`Status`] stays unchanged, and any other error
/// becomes [`Code::Internal`].
impl From<Box<dyn std::error::Error + Send + Sync>> for Status {
    fn from(e: Box<dyn std::error::Error + Send + Sync>) -> Self {
        match e.downcast::<Self>() {
            Ok(status) => *status,
            Err(other) => Self::new(Code::Internal, other.to_string()),
        }
    }
}

/// Returns the nested `Unavailable` of a request that the cluster refuses because the caller is
/// revoked.
pub fn caller_revoked(message: &str) -> Status {
    Status { origin: Origin::CallerRevoked, ..Status::new(Code::Unavailable, message) }
}

/// Returns whether `status` comes from [`caller_revoked`] in this process.
pub fn is_caller_revoked(status: &Status) -> bool {
    status.origin == Origin::CallerRevoked
}

/// Returns the error of a request that has found no connection.
pub fn dial_status(endpoint: &Endpoint, error: &ConnectError) -> Status {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let identity = endpoint.identity();
    if identity.rights().expires().unwrap_or(*identity.validity().end()) < now {
        return Status::new(
            Code::PermissionDenied,
            "the certificate of this node has expired: restart with a new certificate",
        );
    }
    // Programs expect this code for every other dial, so the advice says that a retry is useless.
    let status = Status::new(Code::Unavailable, error.to_string());
    match error {
        ConnectError::EndpointClosed => {
            let message = format!("{error}, because its node or client was shut down or dropped");
            Status { message, advice: Advice::Never, ..status }
        }
        ConnectError::NotTrusted { .. }
        | ConnectError::WireVersion(_)
        | ConnectError::InvalidAddress { .. } => status.with_advice(Advice::Never),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_is_known_by_its_origin_and_not_by_its_text() {
        let revoked = caller_revoked("why");
        let lookalike = Status::new(Code::Unavailable, "why").nested();
        assert_eq!(revoked, lookalike);
        assert!(is_caller_revoked(&revoked.clone().nested()) && revoked.is_nested());
        assert!(!is_caller_revoked(&lookalike));
    }
}
