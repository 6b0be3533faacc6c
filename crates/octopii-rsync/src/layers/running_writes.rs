//! The writes of `--inplace` that have begun. The process outlasts them, because their files are a
//! mix of two versions.

use std::collections::BTreeMap;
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
    /// By the number of their write.
    paths: BTreeMap<u64, PathBuf>,
    begun: u64,
    is_closed: bool,
}

/// Ends a write when dropped.
#[derive(Debug)]
pub(super) struct WriteGuard<'a> {
    writes: &'a RunningWrites,
    number: u64,
    _must_finish: MustFinish,
}

impl RunningWrites {
    const fn new() -> Self {
        Self(Mutex::new(WritesState { paths: BTreeMap::new(), begun: 0, is_closed: false }))
    }

    /// Fails if the process is about to end.
    pub(super) fn begin(&self, path: &Path) -> io::Result<WriteGuard<'_>> {
        let mut state = self.0.lock();
        if state.is_closed {
            return Err(io::ErrorKind::Interrupted.into());
        }
        state.begun += 1;
        let number = state.begun;
        state.paths.insert(number, path.to_owned());
        Ok(WriteGuard { writes: self, number, _must_finish: MustFinish::begin() })
    }

    /// Refuses further writes, and returns the files of those that still run.
    pub(crate) fn close(&self) -> Vec<PathBuf> {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.paths.values().cloned().collect()
    }

    /// Refuses further writes, and waits for the others. That takes as long as the disk needs for
    /// one file, and for one sync.
    pub(crate) async fn finish(&self) {
        while !self.close().is_empty() {
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.writes.0.lock().paths.remove(&self.number);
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
