//! Determines the structure of a type, one position after the other.

use std::cell::Cell;
use std::collections::BTreeSet;

use super::run::{ProbeError, ProbeFn, ProbeGoal, ProbeObservation, ProbeRun, ProbeStep};
use super::{FieldInfo, TypeInfo, VariantContent, VariantInfo};

/// Maximum number of fields in a struct, or of variants in an enum. Larger types are described by
/// their name.
pub(super) const MAX_PARTS: usize = 128;
/// Maximum number of attempts to reach a position, each with other values before it.
const ATTEMPTS: usize = 4;

/// Limits of a description.
#[derive(Debug, Clone, Copy)]
struct DescriptionLimits {
    /// Number of types, fields and variants.
    entries: usize,
    /// Number of fields in a struct, or of variants in an enum.
    parts: usize,
    /// Number of steps from a type to one inside it.
    depth: usize,
    /// Number of calls to deserializers.
    steps: u32,
}

/// Limits for one method. They take tens of milliseconds at most.
const METHOD: DescriptionLimits =
    DescriptionLimits { entries: 1024, parts: MAX_PARTS, depth: 24, steps: 1 << 19 };
/// Limits for a stored type, which a node describes once at its start.
const STORED: DescriptionLimits =
    DescriptionLimits { entries: 1 << 16, parts: 1024, depth: 64, steps: 1 << 25 };

/// Types of a method.
pub(super) struct TypeList {
    /// Whether the types are described as in a human-readable format, like JSON, or as in bincode.
    readable: bool,
    /// `None` while the type is being explored.
    types: Vec<Option<TypeInfo>>,
    /// Named types and their indices. Each is described once, so the exploration of a recursive
    /// type ends.
    named: Vec<(&'static str, u32)>,
    entries: usize,
    /// Number of calls to deserializers so far.
    steps: Cell<u32>,
    most: DescriptionLimits,
    /// Indices of the types that ask the format for the type of a value or the name of a field.
    dynamic: BTreeSet<u32>,
}

impl TypeList {
    /// Creates an empty list. Its exploration uses at most `steps` calls to deserializers, and at
    /// most the limit for one method.
    pub(super) fn new(readable: bool, steps: u32) -> Self {
        let most = DescriptionLimits { steps: steps.min(METHOD.steps), ..METHOD };
        Self {
            readable,
            types: Vec::new(),
            named: Vec::new(),
            entries: 0,
            steps: Cell::new(0),
            most,
            dynamic: BTreeSet::new(),
        }
    }

    /// Creates an empty list for a stored type, in its human-readable form.
    pub(super) fn stored() -> Self {
        Self { most: STORED, ..Self::new(true, 0) }
    }

    /// Determines the structure of a type. Returns its index.
    pub(super) fn explore(&mut self, explore: ProbeFn) -> u32 {
        TypeExplorer { types: self, explore, path: Vec::new() }.here()
    }

    pub(super) fn into_vec(self) -> Vec<TypeInfo> {
        self.types.into_iter().map(|info| info.unwrap_or(TypeInfo::Opaque(String::new()))).collect()
    }

    /// Returns whether every value of a type has a part that only a self-describing format can
    /// decode.
    pub(super) fn needs_names(&self, root: u32) -> bool {
        let mut open = vec![root];
        let mut seen = BTreeSet::new();
        while let Some(number) = open.pop() {
            match &self.types[number as usize] {
                _ if !seen.insert(number) => {}
                Some(TypeInfo::Newtype { inner, .. }) => open.push(*inner),
                Some(TypeInfo::Tuple(elements)) => open.extend(elements),
                Some(TypeInfo::Struct { fields, .. }) => {
                    open.extend(fields.iter().map(|field| field.type_index));
                }
                _ => {}
            }
        }
        !seen.is_disjoint(&self.dynamic)
    }

    pub(super) fn entries(&self) -> usize {
        self.entries
    }

    pub(super) fn steps(&self) -> u32 {
        self.steps.get()
    }

    fn is_full(&self) -> bool {
        self.entries >= self.most.entries || self.steps.get() > self.most.steps
    }

    fn push(&mut self, info: Option<TypeInfo>) -> u32 {
        self.entries += 1;
        self.types.push(info);
        self.types.len() as u32 - 1
    }

    /// Adds a type that contains no others, unless it is already in the list. Returns its index.
    fn plain(&mut self, info: TypeInfo) -> u32 {
        match self.types.iter().position(|known| known.as_ref() == Some(&info)) {
            Some(at) => at as u32,
            None => self.push(Some(info)),
        }
    }

    fn opaque(&mut self, description: impl Into<String>) -> u32 {
        self.plain(TypeInfo::Opaque(description.into()))
    }

    fn dynamic(&mut self, description: String) -> u32 {
        let number = self.opaque(description);
        self.dynamic.insert(number);
        number
    }
}

struct TypeExplorer<'a> {
    types: &'a mut TypeList,
    explore: ProbeFn,
    /// Path from the explored type to the current position.
    path: Vec<ProbeStep>,
}

impl TypeExplorer<'_> {
    /// Determines the type at the current position. Returns its index.
    fn here(&mut self) -> u32 {
        if self.path.len() > self.types.most.depth {
            return self.types.opaque("nested too deeply to describe");
        }
        if self.types.is_full() {
            return self.types.opaque("too large to describe");
        }
        let Some(seen) = self.look() else { return self.types.opaque("") };
        match seen {
            ProbeObservation::Plain(TypeInfo::Opaque(expected)) => self.types.dynamic(expected),
            ProbeObservation::Plain(info) => self.types.plain(info),
            ProbeObservation::Optional => {
                self.holding(None, |it| TypeInfo::Optional(it.at(ProbeStep::Inside)))
            }
            ProbeObservation::Sequence => {
                self.holding(None, |it| TypeInfo::Sequence(it.at(ProbeStep::Inside)))
            }
            ProbeObservation::Tuple(len) if len <= self.types.most.parts => {
                self.holding(None, |it| TypeInfo::Tuple(it.elements(len)))
            }
            ProbeObservation::Tuple(len) => self.types.opaque(format!("an array of {len} values")),
            ProbeObservation::Map(expected) => {
                self.path.push(ProbeStep::Key);
                let key = self.look();
                self.path.pop();
                if key == Some(ProbeObservation::Identifier) {
                    // A struct with a flattened one inside: their fields cannot be distinguished.
                    return self.types.dynamic(expected);
                }
                self.holding(None, |it| TypeInfo::Map {
                    key: it.at(ProbeStep::Key),
                    value: it.at(ProbeStep::Value),
                })
            }
            // Formats use such names for types that only they understand.
            ProbeObservation::Newtype { name, .. }
            | ProbeObservation::Struct { name, .. }
            | ProbeObservation::Enum { name, .. }
                if name.starts_with('$') =>
            {
                self.types.opaque("")
            }
            ProbeObservation::Newtype { name, key } => self.holding(Some(key), |it| {
                let inner = it.at(ProbeStep::Inside);
                TypeInfo::Newtype { name: name.to_owned(), inner }
            }),
            ProbeObservation::Struct { name, key, fields }
                if fields.len() <= self.types.most.parts =>
            {
                self.holding(Some(key), |it| match it.fields(fields) {
                    Some(fields) => TypeInfo::Struct { name: name.to_owned(), fields },
                    None => TypeInfo::Opaque(format!("struct {name}")),
                })
            }
            ProbeObservation::Enum { name, key, variants }
                if variants.len() <= self.types.most.parts =>
            {
                self.holding(Some(key), |it| {
                    let open = it.is_open();
                    let variants = it.variants(variants, open);
                    TypeInfo::Enum { name: name.to_owned(), variants, open }
                })
            }
            ProbeObservation::Struct { name, .. } => self.types.opaque(format!("struct {name}")),
            ProbeObservation::Enum { name, .. } => self.types.opaque(format!("enum {name}")),
            ProbeObservation::Identifier
            | ProbeObservation::UnitVariant
            | ProbeObservation::NewtypeVariant
            | ProbeObservation::TupleVariant(_)
            | ProbeObservation::StructVariant(_)
            | ProbeObservation::Given(_) => self.types.opaque(""),
        }
    }

    /// Adds a type that contains others. It receives its index before they are explored, because it
    /// can be one of them.
    fn holding(
        &mut self,
        key: Option<&'static str>,
        info: impl FnOnce(&mut Self) -> TypeInfo,
    ) -> u32 {
        if let Some(key) = key
            && let Some((_, known)) = self.types.named.iter().find(|(known, _)| *known == key)
        {
            return *known;
        }
        let number = self.types.push(None);
        self.types.named.extend(key.map(|key| (key, number)));
        let info = info(self);
        self.types.types[number as usize] = Some(info);
        number
    }

    fn at(&mut self, step: ProbeStep) -> u32 {
        self.path.push(step);
        let number = self.here();
        self.path.pop();
        number
    }

    fn elements(&mut self, len: usize) -> Vec<u32> {
        (0..len).map(|element| self.at(ProbeStep::Element(element))).collect()
    }

    /// Determines the fields of a struct. `names` contains their aliases. Returns `None` if it is
    /// unknown in bincode, which encodes fields by position, how many fields there are.
    fn fields(&mut self, names: &'static [&'static str]) -> Option<Vec<FieldInfo>> {
        self.types.entries += names.len();
        let known: Vec<_> = names.iter().map(|name| (*name, self.known_as(name))).collect();
        // The aliases of a field are next to each other, and have the same type.
        if !self.types.readable
            && known.windows(2).any(|pair| pair.iter().all(|(_, known)| known.is_none()))
        {
            return None;
        }
        let known: Vec<_> =
            known.into_iter().map(|(name, known)| (name, known.unwrap_or(name))).collect();
        let names: Vec<_> =
            known.iter().filter(|(name, known_as)| name == known_as).map(|(n, _)| *n).collect();
        let mut fields = Vec::with_capacity(names.len());
        for name in &names {
            let others: Vec<_> = names.iter().copied().filter(|other| other != name).collect();
            let aliases =
                known.iter().filter(|(alias, known_as)| known_as == name && alias != name);
            fields.push(FieldInfo {
                name: (*name).to_owned(),
                aliases: aliases.map(|(alias, _)| (*alias).to_owned()).collect(),
                required: self.is_required(name, &others),
                type_index: self.at(ProbeStep::Field(name)),
            });
        }
        Some(fields)
    }

    /// Returns the field that `name` refers to. Aliases refer to a field with another name. `None`
    /// if this is unknown, because the field accepts none of the supplied values.
    fn known_as(&self, name: &'static str) -> Option<&'static str> {
        self.attempts(ProbeGoal::Give(&[name, name])).find_map(|seen| match seen {
            Some(ProbeObservation::Given(Err(ProbeError::Duplicate(field)))) => Some(field),
            _ => None,
        })
    }

    /// Returns whether a struct requires this field. `None` if this is unknown.
    fn is_required(&self, name: &'static str, others: &[&'static str]) -> Option<bool> {
        let mut required = None;
        for seen in self.attempts(ProbeGoal::Give(others)) {
            let now = match seen {
                Some(ProbeObservation::Given(Ok(()))) => false,
                Some(ProbeObservation::Given(Err(ProbeError::Missing(field)))) if field == name => {
                    true
                }
                _ => continue,
            };
            if required.is_some_and(|before| before != now) {
                // The result depends on the other fields.
                return None;
            }
            required = Some(now);
        }
        required
    }

    fn variants(&mut self, names: &'static [&'static str], open: bool) -> Vec<VariantInfo> {
        self.types.entries += names.len();
        let mut variants = Vec::with_capacity(names.len());
        let mut all_found = true;
        for (number, name) in names.iter().enumerate() {
            self.path.push(ProbeStep::Variant(name, number as u32));
            let seen = self.look();
            all_found &= seen.is_some();
            let content = match seen {
                Some(ProbeObservation::UnitVariant) => VariantContent::Unit,
                Some(ProbeObservation::NewtypeVariant) => {
                    VariantContent::Newtype(self.at(ProbeStep::Inside))
                }
                Some(ProbeObservation::TupleVariant(len)) if len <= self.types.most.parts => {
                    VariantContent::Tuple(self.elements(len))
                }
                Some(ProbeObservation::StructVariant(fields))
                    if fields.len() <= self.types.most.parts =>
                {
                    self.fields(fields).map_or(VariantContent::Opaque, VariantContent::Struct)
                }
                _ => VariantContent::Opaque,
            };
            self.path.pop();
            variants.push(VariantInfo { name: (*name).to_owned(), content });
        }
        if !self.types.readable && (open || !all_found) {
            // If `names` contains aliases, the position of a name is not the number of its variant.
            // Then the last numbers do not exist, but an open enum accepts them.
            variants.iter_mut().for_each(|variant| variant.name.clear());
        }
        variants
    }

    /// Returns whether an enum accepts a name that none of its variants has.
    fn is_open(&mut self) -> bool {
        self.path.push(ProbeStep::Variant("no variant has this name", u32::MAX));
        let open = self.look().is_some();
        self.path.pop();
        open
    }

    fn look(&self) -> Option<ProbeObservation> {
        self.attempts(ProbeGoal::Look).flatten().next()
    }

    /// Returns the results of successive attempts, as long as another attempt can have another
    /// result.
    fn attempts(&self, goal: ProbeGoal<'_>) -> impl Iterator<Item = Option<ProbeObservation>> {
        let mut next = Some(0);
        std::iter::from_fn(move || {
            let attempt = next.take()?;
            if self.types.is_full() {
                return None;
            }
            let run = ProbeRun::new(self.types.readable, &self.path, goal, attempt);
            (self.explore)(&run);
            self.types.steps.set(self.types.steps.get().saturating_add(run.steps.get()));
            next = Some(attempt + 1).filter(|next| run.varies.get() && *next < ATTEMPTS);
            Some(run.seen.into_inner())
        })
    }
}
