//! Sending a directory to one peer, with retries.

pub(crate) mod group;
mod growing;
pub(crate) mod pack;
pub(crate) mod session;
pub(crate) mod source_dir;
pub(crate) mod source_id;
pub(crate) mod walk;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Instant, sleep, timeout};

use self::group::GroupLink;
use self::session::{Receiver, TreeSender};
use self::source_dir::{Source, SourceDir};
use super::options::{TreeOptions, TreeRequest};
use super::report::PreviousAttempts;
use crate::sender::session::retry::{Retry, is_busy};
use crate::shared::Shared;
use crate::tracker::Subject;
use crate::{TransferError, TransferId, TreeReport};

/// Sends the directory at `path` to `addr`, and waits until all entries have an outcome. Runs on the executor
/// of the service.
pub(crate) async fn send(
    shared: Arc<Shared>,
    addr: SocketAddr,
    path: PathBuf,
    options: TreeOptions,
) -> Result<TreeReport, TransferError> {
    options.check()?;
    let vfs = Arc::clone(&shared.vfs);
    let opened = shared.executor.blocking(move || SourceDir::open(&vfs, path)).await?;
    send_opened(shared, addr, opened, options.into(), None).await
}

/// Sends an open directory to `addr`. `group` is set if other peers receive the same directory.
pub(crate) async fn send_opened(
    shared: Arc<Shared>,
    addr: SocketAddr,
    opened: SourceDir,
    request: TreeRequest,
    group: Option<GroupLink>,
) -> Result<TreeReport, TransferError> {
    let started = Instant::now();
    request.options.check()?;
    let service = Arc::clone(&shared);
    let identifying = shared.executor.blocking(move || (Source::new(&service, opened, &request), request));
    let (source, TreeRequest { options, max_delete, .. }) = identifying.await;
    let options = Arc::new(options);
    let settled = Arc::new(AtomicU64::new(0));
    let max_delete = max_delete.filter(|_| options.delete);
    let to = Receiver { addr, group, max_delete };
    let persisting = run_with_retries(&shared, to, Arc::new(source), &options, started, &settled);
    match options.send.timeout {
        None => persisting.await,
        Some(after) => match timeout(after.saturating_sub(started.elapsed()), persisting).await {
            Ok(result) => result,
            Err(_) => Err(TransferError::Timeout { after, bytes: settled.load(Ordering::Relaxed) }),
        },
    }
}

/// Retries until all entries have an outcome, or until a retry is useless or not allowed. Each attempt finds
/// the files of earlier attempts unchanged.
async fn run_with_retries(
    shared: &Arc<Shared>,
    mut to: Receiver,
    source: Arc<Source>,
    options: &Arc<TreeOptions>,
    started: Instant,
    settled: &Arc<AtomicU64>,
) -> Result<TreeReport, TransferError> {
    // All attempts have the same id. The receiver thus replaces an earlier attempt, even if it has not
    // noticed its end.
    let id = options.send.id.unwrap_or_else(TransferId::random);
    let mut retry = Retry::new(options.send.retries);
    let name =
        options.send.name.as_deref().map(std::path::Path::new).or(source.name.as_deref().map(AsRef::as_ref));
    let subject = Subject { is_incoming: false, peer: to.addr, purpose: &options.send.purpose, name };
    let tracked = Arc::new(shared.tracker.begin_directory(&subject, id));
    if options.dry_run {
        tracked.discard();
    }
    let (mut earlier, mut connected) = (PreviousAttempts::default(), false);
    loop {
        let walking = Arc::clone(&source);
        let walk = shared.executor.blocking(move || walking.walk()).await?;
        let (source, settled) = (Arc::clone(&source), Arc::clone(settled));
        let sending = TreeSender::new(
            Arc::clone(shared),
            to.clone(),
            id,
            source,
            Arc::clone(options),
            settled,
            Arc::clone(&tracked),
        );
        let error = match sending.run(walk).await {
            Ok((name, manifest)) => {
                sending.report_progress();
                tracked.end(true);
                return Ok(sending.take_ledger().report(id, name, manifest, started.elapsed(), earlier));
            }
            Err(error) => error,
        };
        connected |= sending.was_connected();
        let pause = retry.pause(&error, sending.has_advanced());
        // If the peer was never reached, report that at once.
        let Some(pause) = pause.filter(|_| connected) else { return Err(error) };
        tracing::info!(peer = %to.addr, "sending the directory again: {error}");
        // A busy receiver has not started the attempt, so it was not interrupted.
        if !is_busy(&error) {
            let ledger = sending.take_ledger();
            earlier.add(&ledger);
            if !options.dry_run {
                to.max_delete = to.max_delete.map(|most| most.saturating_sub(ledger.tally.removed));
            }
        }
        drop(sending);
        sleep(pause).await;
    }
}
