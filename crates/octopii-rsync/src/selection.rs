//! Which paths a run covers: its sources, `--files-from` and the filter rules. Both ends use these.

pub(super) mod filter;
pub(super) mod lists;
mod literals;
mod pattern;
pub(super) mod scope;
