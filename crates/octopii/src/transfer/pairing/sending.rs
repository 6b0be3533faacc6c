//! The side of a pairing that sends.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use octopii_macros::compile_once;
use parking_lot::Mutex;

use super::message::PairingMessage;
use super::{MESSAGE_TIMEOUT, PairedConnection, Pairing, PairingError, PairingRole, warn_of_loss};
use crate::Peer;

/// Time for which a sender that has sent everything waits for a receiver whose connection was lost.
/// That receiver may not have received the end message.
const LAST_RETURN: Duration = Duration::from_secs(15);

/// Maximum number of holders that get their items at the same time. Each takes the memory of a
/// transfer.
const MAX_HOLDERS: usize = 32;

/// Maximum number of unfinished holders that can continue at their next item.
const MAX_REMEMBERED: usize = 4 * MAX_HOLDERS;

/// The results of the first items for one receiver.
type ItemResults<T, E> = Mutex<Vec<Result<T, E>>>;

/// A process that holds a reusable ticket, and lacks items.
struct TicketHolder<T, E> {
    process: HolderProcessId,
    results: Arc<ItemResults<T, E>>,
    sending: AbortHandle,
}

/// Identifies a holder. Cloned machines and shared home directories have the same node id.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HolderProcessId {
    Instance(u64),
    /// For a version that states no instance.
    Address(SocketAddr),
}

impl Pairing {
    /// Calls `send` for each item, in order, with the other side as the peer. Then signals
    /// completion to the other side's [`receive`](Self::receive). Waits until the other side is
    /// connected.
    ///
    /// Returns the result of each item. After a lost connection, waits for the next one, and calls
    /// `send` again for the interrupted item. Interrupted files resume. If another process connects
    /// instead, with a reusable ticket, starts again with the first item, and returns the results
    /// for that process. Dropping the future cancels the current item, and the other side keeps
    /// waiting.
    pub async fn send<I, T, E>(
        &self,
        items: &[I],
        mut send: impl AsyncFnMut(Peer, &I) -> Result<T, E>,
    ) -> Result<Vec<Result<T, E>>, PairingError> {
        let one_by_one = async |addr, next: usize, record: &dyn Fn(_)| {
            record(send(self.node.peer(addr), &items[next]).await);
        };
        self.send_many(items.len(), one_by_one).await
    }

    /// Like [`send`](Self::send) for this number of `items`, of which `send` can take several at a
    /// time. It gets the position of the next one, and records the results in order. For the
    /// command; no part of the API.
    #[doc(hidden)]
    pub async fn send_many<T, E>(
        &self,
        items: usize,
        mut send: impl AsyncFnMut(SocketAddr, usize, &dyn Fn(Result<T, E>)),
    ) -> Result<Vec<Result<T, E>>, PairingError> {
        let results = Mutex::new(Vec::with_capacity(items));
        let mut connected = self.connect().await?;
        loop {
            let next = tokio::select! {
                has_ended = self.send_rest(&connected, items, &mut send, &results) => {
                    if has_ended {
                        return Ok(take(&results));
                    }
                    None
                }
                next = self.replacement(&connected) => Some(next),
            };
            let next = match next {
                Some(next) => next,
                None if results.lock().len() < items => self.reconnect(&connected).await?,
                // The other side has everything. It may also have received the end, and stopped.
                None => match self.node.executor().timeout(LAST_RETURN, self.connect()).await {
                    Some(Ok(next)) => next,
                    Some(Err(_)) | None => return Ok(take(&results)),
                },
            };

            // Cloned machines and shared home directories have the same node id.
            let is_new_process = next.connection.instance() != connected.connection.instance();
            if is_new_process && matches!(self.role, PairingRole::Issuer { reusable: true, .. }) {
                results.lock().clear();
            } else if is_new_process && !results.lock().is_empty() {
                tracing::warn!(
                    "the receiver has restarted, and gets only the unfinished sources: if it now \
                     uses another directory, the finished ones are still in the earlier directory"
                );
            }
            connected = next;
        }
    }

    /// Like [`send_many`](Self::send_many), for all holders of a reusable ticket at the same time. Passes the
    /// results of each to `on_served`, until the ticket expires. For the command; no part of the
    /// API.
    #[doc(hidden)]
    pub async fn serve<T, E>(
        &self,
        items: usize,
        send: impl AsyncFn(SocketAddr, usize, &dyn Fn(Result<T, E>)),
        mut on_served: impl FnMut(Vec<Result<T, E>>),
    ) -> PairingError {
        let mut holders = VecDeque::<TicketHolder<T, E>>::new();
        let mut running = FuturesUnordered::new();
        // It takes the message of a holder, so it must not be cancelled.
        let mut connecting = self.connect().boxed();
        loop {
            tokio::select! {
                biased;
                Some(ended) = running.next() => {
                    let Ok(Some(results)) = ended else { continue };
                    holders.retain(|holder| !Arc::ptr_eq(&holder.results, &results));
                    on_served(take(&results));
                }
                connected = &mut connecting, if running.len() < MAX_HOLDERS => {
                    let connected = match connected {
                        Ok(connected) => connected,
                        Err(error) => return error,
                    };
                    connecting = self.connect().boxed();

                    let instance = connected.connection.instance();
                    let process =
                        instance.map_or(HolderProcessId::Address(connected.addr), HolderProcessId::Instance);
                    let results = take_over(&mut holders, process);
                    let (serving, sending) =
                        abortable(self.serve_one(connected, items, &send, Arc::clone(&results)));
                    holders.push_back(TicketHolder { process, results, sending });
                    running.push(serving);
                }
            }
        }
    }

    /// Returns the `results` if the holder has got all items.
    async fn serve_one<T, E>(
        &self,
        connected: PairedConnection,
        items: usize,
        mut send: impl AsyncFnMut(SocketAddr, usize, &dyn Fn(Result<T, E>)),
        results: Arc<ItemResults<T, E>>,
    ) -> Option<Arc<ItemResults<T, E>>> {
        if self.send_rest(&connected, items, &mut send, &results).await {
            return Some(results);
        }
        if results.lock().len() < items {
            warn_of_loss(connected.addr);
            return None;
        }
        // The holder may come back for the end message.
        self.node.executor().sleep(LAST_RETURN).await;
        Some(results)
    }

    /// Sends the items that have no result yet, and then the end. Returns false if the connection
    /// is lost first.
    async fn send_rest<T, E>(
        &self,
        connected: &PairedConnection,
        items: usize,
        send: &mut impl AsyncFnMut(SocketAddr, usize, &dyn Fn(Result<T, E>)),
        results: &ItemResults<T, E>,
    ) -> bool {
        let sending = async {
            let is_lost = AtomicBool::new(false);
            let record = |result: Result<T, E>| {
                if result.is_err() && connected.connection.is_closed() {
                    is_lost.store(true, Ordering::Relaxed);
                }
                if !is_lost.load(Ordering::Relaxed) {
                    results.lock().push(result);
                }
            };
            let next = || results.lock().len();
            while next() < items {
                send(connected.addr, next(), &record).await;
                if is_lost.load(Ordering::Relaxed) {
                    return false;
                }
            }
            let failed = results.lock().iter().filter(|result| result.is_err()).count();
            let failed = u32::try_from(failed).unwrap_or(u32::MAX);
            self.say(connected.addr, PairingMessage::End { failed }, MESSAGE_TIMEOUT).await
        };
        let has_ended = tokio::select! {
            has_ended = sending => has_ended,
            () = self.lost(connected) => false,
        };
        if has_ended {
            connected.connection.close("everything was sent");
        }
        has_ended
    }

    /// Waits until the connection is closed, and none over another path has taken its place.
    #[compile_once]
    async fn lost(&self, connected: &PairedConnection) {
        let mut current = Some(connected.connection.clone());
        while let Some(connection) = current {
            connection.closed().await;
            let next = self.node.endpoint().cached_connection(&connected.addr.into());
            current = next.filter(|next| {
                !next.is_closed()
                    && next.instance() == connection.instance()
                    && !next.is_tcp()
                    && connection.is_tcp()
            });
        }
    }

    /// Waits until the holder connects again although its connection is not lost yet, for example
    /// because its process was killed and started again.
    #[compile_once]
    async fn replacement(&self, current: &PairedConnection) -> PairedConnection {
        let PairingRole::Issuer { .. } = self.role else { return std::future::pending().await };
        loop {
            let message = self.node.messenger().recv_from(current.node).await;
            let addr = message.remote_addr;
            if PairingMessage::decode(&message.payload) != Some(PairingMessage::Ready) {
                continue;
            }
            if let Some(next) = self.connected(addr).await {
                if addr != current.addr {
                    // The earlier process may still run, in another terminal.
                    let messenger = self.node.messenger().clone();
                    let earlier = current.addr;
                    self.node.executor().spawn(async move {
                        let replaced = PairingMessage::Replaced.encode();
                        if let Err(e) = messenger.send(earlier, replaced, MESSAGE_TIMEOUT).await {
                            tracing::debug!(
                                "cannot tell the ticket's previous user that another process has \
                                 taken over: {e}"
                            );
                        }
                    });
                }
                return next;
            }
        }
    }
}

/// Stops sending over the earlier connection of a process, and returns its results so far.
fn take_over<T, E>(
    holders: &mut VecDeque<TicketHolder<T, E>>,
    process: HolderProcessId,
) -> Arc<ItemResults<T, E>> {
    let known = holders.iter().position(|holder| holder.process == process);
    if let Some(earlier) = known.and_then(|at| holders.remove(at)) {
        earlier.sending.abort();
        return earlier.results;
    }
    if holders.len() == MAX_REMEMBERED {
        holders.pop_front();
    }
    Arc::default()
}

fn take<T, E>(results: &ItemResults<T, E>) -> Vec<Result<T, E>> {
    std::mem::take(&mut results.lock())
}
