//! Causes of failures that Octopii itself acts on.

use crate::Code;

/// Why a call has failed, where its [`Code`] does not say enough.
///
/// On the wire, the name of a cause takes the place of the details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A command or a local call exceeds a limit of size.
    TooLarge,
    /// The peer has accepted the connection, but serves no calls on it. It starts or stops.
    NotServing,
    /// No majority has confirmed the request in time.
    NoQuorum,
    /// The node cannot answer from its own state. It still forwards writes.
    Unreadable,
    /// A member has no disk space for a snapshot.
    NoSpace,
    /// The new voter lacks entries of the log.
    LearnerBehind,
    /// The node that a change of the members concerns does not answer. It can be starting.
    NodeSilent,
    /// The new voters lack a version of a release.
    MissingCopies,
    /// No remaining voter has applied enough of the log to be compared with the leader.
    Unconfirmed,
    /// The token of the request is revoked.
    TokenRevoked,
    /// The idempotency key belongs to another command.
    KeyReused,
}

impl Cause {
    const ALL: [Self; 11] = [
        Self::TooLarge,
        Self::NotServing,
        Self::NoQuorum,
        Self::Unreadable,
        Self::NoSpace,
        Self::LearnerBehind,
        Self::NodeSilent,
        Self::MissingCopies,
        Self::Unconfirmed,
        Self::TokenRevoked,
        Self::KeyReused,
    ];

    pub(crate) fn name(self) -> &'static [u8] {
        match self {
            Self::TooLarge => b"octopii.too_large",
            Self::NotServing => b"octopii.not_serving",
            Self::NoQuorum => b"octopii.no_quorum",
            Self::Unreadable => b"octopii.unreadable",
            Self::NoSpace => b"octopii.no_space",
            Self::LearnerBehind => b"octopii.learner_behind",
            Self::NodeSilent => b"octopii.node_silent",
            Self::MissingCopies => b"octopii.missing_copies",
            Self::Unconfirmed => b"octopii.unconfirmed",
            Self::TokenRevoked => b"octopii.token_revoked",
            Self::KeyReused => b"octopii.key_reused",
        }
    }

    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == name)
    }

    /// Returns the cause of a failure without details, as version 0.1.6 encodes it in the message.
    /// Without these, a rolling upgrade would break changes of the voters and the release of locks.
    pub(crate) fn in_message_of_0_1_6(code: Code, message: &str) -> Option<Self> {
        use Code::{DeadlineExceeded, FailedPrecondition, Unavailable};
        const SENTENCES: [(Code, &str, Cause); 8] = [
            (DeadlineExceeded, "no quorum confirmed the request", Cause::NoQuorum),
            (FailedPrecondition, "cannot be promoted until it has caught up", Cause::LearnerBehind),
            (
                FailedPrecondition,
                "no majority of the new voters holds version",
                Cause::MissingCopies,
            ),
            (FailedPrecondition, "no remaining voter has applied the log yet", Cause::Unconfirmed),
            (Unavailable, "differs from that of a majority of the voters", Cause::Unreadable),
            (Unavailable, "disk space", Cause::NoSpace),
            (Unavailable, "No space left", Cause::NoSpace),
            (Unavailable, "quota exceeded", Cause::NoSpace),
        ];
        let found =
            SENTENCES.iter().find(|(own, words, _)| *own == code && message.contains(words));
        found.map(|(_, _, cause)| *cause)
    }
}
