//! `octopii send --watch`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;

use futures_util::future::try_join_all;
use octopii_files::internal::{Watch, WatchEvent};
use octopii_ssh::internal::{Error, PeerName, RemoteHost, STOPPED_AT_START, Session, StopSignal};
use octopii_transport::Address;

use crate::destination::groups::DestinationGrouper;
use crate::destination::{Destinations, describe_absent};
use crate::event::{Event, TransferKind, TransferStart, WatchReport};
use crate::job::SendJob;

/// Sends a directory and its changes until the user stops the job.
pub(crate) async fn run(
    job: SendJob<'_>,
    to: Destinations<'_>,
    stop: &mut StopSignal,
) -> Result<(), Error> {
    let session = to.session();
    let has_started = Cell::new(session.is_none());
    let watching = async {
        match to {
            Destinations::Hosts(session) => watch_hosts(job, session, &has_started).await,
            Destinations::Peers(peers) => watch_peers(job, peers).await,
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
    job: SendJob<'_>,
    session: &Session,
    has_started: &Cell<bool>,
) -> Result<(), Error> {
    let hosts = session.hosts();
    let grouper = DestinationGrouper::new(hosts.len());
    let watches = HostWatches { job, hosts, grouper, absent: Cell::new(0), has_started };
    try_join_all((0..hosts.len()).map(|at| watches.serve(at))).await?;
    session.first_logins().await
}

struct HostWatches<'a> {
    job: SendJob<'a>,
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

fn warn_of_unreached(job: SendJob<'_>, hosts: &[RemoteHost]) {
    let unreached = hosts.iter().filter(|host| host.addr().is_none());
    let names: Vec<_> = unreached.map(|host| host.target().to_string()).collect();
    if !names.is_empty() {
        let names = names.join(", ");
        let warning = format!("--watch has stopped before it could connect to {names}");
        job.emit(Event::Warning(&warning));
    }
}

async fn watch_peers(job: SendJob<'_>, peers: &[(PeerName, Address)]) -> Result<(), Error> {
    let dir = &job.plan.items[0];
    let mut options = dir.options.clone();
    let with_ip = |(label, address): &(PeerName, Address)| Some((label.clone(), address.ip()?));
    let known: Vec<_> = peers.iter().filter_map(with_ip).collect();
    let start = TransferStart { source: &dir.path, peers: &known, kind: TransferKind::Watch };
    let view = job.observer.on_transfer(start, &mut options);
    options.on_progress(view.callback());

    let addresses = peers.iter().map(|(_, address)| address.clone());
    let transfer = job.node.transfer_to_all(&dir.path, addresses).plan(options);
    let watch = transfer.watch().map_err(Error::failed)?;
    report_events(job, peers, watch).await
}

async fn report_events(
    job: SendJob<'_>,
    peers: &[(PeerName, Address)],
    mut watch: Watch,
) -> Result<(), Error> {
    let label = |address: &Address| {
        let known = peers.iter().find(|peer| peer.1 == *address);
        known.map_or_else(|| PeerName::node(address), |peer| peer.0.clone())
    };
    let mut has_started = false;
    let mut interrupted = BTreeSet::new();
    while let Some(event) = watch.next().await {
        match event {
            WatchEvent::Sent { peer, report, in_step } => {
                job.emit(Event::WatchSent(WatchReport {
                    peer: &label(&peer),
                    report: &report,
                    is_in_sync: in_step,
                    is_back: interrupted.remove(&peer),
                }));
            }
            WatchEvent::Interrupted { peer, error } => {
                job.emit(Event::WatchInterrupted { peer: &label(&peer), error: &error });
                interrupted.insert(peer);
            }
            // For example, the system does not allow enough watches.
            WatchEvent::Unwatched { error } if !has_started => return Err(Error::failed(error)),
            WatchEvent::Unwatched { error } => job.emit(Event::Unwatched(&error.to_string())),
            _ => {}
        }
        has_started = true;
    }
    Err(Error::failed("the node has shut down"))
}
