//! The built-in methods that copies call, apart from those of fetches.

/// Method that returns its request. Use it to check a connection or to measure the round trip.
pub const ECHO: &str = "octopii.echo";

/// Method that returns the status of a whole node. A small node answers with an error.
pub const STATUS: &str = "octopii.status";

/// Returns whether the inbox takes the files of one sender at the same time, and in any order.
pub(crate) const ANY_ORDER: &str = "octopii.any_order";
