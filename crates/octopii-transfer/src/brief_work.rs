//! Keeps work on its task if a change to a blocking thread would cost more than the work.

use octopii_transport::Executor;

/// Even an old processor hashes this many bytes in less than 0.1 ms.
pub(crate) const BRIEF_LEN: usize = 16 << 10;

/// Like [`Executor::blocking`], unless the work `is_brief`: it touches no file, calls no code of the
/// application, and hashes at most [`BRIEF_LEN`] bytes.
pub(crate) async fn blocking_unless<T: Send + 'static>(
    is_brief: bool,
    executor: &Executor,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_brief { work() } else { executor.blocking(work).await }
}
