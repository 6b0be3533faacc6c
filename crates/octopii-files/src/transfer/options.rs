//! A transfer that waits for its start. `setters` has its options.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use octopii_transfer::{Receipt, Source, TransferError, TransferPlan};
use octopii_transport::{Address, ConnectError};

use super::send::{send, send_with_remaining, would_send};
use super::watch::Watch;
use crate::node::FileNode;

/// Receiver of a [`Transfer`] to one peer.
#[derive(Debug)]
pub struct One(pub(super) Result<Address, ConnectError>);

/// Receivers of a [`Transfer`] to several peers.
#[derive(Debug)]
pub struct All<P> {
    pub(super) peers: Vec<P>,
    pub(super) addresses: Vec<Result<Address, ConnectError>>,
}

/// A transfer of a file, a directory or memory. It starts when it is awaited.
///
/// After `Ok`, the receiver has computed the same SHA-256 and has stored everything durably under
/// its final name. If entries of a directory fail, the others still arrive, and
/// [`TransferError::Incomplete`] has the report.
///
/// An interrupted transfer of a file resumes when it is repeated. A repeated transfer of a
/// directory sends only the changes. Dropping the future cancels the transfer.
#[must_use = "a transfer starts when it is awaited"]
pub struct Transfer<To> {
    node: FileNode,
    pub(super) plan: TransferPlan,
    source: Source,
    to: To,
}

impl Transfer<One> {
    /// Sends the directory, and then every change in it until the [`Watch`] is dropped. The same
    /// method for several peers has an example.
    pub fn watch(self) -> Result<Watch, TransferError> {
        Watch::start(self.node, &self.source, self.plan, vec![self.to.0?])
    }
}

impl IntoFuture for Transfer<One> {
    type Output = Result<Receipt, TransferError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let sending = send(self.node, self.source, vec![self.to.0], self.plan);
        Box::pin(async move { sending.await.pop().unwrap_or(Err(TransferError::ShuttingDown)) })
    }
}

impl<P> Transfer<All<P>> {
    /// Runs the transfer until its [quorum](Self::quorum) is decided. Returns the results so far,
    /// and a future of the final results of all peers. None of those is
    /// [`Unfinished`](TransferError::Unfinished).
    ///
    /// The remaining transfers continue until the node shuts down, whether you await that future or
    /// drop it.
    ///
    /// ```no_run
    /// # async fn example(node: octopii_files::internal::FileNode, replicas: [&'static str; 3]) {
    /// let transfer = node.transfer_to_all("chunk", replicas).quorum(2);
    /// let (results, remaining) = transfer.with_remaining().await;
    /// println!("{} have it", results.iter().filter(|(_, result)| result.is_ok()).count());
    /// for (replica, result) in remaining.await {
    ///     if let Err(error) = result {
    ///         println!("{replica} needs a repair: {error}");
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn with_remaining(self) -> (Vec<(P, Result<Receipt, TransferError>)>, SendToAll<P>)
    where
        P: Clone,
    {
        let All { peers, addresses } = self.to;
        let (results, sending) =
            send_with_remaining(self.node, self.source, addresses, self.plan).await;
        let results = peers.iter().cloned().zip(results).collect();
        (results, SendToAll { peers, sending })
    }

    /// Asks each peer whether it needs the content of a file, and sends none. `false` means that
    /// the peer has it. A refusal is an error. For a directory, use [`dry_run`](Self::dry_run).
    /// Cancel-safe.
    pub async fn would_send(self) -> Vec<(P, Result<bool, TransferError>)> {
        let answers = would_send(self.node, self.source, self.to.addresses, self.plan).await;
        self.to.peers.into_iter().zip(answers).collect()
    }

    /// Sends the directory to all peers, and then every change in it until the [`Watch`] is
    /// dropped.
    ///
    /// Changes leave after a pause of 0.2 s, or after 1 s while others follow. If a peer is away,
    /// the node tries until it is back, and then sends the differences. If the path is a symlink
    /// that gets another target, the copies follow. If a disk inside the directory is unmounted,
    /// they keep its files, and its mount point is a failed entry.
    ///
    /// ```no_run
    /// # async fn example(node: octopii_files::internal::FileNode) -> Result<(), octopii_transfer::TransferError> {
    /// let mut watch = node.transfer_to_all("site/", ["web1:4700", "web2:4700"]).delete().watch()?;
    /// while let Some(event) = watch.next().await {
    ///     println!("{event:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(self) -> Result<Watch, TransferError> {
        let peers = self.to.addresses.into_iter().collect::<Result<_, _>>()?;
        Watch::start(self.node, &self.source, self.plan, peers)
    }
}

impl<To> Transfer<To> {
    pub(super) fn new(node: FileNode, source: Source, to: To) -> Self {
        Self { node, plan: TransferPlan::push(), source, to }
    }
}

impl<To> fmt::Debug for Transfer<To> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transfer")
            .field("source", &self.source)
            .field("plan", &self.plan)
            .finish_non_exhaustive()
    }
}

impl<P> IntoFuture for Transfer<All<P>> {
    type Output = Vec<(P, Result<Receipt, TransferError>)>;
    type IntoFuture = SendToAll<P>;

    fn into_future(self) -> SendToAll<P> {
        let All { peers, addresses } = self.to;
        SendToAll { peers, sending: send(self.node, self.source, addresses, self.plan) }
    }
}

/// Future of a [`Transfer`] to several peers. Returns one result per peer, in the given order.
pub struct SendToAll<P> {
    peers: Vec<P>,
    sending: BoxFuture<'static, Vec<Result<Receipt, TransferError>>>,
}

// The peers are never pinned.
impl<P> Unpin for SendToAll<P> {}

impl<P> Future for SendToAll<P> {
    type Output = Vec<(P, Result<Receipt, TransferError>)>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let outcomes = ready!(self.sending.as_mut().poll(cx));
        Poll::Ready(std::mem::take(&mut self.peers).into_iter().zip(outcomes).collect())
    }
}

impl<P> fmt::Debug for SendToAll<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendToAll").field("peers", &self.peers.len()).finish_non_exhaustive()
    }
}
