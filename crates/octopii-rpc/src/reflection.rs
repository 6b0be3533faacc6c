//! Reflection: descriptions of the methods of a server.
//!
//! Each question about types has one answer. Does bincode carry this value to that type:
//! `reflection/value.rs`. Does it carry every value of a type: `reflection/compare.rs`. Do names
//! carry them: `reflection/evolution_check.rs`. Did a type keep all of a value:
//! `codec/self_describing/loss.rs`. What remains for an older type:
//! `codec/self_describing/narrow.rs`. `codec/position.rs` follows a description for them. Two
//! callers have their own rules: `Replicated` for stored data, and `octopii call` for JSON.
//!
//! Reflection runs `Deserialize`. A probing deserializer records the requested types, so users need
//! no derive macro. serde-reflection is similar, but covers only binary formats, requires unique
//! type names and does not detect optional fields.

mod arguments;
mod compare;
mod evolution_check;
mod explore;
mod probe;
mod render;
mod run;
#[cfg(test)]
mod tests;
mod value;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::arguments::align_arguments;
use self::compare::TypeMismatch;
use self::evolution_check::EvolutionCheck;
use self::explore::TypeList;
pub(crate) use self::probe::explore;
pub(crate) use self::run::ProbeFn;
pub(crate) use self::value::TypeFit;
use crate::Shape;
use crate::codec::Writable;
use crate::codec::position::TypePosition;
use crate::codec::position::TypeTable;
use crate::codec::type_info::{FieldInfo, TypeInfo, VariantContent, VariantInfo};
use crate::codec::{CodecError, SelfDescribing};

/// Method that lists all methods, including itself. It takes no request and returns a
/// `Vec<MethodInfo>`.
pub const METHODS: &str = "octopii.methods";

/// Method that returns the `Option<MethodInfo>` of one method, with its types as in bincode. Also
/// takes the caller's response type as an encoded [`Layout`], and returns its id if the method is
/// typed.
pub(crate) const TYPES: &str = "octopii.types";

/// Takes a method, one of its responses, and the part of it that the caller's type keeps. Fails if
/// that part is too little. Returns whether the service is extensible.
pub(crate) const KEEPS: &str = "octopii.keeps";

/// Metadata of a response of [`TYPES`], if the method belongs to an extensible service.
pub(crate) const EXTENSIBLE: &str = "octopii.extensible";

/// Description of a method.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MethodInfo {
    /// Name of the method, including the name of its service.
    pub name: String,
    /// Whether the requests are a stream.
    pub streams_requests: bool,
    /// Whether the responses are a stream.
    pub streams_responses: bool,
    /// Arguments and response in Rust syntax: `(account: String) -> u64`.
    pub signature: String,
    /// Documentation of the method.
    pub doc: String,
    /// Whether the method can be executed twice without harm.
    pub idempotent: bool,
    /// Whether the method accepts JSON, which `octopii call` requires.
    pub json: bool,
    /// Names of the arguments. Several arguments form a tuple. Empty if the names are unknown.
    pub arguments: Vec<String>,
    /// Types of the request and the response, in terms of JSON.
    pub types: Vec<TypeInfo>,
    /// Index of the request type in `types`. `None` if it is unknown.
    pub request: Option<u32>,
    /// Index of the response type in `types`. `None` if it is unknown. Describes how the type is
    /// deserialized.
    pub response: Option<u32>,
}

/// Functions that determine the types of a method on demand.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TypeProbes {
    request: Option<ProbeFn>,
    pub(crate) response: Option<ProbeFn>,
}

impl TypeProbes {
    pub(crate) fn set_request<Req: DeserializeOwned>(&mut self) {
        self.request = Some(explore::<Req>);
    }

    /// Adds the types to `info`, and subtracts their cost from `left`. Does nothing if `left` is
    /// used up.
    pub(crate) fn describe(
        self,
        info: &mut MethodInfo,
        readable: bool,
        left: &mut DescriptionBudget,
    ) {
        if left.entries == 0 || left.steps == 0 {
            return;
        }
        let mut types = TypeList::new(readable, left.steps);
        info.request = self.request.map(|explore| types.explore(explore));
        info.response = self.response.map(|explore| types.explore(explore));
        left.entries = left.entries.saturating_sub(types.entries());
        left.steps = left.steps.saturating_sub(types.steps());
        info.types = types.into_vec();
    }
}

/// Budget for the descriptions of all methods together. Methods beyond it are listed without types.
pub(crate) struct DescriptionBudget {
    /// Number of types, fields and variants.
    entries: usize,
    /// Number of calls to deserializers. The default takes tens of milliseconds at most, once.
    steps: u32,
}

impl Default for DescriptionBudget {
    fn default() -> Self {
        Self { entries: 1 << 16, steps: 1 << 20 }
    }
}

impl MethodInfo {
    /// Returns the shape of the method.
    pub fn shape(&self) -> Shape {
        match (self.streams_requests, self.streams_responses) {
            (false, false) => Shape::Unary,
            (false, true) => Shape::ServerStream,
            (true, false) => Shape::ClientStream,
            (true, true) => Shape::Bidirectional,
        }
    }
}

/// Returns the types inside `T` as [`SelfDescribing`](crate::SelfDescribing) has them, and the
/// index of `T`.
///
/// Parts that reflection cannot see are [`TypeInfo::Opaque`]. So are parts beyond 65,536 types,
/// fields and variants, 1,024 fields of a struct, or 64 levels.
pub fn describe<T: DeserializeOwned>() -> (Vec<TypeInfo>, u32) {
    let mut types = TypeList::stored();
    let root = types.explore(explore::<T>);
    (types.into_vec(), root)
}

/// Compares a request with a method from [`TYPES`].
pub(crate) fn request_fits(
    method: &MethodInfo,
    request: &dyn Writable,
) -> Result<TypeFit, TypeMismatch> {
    let Some(expected) = method.request else { return Ok(TypeFit::Unproven) };
    value::fit(TypeTable(&method.types), expected, request, "the request")
}

/// A type, as bincode decodes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    types: Vec<TypeInfo>,
    root: u32,
}

impl Layout {
    pub(crate) fn of(probe: ProbeFn) -> Self {
        Self::explore(probe).0
    }

    /// Describes a type. Also returns whether bincode can decode none of its values.
    pub(crate) fn explore(probe: ProbeFn) -> (Self, bool) {
        let mut types = TypeList::new(false, DescriptionBudget::default().steps);
        let root = types.explore(probe);
        let needs_names = types.needs_names(root);
        (Self { types: types.into_vec(), root }, needs_names)
    }

    /// Compares a response with this type.
    pub(crate) fn fit(&self, response: &dyn Writable) -> Result<TypeFit, TypeMismatch> {
        value::fit(TypeTable(&self.types), self.root, response, "the response")
    }

    /// Returns the type `root` of a method from [`TYPES`], if the peer has described it.
    pub(crate) fn of_peer(method: &MethodInfo, root: Option<u32>) -> Option<Self> {
        root.map(|root| Self { types: method.types.clone(), root })
    }

    /// Checks that this type reads the self-describing values of `writer`. Returns whether those
    /// have fields that it lacks.
    pub(crate) fn reads(&self, writer: &Self, may_skip: bool) -> Result<bool, TypeMismatch> {
        let mut evolution =
            EvolutionCheck::new(TypeTable(&self.types), TypeTable(&writer.types), may_skip);
        evolution.compare(
            TypePosition::Type(self.root),
            TypePosition::Type(writer.root),
            "the response",
            0,
        )?;
        Ok(evolution.narrows())
    }

    /// Returns a self-describing value without the fields that this type lacks.
    pub(crate) fn narrow(&self, value: &[u8]) -> Result<Vec<u8>, CodecError> {
        SelfDescribing::narrow(value, &self.types, self.root).map(|(narrowed, _)| narrowed)
    }

    /// Compares this type with the response of a method from [`TYPES`].
    pub(crate) fn compare(&self, method: &MethodInfo) -> Result<(), TypeMismatch> {
        compare::compare(TypeTable(&self.types), self.root, method)
    }
}

/// Returns the name of a type without its paths.
pub(crate) fn brief_type_name(full: &str) -> String {
    let mut brief = String::with_capacity(full.len());
    let mut word = String::new();
    let mut chars = full.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            ':' if chars.peek() == Some(&':') => {
                chars.next();
                word.clear();
            }
            c if c.is_alphanumeric() || c == '_' => word.push(c),
            c => {
                brief.push_str(&word);
                word.clear();
                brief.push(c);
            }
        }
    }
    brief + &word
}
