//! Writes the parts of a value as JSON. This module sets brackets and separators, and serde_json
//! writes the rest.

use serde::ser::{Error, Serialize, SerializeStruct, Serializer};
use serde_json::Result;

use super::part::{Name, ValuePart};

/// serde_json writes the content of a struct with one of these names verbatim. Its only field has
/// the same name.
const VERBATIM: [&str; 2] = ["$serde_json::private::RawValue", "$serde_json::private::Number"];

#[derive(Default)]
pub(crate) struct JsonEncoder {
    pub(super) out: Vec<u8>,
    /// The containers around the next value, each with the number of its keys and values so far.
    open: Vec<(JsonContainer, usize)>,
}

#[derive(Clone, Copy)]
enum JsonContainer {
    List,
    Map,
    Struct,
    /// An object that ends after one entry.
    Variant,
    Verbatim(Name),
}

impl JsonEncoder {
    /// Writes a part without parts of its own.
    pub(super) fn scalar(&mut self, value: impl Serialize) -> Result<()> {
        let container = self.separate();
        let start = self.out.len();
        let json = &mut serde_json::Serializer::new(&mut self.out);
        match container {
            // serde_json has its rules for keys only inside a map.
            Some((JsonContainer::Map, count)) if count % 2 == 0 => {
                json.collect_map([(value, ())])?;
                self.out.truncate(self.out.len() - ":null}".len());
                self.out.remove(start);
            }
            Some((JsonContainer::Verbatim(name), _)) => {
                json.serialize_struct(name, 1)
                    .and_then(|mut raw| raw.serialize_field(name, &value).and(raw.end()))?;
            }
            _ => value.serialize(json)?,
        }
        self.end_variants();
        Ok(())
    }

    /// Writes any other part.
    pub(super) fn put(&mut self, part: ValuePart) -> Result<()> {
        match part {
            ValuePart::Plain(_) | ValuePart::Some => Ok(()),
            ValuePart::Unit(_) | ValuePart::None => self.scalar(()),
            ValuePart::Field(_)
                if matches!(self.open.last(), Some((JsonContainer::Verbatim(_), _))) =>
            {
                Ok(())
            }
            ValuePart::Field(name) | ValuePart::UnitVariant(_, name) => self.scalar(name),
            ValuePart::Variant(_, name) => {
                self.begin(JsonContainer::Variant, Some(b'{')).and_then(|()| self.scalar(name))
            }
            ValuePart::List | ValuePart::Tuple(..) => self.begin(JsonContainer::List, Some(b'[')),
            ValuePart::Map => self.begin(JsonContainer::Map, Some(b'{')),
            ValuePart::Struct(name, _) if VERBATIM.contains(&name) => {
                self.begin(JsonContainer::Verbatim(name), None)
            }
            ValuePart::Struct(..) => self.begin(JsonContainer::Struct, Some(b'{')),
            ValuePart::End => {
                match self.open.pop() {
                    Some((JsonContainer::List, _)) => self.out.push(b']'),
                    Some((JsonContainer::Verbatim(_), _)) => {}
                    _ => self.out.push(b'}'),
                }
                self.end_variants();
                Ok(())
            }
        }
    }

    fn begin(&mut self, container: JsonContainer, bracket: Option<u8>) -> Result<()> {
        if matches!(self.separate(), Some((JsonContainer::Map, count)) if count % 2 == 0) {
            return Err(Error::custom("key must be a string"));
        }
        self.out.extend(bracket);
        self.open.push((container, 0));
        Ok(())
    }

    /// Writes the separator before a key or value. Returns its container, and its number in there.
    #[inline]
    fn separate(&mut self) -> Option<(JsonContainer, usize)> {
        let (container, count) = self.open.last_mut()?;
        if *count > 0 {
            self.out.push(if *count % 2 == 0 || matches!(container, JsonContainer::List) {
                b','
            } else {
                b':'
            });
        }
        *count += 1;
        Some((*container, *count - 1))
    }

    #[inline]
    fn end_variants(&mut self) {
        while self.open.pop_if(|open| matches!(open, (JsonContainer::Variant, 2))).is_some() {
            self.out.push(b'}');
        }
    }
}
