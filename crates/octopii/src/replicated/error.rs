//! Errors of replicated types.
//!
//! Consensus carries a reason as text, so each error converts to a `String`.

use octopii_rpc::CodecError;

/// Why a program's types do not match a stored schema. A *place* is a path like `state.jobs[]`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SchemaError {
    #[error(
        "cannot read the schema of the replicated state, because a newer version of Octopii \
         wrote it ({0})"
    )]
    Unreadable(CodecError),
    #[error("the state machine has no types")]
    NoTypes,
    #[error("the type has version {own} instead of {stored}")]
    OtherVersion { own: u32, stored: u32 },
    #[error("`{place}` is {own} instead of {stored}")]
    OtherType { place: String, own: String, stored: String },
    #[error("the variant `{place}` has a different shape (unit, newtype, tuple or struct)")]
    OtherShape { place: String },
    #[error("`{place}` has {own} elements instead of {stored}")]
    OtherLength { place: String, own: usize, stored: usize },
    #[error("`{place}` has {own:?} instead of {stored:?}")]
    OtherOrder { place: String, own: Vec<String>, stored: Vec<String> },
    #[error("the variant `{place}` is missing")]
    MissingVariant { place: String },
    #[error("the field `{place}` is missing")]
    MissingField { place: String },
    #[error("the new field `{place}` needs `#[serde(default)]`")]
    MissingDefault { place: String },
}

/// Why a state, a command or a reply cannot be encoded or decoded without a loss.
#[derive(Debug, thiserror::Error)]
pub(super) enum EncodingError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("decoding into this program's type loses or changes `{place}`")]
    LostInDecoding { place: String },
    #[error("a round trip through bincode loses or changes `{place}`")]
    LostInBincode { place: String },
    #[error("the cluster does not use the variant `{name}` yet")]
    NewVariant { name: String },
    #[error("the cluster does not use the field `{place}` yet")]
    NewField { place: String },
    #[error("the cluster still uses version {0} of the replicated type")]
    OlderClusterType(u32),
    #[error("a command does not fit this program's command type ({0})")]
    UnfitForProgram(Box<Self>),
    #[error(
        "the command does not fit the command type that the cluster uses ({0}): upgrade every \
         member first"
    )]
    UnfitForCluster(Box<Self>),
    #[error("it is empty")]
    EmptyReply,
    /// The member could not encode its reply, and has sent this reason instead.
    #[error("{0}")]
    ReplyWithoutValue(String),
    #[error("it was encoded for another version of the replicated type")]
    ReplyOfOtherVersion,
}

impl From<SchemaError> for String {
    fn from(error: SchemaError) -> Self {
        error.to_string()
    }
}

impl From<EncodingError> for String {
    fn from(error: EncodingError) -> Self {
        error.to_string()
    }
}
