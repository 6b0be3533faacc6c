//! Trace context of calls, according to the W3C recommendation "Trace Context".

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use rand::RngExt;

/// Position of a call in a distributed trace: the `traceparent` of W3C Trace Context, level 1.
///
/// It is sent with a request. Calls that the handler makes continue the trace, each with a new span
/// id. If a subscriber of `tracing` enables the target `octopii::call` at the level `debug`, each
/// call has a span with these ids on both sides, and a caller without a trace starts one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    flags: u8,
}

/// Error of parsing a `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid traceparent. Example: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")]
pub struct NotATraceparent;

const SAMPLED: u8 = 1;

impl TraceContext {
    /// Length of the encoded context in bytes: trace id, span id and flags.
    pub(crate) const LEN: usize = 25;

    /// Starts a trace with random ids.
    pub fn begin(sampled: bool) -> Self {
        let mut context = Self { trace_id: [0; 16], span_id: [0; 8], flags: u8::from(sampled) };
        while context.trace_id == [0; 16] {
            context.trace_id = rand::rng().random();
        }
        context.child()
    }

    /// Returns the same trace with a new span id, for a call on behalf of this one. Of the flags,
    /// it keeps only the one for sampling, because level 1 defines no other.
    #[must_use]
    pub fn child(&self) -> Self {
        let mut span_id = [0; 8];
        while span_id == [0; 8] {
            span_id = rand::rng().random();
        }
        Self { span_id, flags: self.flags & SAMPLED, ..*self }
    }

    /// Returns the id of the trace, which is never all zeroes.
    pub fn trace_id(&self) -> [u8; 16] {
        self.trace_id
    }

    /// Returns the id of the calling span, which is never all zeroes.
    pub fn span_id(&self) -> [u8; 8] {
        self.span_id
    }

    /// Returns whether the caller may have recorded the trace.
    pub fn is_sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }

    pub(crate) fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(&self.trace_id);
        bytes[16..24].copy_from_slice(&self.span_id);
        bytes[24] = self.flags;
        bytes
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (trace_id, rest) = bytes.split_first_chunk()?;
        let (span_id, flags) = rest.split_first_chunk()?;
        let &[flags] = flags else { return None };
        let context = Self { trace_id: *trace_id, span_id: *span_id, flags };
        (context.trace_id != [0; 16] && context.span_id != [0; 8]).then_some(context)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trace = u128::from_be_bytes(self.trace_id);
        let span = u64::from_be_bytes(self.span_id);
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

impl FromStr for TraceContext {
    type Err = NotATraceparent;

    /// Parses a `traceparent` header. Of later versions, it reads only the fields of this version,
    /// as the recommendation requires.
    fn from_str(text: &str) -> Result<Self, NotATraceparent> {
        let bytes = text.as_bytes();
        let dashes = bytes.len() >= 55 && [2, 35, 52].iter().all(|at| bytes[*at] == b'-');
        if !dashes || (bytes.len() > 55 && (&bytes[..2] == b"00" || bytes[55] != b'-')) {
            return Err(NotATraceparent);
        }
        // The recommendation permits only lowercase digits.
        let digits = [&bytes[..2], &bytes[3..35], &bytes[36..52], &bytes[53..55]].concat();
        match HEXLOWER.decode(&digits).as_deref() {
            Ok([version, fields @ ..]) if *version != 0xff => {
                Self::from_bytes(fields).ok_or(NotATraceparent)
            }
            _ => Err(NotATraceparent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_child_has_no_undefined_flags() {
        for (flags, kept) in [("fd", "01"), ("fe", "00")] {
            let context: TraceContext = format!("{}{flags}", &EXAMPLE[..53]).parse().unwrap();
            assert_eq!(&context.child().to_string()[53..], kept);
        }
    }

    #[test]
    fn traceparent_round_trip() {
        let context: TraceContext = EXAMPLE.parse().unwrap();
        assert!(context.is_sampled());
        assert_eq!(context.to_string(), EXAMPLE);
        assert_eq!(TraceContext::from_bytes(&context.to_bytes()), Some(context));
        let child = context.child();
        assert_eq!(child.trace_id(), context.trace_id());
        assert_ne!(child.span_id(), context.span_id());
        let begun = TraceContext::begin(false);
        assert_eq!(begun.to_string().parse(), Ok(begun));
    }

    #[test]
    fn invalid_traceparents_are_rejected() {
        let zero_trace = "00-00000000000000000000000000000000-b7ad6b7169203331-01";
        let zero_span = "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01";
        let upper = "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01";
        let version_ff = "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let longer = format!("{EXAMPLE}-extra");
        let joined = "01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01extra";
        let multibyte = "00-0af7651916cd43dd8448eb211c8031é-b7ad6b7169203331-01";
        for bad in [
            zero_trace,
            zero_span,
            upper,
            version_ff,
            &longer,
            joined,
            multibyte,
            "",
            "00-",
            &EXAMPLE[..54],
            &EXAMPLE.replace('-', "_"),
        ] {
            assert_eq!(bad.parse::<TraceContext>(), Err(NotATraceparent), "{bad}");
        }
        assert!(TraceContext::from_bytes(&[0; 25]).is_none());
        assert!(TraceContext::from_bytes(&[1; 24]).is_none());
        // A later version can have additional fields.
        let later = format!("01{}-more", &EXAMPLE[2..]);
        assert!(later.parse::<TraceContext>().is_ok());
    }
}
