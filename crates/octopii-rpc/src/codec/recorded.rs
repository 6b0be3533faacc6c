//! A copy of a borrowed value, as far as a call needs it for another server.

use super::limits::{NestingLevel, ValueLimits};
use super::part::ValuePart;
use super::self_describing::{Encoder, Error};
use super::writer::{ValueSink, Writable};

/// Only this many parts of a value are checked. A longer one is sent with names if its method takes
/// them.
const MAX_PARTS: usize = 1 << 16;

/// Writes what the original has written for a check, and with names. Its owner keeps the bincode.
pub(crate) struct RecordedValue {
    /// The first parts, and whether these are all.
    parts: Result<(Vec<ValuePart>, bool), String>,
    named: Result<Vec<u8>, String>,
}

impl RecordedValue {
    pub(crate) fn of(value: &dyn Writable) -> Self {
        let parts = record(|level| {
            let mut parts = Vec::new();
            let mut keep = |part: &ValuePart| {
                parts.push(*part);
                parts.len() < MAX_PARTS
            };
            let is_whole = value.write(ValueSink::Check(&mut keep), level).is_ok();
            Ok((parts, is_whole))
        });
        let named = record(|level| {
            let mut encoder = Encoder::default();
            value.write(ValueSink::Named(&mut encoder), level).map(|()| encoder.out)
        });
        Self { parts, named }
    }
}

fn record<T>(write: impl Fn(NestingLevel<'_>) -> Result<T, Error>) -> Result<T, String> {
    let written = ValueLimits::UNTRUSTED.run(write).map_err(|refusal| refusal.to_string())?;
    written.map_err(|error| error.to_string())
}

impl Writable for RecordedValue {
    fn write(&self, sink: ValueSink<'_>, _: NestingLevel<'_>) -> Result<(), Error> {
        match sink {
            ValueSink::Byte(_) => Err(Error::new("a recorded value is no byte")),
            ValueSink::Check(check) => {
                let (parts, is_whole) = self.parts.as_ref().map_err(Error::new)?;
                let is_checked = parts.iter().all(check) && *is_whole;
                is_checked.then_some(()).ok_or_else(|| Error::new("the check has ended"))
            }
            ValueSink::Named(encoder) => {
                encoder.out.extend_from_slice(self.named.as_ref().map_err(Error::new)?);
                Ok(())
            }
            ValueSink::Bincode(_) | ValueSink::Json(_) | ValueSink::Fingerprint(_) => {
                Err(Error::new("this format was not recorded"))
            }
        }
    }
}
