//! Items for the other crates of Octopii. They are no part of the API, and can change with every version.

pub use crate::reflection::describe;
pub use crate::status::{caller_revoked, is_caller_revoked};
