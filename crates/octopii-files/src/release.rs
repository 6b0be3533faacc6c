//! The part of releases that needs no cluster. `local` has the versions on one disk, and `exchange`
//! moves them between machines.

pub(crate) mod direct;
pub(crate) mod exchange;
pub(crate) mod hook;
pub(crate) mod local;
