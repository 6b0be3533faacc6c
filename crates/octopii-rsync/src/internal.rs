//! Items for `octopii-cli`. They can change with every version.

pub use crate::invocation::output::messages::OutputStreams;
pub use crate::invocation::{InvocationOutcome, run, usage, version, words};
pub use crate::roles::host::{finish_writes, serve};
