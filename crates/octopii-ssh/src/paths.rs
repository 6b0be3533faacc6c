//! Paths as the user has typed them.
//!
//! The machine that has a path checks it. That can be a host, so the remote side and the command
//! share these checks.

pub(super) mod address;
pub(crate) mod advice;
mod checked_vfs;
pub(crate) mod foreign_links;
pub(crate) mod mistakes;
pub(crate) mod shell;
