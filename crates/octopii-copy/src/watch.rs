//! `--watch`, in both directions.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;

use futures_util::future::try_join_all;
use octopii_files::internal::{FetchEvent, WatchEvent};
use octopii_ssh::internal::{Error, PeerName, RemoteHost, STOPPED_AT_START, Session, StopSignal};
use octopii_transfer::{TreeReport, encode_name};
use octopii_transport::Address;

use crate::event::{Event, TransferKind};
use crate::job::CopyJob;
use crate::outcome::Outcome;
use crate::peer::groups::DestinationGrouper;
use crate::peer::{Peer, Peers, describe_absent};
use crate::pull;
use crate::pull::place::{LocalPlace, name_of};
use crate::report::TransferReporter;

const SHUT_DOWN: &str = "the node has shut down";

/// Sends a directory and its changes until the user stops the job.
pub(crate) async fn send(
    job: CopyJob<'_>,
    to: Peers<'_>,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    let session = to.session();
    let has_started = Cell::new(session.is_none());
    let watching = async {
        match to {
            Peers::Hosts(session) => watch_hosts(job, session, &has_started).await,
            Peers::Nodes(peers) => watch_peers(job, peers).await,
        }
    };
    match stop.guard_transfer(job.node, STOPPED_AT_START, pin!(watching)).await {
        Ok(outcome) => outcome,
        // A signal is the regular end.
        Err(_) if has_started.get() => {
            if let Some(session) = session {
                warn_of_unreached(job, session.hosts());
            }
            Ok(())
        }
        Err(stopped) => Err(stopped.into()),
    }
}

/// Starts a watch for each group of hosts whose logins end at about the same time.
async fn watch_hosts(
    job: CopyJob<'_>,
    session: &Session,
    has_started: &Cell<bool>,
) -> Result<(), Error> {
    let hosts = session.hosts();
    let grouper = DestinationGrouper::new(hosts.len(), None);
    let watches = HostWatches { job, hosts, grouper, absent: Cell::new(0), has_started };
    try_join_all((0..hosts.len()).map(|at| watches.serve(at))).await?;
    session.first_logins().await
}

struct HostWatches<'a> {
    job: CopyJob<'a>,
    hosts: &'a [RemoteHost],
    grouper: DestinationGrouper<(PeerName, Address)>,
    /// Number of logins that have failed before the first watch.
    absent: Cell<usize>,
    has_started: &'a Cell<bool>,
}

impl HostWatches<'_> {
    /// Adds the host `at` to a group. One host of each group runs its watch.
    async fn serve(&self, at: usize) -> Result<(), Error> {
        let host = &self.hosts[at];
        let Some(addr) = self.log_in(host).await? else {
            self.absent.set(self.absent.get() + 1);
            self.grouper.leave(at);
            return Ok(());
        };

        let peer = (host.name(), addr.into());
        let Some(peers) = self.grouper.join(at, 0, peer).await else { return Ok(()) };
        if self.absent.get() > 0 {
            let absent = describe_absent(self.absent.get(), self.hosts.len());
            let message = format!("{absent}, and --watch starts only if every host is ready");
            return Err(Error::failed(message));
        }

        self.has_started.set(true);
        watch_peers(self.job, &peers).await
    }

    /// Returns `None` if the login fails before the first watch starts, which is probably a
    /// mistake. Repeats a later login for ever, unless the host has answered and refused it.
    async fn log_in(&self, host: &RemoteHost) -> Result<Option<SocketAddr>, Error> {
        loop {
            match host.first_login().await {
                Ok(addr) => return Ok(Some(addr)),
                Err(_) if !self.has_started.get() => return Ok(None),
                Err(error) if error.is_silence() => host.restore().await,
                Err(error) => return Err(Error::failed(error)),
            };
        }
    }
}

fn warn_of_unreached(job: CopyJob<'_>, hosts: &[RemoteHost]) {
    let unreached = hosts.iter().filter(|host| host.addr().is_none());
    let names: Vec<_> = unreached.map(|host| host.target().to_string()).collect();
    if !names.is_empty() {
        let names = names.join(", ");
        let warning = format!("--watch has stopped before it could connect to {names}");
        job.emit(Event::Warning(warning));
    }
}

async fn watch_peers(job: CopyJob<'_>, peers: &[(PeerName, Address)]) -> Result<(), Error> {
    let dir = &job.plan.items[0];
    let mut options = dir.options.clone();
    let with_ip = |(label, address): &(PeerName, Address)| Some((label.clone(), address.ip()?));
    let known: Vec<_> = peers.iter().filter_map(with_ip).collect();
    let _reporter =
        TransferReporter::begin(job, &dir.path, &known, TransferKind::Watch, &mut options);

    let addresses = peers.iter().map(|(_, address)| address.clone());
    let transfer = job.node.transfer_to_all(&dir.path, addresses).plan(options);
    let mut watch = transfer.watch().map_err(Error::failed)?;

    let label = |address: &Address| {
        let known = peers.iter().find(|peer| peer.1 == *address);
        known.map_or_else(|| PeerName::node(address), |peer| peer.0.clone())
    };
    let mut news = WatchNews::new(job);
    let mut has_started = false;
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                news.copied(&label(&peer), *report, in_step);
            }
            WatchEvent::Interrupted { peer, error } => {
                news.interrupted(&label(&peer), error.into());
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Err(Error::failed(error)),
            WatchEvent::Unwatched { error } => job.emit(Event::Unwatched(error.to_string())),
            _ => {}
        }
        has_started = true;
    }
    Err(Error::failed(SHUT_DOWN))
}

/// Fetches a directory and its changes until the user stops the job.
pub(crate) async fn fetch(
    job: CopyJob<'_>,
    from: &Peer,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    let dir = &job.plan.items[0];
    let (name, address) = match from {
        Peer::Host(host) => (host.name(), host.first_login().await?.into()),
        Peer::Node(name, address) => (name.clone(), address.clone()),
    };
    let mut options = dir.options.clone();
    let place = LocalPlace::of(dir, &mut options).expect("a watch has a destination");
    let known = Vec::from_iter(address.ip().map(|addr| (name.clone(), addr)));
    let _reporter =
        TransferReporter::begin(job, &name_of(dir), &known, TransferKind::Watch, &mut options);

    let fetch = job.node.fetch(address, encode_name(&dir.path), &place.destination).plan(options);
    let watching = async {
        let mut watch = fetch.watch()?;
        let mut news = WatchNews::new(job);
        let mut is_first = true;
        while let Some(event) = watch.next().await {
            match event.map_err(|error| pull::describe(dir, &name, Some(&place), error))? {
                FetchEvent::Fetched { fetched, in_sync, .. } => {
                    if std::mem::take(&mut is_first) {
                        place.warn_if_numbered(job, &fetched.path);
                    }
                    fetched.tree.into_iter().for_each(|tree| news.copied(&name, *tree, in_sync));
                }
                FetchEvent::Interrupted { error, .. } => news.interrupted(&name, error.into()),
                _ => {}
            }
        }
        Err(Error::failed(SHUT_DOWN))
    };
    // A signal is the regular end.
    stop.guard_transfer(job.node, "", pin!(watching)).await.unwrap_or(Ok(()))
}

/// Reports the transfers of a watch, in either direction.
struct WatchNews<'a> {
    job: CopyJob<'a>,
    interrupted: BTreeSet<String>,
}

impl<'a> WatchNews<'a> {
    fn new(job: CopyJob<'a>) -> Self {
        Self { job, interrupted: BTreeSet::new() }
    }

    fn copied(&mut self, peer: &PeerName, report: TreeReport, is_in_sync: bool) {
        let outcome = Outcome::of_receipt(&self.job.plan.items[0], peer, report.into());
        let is_back = self.interrupted.remove(peer.as_str());
        self.job.emit(Event::Watched { outcome: Box::new(outcome), is_in_sync, is_back });
    }

    fn interrupted(&mut self, peer: &PeerName, error: Error) {
        let error = Error::of_peer(peer, error).to_string();
        self.job.emit(Event::WatchInterrupted { peer: peer.to_string(), error });
        self.interrupted.insert(peer.to_string());
    }
}
