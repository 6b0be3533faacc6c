//! Pushes and fetches of random files and directories, while the source changes and the machines
//! fail.
//!
//! Each seed runs one disturbed transfer, and then undisturbed ones. `properties.rs` says what must
//! hold.

mod case;
mod disk;
mod network;
mod properties;
mod receiver;
mod source;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use octopii::transfer::{Existing, FetchError, InboxPolicy, SharedPath, TreeInbox, TreeReport};
use octopii::{Config, IdentitySource, OctopiiNode, OctopiiRuntime, TransferError};
use octopii_testkit::seeds::sweep;
use octopii_testkit::{Rng, Scenario, Trace};
use octopii_transport::internal::{BulkRoute, MemoryLink};
use octopii_transport::{ClusterAuthority, Executor, Identity};
use octopii_vfs::VfsDir;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::case::{Case, EXCLUDED, Fault};
use self::disk::{Disk, FileSystem, Observer};
use self::network::Network;
use self::properties::{
    Verdict, equal_files_are_shared, is_equal, live_files_arrive, name_is_whole, nothing_is_lost,
    signal_stops_the_work, snapshot_is_intact,
};
use self::receiver::{COPY, SNAPSHOT, WatchedCopy};
use self::source::{LiveSource, SOURCE};
use self::tree::{Tree, is_hidden};
use crate::replay;

pub(super) fn run(seed: u64) -> Trace {
    run_case(seed, None, None)
}

pub(super) fn run_with_signal(seed: u64) -> Trace {
    let after = Rng::labelled(seed, "signal").below(50);
    run_case(seed, None, Some(Fault::Signal(after)))
}

pub(super) fn run_with_detours(seed: u64) -> Trace {
    run_case(seed, Some(Detours::new(seed)), None)
}

fn run_case(seed: u64, detours: Option<Detours>, fault: Option<Fault>) -> Trace {
    Scenario::run(seed, octopii_testkit::Options::default(), move |scenario| {
        let machines = Machines { detours, ..Machines::new(scenario, fault) };
        if let Err(violation) = machines.check() {
            panic!("{violation}\n{:#?}\n{:?}", machines.case, machines.detours);
        }
        scenario.trace().clone()
    })
}

/// All streams switch to bulk connections, in both directions, and most of these break. That is no
/// excuse for any failure.
#[derive(Debug, Clone)]
struct Detours {
    from: u64,
    link: MemoryLink,
}

impl Detours {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::labelled(seed, "detours");
        let most = rng.pick(&[100, 5_000, 1 << 20]);
        Self {
            from: 100 + rng.below(300),
            link: MemoryLink::breaking_after(rng.below(most) as usize),
        }
    }
}

struct Machines {
    case: Arc<Case>,
    identities: [Identity; 2],
    source_disk: Disk,
    source: Arc<LiveSource>,
    copy: Arc<WatchedCopy>,
    /// The older snapshot before the first transfer, with the inodes of the disk.
    snapshot: Tree,
    detours: Option<Detours>,
}

/// A transfer that has reached its end.
#[derive(Debug)]
struct Outcome {
    /// Whether the command would exit with 0.
    is_success: bool,
    is_complete: bool,
    /// Whether the receiver had everything already.
    was_in_sync: bool,
    /// Hard links that the receiver has stored as copies, with a warning.
    copied_links: Vec<PathBuf>,
}

impl Machines {
    fn new(scenario: &Scenario, fault: Option<Fault>) -> Self {
        let mut case = Case::new(scenario.rng("case"));
        case.faults.extend(fault);
        let (case, trace) = (Arc::new(case), scenario.trace().clone());
        let mut rng = scenario.rng("disks");
        let [source_disk, disk] =
            [(SOURCE, &case.source), (COPY, &case.older)].map(|(root, tree)| {
                let disk = Disk::new(rng.next(), rng.one_in(2));
                disk.direct().create_dir(Path::new(root).parent().unwrap()).unwrap();
                disk.direct().put_tree(root.as_ref(), tree);
                disk
            });
        disk.direct().put_tree(SNAPSHOT.as_ref(), &case.snapshot);
        let snapshot = disk.direct().tree(SNAPSHOT.as_ref());
        trace.record("test", format_args!("{:?} {:?}", case.options, case.faults), &[]);
        let source = Arc::new(LiveSource::new(&case, &source_disk, &trace));
        let copy = Arc::new(WatchedCopy {
            case: Arc::clone(&case),
            source: Arc::clone(&source),
            disk,
            trace,
            rng: Mutex::new(rng),
            power_lasts: Mutex::new(None),
            error_after: Mutex::new(None),
            signal_after: Mutex::new(None),
            node: Mutex::new(None),
            at_signal: Mutex::new(None),
            failed_at: Mutex::new(None),
            has_lost_power: Notify::new(),
            verdict: Mutex::new(Ok(())),
        });
        let authority = ClusterAuthority::generate().unwrap();
        Self {
            case,
            identities: [1, 2].map(|id| authority.issue(id).unwrap()),
            source_disk,
            source,
            copy,
            snapshot,
            detours: None,
        }
    }

    fn check(&self) -> Verdict {
        let case = &*self.case;
        let outcome = self.boot(true, async |nodes| self.disturbed_transfer(nodes).await)?;
        let mut copy = self.inspect()?;
        let has_changed = !self.source.history.lock().changes.is_empty();
        let has_fault = |is: fn(&Fault) -> bool| case.faults.iter().any(is);
        // A source that only looks odd is no excuse.
        if !has_fault(|it| {
            !matches!(it, Fault::LinkCount(_) | Fault::RepeatedName(_) | Fault::MissedName(..))
        }) {
            match &outcome {
                Ok(outcome) if !has_changed && !outcome.is_complete => {
                    return Err("failed: an entry".into());
                }
                Ok(_) => live_files_arrive(case, &self.source.history.lock(), &copy)?,
                // `strict` stops at an entry that has vanished, and a single file can change while
                // it is read.
                Err(_)
                    if has_changed
                        && (case.options.strict || !case.source[Path::new("")].is_dir()) => {}
                Err(error) => return Err(format!("failed: {error}")),
            }
        }
        if case.faults.is_empty() && !has_changed {
            equal_files_are_shared(case, &self.snapshot, &copy)?;
        }
        // The sender cannot tell a directory that seems removed from one that is. Only `strict`
        // fails then.
        let has_vanished =
            has_fault(|it| matches!(it, Fault::SeemsRemoved(_))) && !case.options.strict;
        let copied_links = outcome.as_ref().map(|it| it.copied_links.clone()).unwrap_or_default();
        let is_done = !has_changed
            && outcome.is_ok_and(|it| it.is_complete || it.is_success && !has_vanished);
        let source = self.source_disk.direct().tree(SOURCE.as_ref());
        if is_done {
            // If the disk refuses to remove a hidden entry, the next transfer must remove it.
            let failed_at = self.copy.failed_at.lock().take();
            copy.retain(|path, _| {
                !(is_hidden(path) && failed_at == Some(Path::new(COPY).join(path)))
            });
            // If it refuses a hard link, the next transfer must replace the copy.
            if failed_at.is_some() {
                for path in &copied_links {
                    let (first, _) =
                        source.iter().find(|(_, it)| it.inode == source[path].inode).unwrap();
                    let inode = copy[first].inode;
                    copy.get_mut(path).unwrap().inode = inode;
                }
            }
            is_equal(case, &source, &copy)?;
        }
        self.boot(false, async |nodes| {
            if !is_done || !copied_links.is_empty() {
                match self.transfer(nodes).await? {
                    Ok(Outcome { is_complete: true, .. }) => {
                        is_equal(case, &source, &self.inspect()?)?;
                    }
                    other => {
                        return Err(format!(
                            "not repaired: an undisturbed transfer ends with {other:?}"
                        ));
                    }
                }
            }
            match self.transfer(nodes).await? {
                Ok(Outcome { is_complete: true, was_in_sync: true, .. }) => {
                    is_equal(case, &source, &self.inspect()?)
                }
                other => {
                    Err(format!("sent again: the transfer to an equal copy ends with {other:?}"))
                }
            }
        })
    }

    /// Checks what must hold at any time, and returns the copy.
    fn inspect(&self) -> Result<Tree, String> {
        self.copy.verdict.lock().clone()?;
        snapshot_is_intact(&self.snapshot, &self.copy.disk.direct().tree(SNAPSHOT.as_ref()))?;
        let (copy, history) =
            (self.copy.disk.direct().tree(COPY.as_ref()), self.source.history.lock());
        copy.iter()
            .try_for_each(|(path, found)| name_is_whole(&self.case, &history, path, found))?;
        nothing_is_lost(&self.case, &history, &copy).map(|()| copy)
    }

    /// Starts the node of the source and that of the copy, runs `work`, and kills both.
    fn boot<T>(&self, is_disturbed: bool, work: impl AsyncFnOnce(&[OctopiiNode; 2]) -> T) -> T {
        let tokio = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let executor = Executor::simulated(tokio.handle().clone());
        let runtime = OctopiiRuntime::from_executor(executor.clone());
        let outage = self.case.faults.iter().find_map(|fault| match fault {
            Fault::Outage(after, duration) if is_disturbed => Some((*after, *duration)),
            _ => None,
        });
        let disks = [&self.source_disk, &self.copy.disk];
        let [first, second] =
            network::connect(&executor, &Network::new(outage), disks.map(|it| it.sim.power()));
        let builder = |node: usize, socket, observer: Arc<dyn Observer>| {
            let identity = IdentitySource::Identity(self.identities[node].clone());
            let mut config = Config { identity, consensus: false, ..Config::new("/node") };
            config.transfer.min_free_space = 0;
            let vfs = Arc::new(FileSystem(disks[node].mount(observer)));
            OctopiiNode::builder(config).vfs(vfs).socket(Arc::new(socket), [node as u8; 32])
        };
        let trees = TreeInbox::new("/copy").existing(Existing::Replace).delete(true).links(true);
        let sender =
            builder(0, first, self.source.clone()).share_path(SharedPath::new(SOURCE).archive());
        let receiver = builder(1, second, self.copy.clone())
            .receive("copy", InboxPolicy::new("/copy").existing(Existing::Replace).privileged(true))
            .receive_trees("copy", trees.privileged(true));
        tokio.block_on(async {
            let nodes =
                [sender.start(&runtime).await.unwrap(), receiver.start(&runtime).await.unwrap()];
            if let Some(detours) = &self.detours {
                for node in &nodes {
                    node.files().set_bulk_route(BulkRoute::Memory(detours.link.clone()));
                    node.files().endpoint().force_bulk_from(detours.from);
                }
            }
            let result = work(&nodes).await;
            disks.iter().for_each(|disk| disk.sim.kill());
            result
        })
    }

    async fn disturbed_transfer(
        &self,
        nodes: &[OctopiiNode; 2],
    ) -> Result<Result<Outcome, String>, String> {
        let (sim, power) = (&self.copy.disk.sim, self.copy.disk.sim.power());
        for fault in &self.case.faults {
            match *fault {
                Fault::FullDisk(free) => sim.set_capacity(sim.used() + free),
                Fault::IoError(after) => *self.copy.error_after.lock() = Some(after),
                Fault::PowerCut(after) => *self.copy.power_lasts.lock() = Some(after),
                Fault::Signal(after) => *self.copy.signal_after.lock() = Some(after),
                _ => {}
            }
        }
        *self.copy.node.lock() = Some(nodes[1].clone());
        self.source.history.lock().is_disturbed = true;
        let outcome = tokio::select! {
            biased;
            () = self.copy.has_lost_power.notified() => Err("the receiver has lost power".to_owned()),
            outcome = self.transfer(nodes) => outcome?,
        };
        self.source.history.lock().is_disturbed = false;
        let has_power = power.is_on();
        (*self.copy.power_lasts.lock(), *self.copy.error_after.lock()) = (None, None);
        (*self.copy.signal_after.lock(), *self.copy.node.lock()) = (None, None);
        let at_signal = self.copy.at_signal.lock().take();
        if has_power && let Some(at_signal) = at_signal {
            nodes[1].shutdown().await;
            signal_stops_the_work(&at_signal, &self.copy.disk.direct().tree(COPY.as_ref()))?;
        }
        if has_power && self.copy.rng.lock().one_in(2) {
            // What the receiver has acknowledged must be durable.
            self.copy.cut_power();
        } else if has_power {
            // Lets the receiver notice a lost connection, and clean up.
            sleep(Duration::from_secs(if outcome.is_ok() { 1 } else { 60 })).await;
        }
        sim.set_capacity(1 << 40);
        Ok(if has_power { outcome } else { Err("the receiver has lost power".to_owned()) })
    }

    /// Runs one transfer. The outer error is a violation, the inner one is that of the transfer.
    async fn transfer(
        &self,
        [sender, receiver]: &[OctopiiNode; 2],
    ) -> Result<Result<Outcome, String>, String> {
        let options = self.case.options;
        let is_tree = self.case.source[Path::new("")].is_dir();
        macro_rules! with_options {
            ($transfer:expr) => {{
                let it = $transfer.retries(options.retries).compress(options.compress.then_some(1));
                // The older copy has random modes.
                let it = it.perms();
                let it = if options.delete { it.delete().force() } else { it };
                let it = if options.archive { it.archive() } else { it };
                let it = if options.checksum { it.checksum() } else { it };
                let it = if options.strict { it.strict() } else { it };
                let it = if self.snapshot.is_empty() { it } else { it.link_dest("../yesterday") };
                if options.exclude { it.exclude(EXCLUDED) } else { it }
            }};
        }
        // Returns the report of a directory, and whether the receiver had all bytes of a file.
        let transfer = async {
            if options.fetch {
                let fetch = receiver
                    .fetch(sender.local_addr(), "tree", "/copy/")
                    .existing(Existing::Replace)
                    .links(true);
                let fetched = with_options!(fetch).await.or_else(FetchError::into_fetched);
                let fetched = fetched.map_err(|e| e.to_string())?;
                Ok((fetched.tree, fetched.resumed == fetched.bytes))
            } else {
                let push =
                    sender.transfer(Path::new(SOURCE), receiver.local_addr()).purpose("copy");
                let receipt = with_options!(if is_tree { push.links() } else { push }).await;
                let receipt = receipt.or_else(TransferError::into_receipt);
                receipt.map(|it| (it.tree, it.sent_bytes == 0)).map_err(|e| e.to_string())
            }
        };
        let ended = timeout(Duration::from_secs(3600), Box::pin(transfer)).await;
        let ended: Result<(Option<Box<TreeReport>>, bool), String> =
            ended.map_err(|_| "hangs: no end in an hour")?;
        let shown = ended
            .as_ref()
            .map(|(tree, _)| tree.as_ref().map(|it| (it.stored, it.removed, &it.failures)));
        self.copy.trace.record("test", format_args!("stored, removed and failed: {shown:?}"), &[]);
        Ok(ended.map(|(tree, had_all)| match tree {
            Some(tree) => Outcome {
                is_success: tree.failed == tree.omitted,
                is_complete: tree.is_complete(),
                was_in_sync: tree.stored == 0 && tree.removed == 0 && tree.sent_bytes == 0,
                copied_links: tree
                    .warnings
                    .iter()
                    .filter(|it| it.message.contains("in place of a hard link"))
                    .map(|it| it.path.clone())
                    .collect(),
            },
            None => Outcome {
                is_success: true,
                is_complete: true,
                was_in_sync: had_all,
                copied_links: Vec::new(),
            },
        }))
    }
}

#[test]
fn random_transfers_lose_nothing_and_show_only_whole_files() {
    replay::soak("transfers", sweep(24, 120), &[541, 2470, 3257, 3259]);
}

#[test]
fn random_transfers_lose_nothing_when_bulk_connections_break() {
    replay::soak("detours", sweep(12, 60), &[]);
}

#[test]
fn random_transfers_lose_nothing_and_stop_at_a_signal() {
    replay::soak("signals", sweep(20, 100), &[1426, 2101]);
}

#[test]
fn random_transfers_do_switch_and_break() {
    let has_a_break = |seed| {
        let detours = Detours::new(seed);
        run_case(seed, Some(detours.clone()), None);
        detours.link.breaks() > 0
    };
    assert_eq!((0..12).filter(|seed| has_a_break(*seed)).take(3).count(), 3);
}

#[test]
fn random_transfers_are_deterministic() {
    replay::check_deterministic("transfers", sweep(4, 8));
    replay::check_deterministic("detours", 0..2);
}
