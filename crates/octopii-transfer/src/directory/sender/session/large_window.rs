//! Decides how many large files of a directory are sent at the same time.
//!
//! Each file waits for several round trips, so a fast and far link needs many at once. A slow link
//! needs few, because an interruption loses the unfinished block of each.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use crate::directory::protocol::chunk::{LARGE_WINDOW, MAX_WEIGHT, MIN_LARGE_FILES, weight};
use crate::further_files::{FurtherFile, FurtherFiles};

const MAX_FILES: usize = 12;

/// A file that arrives within this time makes room for a further one.
const QUICK: Duration = Duration::from_secs(1);

/// With fewer bytes, such as for a small delta, the time of a file says nothing about the link.
const TELLING_BYTES: u64 = 256 << 10;

/// Number of files before the window grows again after a refusal. A receiver takes no further
/// file at all if it has version 0.1.6, or lacks descriptors.
const FILES_AFTER_REFUSAL: u32 = 32;

pub(super) struct LargeWindow {
    further_files: FurtherFiles,
    /// One for each running file beyond [`MIN_LARGE_FILES`].
    permits: Vec<FurtherFile>,
    limit: usize,
    /// Whether the receiver has just been too busy for a further file.
    was_refused: Arc<AtomicBool>,
    files_until_growth: u32,
    running: usize,
    running_weight: u64,
}

impl LargeWindow {
    pub(super) fn new(further_files: FurtherFiles) -> Self {
        Self {
            further_files,
            permits: Vec::new(),
            limit: MIN_LARGE_FILES,
            was_refused: Arc::default(),
            files_until_growth: 0,
            running: 0,
            running_weight: 0,
        }
    }

    /// Returns whether a file can start, while the group has `relayed` files to send.
    pub(super) fn make_room(&mut self, size: u64, relayed: usize) -> bool {
        if self.was_refused.swap(false, Relaxed) {
            self.limit = MIN_LARGE_FILES;
            self.files_until_growth = FILES_AFTER_REFUSAL;
        }

        let count = self.running + relayed;
        let taken = self.running_weight + relayed as u64 * MAX_WEIGHT;
        if count >= self.limit || taken + weight(size) > LARGE_WINDOW {
            return false;
        }

        if count >= MIN_LARGE_FILES + self.permits.len() {
            self.permits.extend(self.further_files.try_take());
        }
        count < MIN_LARGE_FILES + self.permits.len()
    }

    /// Returns the function to call when the receiver is too busy for this file.
    pub(super) fn start(&mut self, size: u64) -> impl Fn() + use<> {
        self.running += 1;
        self.running_weight += weight(size);

        let is_further = self.running > MIN_LARGE_FILES;
        let was_refused = Arc::clone(&self.was_refused);
        move || {
            was_refused.fetch_or(is_further, Relaxed);
        }
    }

    /// `sent_bytes` is 0 for a file that has failed.
    pub(super) fn end(&mut self, size: u64, sent_bytes: u64, duration: Duration) {
        self.running -= 1;
        self.running_weight -= weight(size);
        self.permits.truncate(self.running.saturating_sub(MIN_LARGE_FILES));

        if duration >= QUICK {
            self.limit = (self.limit / 2).max(MIN_LARGE_FILES);
        } else if self.files_until_growth > 0 {
            self.files_until_growth -= 1;
        } else if sent_bytes >= TELLING_BYTES {
            self.limit = (self.limit + 1).min(MAX_FILES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PHOTO: u64 = 3 << 19;

    /// Returns a window after twenty files that have sent these bytes in this time.
    fn window_after(further_files: &FurtherFiles, sent_bytes: u64, millis: u64) -> LargeWindow {
        let mut window = LargeWindow::new(further_files.clone());
        for _ in 0..20 {
            let _ = window.start(PHOTO);
            window.end(PHOTO, sent_bytes, Duration::from_millis(millis));
        }
        window
    }

    /// Starts all files of this size that fit, and returns the number of running ones.
    fn fill(window: &mut LargeWindow, size: u64) -> usize {
        while window.make_room(size, 0) {
            let _ = window.start(size);
        }
        window.running
    }

    #[test]
    fn only_a_fast_link_gets_more_than_two_files() {
        let further = &FurtherFiles::new(16);
        assert_eq!(fill(&mut window_after(further, PHOTO, 100), PHOTO), MAX_FILES);
        assert_eq!(fill(&mut window_after(further, PHOTO, 100), 4 << 20), 6);
        assert_eq!(fill(&mut window_after(further, PHOTO, 100), 1 << 30), 2);
        assert_eq!(fill(&mut window_after(further, PHOTO, 5000), PHOTO), 2);
        assert_eq!(fill(&mut window_after(further, 100, 100), PHOTO), 2);
    }

    #[test]
    fn busy_receiver_gets_two_files_for_a_while() {
        let window = &mut window_after(&FurtherFiles::new(16), PHOTO, 100);
        let [first, _, third] = [PHOTO; 3].map(|size| {
            assert!(window.make_room(size, 0));
            window.start(size)
        });
        first();
        assert!(window.make_room(PHOTO, 0));
        third();
        assert!(!window.make_room(PHOTO, 0));

        window.end(PHOTO, PHOTO, Duration::ZERO);
        for _ in 0..FILES_AFTER_REFUSAL {
            assert_eq!(fill(window, PHOTO), 2);
            window.end(PHOTO, PHOTO, Duration::ZERO);
        }
        assert_eq!(fill(window, PHOTO), 3);
    }

    #[test]
    fn directories_share_the_further_files() {
        let further = &FurtherFiles::new(13);
        let first = &mut window_after(further, PHOTO, 100);
        let second = &mut window_after(further, PHOTO, 100);
        assert_eq!((fill(first, PHOTO), fill(second, PHOTO)), (MAX_FILES, 5));

        // The link of the first one has become slow.
        (0..MAX_FILES).for_each(|_| first.end(PHOTO, PHOTO, 5 * QUICK));
        assert_eq!((fill(first, PHOTO), fill(second, PHOTO)), (2, MAX_FILES));
    }
}
