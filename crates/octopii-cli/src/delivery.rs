//! What `send`, `get` and `ls` share: the route to their peers, and the printing of events.

pub(crate) mod printer;
pub(crate) mod received;
mod stream;

use std::path::PathBuf;
use std::pin::pin;

use octopii::transfer::Pairing;
use octopii::{Address, NodeId};
use octopii_copy::internal::{Peer, Peers};
use octopii_files::internal::FileNode;
use octopii_ssh::internal::{PeerName, Session, SessionPlan, StopSignal};

pub(crate) use self::stream::StreamProducer;
use crate::context::CommandContext;
use crate::exit::Failure;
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

/// A route with its running local node. End it with [`finish`](Self::finish).
pub(crate) enum Delivery {
    /// The nodes follow their names in the output.
    Peers(FileNode, Vec<(PeerName, Address)>),
    /// The logins can still be in progress.
    Hosts(Session),
    /// The peer is not known yet.
    Ticket(Pairing),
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

    /// Starts the local node. Waits for no login.
    pub(crate) async fn start(
        &self,
        cx: &mut CommandContext,
        stop: &mut StopSignal,
    ) -> Result<Delivery, Failure> {
        Ok(match self {
            Self::Peers { peers, identity, id } => {
                let builder = cx.temporary_node(peers, identity.as_deref(), *id)?;
                let peers = peers.iter().map(|peer| (PeerName::node(peer), peer.clone())).collect();
                Delivery::Peers(cx.start(builder).await?.files(), peers)
            }
            Self::Hosts(hosts) => {
                let events = cx.output.ssh_events();
                Delivery::Hosts(
                    Session::start(cx.runtime.executor(), hosts, events, &|it| it).await?,
                )
            }
            Self::Ticket(plan) => {
                let pairing = pin!(plan.pair(cx, false));
                Delivery::Ticket(stop.guard("stopped before anything was sent", pairing).await??)
            }
        })
    }
}

impl Delivery {
    pub(crate) fn node(&self) -> FileNode {
        match self {
            Self::Peers(node, _) => node.clone(),
            Self::Hosts(session) => session.node().clone(),
            Self::Ticket(pairing) => pairing.node().files(),
        }
    }

    /// Returns the known peers.
    pub(crate) fn peers(&self) -> Peers<'_> {
        match self {
            Self::Peers(_, nodes) => Peers::Nodes(nodes),
            Self::Hosts(session) => Peers::Hosts(session),
            Self::Ticket(_) => Peers::Nodes(&[]),
        }
    }

    /// Returns the peer at this position of the route.
    pub(crate) fn peer(&self, position: usize) -> Peer {
        self.peers().get(position)
    }

    /// Ends the logins, and returns the result of the command.
    pub(crate) async fn finish(self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        match self {
            Self::Hosts(session) => session.finish(outcome).await,
            Self::Peers(..) | Self::Ticket(_) => outcome,
        }
    }
}
