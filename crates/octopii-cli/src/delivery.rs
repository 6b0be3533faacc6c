//! The steps that every transfer of `send` and `get` takes: open the route, resolve the peers, wait
//! for the end or Ctrl-C, print the results, and decide the exit code.

pub(crate) mod printer;
pub(crate) mod search;
mod stream;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::Arc;

use futures_util::future::join_all;
use octopii::network::ConnectError;
use octopii::transfer::{Pairing, TransferPlan};
use octopii::{Address, NodeId};
use octopii_copy::internal::lost_host;
use octopii_files::internal::FileNode;
use octopii_ssh::internal::{PeerName, STOPPED_AT_START, Session, SessionPlan, StopSignal};

pub(crate) use self::stream::StreamProducer;
use crate::context::CommandContext;
use crate::exit::{Failure, FailureKind};
use crate::output::Output;
use crate::output::progress::TransferBars;
use crate::ticket::PairingPlan;

/// How a command reaches the other side.
pub(crate) enum Route {
    /// Running nodes. Without an `identity` file, the command has the `id` or that of a client.
    Peers {
        peers: Vec<Address>,
        identity: Option<PathBuf>,
        id: Option<NodeId>,
    },
    Hosts(SessionPlan),
    Ticket(PairingPlan),
}

/// A started node, and the peers that it sends to or fetches from. End it with
/// [`finish`](Self::finish).
pub(crate) struct Delivery {
    pub(crate) node: FileNode,
    /// The peers, after their names in the output. The peer of a ticket is not known yet.
    pub(crate) peers: Vec<(PeerName, Address)>,
    pub(crate) output: Output,
    pub(crate) stop: StopSignal,
    pub(crate) session: Option<Session>,
    pub(crate) pairing: Option<Pairing>,
}

/// The names of the peers in the output, with their addresses or errors.
#[derive(Clone, Default)]
pub(crate) struct ResolvedPeers {
    /// For a host name, the first of its addresses that answered.
    pub(crate) found: Vec<(PeerName, SocketAddr)>,
    /// Host names that could not be resolved, or without a peer that answers, and hosts of ssh
    /// that the command has given up.
    pub(crate) missing: Vec<(PeerName, ConnectError)>,
}

impl Route {
    /// Returns the number of peers.
    pub(crate) fn peers(&self) -> usize {
        match self {
            Self::Peers { peers, .. } => peers.len(),
            Self::Hosts(hosts) => hosts.paths.len(),
            Self::Ticket(_) => 1,
        }
    }

    /// Like [`open`](Self::open), but waits for no login. The delivery to ssh hosts then has no
    /// `peers` yet.
    pub(crate) async fn start(
        &self,
        cx: &mut CommandContext,
        stop: StopSignal,
    ) -> Result<Delivery, Failure> {
        let Self::Hosts(hosts) = self else { return self.open(cx, stop).await };
        let session =
            Session::start(cx.runtime.executor(), hosts, cx.output.ssh_events(), &|it| it).await?;
        Ok(Delivery::over(session, cx.output, stop))
    }

    /// Starts the local node. A host that cannot be reached does not stop the others.
    pub(crate) async fn open(
        &self,
        cx: &mut CommandContext,
        mut stop: StopSignal,
    ) -> Result<Delivery, Failure> {
        let output = cx.output;
        Ok(match self {
            Self::Peers { peers, identity, id } => {
                let builder = cx.temporary_node(peers, identity.as_deref(), *id)?;
                let peers = peers.iter().map(|peer| (PeerName::node(peer), peer.clone())).collect();
                Delivery::new(cx.start(builder).await?.files(), peers, output, stop)
            }
            Self::Hosts(hosts) => {
                let session = Session::open(
                    cx.runtime.executor(),
                    hosts,
                    output.ssh_events(),
                    &mut stop,
                    &|it| it,
                )
                .await?;
                Delivery::over(session, output, stop)
            }
            Self::Ticket(pairing_plan) => {
                let pairing = stop
                    .guard("stopped before anything was sent", pin!(pairing_plan.pair(cx)))
                    .await??;
                let delivery = Delivery::new(pairing.node().files(), Vec::new(), output, stop);
                Delivery { pairing: Some(pairing), ..delivery }
            }
        })
    }
}

impl Delivery {
    pub(crate) fn new(
        node: FileNode,
        peers: Vec<(PeerName, Address)>,
        output: Output,
        stop: StopSignal,
    ) -> Self {
        Self { node, peers, output, stop, session: None, pairing: None }
    }

    /// Returns the delivery to the hosts of a session.
    pub(crate) fn over(session: Session, output: Output, stop: StopSignal) -> Self {
        let delivery = Self::new(session.node().clone(), session.peers(), output, stop);
        Self { session: Some(session), ..delivery }
    }

    /// Resolves all names in parallel. Call it for each transfer, because addresses can change. If
    /// the user stops the command, fails with `advice`.
    pub(crate) async fn resolve(&mut self, advice: &str) -> Result<ResolvedPeers, Failure> {
        let resolving = join_all(self.peers.iter().map(async |(_, address)| match address.ip() {
            Some(addr) => {
                let host = self.session.as_ref().and_then(|session| session.host_at(addr));
                host.and_then(|host| lost_host(host, addr)).map_or(Ok(addr), Err)
            }
            None => self.node.resolve(address).await,
        }));
        let resolved = self.stop.guard(advice, pin!(resolving)).await?;
        let mut peers = ResolvedPeers::default();
        for ((label, _), addr) in self.peers.iter().cloned().zip(resolved) {
            match addr {
                Ok(addr) => peers.found.push((label, addr)),
                Err(e) => peers.missing.push((label, e)),
            }
        }
        Ok(peers)
    }

    /// Logs in again if the only host was lost after the previous transfer. If that fails, the next
    /// request reports the loss.
    pub(crate) async fn restore_login(&mut self) -> Result<(), Failure> {
        if let Some(host) = self.session.as_ref().and_then(Session::only_host) {
            self.stop.guard(STOPPED_AT_START, pin!(host.restore())).await?;
        }
        Ok(())
    }

    /// Waits for one transfer. If the user stops it, shuts the node down and fails with `advice`.
    pub(crate) async fn wait<T>(
        &mut self,
        advice: &str,
        bars: &TransferBars,
        transfer: Pin<&mut dyn Future<Output = T>>,
    ) -> Result<T, Failure> {
        let outcome = self.stop.guard_transfer(&self.node, advice, transfer).await;
        bars.clear();
        Ok(outcome?)
    }

    /// Waits for a watch, for which a signal is the regular end.
    pub(crate) async fn watch(
        &mut self,
        watching: Pin<&mut dyn Future<Output = Result<(), Failure>>>,
    ) -> Result<(), Failure> {
        self.stop.guard_transfer(&self.node, "", watching).await.unwrap_or(Ok(()))
    }

    /// Ends the logins, and returns the result of the command.
    pub(crate) async fn finish(self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        let Some(session) = self.session else { return outcome };
        let outcome = outcome.map_err(|failure| in_terms_of_host(failure, &session));
        session.close().await;
        outcome
    }
}

/// Lets each transfer of a watch of `source` print its progress events. A watch has no bars.
pub(crate) fn report_watch(
    output: Output,
    peers: &[(PeerName, Address)],
    source: &Path,
    options: &mut TransferPlan,
) {
    let known = peers.iter().filter_map(|(label, address)| Some((label.clone(), address.ip()?)));
    let bars = TransferBars::new(output, &[]).with_events(output, source, &Vec::from_iter(known));
    options.on_progress(Arc::new(bars.callback()));
}

/// Names the only host in a failure, or replaces the failure by the loss of that host.
fn in_terms_of_host(failure: Failure, session: &Session) -> Failure {
    if failure.kind() == FailureKind::Stopped {
        return failure;
    }
    if let Some(loss) = session.loss() {
        return loss;
    }
    match session.only_host() {
        Some(host) => failure.naming(&host.name()),
        None => failure,
    }
}

impl ResolvedPeers {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.found.iter().map(|(_, addr)| *addr)
    }

    pub(crate) fn label(&self, addr: SocketAddr) -> PeerName {
        let found = self.found.iter().find(|found| found.1 == addr);
        found.map_or_else(|| PeerName::node(&addr.into()), |found| found.0.clone())
    }
}
