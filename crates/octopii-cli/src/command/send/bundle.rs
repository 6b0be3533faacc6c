//! Sends a long run of small files to an ssh host in one transfer. A transfer for each file would
//! cost ten times the CPU time.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use octopii::TransferError;
use octopii::internal::Bundle;
use octopii::transfer::{Receipt, Source};

use super::item::ItemSender;
use crate::output::log::ADVICE;
use crate::plan::together::{AT_ONCE, SMALL, is_plain};
use crate::plan::{Item, ItemKind, Plan, Push};

/// Limits for one bundle. Its results are printed only at its end.
const MAX_FILES: usize = 4096;
const MAX_BYTES: u64 = 16 << 20;

/// Returns the items from `start` on that form a bundle, if they are enough. Blocks.
pub(super) fn select(plan: &Plan<Push>, start: usize) -> Option<Range<usize>> {
    let items = &plan.content.items;
    // The first and the last item are alone, because they can mark the beginning and the end.
    let rest = items.get(start..items.len() - 1).filter(|_| start > 0)?;
    let first = rest.first().filter(|first| is_plain(&first.options))?;

    let mut bytes = 0;
    let fits = |item: &&Item| {
        let Some(size) = size_if_small(item) else { return false };
        bytes += size;
        bytes <= MAX_BYTES && item.path.parent() == first.path.parent()
    };
    let count = rest.iter().take(MAX_FILES).take_while(fits).count();
    (count >= AT_ONCE).then_some(start..start + count)
}

/// A symlink is followed, so its target is not in the directory of the bundle.
fn size_if_small(item: &Item) -> Option<u64> {
    if item.kind != ItemKind::File || name_of(item).as_bytes().starts_with(b".octopii-") {
        return None;
    }
    let found = item.path.symlink_metadata().ok()?;
    (found.is_file() && found.len() <= SMALL).then_some(found.len())
}

fn name_of(item: &Item) -> &OsStr {
    item.path.file_name().unwrap_or_default()
}

/// Sends the `items`, and returns the receipt of each that has arrived.
pub(super) async fn send(
    sender: ItemSender<'_>,
    items: &[Item],
    peer: &(String, SocketAddr),
) -> Result<Vec<Option<Receipt>>, TransferError> {
    let dir = Path::new(".").join(items[0].path.with_file_name(""));
    let bundle = Bundle::open(&dir, items.iter().map(|item| name_of(item).to_owned()))?;
    let mut options = items[0].options.clone();
    sender.list_entries(std::slice::from_ref(peer), &mut options);

    let source = Source::view(bundle.view(), PathBuf::new());
    let transfer = sender.node.transfer(source, peer.1).plan(bundle.plan(options));
    let whole = transfer.await?;
    for warning in whole.tree.iter().flat_map(|report| report.warnings()) {
        tracing::warn!(target: ADVICE, "{}  {warning}", peer.0);
    }

    let receipts = bundle.receipts(&whole);
    Ok(items.iter().map(|item| receipts.get(Path::new(name_of(item))).cloned()).collect())
}
