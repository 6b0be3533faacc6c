//! Sends a long run of small files to an ssh host in one transfer. A transfer for each file would
//! cost ten times the CPU time.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use octopii_files::internal::Source;
use octopii_ssh::internal::PeerName;
use octopii_transfer::internal::{Bundle, is_own_name};
use octopii_transfer::{FailureCode, Receipt, TransferError};

use crate::event::{Event, TransferKind, TransferStart};
use crate::job::SendJob;
use crate::plan::{SendItem, SendPlan};
use crate::small_files::{AT_ONCE, SMALL, is_plain};

/// Limits for one bundle.
const MAX_FILES: usize = 4096;
const MAX_BYTES: u64 = 16 << 20;

/// The results of a bundle are printed only at its end, so it should take at most this time.
const TARGET_DURATION: Duration = Duration::from_secs(5);

/// Size of the first bundle, which a link of 1 Mbit/s carries in that time.
const FIRST_BYTES: u64 = 512 << 10;

/// Forms and sends the bundles for one destination.
pub(super) struct SmallFileBundler {
    is_supported: bool,
    /// The first item that has not been in a bundle.
    next_item: usize,
    /// Size of the next bundle, unless its first [`AT_ONCE`] files have more.
    max_bytes: u64,
}

impl SmallFileBundler {
    pub(super) fn new(is_supported: bool) -> Self {
        Self { is_supported, next_item: 0, max_bytes: FIRST_BYTES }
    }

    /// Returns the items from `start` on that form a bundle, if they are enough. Blocks.
    pub(super) fn select(&self, plan: SendPlan<'_>, start: usize) -> Option<Range<usize>> {
        // The first and the last item are alone, because they can mark the beginning and the end.
        if !self.is_supported || start == 0 || start < self.next_item {
            return None;
        }
        let items = plan.items;
        let rest = items.get(start..items.len() - 1)?;
        let first = rest.first().filter(|first| is_plain(&first.options))?;

        let mut bytes = 0;
        let mut count = 0;
        for item in rest.iter().take(MAX_FILES) {
            let Some(size) = size_if_small(item) else { break };
            bytes += size;
            let is_full = count >= AT_ONCE && bytes > self.max_bytes;
            if is_full || item.path.parent() != first.path.parent() {
                break;
            }
            count += 1;
        }
        (count >= AT_ONCE).then_some(start..start + count)
    }

    /// Returns the `items` that have arrived, with their receipts. The other files need no message,
    /// because each gets its own attempt.
    pub(super) async fn send(
        &mut self,
        job: SendJob<'_>,
        items: Range<usize>,
        peer: &(PeerName, SocketAddr),
    ) -> Vec<(usize, Receipt)> {
        self.next_item = items.end;
        let files = &job.plan.items[items.clone()];
        let (bundle, whole) = match transfer(job, files, peer).await {
            Ok(sent) => sent,
            Err(error) => {
                tracing::debug!(peer = peer.0.as_str(), "a bundle has failed: {error}");
                if let TransferError::Refused { refusal, .. } = error {
                    self.is_supported = refusal.code != FailureCode::UnknownPurpose;
                }
                return Vec::new();
            }
        };
        for warning in whole.tree.iter().flat_map(|report| &report.warnings) {
            job.emit(Event::Warning(&format!("{}  {warning}", peer.0)));
        }

        let receipts = bundle.receipts(&whole);
        let bytes = receipts.values().map(|receipt| receipt.bytes).sum();
        self.max_bytes = next_size(bytes, whole.duration);

        let with_receipt =
            |(item, file)| Some((item, receipts.get(Path::new(name_of(file)))?.clone()));
        items.zip(files).filter_map(with_receipt).collect()
    }
}

/// Returns the size of the bundle after one with these `bytes` and this `duration`.
fn next_size(bytes: u64, duration: Duration) -> u64 {
    let in_time = bytes as f64 * TARGET_DURATION.div_duration_f64(duration);
    (in_time as u64).clamp(FIRST_BYTES / 16, MAX_BYTES)
}

/// A symlink is followed, so its target is not in the directory of the bundle.
fn size_if_small(item: &SendItem) -> Option<u64> {
    if !item.is_file() || is_own_name(name_of(item).as_bytes()) {
        return None;
    }
    let found = item.path.symlink_metadata().ok()?;
    (found.is_file() && found.len() <= SMALL).then_some(found.len())
}

fn name_of(item: &SendItem) -> &OsStr {
    item.path.file_name().unwrap_or_default()
}

/// Sends the `items` as a directory, and shows their progress as that of this directory.
async fn transfer(
    job: SendJob<'_>,
    items: &[SendItem],
    peer: &(PeerName, SocketAddr),
) -> Result<(Bundle, Receipt), TransferError> {
    let dir = Path::new(".").join(items[0].path.with_file_name(""));
    let names = items.iter().map(|item| name_of(item).to_owned());
    let bundle = Bundle::open(&job.node.transfer_service().vfs(), &dir, names)?;
    let peers = std::slice::from_ref(peer);
    let mut options = items[0].options.clone();
    let start = TransferStart { source: &dir, peers, kind: TransferKind::Bundle };
    let view = job.observer.on_transfer(start, &mut options);
    let mut plan = bundle.plan(options);
    plan.on_progress(view.callback());

    let source = Source::view(bundle.view(), PathBuf::new());
    let whole = job.node.transfer(source, peer.1).plan(plan).await;
    let whole = whole.or_else(TransferError::into_receipt)?;
    view.end(peer.1, Some(whole.bytes));
    Ok((bundle, whole))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_takes_about_five_seconds_on_any_link() {
        assert_eq!(next_size(1_000_000, Duration::from_secs(8)), 625_000);
        assert_eq!(next_size(FIRST_BYTES, Duration::from_millis(50)), MAX_BYTES);
        assert_eq!(next_size(0, Duration::ZERO), 32 << 10);
    }
}
