//! Writes the parts of a value as JSON. This module sets brackets and separators, and serde_json
//! writes the rest.

use serde::ser::{Error, Serialize, SerializeStruct, Serializer};
use serde_json::Result;

use super::part::{Name, Part};

/// serde_json writes the content of a struct with one of these names verbatim. Its only field has
/// the same name.
const VERBATIM: [&str; 2] = ["$serde_json::private::RawValue", "$serde_json::private::Number"];

#[derive(Default)]
pub(crate) struct JsonEncoder {
    pub(super) out: Vec<u8>,
    /// The containers around the next value, each with the number of its keys and values so far.
    open: Vec<(Container, usize)>,
}

#[derive(Clone, Copy)]
enum Container {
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
            Some((Container::Map, count)) if count % 2 == 0 => {
                json.collect_map([(value, ())])?;
                self.out.truncate(self.out.len() - ":null}".len());
                self.out.remove(start);
            }
            Some((Container::Verbatim(name), _)) => {
                json.serialize_struct(name, 1)
                    .and_then(|mut raw| raw.serialize_field(name, &value).and(raw.end()))?;
            }
            _ => value.serialize(json)?,
        }
        self.end_variants();
        Ok(())
    }

    /// Writes any other part.
    pub(super) fn put(&mut self, part: Part) -> Result<()> {
        match part {
            Part::Plain(_) | Part::Some => Ok(()),
            Part::Unit(_) | Part::None => self.scalar(()),
            Part::Field(_) if matches!(self.open.last(), Some((Container::Verbatim(_), _))) => {
                Ok(())
            }
            Part::Field(name) | Part::UnitVariant(_, name) => self.scalar(name),
            Part::Variant(_, name) => {
                self.begin(Container::Variant, Some(b'{')).and_then(|()| self.scalar(name))
            }
            Part::List | Part::Tuple(..) => self.begin(Container::List, Some(b'[')),
            Part::Map => self.begin(Container::Map, Some(b'{')),
            Part::Struct(name, _) if VERBATIM.contains(&name) => {
                self.begin(Container::Verbatim(name), None)
            }
            Part::Struct(..) => self.begin(Container::Struct, Some(b'{')),
            Part::End => {
                match self.open.pop() {
                    Some((Container::List, _)) => self.out.push(b']'),
                    Some((Container::Verbatim(_), _)) => {}
                    _ => self.out.push(b'}'),
                }
                self.end_variants();
                Ok(())
            }
        }
    }

    fn begin(&mut self, container: Container, bracket: Option<u8>) -> Result<()> {
        if matches!(self.separate(), Some((Container::Map, count)) if count % 2 == 0) {
            return Err(Error::custom("key must be a string"));
        }
        self.out.extend(bracket);
        self.open.push((container, 0));
        Ok(())
    }

    /// Writes the separator before a key or value. Returns its container, and its number in there.
    #[inline]
    fn separate(&mut self) -> Option<(Container, usize)> {
        let (container, count) = self.open.last_mut()?;
        if *count > 0 {
            self.out.push(if *count % 2 == 0 || matches!(container, Container::List) {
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
        while self.open.pop_if(|open| matches!(open, (Container::Variant, 2))).is_some() {
            self.out.push(b'}');
        }
    }
}
