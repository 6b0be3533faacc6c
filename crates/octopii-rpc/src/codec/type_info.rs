//! Descriptions of types in terms of JSON.

use serde::{Deserialize, Serialize};

/// Structure of a type. It refers to other types by their index in
/// [`MethodInfo::types`](crate::MethodInfo::types), so a type can contain itself.
///
/// A list from a peer is untrusted: indices can lie beyond its end, and chains of types can be
/// endless.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TypeInfo {
    /// `null`.
    Unit,
    /// `true` or `false`.
    Bool,
    /// A signed integer of 8 bits.
    I8,
    /// A signed integer of 16 bits.
    I16,
    /// A signed integer of 32 bits.
    I32,
    /// A signed integer of 64 bits.
    I64,
    /// A signed integer of 128 bits.
    I128,
    /// An unsigned integer of 8 bits.
    U8,
    /// An unsigned integer of 16 bits.
    U16,
    /// An unsigned integer of 32 bits.
    U32,
    /// An unsigned integer of 64 bits.
    U64,
    /// An unsigned integer of 128 bits.
    U128,
    /// A floating-point number of 32 bits.
    F32,
    /// A floating-point number of 64 bits.
    F64,
    /// A string with one character.
    Char,
    /// A string. The text names its required content, such as `socket address`. It is empty if any
    /// string is valid.
    Text(String),
    /// An array of numbers up to 255, or a string.
    Bytes,
    /// The type, or `null`.
    Optional(u32),
    /// An array of any length.
    Sequence(u32),
    /// An array with exactly these elements.
    Tuple(Vec<u32>),
    /// An object with any keys.
    Map {
        /// Type of the keys, which are strings in JSON.
        key: u32,
        /// Type of the values.
        value: u32,
    },
    /// A wrapper, which JSON represents as the inner type.
    Newtype {
        /// Name of the type.
        name: String,
        /// The inner type.
        inner: u32,
    },
    /// An object.
    Struct {
        /// Name of the type.
        name: String,
        /// Fields of the object.
        fields: Vec<FieldInfo>,
    },
    /// One of several variants: `"Name"` or `{"Name": content}`.
    Enum {
        /// Name of the type.
        name: String,
        /// The variants.
        variants: Vec<VariantInfo>,
        /// Whether the enum also accepts other names. It maps them to one of its variants.
        open: bool,
    },
    /// A type with an unknown structure. The text describes the expected value, or is empty.
    Opaque(String),
}

impl TypeInfo {
    /// Returns the name of a primitive type.
    pub(crate) fn plain_name(&self) -> &'static str {
        match self {
            Self::Unit => "null",
            Self::Bool => "bool",
            Self::I8 => "i8",
            Self::I16 => "i16",
            Self::I32 => "i32",
            Self::I64 => "i64",
            Self::I128 => "i128",
            Self::U8 => "u8",
            Self::U16 => "u16",
            Self::U32 => "u32",
            Self::U64 => "u64",
            Self::U128 => "u128",
            Self::F32 => "f32",
            Self::F64 => "f64",
            Self::Char => "char",
            Self::Bytes => "bytes",
            Self::Text(_) => "string",
            _ => "<unknown>",
        }
    }
}

/// A field of a struct.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldInfo {
    /// Name of the field.
    pub name: String,
    /// Other accepted names of the field.
    pub aliases: Vec<String>,
    /// Index of the field's type in [`MethodInfo::types`](crate::MethodInfo::types).
    #[serde(rename = "holds")]
    pub type_index: u32,
    /// Whether the field is required. `None` if this is unknown.
    pub required: Option<bool>,
}

impl FieldInfo {
    /// Returns the name and the aliases.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.aliases)
    }
}

/// A variant of an enum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VariantInfo {
    /// Name of the variant.
    pub name: String,
    /// Content of the variant.
    pub content: VariantContent,
}

/// Content of an enum variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VariantContent {
    /// No content. JSON represents the variant as its name.
    Unit,
    /// One value.
    Newtype(u32),
    /// An array with exactly these elements.
    Tuple(Vec<u32>),
    /// An object with these fields.
    Struct(Vec<FieldInfo>),
    /// Unknown content.
    Opaque,
}
