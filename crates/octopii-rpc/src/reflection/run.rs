//! A run of a type's deserializer to one position inside the type.

use std::cell::{Cell, RefCell};

use serde::de::{self, Expected};

use super::TypeInfo;

/// A step from a type to one inside it.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProbeStep {
    /// Into an option, a sequence, a newtype, or a variant with one value.
    Inside,
    /// To the key of a map.
    Key,
    /// To the value of a map.
    Value,
    /// To an element of a tuple.
    Element(usize),
    /// To a field of a struct.
    Field(&'static str),
    /// To the content of an enum's variant. Has its name for JSON and its number for bincode.
    Variant(&'static str, u32),
}

/// Action at the end of the path.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProbeGoal<'a> {
    /// Records the request.
    Look,
    /// Supplies fields with these names to a struct, and records its reaction.
    Give(&'a [&'static str]),
}

/// Observation at the end of the path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ProbeObservation {
    Plain(TypeInfo),
    Optional,
    Sequence,
    Tuple(usize),
    /// Contains the description of the expected value.
    Map(String),
    Newtype {
        name: &'static str,
        key: &'static str,
    },
    /// `key` distinguishes types with the same name.
    Struct {
        name: &'static str,
        key: &'static str,
        fields: &'static [&'static str],
    },
    Enum {
        name: &'static str,
        key: &'static str,
        variants: &'static [&'static str],
    },
    /// A request for the name of a field instead of a value.
    Identifier,
    UnitVariant,
    NewtypeVariant,
    TupleVariant(usize),
    StructVariant(&'static [&'static str]),
    /// Reaction of a struct to the supplied fields.
    Given(Result<(), ProbeError>),
}

/// Reason for the end of a deserialization.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{0} is duplicate")]
    Duplicate(&'static str),
    #[error("the type rejects the value, or the run has reached its position")]
    Other,
}

impl de::Error for ProbeError {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Other
    }

    fn missing_field(field: &'static str) -> Self {
        Self::Missing(field)
    }

    fn duplicate_field(field: &'static str) -> Self {
        Self::Duplicate(field)
    }
}

/// Maximum number of calls to deserializers in one run. A run through deeply nested structs exceeds
/// it and fails.
const MAX_STEPS: u32 = 4096;
/// Maximum length of the description of an expected value, in bytes.
const MAX_EXPECTED: usize = 80;

/// A run to one position.
#[derive(Debug)]
pub(crate) struct ProbeRun<'a> {
    /// Whether the format is human-readable, like JSON, or binary, like bincode. Some types encode
    /// differently in these two.
    pub(super) readable: bool,
    pub(super) path: &'a [ProbeStep],
    pub(super) goal: ProbeGoal<'a>,
    /// Number of the attempt. It determines the supplied values, because no value suits every type.
    attempt: usize,
    /// Whether another attempt can have another result.
    pub(super) varies: Cell<bool>,
    /// Number of calls to deserializers.
    pub(super) steps: Cell<u32>,
    /// `None` until the run reaches the position.
    pub(super) seen: RefCell<Option<ProbeObservation>>,
}

/// Function that executes a run through a certain type.
pub(crate) type ProbeFn = fn(&ProbeRun<'_>);

impl<'a> ProbeRun<'a> {
    pub(super) fn new(
        readable: bool,
        path: &'a [ProbeStep],
        goal: ProbeGoal<'a>,
        attempt: usize,
    ) -> Self {
        let steps = Cell::new(path.len() as u32 + 1);
        Self {
            readable,
            path,
            goal,
            attempt,
            steps,
            varies: Cell::new(false),
            seen: RefCell::default(),
        }
    }

    /// Returns the number of the attempt. Records that another attempt would supply another value.
    pub(super) fn attempt(&self) -> usize {
        self.varies.set(true);
        self.attempt
    }

    /// Counts a call to a deserializer. Fails at the limit.
    pub(super) fn step(&self) -> Result<(), ProbeError> {
        self.steps.set(self.steps.get() + 1);
        if self.steps.get() > MAX_STEPS { Err(ProbeError::Other) } else { Ok(()) }
    }
}

/// Returns the description of the value that a type expects, truncated.
pub(super) fn expected(visitor: &dyn Expected) -> String {
    let mut text = visitor.to_string();
    text.truncate(text.floor_char_boundary(MAX_EXPECTED));
    text
}
