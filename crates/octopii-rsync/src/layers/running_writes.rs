//! The writes of `--inplace` that have begun. The process outlasts them, because their files are a
//! mix of two versions.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_ssh::internal::MustFinish;
use parking_lot::Mutex;

const CHECK_PERIOD: Duration = Duration::from_millis(20);

/// The writes of this process.
pub(crate) static WRITES: RunningWrites = RunningWrites::new();

#[derive(Debug)]
pub(crate) struct RunningWrites(Mutex<WritesState>);

#[derive(Debug)]
struct WritesState {
    paths: Vec<PathBuf>,
    is_closed: bool,
}

/// Ends a write when dropped.
#[derive(Debug)]
pub(super) struct WriteGuard<'a> {
    writes: &'a RunningWrites,
    path: &'a Path,
    _must_finish: MustFinish,
}

impl RunningWrites {
    const fn new() -> Self {
        Self(Mutex::new(WritesState { paths: Vec::new(), is_closed: false }))
    }

    /// Fails if the process is about to end.
    pub(super) fn begin<'a>(&'a self, path: &'a Path) -> io::Result<WriteGuard<'a>> {
        let mut state = self.0.lock();
        if state.is_closed {
            return Err(io::ErrorKind::Interrupted.into());
        }
        state.paths.push(path.to_owned());
        Ok(WriteGuard { writes: self, path, _must_finish: MustFinish::begin() })
    }

    /// Refuses further writes, and returns the files of those that still run.
    pub(crate) fn close(&self) -> Vec<PathBuf> {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.paths.clone()
    }

    /// Refuses further writes, and waits for the others. That takes as long as the disk needs for
    /// one file.
    pub(crate) async fn finish(&self) {
        while !self.close().is_empty() {
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let paths = &mut self.writes.0.lock().paths;
        if let Some(at) = paths.iter().position(|path| path == self.path) {
            paths.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    /// `tests/rsync/surroundings` sends signals to a process whose disk hangs.
    #[tokio::test]
    async fn the_end_waits_for_a_write_and_lets_no_other_begin() {
        let writes = RunningWrites::new();
        let running = writes.begin("disk".as_ref()).unwrap();

        let mut finishing = pin!(writes.finish());
        assert!(finishing.as_mut().now_or_never().is_none());
        assert!(writes.begin("next".as_ref()).is_err());
        assert_eq!(writes.close(), [Path::new("disk")]);

        drop(running);
        finishing.await;
    }
}
