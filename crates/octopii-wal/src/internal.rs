//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use crate::tools::inspect::{Inspection, SegmentInfo, TopicInfo, inspect};
