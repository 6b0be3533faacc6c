//! More transfers than the receiver accepts at once.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use octopii_testkit::{eventually, loopback, simulated};
use octopii_transfer::internal::PeerAddress;
use octopii_transfer::{
    ChunkSource, Destination, FailureCode, INBOX, Offer, Receipt, Refusal, Source, TransferError,
    TransferOptions, TransferPlan, TreeInbox,
};
use octopii_transport::StreamKind;
use octopii_vfs::{DirHandle, FileHandle, OpenMode, RealVfs, Vfs, VfsLayer};
use rustix::io::Errno;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::nodes::{CHECKPOINT, Node, content, endpoint, has_own_process, names, quick};
use crate::sending::{Adjust, Sending, plan_for};

const SECOND: Duration = Duration::from_secs(1);

fn in_memory(_: &Offer) -> Result<Destination, Refusal> {
    Ok(Destination::Memory { limit: 1 << 20 })
}

fn one_slot() -> TransferOptions {
    TransferOptions { max_incoming: 1, ..quick() }
}

/// Returns a node whose handler takes `time` for each chunk.
fn consumer(id: u64, options: TransferOptions, time: Duration) -> Node {
    let node = Node::with(id, RealVfs::shared(), options);
    node.transfer.receive_with(INBOX, in_memory, move |_| async move {
        sleep(time).await;
        Ok(())
    });
    node.transfer.receive_trees(INBOX, TreeInbox::new(node.inbox()));
    node
}

/// Returns a node whose only slot stays taken.
async fn occupied(id: u64) -> (Node, impl Sized) {
    let node = consumer(id, one_slot(), 500 * SECOND);
    let other = Node::new(100 + id);
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &other, &[node.addr()], &TransferPlan::push(), [content(1)]);
    eventually("the slot is taken", async || !node.transfer.stats().running.is_empty()).await;
    (node, (other, pushes))
}

type Pushes = JoinSet<Vec<Result<Receipt, TransferError>>>;

fn start_pushes(
    pushes: &mut Pushes,
    from: &Node,
    peers: &[SocketAddr],
    plan: &TransferPlan,
    sources: impl IntoIterator<Item = impl Into<Source>>,
) {
    for source in sources {
        let transfer = from.transfer.clone();
        let source = source.into();
        let peers = peers.to_vec();
        let plan = plan.clone();
        pushes.spawn(async move { transfer.execute(source, peers, plan).await });
    }
}

fn is_refused(result: &Result<Receipt, TransferError>, code: FailureCode) -> bool {
    matches!(result, Err(TransferError::Refused { refusal, .. }) if refusal.code == code)
}

/// Counts the attempts to open something named `source`, of which the first ones fail.
#[derive(Debug, Default)]
struct SourceOpens {
    count: AtomicUsize,
    failures: usize,
}

impl SourceOpens {
    fn record(&self, path: &Path) -> io::Result<()> {
        if path.ends_with("source") && self.count.fetch_add(1, SeqCst) < self.failures {
            return Err(Errno::MFILE.into());
        }
        Ok(())
    }
}

impl VfsLayer for SourceOpens {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        self.record(path)?;
        RealVfs.open(path, mode)
    }

    fn open_dir(&self, path: &Path) -> io::Result<DirHandle> {
        self.record(path)?;
        RealVfs.open_dir(path)
    }
}

fn create_source(node: &Node, is_directory: bool) -> std::path::PathBuf {
    if !is_directory {
        return node.source("source", b"content");
    }
    let dir = node.dir.path().join("source");
    std::fs::create_dir(&dir).unwrap();
    dir
}

async fn send_at_once(senders: &[&Node], to: &Node, each: usize) {
    let mut sending = JoinSet::new();
    for sender in senders {
        for n in 0..each {
            let (transfer, addr) = (sender.transfer.clone(), to.addr());
            let source = ChunkSource::Memory(format!("chunk {n}").into());
            sending.spawn(async move { transfer.send(addr, &source, plan_for("file")).await });
        }
    }
    let outcomes = sending.join_all().await;
    let failed: Vec<_> = outcomes.iter().filter_map(|outcome| outcome.as_ref().err()).collect();
    assert!(failed.is_empty(), "{} failed, the first with: {}", failed.len(), failed[0]);
    assert_eq!(names(&to.inbox()).len(), senders.len() * each);
}

#[tokio::test(flavor = "multi_thread")]
async fn hundred_concurrent_chunks_arrive() {
    let (a, b) = (Node::new(1), Node::new(2));
    let _arrived = b.open_inbox();
    send_at_once(&[&a], &b, 100).await;
}

#[simulated]
async fn two_senders_share_slots() {
    let (a, b) = (Node::new(1), Node::new(2));
    let c = Node::with(3, RealVfs::shared(), TransferOptions { max_incoming: 2, ..quick() });
    let _arrived = c.open_inbox();
    send_at_once(&[&a, &b], &c, 20).await;
}

#[simulated]
async fn directories_wait_for_a_slot_without_retries() {
    let a = Node::new(1);
    let b = Node::with(2, RealVfs::shared(), TransferOptions { max_incoming: 2, ..quick() });
    b.transfer.receive_trees(INBOX, TreeInbox::new(b.inbox()));
    a.source("file", b"content");
    let send = |n| {
        let mut plan = TransferPlan::push();
        plan.set_name(Some(format!("copy {n}")));
        a.transfer.execute(a.dir.path().into(), vec![b.addr()], plan)
    };
    for result in join_all((0..20).map(send)).await.concat() {
        result.unwrap();
    }
    for n in 0..20 {
        assert_eq!(names(&b.inbox().join(format!("copy {n}"))), ["file"]);
    }
}

#[simulated]
async fn a_busy_receiver_serves_in_the_order_of_arrival() {
    let little_memory = TransferOptions { max_memory: 1000, ..quick() };
    for (options, has_directories) in [(one_slot(), true), (little_memory, false)] {
        let receiver = consumer(1, options, 2 * SECOND);
        let senders = Vec::from_iter((2..10).map(Node::new));
        let push = async |(n, sender): (usize, &Node)| {
            sleep(SECOND / 10 * n as u32).await;
            let source = match has_directories && n % 2 == 1 {
                true => Source::from(create_source(sender, true)),
                false => Source::from(content(1000)),
            };
            let plan = TransferPlan::push().with(|it| it.set_name(Some(format!("{n}"))));
            sender.transfer.send(receiver.addr(), source, plan).await.unwrap();
            Instant::now()
        };

        let ends = join_all(senders.iter().enumerate().map(push)).await;
        assert!(ends.is_sorted(), "{ends:?}");
        let hits = receiver.endpoint.monitor().limit_hits()["transfers"];
        assert_eq!(hits, 7, "no sender repeats its offer");
    }
}

#[simulated]
async fn a_sender_keeps_its_place_for_longer_than_the_receiver_holds_an_offer() {
    let options = TransferOptions { idle_timeout: SECOND, ..one_slot() };
    let receiver = consumer(1, options, 3 * SECOND + SECOND / 2);
    let senders = Vec::from_iter((2..7).map(Node::new));
    let push = async |(n, sender): (usize, &Node)| {
        sleep(SECOND / 5 * n as u32).await;
        sender.transfer.send(receiver.addr(), content(1), TransferPlan::push()).await.unwrap();
        Instant::now()
    };
    let ends = join_all(senders.iter().enumerate().map(push)).await;
    assert!(ends.is_sorted(), "{ends:?}");
}

#[simulated]
async fn many_chunks_of_one_sender_delay_another_by_one_turn() {
    let receiver = consumer(1, one_slot(), SECOND);
    let (greedy, modest) = (Node::new(2), Node::new(3));
    let plan = TransferPlan::push();
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &greedy, &[receiver.addr()], &plan, vec![content(1); 500]);
    sleep(SECOND / 2).await;

    for _ in 0..3 {
        let receipt = modest.transfer.send(receiver.addr(), content(1), plan.clone()).await;
        assert!(receipt.unwrap().duration < 4 * SECOND);
    }
}

#[simulated]
async fn a_receiver_that_drains_refuses_the_waiting_offers() {
    let (receiver, _holder) = occupied(1).await;
    let sender = Node::new(2);
    let draining = async {
        sleep(SECOND).await;
        receiver.transfer.drain(SECOND).await;
    };
    let sending = sender.transfer.send(receiver.addr(), content(1), TransferPlan::push());
    let (result, ()) = tokio::join!(sending, draining);
    assert!(is_refused(&result, FailureCode::ShuttingDown), "{result:?}");
}

#[simulated]
async fn waiting_pushes_open_nothing_and_give_up_together() {
    let (first, _holder) = occupied(1).await;
    let (second, _holder) = occupied(2).await;
    let both = [first.addr(), second.addr()];
    for (is_directory, peers, quorum) in
        [(false, &both[..1], None), (true, &both[..1], None), (false, &both[..], Some(1))]
    {
        let opens = Arc::new(SourceOpens::default());
        let sender = Node::with(3, Arc::clone(&opens) as _, quick());
        let sources = vec![create_source(&sender, is_directory); 300];
        let plan = TransferPlan::push().with(|it| it.set_quorum(quorum).set_idle_timeout(SECOND));
        let begun = Instant::now();
        let mut pushes = JoinSet::new();
        start_pushes(&mut pushes, &sender, peers, &plan, sources);

        sleep(SECOND / 2).await;
        let opened = opens.count.load(SeqCst);
        assert!((1..=3 * 64).contains(&opened), "{opened} sources are open");
        for result in pushes.join_all().await.concat() {
            assert!(is_refused(&result, FailureCode::Busy), "{result:?}");
        }
        assert!(begun.elapsed() < 2 * SECOND, "{:?}", begun.elapsed());
    }
}

#[simulated]
async fn waiting_pushes_share_the_wait_for_a_dead_peer() {
    let (sender, dead) = (Node::new(1), Node::new(2));
    let addr = dead.addr();
    loopback::drop_where(move |_, to, _| to == addr);
    let sources = vec![create_source(&sender, false); 300];
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &sender, &[addr], &TransferPlan::push(), sources);
    for result in timeout(11 * SECOND, pushes.join_all()).await.unwrap().concat() {
        assert!(matches!(result, Err(TransferError::Connect(_))), "{result:?}");
    }
}

#[simulated]
async fn a_backlog_for_a_live_and_a_dead_peer_waits_once() {
    if !has_own_process("turns::a_backlog_for_a_live_and_a_dead_peer_waits_once") {
        return;
    }
    let (sender, alive, dead) = (Node::new(1), consumer(2, quick(), Duration::ZERO), Node::new(3));
    let peers = [alive.addr(), dead.addr()];
    loopback::drop_where(move |_, to, _| to == peers[1]);
    let sources = vec![create_source(&sender, false); 100];
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &sender, &peers, &TransferPlan::push(), sources);
    for results in timeout(11 * SECOND, pushes.join_all()).await.unwrap() {
        assert!(matches!(results[..], [Ok(_), Err(TransferError::Connect(_))]), "{results:?}");
    }
}

#[simulated]
async fn a_backlog_for_a_live_and_a_hung_peer_waits_once() {
    if !has_own_process("turns::a_backlog_for_a_live_and_a_hung_peer_waits_once") {
        return;
    }
    let (sender, alive, hung) = (Node::new(1), consumer(2, quick(), Duration::ZERO), endpoint(3));
    let _unread = hung.acceptor(StreamKind::Transfer).unwrap();
    let sources = vec![create_source(&sender, false); 200];
    let mut pushes = JoinSet::new();
    let peers = [alive.addr(), hung.local_addr()];
    start_pushes(&mut pushes, &sender, &peers, &TransferPlan::push(), sources);
    for results in timeout(100 * SECOND, pushes.join_all()).await.unwrap() {
        assert!(matches!(results[..], [Ok(_), Err(TransferError::Stalled { .. })]), "{results:?}");
    }
}

#[simulated]
async fn a_backlog_uses_a_peer_again_that_has_returned() {
    if !has_own_process("turns::a_backlog_uses_a_peer_again_that_has_returned") {
        return;
    }
    let sender = Node::new(1);
    let receivers = [consumer(2, one_slot(), SECOND), consumer(3, quick(), Duration::ZERO)];
    let peers = receivers.each_ref().map(Node::addr);
    let back = Instant::now() + 12 * SECOND;
    loopback::drop_where(move |_, to, _| to == peers[1] && Instant::now() < back);
    let sources = vec![create_source(&sender, false); 60];
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &sender, &peers, &TransferPlan::push(), sources);

    let in_order_of_ends = pushes.join_all().await;
    assert!(in_order_of_ends[0][1].is_err());
    assert!(in_order_of_ends[40..].concat().iter().all(Result::is_ok));
}

#[simulated]
async fn a_push_waits_behind_the_transfers_of_its_node_id() {
    let receiver = consumer(1, one_slot(), 100 * SECOND);
    let processes = [Node::new(2), Node::new(2)];
    let push = async |sender: &Node| {
        sender.transfer.send(receiver.addr(), content(1), TransferPlan::push()).await
    };
    let results = join_all(processes.iter().map(push)).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[simulated]
async fn waiting_directories_leave_streams_to_the_running_ones() {
    let mut options = octopii_transport::EndpointOptions::default();
    options.limits.streams_per_connection = 64;
    let receiver = Node::on(crate::nodes::endpoint_with(2, options), RealVfs::shared(), one_slot());
    receiver.transfer.receive_trees(INBOX, TreeInbox::new(receiver.inbox()));
    let sender = Node::new(1);
    let sources = (0..60).map(|n| {
        let dir = sender.dir.path().join(n.to_string());
        std::fs::create_dir(&dir).unwrap();
        if n < 4 {
            std::fs::write(dir.join("large"), content((1 << 20) + 1)).unwrap();
        }
        dir
    });

    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &sender, &[receiver.addr()], &TransferPlan::push(), sources);
    let results = timeout(20 * SECOND, pushes.join_all()).await.unwrap().concat();
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[simulated]
async fn waiting_pushes_keep_their_retries() {
    for host in ["127.0.0.1", "localhost"] {
        let (sender, late) = (Node::new(1), consumer(2, quick(), SECOND));
        let addr = late.addr();
        let file = create_source(&sender, false);
        let push = |retries| {
            let peers = PeerAddress::all(vec![format!("{host}:{}", addr.port()).parse().unwrap()]);
            let plan = TransferPlan::push().with(|it| it.set_retries(retries));
            sender.transfer.execute_with_names((&file).into(), peers, plan)
        };
        let during_outage = async {
            sleep(SECOND / 2).await;
            let back = Instant::now() + 25 * SECOND;
            loopback::drop_where(move |from, to, _| {
                (from == addr || to == addr) && Instant::now() < back
            });
            sleep(12 * SECOND).await;
            tokio::join!(biased; push(0), join_all((0..80).map(|_| push(10))))
        };

        let (_, (impatient, patient)) = tokio::join!(push(0), during_outage);
        assert!(impatient[0].is_err(), "{host}");
        assert!(patient.concat().iter().all(Result::is_ok), "{host}");
    }
}

#[simulated]
async fn pushes_to_stuck_peers_leave_open_files_to_others() {
    if !has_own_process("turns::pushes_to_stuck_peers_leave_open_files_to_others") {
        return;
    }
    let sender = Node::new(1);
    let file = create_source(&sender, false);
    let plan = TransferPlan::push();
    let stuck = Vec::from_iter((10..20).map(|id| consumer(id, one_slot(), 500 * SECOND)));
    let mut pushes = JoinSet::new();
    for peer in &stuck {
        start_pushes(&mut pushes, &sender, &[peer.addr()], &plan, vec![&file; 40]);
    }
    sleep(SECOND).await;
    let others = Vec::from_iter((0..128).map(|_| RealVfs.open(&file, OpenMode::Read)));
    assert!(others.iter().all(Result::is_ok));

    let healthy = consumer(2, quick(), Duration::ZERO);
    let mut further = JoinSet::new();
    start_pushes(&mut further, &sender, &[healthy.addr()], &plan, vec![&file; 40]);
    let results = timeout(5 * SECOND, further.join_all()).await.unwrap().concat();
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[simulated]
async fn a_push_waits_while_the_process_has_too_many_open_files() {
    let receiver = consumer(1, quick(), Duration::ZERO);
    for (is_directory, failures) in [(false, 3), (true, 3), (false, usize::MAX)] {
        let opens = Arc::new(SourceOpens { failures, ..SourceOpens::default() });
        let sender = Node::with(2, opens, quick());
        let source = create_source(&sender, is_directory);
        match sender.transfer.send(receiver.addr(), source, TransferPlan::push()).await {
            Ok(_) => assert_eq!(failures, 3),
            Err(error) => assert!(failures > 3 && error.is_retryable(), "{error}"),
        }
    }
}

/// Each running push waits for a later one to the same peer.
#[simulated]
async fn running_pushes_hold_no_turn() {
    const COUNT: usize = 80;
    let sender = Node::new(1);
    let options = TransferOptions { max_incoming: COUNT, ..quick() };
    let receiver = Node::with(2, RealVfs::shared(), options);
    let all = Arc::new(tokio::sync::Barrier::new(COUNT));
    receiver.transfer.receive_with(INBOX, in_memory, move |_| {
        let all = Arc::clone(&all);
        async move {
            all.wait().await;
            Ok(())
        }
    });
    // The usual limit of open files allows fewer files at once.
    let sources = (0..COUNT).map(|_| content(1));
    let mut pushes = JoinSet::new();
    start_pushes(&mut pushes, &sender, &[receiver.addr()], &TransferPlan::push(), sources);
    assert!(pushes.join_all().await.concat().iter().all(Result::is_ok));
}

#[simulated]
async fn a_receiver_that_dies_in_its_handler_is_reported_within_the_idle_timeout() {
    // The connection has an idle timeout of 10 s, so it is lost before only one of them.
    for idle in [30 * SECOND, 8 * SECOND] {
        let (sender, receiver) = (Node::new(1), Node::new(2));
        let addr = receiver.addr();
        receiver.transfer.receive_with(INBOX, in_memory, move |_| {
            loopback::drop_where(move |from, to, _| from == addr || to == addr);
            pending()
        });
        let plan = TransferPlan::push().with(|it| it.set_idle_timeout(idle));
        let begun = Instant::now();
        let error = sender.transfer.send(addr, content(1), plan).await.unwrap_err();
        assert!(matches!(error, TransferError::OutcomeUnknown { .. }), "{error}");
        assert!((idle..idle + 2 * SECOND).contains(&begun.elapsed()), "{:?}", begun.elapsed());
    }
}

#[simulated]
async fn checkpoints_do_not_pile_up_in_a_running_sender() {
    let state = tempfile::tempdir().unwrap();
    let options = TransferOptions { state_dir: Some(state.path().into()), ..quick() };
    let sender = Node::with(1, RealVfs::shared(), options);
    let receiver = consumer(2, quick(), Duration::ZERO);
    sleep(SECOND).await;
    for n in 0..1100 {
        std::fs::write(state.path().join(format!("{n}.sending")), "").unwrap();
    }

    let file = sender.source("large", &vec![0; CHECKPOINT + 1]);
    let refused = sender.transfer.send(receiver.addr(), file, TransferPlan::push()).await;
    assert!(is_refused(&refused, FailureCode::TooLarge), "{refused:?}");
    let count = || names(state.path()).iter().filter(|name| name.ends_with(".sending")).count();
    eventually("the oldest are removed", async || count() == 1024).await;
}
