//! The order in which a fetch asks several peers: as given, until one does not answer. From then
//! on, as they answer. Later fetches do not wait for that peer again. A peer that stays busy with
//! other fetches of this node loses its place.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, Shared, select_all};
use octopii_transport::{Address, ConnectError};

use super::caller::{FetchTurn, FetchingNode};
use crate::methods::STATUS;
use crate::slots;

/// Time for the next peer to answer, before the others are dialled too.
pub const HEAD_START: Duration = Duration::from_millis(500);
const MAX_DIALS: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of a peer, and its address if it can be reached.
type DialledPeer<'a> = (String, Result<&'a Address, ConnectError>);
type Dial<'a> = Shared<BoxFuture<'a, DialledPeer<'a>>>;

/// A peer that has not been asked yet.
struct WaitingPeer<'a> {
    address: Option<&'a Address>,
    dial: Dial<'a>,
}

/// A peer that has answered. It can have failed while the fetch waited for its turn.
pub(super) struct ReadyPeer<'a> {
    pub(super) address: &'a Address,
    pub(super) turn: Result<FetchTurn, ConnectError>,
}

/// The name of a peer, and the result of its dial.
type Candidate<'a> = (String, Result<ReadyPeer<'a>, ConnectError>);

pub(super) struct CandidatePeers<'a> {
    node: &'a FetchingNode,
    waiting: VecDeque<WaitingPeer<'a>>,
    is_patient: bool,
}

impl<'a> CandidatePeers<'a> {
    /// Each peer is dialled again up to `retries` times, while the others are asked.
    pub(super) fn new(
        node: &'a FetchingNode,
        peers: &'a [Result<Address, ConnectError>],
        retries: u32,
    ) -> Self {
        let waiting = peers.iter().map(|peer| WaitingPeer {
            address: peer.as_ref().ok(),
            dial: reach(node, peer, retries).boxed().shared(),
        });
        Self { node, waiting: waiting.collect(), is_patient: true }
    }

    /// Waits for a turn at the next peer. After the time in which a busy server would refuse the
    /// fetch, a turn at any other peer will do.
    pub(super) async fn next(&mut self) -> Option<Candidate<'a>> {
        let preferred = self.next_to_answer().await?;
        // These futures end with this call. One that stayed in a queue would take a turn.
        let mut turns = Vec::from_iter(self.dials().map(|dial| take_turn(self.node, dial).boxed()));

        let waiting = self.node.executor.timeout(slots::TIMEOUT, &mut turns[preferred]);
        let (candidate, position) = match waiting.await {
            Some(candidate) => (candidate, preferred),
            None => {
                let (candidate, position, _) = select_all(turns).await;
                (candidate, position)
            }
        };
        self.waiting.remove(position);
        Some(candidate)
    }

    /// Returns how long a retry can wait for its turn. The last peer has no limit.
    pub(super) fn patience(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then_some(slots::TIMEOUT)
    }

    /// Returns the position of the next peer whose dial has ended.
    async fn next_to_answer(&mut self) -> Option<usize> {
        let first = self.waiting.front()?;
        if self.is_patient && self.answers_soon(first).await {
            return Some(0);
        }
        self.is_patient = false;
        let (_, position, _) = select_all(self.dials()).await;
        Some(position)
    }

    /// Waits for a peer during its head start. An unreachable peer gets none.
    async fn answers_soon(&self, peer: &WaitingPeer<'a>) -> bool {
        let FetchingNode { endpoint, executor, .. } = self.node;
        let Some(address) = peer.address else { return true };
        if endpoint.is_unreachable(address) {
            return false;
        }

        let has_answered = executor.timeout(HEAD_START, peer.dial.clone()).await.is_some();
        if !has_answered {
            endpoint.mark_unreachable(address);
        }
        has_answered
    }

    fn dials(&self) -> impl Iterator<Item = Dial<'a>> {
        self.waiting.iter().take(MAX_DIALS).map(|peer| peer.dial.clone())
    }
}

async fn take_turn<'a>(node: &FetchingNode, dial: Dial<'a>) -> Candidate<'a> {
    match dial.await {
        (name, Ok(address)) => {
            (name, Ok(ReadyPeer { address, turn: node.take_turn(address).await }))
        }
        (name, Err(error)) => (name, Err(error)),
    }
}

async fn reach<'a>(
    node: &FetchingNode,
    peer: &'a Result<Address, ConnectError>,
    retries: u32,
) -> DialledPeer<'a> {
    let address = match peer {
        Ok(address) => address,
        Err(error) => return ("invalid address".to_owned(), Err(error.clone())),
    };
    let connected = node.dial(address, retries).await;
    if let Ok(connection) = &connected {
        // A connection outlives a killed peer. Only the time counts here: the fetch itself reports
        // what is wrong. The status does not wait for the calls of the application.
        let _ = node.rpc.call_on(connection, STATUS, Bytes::new(), PROBE_TIMEOUT).await;
    }
    (address.to_string(), connected.map(|_| address))
}
