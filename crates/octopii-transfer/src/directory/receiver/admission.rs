//! Accepts or refuses incoming directories.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::panic::AssertUnwindSafe;
use std::path::{Component, Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use octopii_transport::internal::WorkClass;
use octopii_transport::{Connection, Incoming, NodeId, RecvStream, Right, SendStream};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::checker::{ManifestChecker, PolicyGrant};
use super::destination::TreeDestination;
use super::disk::ReceiverDisk;
use super::hidden_files::kind::RootKind;
use super::hidden_files::owner::WriteRequest;
use super::incoming_files::{ProgressObserver, TreeSession, TreeSessionGuard, VerifiedLargeFile};
use super::policy::{TreeOffer, TreePolicy};
use super::rules::RuleSet;
use super::session::{AcceptedTree, receive};
use super::target_dir::{TargetDir, confirm_earlier_copy};
use crate::directory::IncomingTrees;
use crate::directory::messages::{finish, read_message, read_opening};
use crate::directory::protocol::chunk::PACKS_AT_ONCE;
use crate::directory::protocol::{self, OpenMessage, Tag};
use crate::protocol::blocks::compression::Decompressor;
use crate::receiver::openings::OpeningPermit;
use crate::receiver::partial::shared_syncs::{SyncMember, SyncStage};
use crate::receiver::policy::{notify, panicked};
use crate::receiver::session::DECISION_PERIOD;
use crate::receiver::state::{ReceiverState, TransferSlot, incoming_class};
use crate::tracker::count_refusal;
use crate::{FailureCode, Refusal, TransferError, display_path};

/// Time to wait for the lock of a directory.
///
/// A completed transfer releases the lock before its sender gets the result. After an interruption,
/// however, the sender can start again while this node still holds the lock. A process that this
/// process starts also inherits the lock for a moment.
const LOCKED: Duration = Duration::from_secs(1);
/// Time to wait for the lock if the same sender starts again. The earlier attempt first makes its
/// files durable.
const ENDING: Duration = Duration::from_secs(10);
const LOCKED_PAUSE: Duration = Duration::from_millis(20);

/// Serves an incoming stream for a directory.
pub(crate) async fn serve(trees: Arc<IncomingTrees>, incoming: Incoming, permit: OpeningPermit) {
    let shared = &trees.receivers[WorkClass::Application];
    let Incoming { mut send, mut recv, connection } = incoming;
    let limit = shared.options.offer_timeout;
    let opened = timeout(limit, read_opening(&mut recv)).await;
    // The directory gets a slot, a place in the queue of its class, or a refusal at once.
    drop(permit);
    let accepted = match opened.unwrap_or(Err(TransferError::Stalled { idle: limit })) {
        Ok(open) => AssertUnwindSafe(accept(&trees, &connection, open, &mut send, &mut recv))
            .catch_unwind()
            .await
            .unwrap_or_else(panicked),
        Err(e) => Err(e.to_peer()),
    };
    match accepted {
        Ok(accepted) => receive(accepted, send, recv).await,
        Err(refusal) => {
            count_refusal(shared.endpoint.monitor(), &refusal);
            // The timeout for a peer that does not read the answer is the same as for a peer
            // without an offer.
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

async fn accept(
    trees: &Arc<IncomingTrees>,
    connection: &Connection,
    open: OpenMessage,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<AcceptedTree, Refusal> {
    let OpenMessage { id, delete, dry_run, .. } = open;
    let Some(policy) = trees.policy(&open.purpose) else {
        return Err(Refusal::new(
            FailureCode::UnknownPurpose,
            "the receiver has no policy for directory transfers with this `purpose` label, so it \
             does not accept them",
        ));
    };
    let peer = *connection.peer();
    let remote_addr = connection.remote_addr();
    let name = PathBuf::from(OsString::from_vec(open.name.clone()));
    let purpose = open.purpose.clone();
    let meta = open.meta.clone();
    let offer = TreeOffer { id, delete, dry_run, purpose, name, meta, peer, remote_addr };

    let receiver = &trees.receivers[incoming_class(&offer.purpose, &peer)];
    let accepted = match wait_for_slot(receiver, peer.node_id, send, recv).await {
        Ok(slot) => admit(trees, connection, open, Arc::clone(&policy), offer.clone(), slot).await,
        Err(refusal) => Err(refusal),
    };
    if let Err(refusal) = &accepted {
        notify(|| policy.refused(&offer, refusal));
    }
    accepted
}

/// Waits in the queue, and reports that to a sender that has asked for such reports. Any other
/// sender is refused in place of the first report. It keeps its position, and repeats its offer.
async fn wait_for_slot(
    receiver: &ReceiverState,
    sender: NodeId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<TransferSlot, Refusal> {
    let until = receiver.executor.deadline(receiver.options.idle_timeout);
    let mut waiting = pin!(receiver.wait_for_slot(sender, until));
    let mut wants_reports = false;
    loop {
        if let Ok(decided) = timeout(DECISION_PERIOD, &mut waiting).await {
            return decided;
        }

        let queued = receiver.queued(sender, false);
        if !wants_reports {
            let request = read_message(recv).now_or_never();
            wants_reports = matches!(request, Some(Ok(message)) if message.tag == Tag::Alive);
        }
        let report =
            timeout(receiver.options.offer_timeout, send.write_chunk(protocol::queued(queued)));
        if !wants_reports || !matches!(report.await, Ok(Ok(()))) {
            return Err(queued.to_refusal());
        }
    }
}

async fn admit(
    trees: &Arc<IncomingTrees>,
    connection: &Connection,
    mut open: OpenMessage,
    policy: Arc<dyn TreePolicy>,
    offer: TreeOffer,
    slot: TransferSlot,
) -> Result<AcceptedTree, Refusal> {
    let TreeOffer { id, delete, dry_run, peer, .. } = offer;
    let class = incoming_class(&offer.purpose, &peer);
    let shared = trees.receivers[class].holding(&slot);
    let mut sync_member = None;
    if !dry_run {
        sync_member = shared.announce_syncs(offer.remote_addr, SyncStage::OpeningTree);
    }

    let (mut grant, is_fresh) = ask_policy(&shared, &policy, &offer, connection).await?;
    open.max_delete = open.max_delete.into_iter().chain(grant.terms.max_delete).min();
    let mut claim = WriteRequest {
        transfer: id,
        source: open.source,
        origin: open.origin,
        peer,
        delete,
        dry_run,
        is_fresh,
        is_own_user: shared.has_one_user.load(Ordering::Relaxed),
        uses_empty: grant.terms.uses_empty_directory,
        needs_exact_name: grant.terms.needs_exact_name,
    };
    if let Some(candidate) = grant.terms.earlier_copy.take() {
        let service = Arc::clone(&shared);
        let checking = move || confirm_earlier_copy(&service, candidate, &claim);
        if let Some(copy) = shared.executor.blocking(checking).await.map_err(|e| e.to_peer())? {
            grant.to = TreeDestination { mode_mask: grant.to.mode_mask, ..copy };
            claim.needs_exact_name = true;
        }
    }

    for dir in std::mem::take(&mut open.link_dest) {
        let admitted = if grant.terms.allows_any_link_dest {
            Some(dir.clone())
        } else {
            admit_link_dest(&shared, &policy, &offer, claim, &dir).await?
        };
        match admitted {
            Some(real) => grant.terms.link_dest.push(real),
            None => grant.missing_snapshot = grant.missing_snapshot.or(Some(dir)),
        }
    }

    // A sender can start again before this node has noticed the lost connection.
    let is_restarted = !dry_run && trees.sessions.supersede(peer.node_id, id);
    let patience = if is_restarted { ENDING } else { LOCKED };
    let mut turn = None;
    // A shared root makes its own syncs, so nobody must wait for it.
    sync_member.take_if(|_| grant.terms.root.is_shared());
    // Custom rules serve one transfer at a time.
    if matches!(grant.terms.rules, RuleSet::Custom(_)) && grant.terms.root.is_shared() {
        let busy = |_| {
            Refusal::new(FailureCode::Busy, "an earlier attempt is still running; try again later")
        };
        turn = timeout(patience, Arc::clone(&trees.shared_root).acquire_owned())
            .await
            .map_err(busy)?
            .ok();
    }
    let kind = grant.terms.root.clone();
    let opening = open_root(&shared, &grant.to, claim, kind, sync_member.as_ref(), patience);
    let mut root = opening.await.map_err(|e| {
        tracing::debug!(%id, "cannot receive a directory: {e}");
        e.to_peer()
    })?;

    if let Some(member) = &sync_member {
        member.advance(SyncStage::FillingTree);
    }

    let policy = (!dry_run || grant.terms.reports_dry_run).then_some(policy);
    let service = Arc::clone(&shared);
    let preparing = move || {
        let checker = ManifestChecker::new(&service, &mut root, Arc::new(open), grant)?;
        Ok::<_, TransferError>(ReceiverDisk::new(offer, policy, root, checker))
    };
    let mut disk = shared.executor.blocking(preparing).await.map_err(|e| e.to_peer())?;
    if !shared.executor.is_simulated() {
        disk.threads = super::apply::parallel::THREADS;
    }

    let (arrived, arrivals) = mpsc::unbounded_channel();
    // In a dry run, the verdicts are the result. No file is requested.
    let session = if dry_run { None } else { Some(register(trees, class, &disk, arrived)?) };
    if !dry_run && disk.open_message().compressed && shared.options.decompress {
        disk.decompressor = Decompressor::new();
    }
    shared.served.record(peer.node_id, &slot);
    Ok(AcceptedTree { shared, disk, arrivals, session, slot: (slot, turn) })
}

/// Returns what the policy grants, and whether it wants a fresh directory.
async fn ask_policy(
    shared: &ReceiverState,
    policy: &Arc<dyn TreePolicy>,
    offer: &TreeOffer,
    connection: &Connection,
) -> Result<(PolicyGrant, bool), Refusal> {
    let asked = Arc::clone(policy);
    let question = offer.clone();
    let rights = connection.rights().clone();
    let deciding = move || {
        if let Err(denied) = rights.check(Right::SendFiles)
            && !asked.admits_limited(&question, &rights)
        {
            return Err(Refusal::new(FailureCode::Rejected, denied.to_string()));
        }

        let mut to = asked.accept(&question)?;
        // Only archive transfers have set-id and sticky bits.
        to.mode_mask &= 0o777;
        let is_fresh = asked.is_fresh();
        let is_privileged = asked.is_privileged(&question);
        let terms = asked.terms(&question);

        if question.delete && !to.delete {
            let message = "the receiver does not allow deleting files: send without `--delete`, \
                or have the receiver allow deletion";
            return Err(Refusal::new(FailureCode::Rejected, message));
        }
        Ok((PolicyGrant { to, terms, is_privileged, missing_snapshot: None }, is_fresh))
    };
    shared.executor.blocking(deciding).await
}

/// Lets the large files and the shared packs of a transfer find it. They arrive as chunks.
fn register(
    trees: &IncomingTrees,
    class: WorkClass,
    disk: &ReceiverDisk,
    arrived: mpsc::UnboundedSender<VerifiedLargeFile>,
) -> Result<TreeSessionGuard, Refusal> {
    let observer = |policy| ProgressObserver {
        policy,
        offer: disk.offer.clone(),
        root: disk.root.path.clone(),
    };
    let state = TreeSession {
        class,
        awaited: Arc::clone(disk.awaited_files()),
        base: Arc::clone(&disk.root.base),
        staging: Arc::clone(&disk.root.staging),
        syncs_each: Arc::clone(&disk.root.syncs_each),
        arrived,
        superseded: Notify::new(),
        hash_cache: disk.terms().hash_cache.clone(),
        packs_places: Arc::new(Semaphore::new(PACKS_AT_ONCE)),
        space_turn: Arc::new(Semaphore::new(1)),
        packs: Arc::clone(&disk.packs),
        observer: disk.policy.clone().map(observer),
    };
    let duplicate = || {
        Refusal::new(
            FailureCode::DuplicateId,
            "a transfer of a directory with this id is in progress",
        )
    };
    trees.sessions.register(disk.offer.peer.node_id, disk.offer.id, state).ok_or_else(duplicate)
}

/// Returns the real path of the older copy `dir`, if a dry run shows that the sender could update
/// it. A hard link shows the sender whether a file exists, and differences show its content.
/// Returns `None` if it is missing.
async fn admit_link_dest(
    shared: &Arc<ReceiverState>,
    policy: &Arc<dyn TreePolicy>,
    offer: &TreeOffer,
    claim: WriteRequest,
    dir: &Path,
) -> Result<Option<PathBuf>, Refusal> {
    let refuse =
        |why: &str| Refusal::rejected(format!("cannot link from {}: {why}", display_path(dir)));
    let [Component::ParentDir, Component::Normal(name)] = dir.components().collect::<Vec<_>>()[..]
    else {
        return Err(refuse(
            "without ssh, --link-dest must be a directory next to the new copy, such as \
             ../yesterday",
        ));
    };

    let question = TreeOffer { name: name.into(), dry_run: true, delete: false, ..offer.clone() };
    let policy = Arc::clone(policy);
    let to = shared.executor.blocking(move || policy.accept(&question)).await?;
    let vfs = Arc::clone(&shared.vfs);
    let inbox = to.dir.clone();
    let is_missing = shared.executor.blocking(move || vfs.metadata(&inbox).is_err()).await;
    if is_missing {
        return Ok(None);
    }

    let claim = WriteRequest { dry_run: true, delete: false, ..claim };
    let older = match open_root(shared, &to, claim, RootKind::Recorded, None, Duration::ZERO).await
    {
        // The copy of another sender would make the receiver choose a numbered name.
        Ok(older) if older.path == to.name => older,
        _ => {
            let why = "--link-dest must be a directory that this sender is allowed to update; \
                 leave --link-dest out, or have the receiver use `--existing replace`";
            return Err(refuse(why));
        }
    };
    if older.fresh {
        return Ok(None);
    }
    Ok(Some(older.staging.absolute(&older.path)))
}

/// Opens the root of the directory. Waits for its lock, up to `patience`.
async fn open_root(
    shared: &Arc<ReceiverState>,
    to: &TreeDestination,
    claim: WriteRequest,
    kind: RootKind,
    sync_member: Option<&Arc<SyncMember>>,
    patience: Duration,
) -> Result<TargetDir, TransferError> {
    let until = shared.executor.deadline(patience);
    loop {
        let service = Arc::clone(shared);
        let to = to.clone();
        let kind = kind.clone();
        let member = sync_member.cloned();
        let opening =
            shared.executor.blocking(move || TargetDir::open(&service, &to, &claim, kind, member));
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
