//! The order in which a fetch asks several peers: as given, until one does not answer. From then
//! on, as they answer.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, select_all};
use octopii_transport::{Address, ConnectError};

use super::caller::FetchingNode;
use crate::service::STATUS;

/// Time for the next peer to answer, before the others are dialled too.
const HEAD_START: Duration = Duration::from_millis(500);
const MAX_DIALS: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of a peer, and its address if it can be reached.
type DialledPeer<'a> = (String, Result<&'a Address, ConnectError>);

pub(super) struct CandidatePeers<'a> {
    node: &'a FetchingNode,
    waiting: VecDeque<BoxFuture<'a, DialledPeer<'a>>>,
    is_patient: bool,
}

impl<'a> CandidatePeers<'a> {
    /// Each peer is dialled again up to `retries` times, while the others are asked.
    pub(super) fn new(
        node: &'a FetchingNode,
        peers: &'a [Result<Address, ConnectError>],
        retries: u32,
    ) -> Self {
        Self {
            node,
            waiting: peers.iter().map(|peer| reach(node, peer, retries).boxed()).collect(),
            is_patient: true,
        }
    }

    pub(super) async fn next(&mut self) -> Option<DialledPeer<'a>> {
        let first = self.waiting.front_mut()?;
        if self.is_patient
            && let Some(reached) = self.node.endpoint.executor().timeout(HEAD_START, first).await
        {
            self.waiting.pop_front();
            return Some(reached);
        }
        self.is_patient = false;
        let (reached, position, _) = select_all(self.waiting.iter_mut().take(MAX_DIALS)).await;
        self.waiting.remove(position);
        Some(reached)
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
