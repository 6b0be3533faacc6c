//! Settings and signals of this process.

pub(crate) mod huge_pages;
pub(crate) mod signals;
