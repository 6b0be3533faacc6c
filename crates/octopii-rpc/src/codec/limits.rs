//! Limits of depth and memory for one value, and the stack that its depth needs.

use std::cell::Cell;

/// Maximum depth of a value from the network. Its owner can still drop it on a stack of 2 MiB.
const MAX_DEPTH: usize = 1024;
/// Maximum depth of a stored value.
const MAX_STORED_DEPTH: usize = 16 * 1024;
/// Maximum memory of a decoded value from the network, in bytes.
const MAX_MEMORY: usize = 256 << 20;

/// Up to this depth, nothing measures the stack.
const SHALLOW: usize = 8;
/// Sizes of the stacks for values that are too deep for the stack of their thread. Only used pages
/// take memory.
const STACKS: [usize; 3] = [64 << 20, 256 << 20, 1 << 30];

/// Limits for one value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValueLimits {
    depth: usize,
    memory: usize,
}

impl ValueLimits {
    pub(crate) const UNTRUSTED: Self = Self { depth: MAX_DEPTH, memory: MAX_MEMORY };
    pub(crate) const STORED: Self = Self { depth: MAX_STORED_DEPTH, memory: usize::MAX };

    /// Runs `work` within the limits. If the stack gets short, runs it again on a larger one. The
    /// result therefore depends neither on the thread nor on the build.
    #[inline]
    pub(crate) fn run<T>(self, work: impl Fn(NestingLevel<'_>) -> T) -> Result<T, ValueRefusal> {
        let mut result = None;
        self.run_erased(&mut |level| {
            let made = work(level);
            // A refused value can be deep, so it is dropped on the stack that has made it.
            if level.usage.refusal.get().is_none() {
                result = Some(made);
            }
        })?;
        Ok(result.expect("an attempt without a refusal has a result"))
    }

    /// The part of [`run`](Self::run) that is the same for every type.
    fn run_erased(self, work: &mut dyn FnMut(NestingLevel<'_>)) -> Result<(), ValueRefusal> {
        let mut outcome = self.attempt(work);
        for size in STACKS {
            if outcome != Err(ValueRefusal::Stack) {
                break;
            }
            outcome = stacker::grow(size, || self.attempt(work));
        }
        outcome
    }

    fn attempt(self, work: &mut dyn FnMut(NestingLevel<'_>)) -> Result<(), ValueRefusal> {
        let usage = LimitUsage {
            depth: self.depth,
            memory: Cell::new(self.memory),
            refusal: Cell::new(None),
        };
        work(NestingLevel { usage: &usage, depth: 0 });
        // A type can ignore an error and continue with a default.
        usage.refusal.get().map_or(Ok(()), Err)
    }
}

/// Reason why a value is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValueRefusal {
    #[error(
        "the value is nested more than {0} levels deep: store its parts in a flat list instead"
    )]
    Depth(usize),
    #[error("the value needs more than {} MiB of memory: send it in parts, as a stream", MAX_MEMORY >> 20)]
    Memory,
    #[error("the value needs more than 1 GiB of stack: put its large parts in a `Box`")]
    Stack,
    #[error(
        "bincode cannot omit the field `{0}`: remove `skip_serializing_if`, or use `SelfDescribing`"
    )]
    Omitted(&'static str),
    #[error(
        "bincode needs the length of a list or map in advance: remove `flatten`, or use `SelfDescribing`"
    )]
    NoLength,
    #[error(
        "a list or map has a different length than it announced: correct its `Serialize` \
         implementation"
    )]
    WrongLength,
}

#[derive(Debug)]
struct LimitUsage {
    /// Maximum depth.
    depth: usize,
    /// Remaining memory in bytes.
    memory: Cell<usize>,
    /// The first refusal.
    refusal: Cell<Option<ValueRefusal>>,
}

/// A depth inside a value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NestingLevel<'a> {
    usage: &'a LimitUsage,
    depth: usize,
}

impl NestingLevel<'_> {
    /// Returns the level inside this one.
    #[inline]
    pub(crate) fn deeper(self) -> Result<Self, ValueRefusal> {
        let inner = Self { depth: self.depth + 1, ..self };
        if inner.depth > SHALLOW {
            inner.check_depth()?;
        }
        Ok(inner)
    }

    fn check_depth(self) -> Result<(), ValueRefusal> {
        if self.depth > self.usage.depth {
            return Err(self.refuse(ValueRefusal::Depth(self.usage.depth)));
        }
        // serde buffers tagged, untagged and flattened parts. It then descends through them again,
        // without a call to the codec. The reserve for each level is for that descent.
        let reserve = (128 << 10) + (self.depth * (32 << 10)).min(128 << 20);
        if stacker::remaining_stack().is_none_or(|left| left < reserve) {
            return Err(self.refuse(ValueRefusal::Stack));
        }
        Ok(())
    }

    /// Counts memory of the decoded value.
    #[inline]
    pub(super) fn charge(self, bytes: usize) -> Result<(), ValueRefusal> {
        let Some(left) = self.usage.memory.get().checked_sub(bytes) else {
            return Err(self.refuse(ValueRefusal::Memory));
        };
        self.usage.memory.set(left);
        Ok(())
    }

    /// Returns the number of elements that a collection may reserve before they have arrived. It
    /// halves with each level, so nested collections with false lengths reserve little together.
    #[inline]
    pub(super) fn max_reserved(self) -> usize {
        (1 << 21) >> self.depth.min(17)
    }

    /// Refuses the whole value.
    #[cold]
    pub(super) fn refuse(self, refusal: ValueRefusal) -> ValueRefusal {
        self.usage.refusal.set(self.usage.refusal.get().or(Some(refusal)));
        refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bincode, Codec};

    /// Otherwise, nine bytes could keep the decoder busy for ever.
    #[test]
    fn elements_without_a_size_count_as_memory() {
        let limits = ValueLimits { memory: 1 << 10, ..ValueLimits::UNTRUSTED };
        let decode =
            |len: u64| Bincode::decode_within::<Vec<()>>(&Bincode::encode(&len).unwrap(), limits);
        assert_eq!(decode(10).unwrap().len(), 10);
        let error = decode(10_000).unwrap_err().to_string();
        assert!(error.contains("of memory"), "{error}");
    }

    /// A list of bytes is copied in one step, and a list of `i8` element by element.
    #[test]
    fn list_of_bytes_has_the_encoding_and_the_limits_of_other_lists() {
        for len in [0, 1, 250, 251, 256, 257, 70_000] {
            let bytes: Vec<u8> = (0..len).map(|n| n as u8).collect();
            let signed: Vec<i8> = bytes.iter().map(|byte| byte.cast_signed()).collect();
            let encoded = Bincode::encode(&Some(&bytes)).unwrap();
            assert_eq!(encoded, Bincode::encode(&Some(signed)).unwrap());
            assert_eq!(Bincode::decode(&encoded), Ok(Some(bytes)));
            assert!(Bincode::decode::<Option<Vec<u8>>>(&encoded[..encoded.len() - 1]).is_err());

            let limits = ValueLimits { memory: 1 << 10, ..ValueLimits::UNTRUSTED };
            let of_bytes = Bincode::decode_within::<Option<Vec<u8>>>(&encoded, limits);
            let of_signed = Bincode::decode_within::<Option<Vec<i8>>>(&encoded, limits);
            assert_eq!(of_bytes.map(drop), of_signed.map(drop), "{len}");
        }
    }
}
