//! The structure of a value, as a sequence of parts.

use super::type_info::TypeInfo;

pub(crate) type Name = &'static str;

/// A part of a value, without its data. Newtypes are no parts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ValuePart {
    /// A primitive, a string or bytes.
    Plain(&'static TypeInfo),
    Unit(Name),
    None,
    /// The content follows.
    Some,
    UnitVariant(u32, Name),
    /// The content follows.
    Variant(u32, Name),
    /// The value of the field follows.
    Field(Name),
    List,
    Map,
    Tuple(Name, usize),
    Struct(Name, usize),
    /// End of a list, map, tuple or struct.
    End,
}
