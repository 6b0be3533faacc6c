//! Descriptions of replicated types, and the changes that need no migration.

use std::collections::BTreeSet;

use octopii_rpc::{Bincode, Codec, FieldInfo, TypeInfo, VariantContent};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::SchemaError;

/// One version of a replicated type. The log contains this description, so its encoding is frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schema {
    pub(super) version: u32,
    /// Whether the bincode of a client still has its meaning. It has no names and no version.
    pub(super) takes_bincode: bool,
    pub(super) state: TypeDescription,
    pub(super) command: TypeDescription,
    pub(super) reply: TypeDescription,
}

/// A type as reflection sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TypeDescription {
    pub(super) types: Vec<TypeInfo>,
    pub(super) root: u32,
}

impl TypeDescription {
    pub(super) fn of<T: DeserializeOwned>() -> Self {
        let (types, root) = octopii_rpc::internal::describe::<T>();
        Self { types, root }
    }

    /// Returns whether the type has parts that reflection cannot see. They can change without a
    /// trace in here.
    pub(super) fn has_hidden_parts(&self) -> bool {
        self.types.iter().any(|info| match info {
            TypeInfo::Enum { variants, .. } => {
                variants.iter().any(|variant| variant.content == VariantContent::Opaque)
            }
            other => matches!(other, TypeInfo::Opaque(_)),
        })
    }

    /// Returns the type inside all newtypes at `index`.
    fn get(&self, mut index: u32) -> Option<&TypeInfo> {
        for _ in &self.types {
            match self.types.get(index as usize)? {
                TypeInfo::Newtype { inner, .. } => index = *inner,
                other => return Some(other),
            }
        }
        None
    }
}

impl Schema {
    /// Checks that these types read all data of `stored`. They can have more variants, and more
    /// fields with defaults.
    pub(super) fn reads(&self, stored: &Self) -> Result<(), SchemaError> {
        self.compare(stored, [RequiredOrder::Any; 3])
    }

    /// Checks that both have the same parts in the same order, as bincode requires.
    pub(super) fn equals(&self, stored: &Self) -> Result<(), SchemaError> {
        self.compare(stored, [RequiredOrder::Same; 3])
    }

    /// Returns whether the bincode of clients keeps its meaning when these types follow `stored`.
    pub(super) fn keeps_bincode_of(&self, stored: &Self) -> bool {
        stored.takes_bincode
            && self
                .compare(
                    stored,
                    [RequiredOrder::Any, RequiredOrder::Appended, RequiredOrder::Appended],
                )
                .is_ok()
    }

    /// Returns whether a cluster with `stored` gains something from these types.
    pub(super) fn is_newer_than(&self, stored: &Self) -> bool {
        self.version > stored.version || (self.reads(stored).is_ok() && stored.reads(self).is_err())
    }

    fn compare(&self, stored: &Self, orders: [RequiredOrder; 3]) -> Result<(), SchemaError> {
        if self.version != stored.version {
            return Err(SchemaError::OtherVersion { own: self.version, stored: stored.version });
        }
        let parts = [
            ("state", &self.state, &stored.state),
            ("command", &self.command, &stored.command),
            ("reply", &self.reply, &stored.reply),
        ];
        parts.into_iter().zip(orders).try_for_each(|((place, own, stored), order)| {
            StoredTypeComparer { own, stored, order, seen: BTreeSet::new() }.types(
                own.root,
                stored.root,
                place,
            )
        })
    }
}

pub(super) fn encode(description: &impl Serialize) -> Vec<u8> {
    Bincode::encode(description).expect("descriptions always encode")
}

pub(super) fn decode<T: DeserializeOwned>(description: &[u8]) -> Result<T, SchemaError> {
    Bincode::decode(description).map_err(SchemaError::Unreadable)
}

/// Returns the position of the version that reads `stored`. `versions` is not empty, and ends with
/// the newest one.
pub(super) fn find(versions: &[Schema], stored: &Schema) -> Result<usize, SchemaError> {
    let at = versions
        .iter()
        .position(|own| own.version == stored.version)
        .or(versions.len().checked_sub(1));
    let at = at.ok_or(SchemaError::NoTypes)?;
    versions[at].reads(stored).map(|()| at)
}

/// Required order of fields and variants.
#[derive(Clone, Copy)]
enum RequiredOrder {
    Any,
    /// The same, except for more variants at the end.
    Appended,
    Same,
}

struct StoredTypeComparer<'a> {
    own: &'a TypeDescription,
    stored: &'a TypeDescription,
    order: RequiredOrder,
    /// Each pair is compared once, so the comparison of recursive types ends.
    seen: BTreeSet<(u32, u32)>,
}

impl StoredTypeComparer<'_> {
    fn types(&mut self, own: u32, stored: u32, place: &str) -> Result<(), SchemaError> {
        use TypeInfo::{Enum, Map, Opaque, Optional, Sequence, Struct, Text, Tuple};
        if !self.seen.insert((own, stored)) {
            return Ok(());
        }
        match (self.own.get(own), self.stored.get(stored)) {
            (Some(Optional(own)), Some(Optional(stored))) => self.types(*own, *stored, place),
            (Some(Sequence(own)), Some(Sequence(stored))) => {
                self.types(*own, *stored, &format!("{place}[]"))
            }
            (Some(Tuple(own)), Some(Tuple(stored))) => self.elements(own, stored, place),
            (Some(Map { key, value }), Some(Map { key: stored_key, value: stored_value })) => {
                self.types(*key, *stored_key, &format!("{place}.keys()"))?;
                self.types(*value, *stored_value, &format!("{place}[]"))
            }
            (Some(Struct { fields: own, .. }), Some(Struct { fields: stored, .. })) => {
                self.fields(own, stored, place)
            }
            (Some(Enum { variants: own, .. }), Some(Enum { variants: stored, .. })) => {
                let compared = if matches!(self.order, RequiredOrder::Appended) {
                    stored.len()
                } else {
                    own.len()
                };
                self.order(
                    own.iter().take(compared).map(|v| &v.name),
                    stored.iter().map(|v| &v.name),
                    place,
                )?;
                stored.iter().try_for_each(|stored| {
                    let place = format!("{place}::{}", stored.name);
                    match own.iter().find(|own| own.name == stored.name) {
                        Some(own) => self.contents(&own.content, &stored.content, &place),
                        None => Err(SchemaError::MissingVariant { place }),
                    }
                })
            }
            // The texts come from error messages, which change with the release of a dependency.
            (Some(Text(own)), Some(Text(stored))) if own.is_empty() == stored.is_empty() => Ok(()),
            (Some(Opaque(_)), Some(Opaque(_))) => Ok(()),
            (own, stored) if own == stored => Ok(()),
            (own, stored) => Err(SchemaError::OtherType {
                place: place.to_owned(),
                own: name(own),
                stored: name(stored),
            }),
        }
    }

    fn contents(
        &mut self,
        own: &VariantContent,
        stored: &VariantContent,
        place: &str,
    ) -> Result<(), SchemaError> {
        use VariantContent::{Newtype, Struct, Tuple};
        match (own, stored) {
            (Newtype(own), Newtype(stored)) => self.types(*own, *stored, place),
            (Tuple(own), Tuple(stored)) => self.elements(own, stored, place),
            (Struct(own), Struct(stored)) => self.fields(own, stored, place),
            _ if own == stored => Ok(()),
            _ => Err(SchemaError::OtherShape { place: place.to_owned() }),
        }
    }

    fn elements(&mut self, own: &[u32], stored: &[u32], place: &str) -> Result<(), SchemaError> {
        if own.len() != stored.len() {
            return Err(SchemaError::OtherLength {
                place: place.to_owned(),
                own: own.len(),
                stored: stored.len(),
            });
        }
        own.iter()
            .zip(stored)
            .enumerate()
            .try_for_each(|(n, (own, stored))| self.types(*own, *stored, &format!("{place}.{n}")))
    }

    fn fields(
        &mut self,
        own: &[FieldInfo],
        stored: &[FieldInfo],
        place: &str,
    ) -> Result<(), SchemaError> {
        self.order(
            own.iter().map(|field| &field.name),
            stored.iter().map(|field| &field.name),
            place,
        )?;
        for stored in stored {
            let place = format!("{place}.{}", stored.name);
            let own = own.iter().find(|own| own.name == stored.name);
            let Some(own) = own else { return Err(SchemaError::MissingField { place }) };
            self.types(own.type_index, stored.type_index, &place)?;
        }
        let is_new = |own: &FieldInfo| stored.iter().all(|stored| stored.name != own.name);
        match own.iter().find(|own| own.required == Some(true) && is_new(own)) {
            Some(own) => {
                Err(SchemaError::MissingDefault { place: format!("{place}.{}", own.name) })
            }
            None => Ok(()),
        }
    }

    /// Checks the names of fields or variants if their order matters.
    fn order<'a>(
        &self,
        own: impl Iterator<Item = &'a String>,
        stored: impl Iterator<Item = &'a String>,
        place: &str,
    ) -> Result<(), SchemaError> {
        let own: Vec<_> = own.collect();
        let stored: Vec<_> = stored.collect();
        if !matches!(self.order, RequiredOrder::Any) && own != stored {
            return Err(SchemaError::OtherOrder {
                place: place.to_owned(),
                own: own.into_iter().cloned().collect(),
                stored: stored.into_iter().cloned().collect(),
            });
        }
        Ok(())
    }
}

fn name(info: Option<&TypeInfo>) -> String {
    match info {
        Some(TypeInfo::Struct { name, .. }) => format!("the struct {name}"),
        Some(TypeInfo::Enum { name, .. }) => format!("the enum {name}"),
        Some(TypeInfo::Optional(_)) => "an option".to_owned(),
        Some(TypeInfo::Sequence(_)) => "a list".to_owned(),
        Some(TypeInfo::Tuple(_)) => "a tuple".to_owned(),
        Some(TypeInfo::Map { .. }) => "a map".to_owned(),
        Some(TypeInfo::Text(expected)) if expected.is_empty() => "a string".to_owned(),
        Some(TypeInfo::Text(expected)) => format!("a string with {expected}"),
        Some(TypeInfo::Opaque(_)) | None => "a type that reflection cannot see".to_owned(),
        Some(plain) => format!("{plain:?}").to_lowercase(),
    }
}

#[cfg(test)]
#[expect(dead_code, reason = "the tests only describe their types")]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn schema<T: DeserializeOwned>() -> Schema {
        Schema {
            version: 0,
            takes_bincode: true,
            state: TypeDescription::of::<T>(),
            command: TypeDescription::of::<()>(),
            reply: TypeDescription::of::<()>(),
        }
    }

    #[derive(Deserialize)]
    struct Book<Entry> {
        entries: BTreeMap<String, Vec<Entry>>,
        archive: Option<Box<Book<Entry>>>,
    }

    #[derive(Deserialize)]
    enum Stored {
        Open,
        Paid { amount: u64, by: String },
    }

    /// Compares a changed `Stored` with the original.
    macro_rules! changed {
        ($compare:ident: $($variants:tt)*) => {{
            #[derive(Deserialize)]
            enum Changed { $($variants)* }
            schema::<Book<Changed>>().$compare(&schema::<Book<Stored>>())
        }};
    }

    #[test]
    fn additions_and_reorderings_need_no_migration() {
        assert_eq!(changed!(reads: Void, Paid { by: String, amount: u64 }, Open), Ok(()));
        assert_eq!(
            changed!(reads: Open, Paid { amount: u64, by: String, note: Option<u8>, #[serde(default)] fee: u8 }),
            Ok(())
        );
        assert!(changed!(is_newer_than: Open, Paid { amount: u64, by: String }, Void));
        assert!(!changed!(is_newer_than: Paid { amount: u64, by: String }, Open));
    }

    #[test]
    fn other_changes_are_named() {
        let differences = [
            (
                changed!(reads: Paid { amount: u64, by: String }),
                "the variant `state.entries[][]::Open` is missing",
            ),
            (
                changed!(reads: Open(u8), Paid { amount: u64, by: String }),
                "::Open` has a different shape",
            ),
            (
                changed!(reads: Open, Paid { amount: i64, by: String }),
                "::Paid.amount` is i64 instead of u64",
            ),
            (
                changed!(reads: Open, Paid { amount: u64, by: Option<String> }),
                "is an option instead of a string",
            ),
            (
                changed!(reads: Open, Paid { #[serde(default)] cents: u64, by: String }),
                "::Paid.amount` is missing",
            ),
            (
                changed!(reads: Open, Paid { amount: u64, by: String, fee: u8 }),
                "::Paid.fee` needs `#[serde(default)]`",
            ),
            (
                changed!(equals: Open, Paid { by: String, amount: u64 }),
                r#"has ["by", "amount"] instead of"#,
            ),
        ];
        for (found, expected) in differences {
            assert!(
                found.as_ref().is_err_and(|found| found.to_string().contains(expected)),
                "{found:?} lacks {expected}"
            );
        }
        assert_eq!(changed!(equals: Open, Paid { amount: u64, by: String }), Ok(()));
    }
}
