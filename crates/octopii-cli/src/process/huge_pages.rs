//! Turns transparent huge pages off for this process, but not for the programs that it starts.

use std::io;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(target_os = "linux")]
use rustix::thread::{disable_transparent_huge_pages, transparent_huge_pages_are_disabled};

/// Whether [`disable`] has changed the setting that this process has inherited.
static IS_CHANGED: AtomicBool = AtomicBool::new(false);

/// Turns huge pages off, because they keep the allocator from returning freed memory.
pub(crate) fn disable() {
    mimalloc::option_set(mimalloc::sys::mi_option_allow_thp, 0);
    let is_enabled = transparent_huge_pages_are_disabled() == Ok(false);
    IS_CHANGED.store(is_enabled && disable_transparent_huge_pages(true).is_ok(), Ordering::Relaxed);
}

/// Starts a program with the setting that this process has inherited.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    if !IS_CHANGED.load(Ordering::Relaxed) {
        return command.spawn();
    }
    disable_transparent_huge_pages(false)?;
    let child = command.spawn();
    // After an error, this process only needs more memory.
    let _ = disable_transparent_huge_pages(true);
    child
}

/// Other systems have no such pages.
#[cfg(not(target_os = "linux"))]
fn transparent_huge_pages_are_disabled() -> rustix::io::Result<bool> {
    Ok(true)
}

#[cfg(not(target_os = "linux"))]
fn disable_transparent_huge_pages(_: bool) -> rustix::io::Result<()> {
    Err(rustix::io::Errno::NOSYS)
}
