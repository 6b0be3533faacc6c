//! Accepts or refuses incoming directories.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::panic::AssertUnwindSafe;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use octopii_transport::{Connection, Incoming, Right};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::compare::Checker;
use super::disk::ReceiverDisk;
use super::incoming_files::Session;
use super::place::owner::WriteRequest;
use super::session::{Accepted, receive};
use super::target_dir::Root;
use crate::directory::Trees;
use crate::directory::judge::Judge;
use crate::directory::messages::{finish, read_opening};
use crate::directory::policy::{TreeDestination, TreeOffer, TreePolicy};
use crate::directory::protocol::chunk::PACKS_AT_ONCE;
use crate::directory::protocol::{self, Open};
use crate::protocol::blocks::compression::Decompressor;
use crate::receiver::policy::panicked;
use crate::tracker::count_refusal;
use crate::{FailureCode, Refusal, TransferError, display_path};

/// Time to wait for the lock of a directory.
///
/// A completed transfer releases the lock before its sender gets the result. After an interruption, however,
/// the sender can start again while this node still holds the lock. A process that this process starts also
/// inherits the lock for a moment.
const LOCKED: Duration = Duration::from_secs(1);
/// Time to wait for the lock if the same sender starts again. The earlier attempt first makes its files
/// durable.
const ENDING: Duration = Duration::from_secs(10);
const LOCKED_PAUSE: Duration = Duration::from_millis(20);

/// Serves an incoming stream for a directory.
pub(crate) async fn serve(trees: Arc<Trees>, incoming: Incoming) {
    let shared = &trees.receiver;
    let Incoming { mut send, mut recv, connection } = incoming;
    let limit = shared.options.offer_timeout;
    let opened = timeout(limit, read_opening(&mut recv)).await;
    let accepted = match opened.unwrap_or(Err(TransferError::Stalled { idle: limit })) {
        Ok(open) => {
            AssertUnwindSafe(accept(&trees, &connection, open)).catch_unwind().await.unwrap_or_else(panicked)
        }
        Err(e) => Err(e.to_peer()),
    };
    match accepted {
        Ok(accepted) => receive(shared, accepted, send, recv).await,
        Err(refusal) => {
            count_refusal(shared.endpoint.monitor(), &refusal);
            // The timeout for a peer that does not read the answer is the same as for a peer without an
            // offer.
            let answering = async {
                send.write_chunk(protocol::refuse(&refusal)).await?;
                finish(&mut send).await
            };
            if let Ok(Err(e)) = timeout(limit, answering).await {
                tracing::debug!(peer = %connection.remote_addr(), "cannot send the answer: {e}");
            }
        }
    }
}

async fn accept(trees: &Arc<Trees>, connection: &Connection, mut open: Open) -> Result<Accepted, Refusal> {
    let shared = &trees.receiver;
    let Open { id, delete, dry_run, .. } = open;
    let Some(policy) = trees.policy(&open.purpose) else {
        return Err(Refusal::new(
            FailureCode::UnknownPurpose,
            "no policy here accepts directories with this purpose",
        ));
    };
    let Ok(slot) = Arc::clone(&shared.slots).try_acquire_owned() else {
        let message =
            format!("{} transfers are being received; try again later", shared.options.max_incoming);
        return Err(Refusal::new(FailureCode::Busy, message));
    };
    let peer = *connection.peer();
    let remote_addr = connection.remote_addr();
    let name = PathBuf::from(OsString::from_vec(open.name.clone()));
    let purpose = open.purpose.clone();
    let meta = open.meta.clone();
    let offer = TreeOffer { id, delete, dry_run, purpose, name, meta, peer, remote_addr };
    let asked = Arc::clone(&policy);
    let question = offer.clone();
    let rights = connection.rights().clone();
    let deciding = move || {
        if let Err(denied) = rights.check(Right::SendFiles)
            && !asked.admits_limited(&question, &rights)
        {
            return Err(Refusal::new(FailureCode::Rejected, denied.to_string()));
        }
        let to = asked.accept(&question)?;
        Ok::<_, Refusal>((to, asked.is_fresh(), asked.is_privileged(&question), asked.terms(&question)))
    };
    let (mut to, is_fresh, is_privileged, mut own) = shared.executor.blocking(deciding).await?;
    open.max_delete = open.max_delete.into_iter().chain(own.max_delete).min();
    // Only archive transfers have set-id and sticky bits.
    to.mode_mask &= 0o777;
    if delete && !to.delete {
        let message = "nothing is removed here: send it without that, or have the receiver allow it";
        return Err(Refusal::new(FailureCode::Rejected, message));
    }
    let claim = WriteRequest {
        transfer: id,
        source: open.source,
        origin: open.origin.unwrap_or_default(),
        peer,
        delete,
        dry_run,
        is_fresh,
        uses_empty: own.uses_empty_directory,
        is_recorded: !own.is_release,
    };
    let mut missing = None;
    for dir in std::mem::take(&mut open.link_dest) {
        let admitted = match own.allows_any_link_dest {
            true => Some(dir.clone()),
            false => admit_link_dest(trees, &policy, &offer, claim, &dir).await?,
        };
        missing = missing.or(admitted.is_none().then_some(dir));
        own.link_dest.extend(admitted);
    }
    // A sender can start again before this node has noticed the lost connection.
    let is_restarted = !dry_run && trees.sessions.supersede(peer.node_id, id);
    let patience = if is_restarted { ENDING } else { LOCKED };
    let waiting = own.judge.as_ref().map(|_| timeout(patience, Arc::clone(&trees.judged).acquire_owned()));
    let turn = OptionFuture::from(waiting).await.transpose();
    let turn = turn
        .map_err(|_| Refusal::new(FailureCode::Busy, "an earlier attempt has not ended; try again later"))?;
    let slot = (slot, turn.and_then(Result::ok));
    let root = open_root(trees, &to, claim, own.judge.clone(), patience).await.map_err(|e| {
        tracing::debug!(%id, "cannot receive a directory: {e}");
        e.to_peer()
    })?;
    let policy = (!dry_run || own.reports_dry_run).then_some(policy);
    let service = Arc::clone(shared);
    let preparing = move || {
        let mut checker = Checker::new(service, &root, Arc::new(open), to, own, is_privileged)?;
        checker.open_snapshots(&root, missing);
        Ok::<_, TransferError>(ReceiverDisk::new(offer, policy, root, checker))
    };
    let mut work = shared.executor.blocking(preparing).await.map_err(|e| e.to_peer())?;
    if !shared.executor.is_simulated() {
        work.threads = super::parallel::THREADS;
    }
    let (arrived, arrivals) = mpsc::unbounded_channel();
    // In a dry run, the verdicts are the result. No file is requested.
    let mut session = None;
    if !dry_run {
        let state = Session {
            awaited: Arc::clone(&work.checker.awaited),
            base: Arc::clone(&work.root.base),
            staging: Arc::clone(&work.root.staging),
            syncs_each: Arc::clone(&work.root.syncs_each),
            arrived,
            superseded: Notify::new(),
            packs_places: Arc::new(Semaphore::new(PACKS_AT_ONCE)),
            packs: Arc::clone(&work.packs),
        };
        session = trees.sessions.register(peer.node_id, id, state);
        if session.is_none() {
            let message = "a transfer of a directory with this id is in progress";
            return Err(Refusal::new(FailureCode::DuplicateId, message));
        }
        if work.checker.open.compressed && shared.options.decompress {
            work.decompressor = Decompressor::new();
        }
    }
    Ok(Accepted { work, arrivals, session, slot })
}

/// Returns the real path of the older copy `dir`, if a dry run shows that the sender could update it. A hard link
/// shows the sender whether a file exists, and differences show its content. Returns `None` if it is missing.
async fn admit_link_dest(
    trees: &Arc<Trees>,
    policy: &Arc<dyn TreePolicy>,
    offer: &TreeOffer,
    claim: WriteRequest,
    dir: &Path,
) -> Result<Option<PathBuf>, Refusal> {
    let refuse = |why: &str| Refusal::rejected(format!("cannot link from {}: {why}", display_path(dir)));
    let [Component::ParentDir, Component::Normal(name)] = dir.components().collect::<Vec<_>>()[..] else {
        return Err(refuse(
            "without ssh, --link-dest names a directory beside the new one, as in ../yesterday",
        ));
    };
    let question = TreeOffer { name: name.into(), dry_run: true, delete: false, ..offer.clone() };
    let policy = Arc::clone(policy);
    let to = trees.receiver.executor.blocking(move || policy.accept(&question)).await?;
    let vfs = Arc::clone(&trees.receiver.vfs);
    let inbox = to.dir.clone();
    if trees.receiver.executor.blocking(move || vfs.metadata(&inbox).is_err()).await {
        return Ok(None);
    }
    let claim = WriteRequest { dry_run: true, delete: false, ..claim };
    let older =
        open_root(trees, &to, claim, None, Duration::ZERO).await.ok().filter(|older| older.path == to.name);
    let why = "this sender could not update it; leave --link-dest out, or have the receiver use `--existing replace`";
    older.map(|older| (!older.fresh).then(|| older.staging.absolute(&older.path))).ok_or_else(|| refuse(why))
}

/// Opens the root of the directory. Waits for its lock, up to `patience`.
async fn open_root(
    trees: &Arc<Trees>,
    to: &TreeDestination,
    claim: WriteRequest,
    judge: Option<Arc<dyn Judge>>,
    patience: Duration,
) -> Result<Root, TransferError> {
    let until = trees.receiver.executor.deadline(patience);
    loop {
        let service = Arc::clone(trees);
        let to = to.clone();
        let judge = judge.clone();
        let opening = trees.receiver.executor.blocking(move || {
            let _held = service.receiver.sweeper.opening.lock();
            Root::open(&service.receiver, &to, &claim, judge)
        });
        match opening.await {
            Err(TransferError::Unacceptable(refusal))
                if refusal.code == FailureCode::Busy && Instant::now() < until =>
            {
                sleep(LOCKED_PAUSE).await;
            }
            other => return other,
        }
    }
}
