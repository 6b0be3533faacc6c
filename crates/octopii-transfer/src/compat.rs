//! Released items that the rest of the crate does not use. This file has the names of the release
//! at commit 5af57d0, which are hidden from the documentation.
#![allow(non_upper_case_globals, reason = "the constants stand for variants")]

mod methods;
pub(crate) mod options;

use std::sync::Arc;

#[doc(hidden)]
pub use crate::{
    EntryError as NotDone, Existing as ExistingTree, FailedEntry as UndoneEntry,
    FailureReason as EntryFailure, display_path as shown_path,
};
use crate::{Existing, FailureReason, Links, TreeProgress, TreeReport};

#[doc(hidden)]
pub type TreeProgressFn = Arc<dyn Fn(TreeProgress) + Send + Sync>;

#[doc(hidden)]
impl Existing {
    pub const UpdateOwn: Self = Self::KeepBoth;
    pub const Update: Self = Self::Replace;
}

#[doc(hidden)]
impl FailureReason {
    pub const Clash: Self = Self::NameConflict;
    pub const Special: Self = Self::UnsupportedType;
}

#[doc(hidden)]
impl Links {
    pub const Inside: Self = Self::KeepInside;
}

#[doc(hidden)]
impl TreeReport {
    pub const LISTED: usize = Self::MAX_LISTED;
    pub const LISTED_BYTES: usize = Self::MAX_LISTED_BYTES;
}
