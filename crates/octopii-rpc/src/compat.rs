//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.
#![allow(non_upper_case_globals, reason = "the constants stand for variants")]

use crate::{Advice, Server};

#[doc(hidden)]
impl Advice {
    pub const AsCodeSays: Self = Self::Default;
}

#[doc(hidden)]
impl Server {
    pub fn calls_under_way(&self) -> usize {
        self.active_calls()
    }
}

// The released types have these traits, which the locks of parking_lot lack.
impl std::panic::UnwindSafe for crate::ResponseMetadata {}
impl std::panic::RefUnwindSafe for crate::ResponseMetadata {}
impl std::panic::UnwindSafe for crate::Cancellation {}
impl std::panic::RefUnwindSafe for crate::Cancellation {}
impl std::panic::UnwindSafe for crate::Context {}
impl std::panic::RefUnwindSafe for crate::Context {}
impl<T> std::panic::UnwindSafe for crate::Sender<T> {}
impl<T> std::panic::RefUnwindSafe for crate::Sender<T> {}
