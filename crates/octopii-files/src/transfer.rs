//! Transfers that a node starts, and the options that they share with fetches.

mod methods;
pub(crate) mod options;
pub(crate) mod send;
mod setters;
pub(crate) mod watch;
