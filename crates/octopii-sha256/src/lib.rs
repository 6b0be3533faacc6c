//! SHA-256 for the other crates of Octopii. This crate has no API of its own, and can change with
//! every version.
//!
//! It is a crate so that every profile optimizes it: the compiler vectorizes only from level 2 on.

mod cache;
mod compress;
mod hasher;
mod resumable;

#[doc(hidden)]
pub mod internal {
    //! Items for the other crates of Octopii.

    pub use crate::cache::{Fingerprint, HashCache};
    pub use crate::hasher::{Sha256, bytes_hashed_by_this_thread, sha256};
    pub use crate::resumable::HashState;
}
