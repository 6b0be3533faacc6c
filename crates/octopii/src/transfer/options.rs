//! Options of a transfer.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use octopii_transfer::{
    AckLevel, EntryOutcome, Exclude, Links, Progress, Receipt, SendOptions, Topology, TransferError,
    TransferId, TreeOptions,
};
use octopii_transport::{Address, ConnectError, NodeId};

use super::send::Request;
use super::source::Source;
use super::watch::Watch;
use crate::OctopiiNode;
use crate::node::inbox::INBOX;

/// Receiver of a [`Transfer`] to one peer.
#[derive(Debug)]
pub struct One(Result<Address, ConnectError>);

/// Receivers of a [`Transfer`] to several peers.
#[derive(Debug)]
pub struct All<P> {
    peers: Vec<P>,
    addresses: Vec<Result<Address, ConnectError>>,
}

/// A transfer of a file, a directory or memory. It starts when it is awaited.
///
/// After `Ok`, the receiver has computed the same SHA-256 and has stored everything durably under its final
/// name. For a directory, [`Receipt::failures`] lists the entries that could not be sent. They do not cause
/// an error, so check [`Receipt::is_complete`].
///
/// An interrupted transfer of a file resumes when it is repeated. A repeated transfer of a directory sends
/// only the changes. Dropping the future cancels the transfer.
#[must_use = "a transfer starts when it is awaited"]
pub struct Transfer<To> {
    request: Request,
    source: Source,
    to: To,
}

impl Transfer<One> {
    pub(super) fn to_one(
        node: OctopiiNode,
        source: Source,
        peer: impl TryInto<Address, Error: Into<ConnectError>>,
    ) -> Self {
        Self::new(node, source, One(peer.try_into().map_err(Into::into)))
    }

    /// Node id that the receiver must have. Other nodes at the address get nothing. Default: any node with a
    /// certificate of the cluster.
    pub fn node_id(mut self, id: NodeId) -> Self {
        self.request.options.send.node = Some(id);
        self
    }

    /// Sends the directory, and then every change in it until the [`Watch`] is dropped. The same method for
    /// several peers has an example.
    pub fn watch(self) -> Result<Watch, TransferError> {
        Watch::start(self.request, self.source, vec![self.to.0?])
    }
}

impl IntoFuture for Transfer<One> {
    type Output = Result<Receipt, TransferError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let sending = self.request.send(self.source, vec![self.to.0]);
        Box::pin(async move { sending.await.pop().unwrap_or(Err(TransferError::ShuttingDown)) })
    }
}

impl<P> Transfer<All<P>> {
    pub(super) fn to_all(node: OctopiiNode, source: Source, peers: impl IntoIterator<Item = P>) -> Self
    where
        P: Clone + TryInto<Address, Error: Into<ConnectError>>,
    {
        let peers: Vec<P> = peers.into_iter().collect();
        let addresses = peers.iter().map(|peer| peer.clone().try_into().map_err(Into::into)).collect();
        Self::new(node, source, All { peers, addresses })
    }

    /// Returns when this many peers have the file, or when too many have failed for that. Default: waits for
    /// all. Only for files and memory.
    ///
    /// The other transfers continue in the background. Their result is [`TransferError::Unfinished`].
    pub fn quorum(mut self, peers: usize) -> Self {
        self.request.quorum = Some(peers);
        self
    }

    /// Asks each peer whether it needs the content of a file, and sends none. `false` means that the peer has it.
    /// A refusal is an error. For a directory, use [`dry_run`](Self::dry_run).
    pub async fn would_send(self) -> Vec<(P, Result<bool, TransferError>)> {
        let answers = self.request.would_send(self.source, self.to.addresses).await;
        self.to.peers.into_iter().zip(answers).collect()
    }

    /// How a file reaches the peers. Default: peers relay files of at least 8 MiB to each other. Directories
    /// are always relayed.
    pub fn topology(mut self, topology: Topology) -> Self {
        self.request.topology = topology;
        self
    }

    /// Sends the directory to all peers, and then every change in it until the [`Watch`] is dropped.
    ///
    /// Changes leave after a pause of 0.2 s, or after 1 s while others follow. If a peer is away, the node
    /// tries until it is back, and then sends the differences.
    ///
    /// ```no_run
    /// # async fn example(node: octopii::OctopiiNode) -> Result<(), octopii::TransferError> {
    /// let mut watch = node.transfer_to_all("site/", ["web1:4700", "web2:4700"]).delete().watch()?;
    /// while let Some(event) = watch.next().await {
    ///     println!("{event:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(self) -> Result<Watch, TransferError> {
        let peers = self.to.addresses.into_iter().collect::<Result<_, _>>()?;
        Watch::start(self.request, self.source, peers)
    }
}

impl<To> Transfer<To> {
    fn new(node: OctopiiNode, source: Source, to: To) -> Self {
        let options = TreeOptions::new(INBOX);
        let (topology, quorum) = (Topology::Auto, None);
        let request = Request {
            node,
            options,
            max_delete: None,
            archive: false,
            is_node_id_temporary: false,
            typed_path: None,
            on_entry: None,
            is_tree: false,
            topology,
            quorum,
        };
        Self { request, source, to }
    }

    fn set(mut self, set: impl FnOnce(&mut SendOptions)) -> Self {
        set(&mut self.request.options.send);
        self
    }

    fn set_tree(mut self, set: impl FnOnce(&mut TreeOptions)) -> Self {
        self.request.is_tree = true;
        set(&mut self.request.options);
        self
    }

    /// Proposed name at the receiver. Default: the name of the file or directory.
    pub fn name(self, name: impl Into<String>) -> Self {
        self.set(|send| send.name = Some(name.into()))
    }

    /// Selects the policy of the receiver. Default: [`INBOX`].
    pub fn purpose(self, purpose: impl Into<String>) -> Self {
        self.set(|send| send.purpose = purpose.into())
    }

    /// Data for the policy of the receiver. At most 64 KiB. Default: none.
    pub fn meta(self, meta: impl Into<Bytes>) -> Self {
        self.set(|send| send.meta = meta.into())
    }

    /// Id for [`Peer::transfer_status`](crate::Peer::transfer_status). Default: a random id.
    pub fn id(self, id: TransferId) -> Self {
        self.set(|send| send.id = Some(id))
    }

    /// Time limit of the whole transfer. Host names are looked up before. Default: none, apart from
    /// [`idle_timeout`](Self::idle_timeout).
    pub fn timeout(self, limit: Duration) -> Self {
        self.set(|send| send.timeout = Some(limit))
    }

    /// The transfer fails after this time without activity of the receiver. Default: 30 s.
    pub fn idle_timeout(self, limit: Duration) -> Self {
        self.set(|send| send.idle_timeout = limit)
    }

    /// Maximum number of consecutive retries after an interruption. New content at the receiver resets the
    /// count. Default: 0.
    pub fn retries(self, retries: u32) -> Self {
        self.set(|send| send.retries = retries)
    }

    /// Sends an interrupted file from its beginning. Default: resumes it.
    pub fn no_resume(self) -> Self {
        self.set(|send| send.resume = false)
    }

    /// Level of zstd compression, from 1 (fastest) to 19, or `None`. Level 3 compresses 100 MB/s and more.
    /// Default: no compression.
    pub fn compress(self, level: impl Into<Option<i32>>) -> Self {
        self.set(|send| send.compress = level.into())
    }

    /// Compresses while the link or the rate limit is the bottleneck and the content shrinks. Slower links get
    /// higher levels. Replaces [`compress`](Self::compress).
    pub fn compress_auto(self) -> Self {
        self.compress(SendOptions::COMPRESS_AUTO)
    }

    /// Maximum rate in bytes per second, as sent. 0 is no limit, and the default.
    pub fn rate_limit(self, bytes_per_second: u64) -> Self {
        self.set(|send| send.rate_limit = bytes_per_second.try_into().ok())
    }

    /// Minimum acknowledgement level of a file. Default: durable for a file, verified for memory. Directories
    /// are always durable.
    pub fn ack(self, level: AckLevel) -> Self {
        self.set(|send| send.ack = Some(level))
    }

    /// Callback for the progress of the transfer to each peer. It runs on Octopii's threads and must return
    /// quickly. [`ProgressStream`](super::ProgressStream) creates one.
    pub fn on_progress(self, callback: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.set(|send| send.progress = Some(Arc::new(callback)))
    }

    /// Removes everything from the receiver's directory that this directory does not have. The receiver must
    /// allow it. It keeps its version of omitted and failed entries. Only for directories.
    pub fn delete(self) -> Self {
        self.set_tree(|tree| tree.delete = true)
    }

    /// Maximum number of files, links and directories that [`delete`](Self::delete) removes at each peer in one
    /// transfer. Default: no limit. Only for directories.
    ///
    /// If there are more, the peer stores the new files and removes nothing, and the transfer fails. A peer of
    /// version 0.1.0 refuses the transfer.
    pub fn max_delete(mut self, entries: u64) -> Self {
        self.request.max_delete = Some(entries);
        self.set_tree(|_| ())
    }

    /// Leaves files and directories out that match these patterns, one per line, in the syntax of
    /// `.gitignore`. They are neither sent nor removed at the receiver. Only for directories.
    pub fn exclude(self, patterns: impl AsRef<str>) -> Self {
        self.set_tree(|tree| tree.exclude.add(patterns.as_ref()))
    }

    /// Like [`exclude`](Self::exclude), but replaces all patterns. `exclude` can also contain a
    /// [list of paths](Exclude::select). Only for directories.
    pub fn filter(self, exclude: Exclude) -> Self {
        self.set_tree(|tree| tree.exclude = exclude)
    }

    /// Compares files by their SHA-256 instead of their size and modification time. Only for directories.
    pub fn checksum(self) -> Self {
        self.set_tree(|tree| tree.checksum = true)
    }

    /// Reports the files that a transfer would store and remove now, but changes nothing. Only for
    /// directories.
    pub fn dry_run(self) -> Self {
        self.set_tree(|tree| tree.dry_run = true)
    }

    /// Also sends symbolic links that cannot lead out of the directory. The receiver must allow it. Only for
    /// directories.
    pub fn links(self) -> Self {
        self.set_tree(|tree| tree.links = Links::KeepInside)
    }

    /// Also keeps all symbolic links, hard links, special files, numeric owners, set-id and sticky bits, extended
    /// attributes and ACLs, like `rsync -aHAX`.
    ///
    /// Owners, set-id bits, devices, links that lead outside and attributes other than `user.*` and ACLs need a
    /// [privileged](super::TreeInbox::privileged) receiver. Metadata that the receiver cannot set causes
    /// [warnings](super::TreeReport::warnings). For a single file, both sides log them.
    /// A receiver of version 0.1.0 refuses a directory, and gets a file without this metadata.
    pub fn archive(mut self) -> Self {
        self.request.archive = true;
        self
    }

    /// Fails at the first entry that cannot be read. Only for directories.
    pub fn strict(self) -> Self {
        self.set_tree(|tree| tree.strict = true)
    }

    /// Identifies this directory at the receiver, which updates a directory only from the same source.
    /// Default: this machine and the path. Only for directories.
    pub fn source_id(self, id: impl Into<String>) -> Self {
        self.set_tree(|tree| tree.source = Some(id.into()))
    }

    /// States that this node has another id in each run, so that its id is no part of the default
    /// [source](Self::source_id). Only for directories.
    pub fn temporary_node_id(mut self) -> Self {
        self.request.is_node_id_temporary = true;
        self.set_tree(|_| ())
    }

    /// Callback for the outcome of every entry, with the address of the receiver. It runs on Octopii's
    /// threads and must return quickly. Only for directories.
    pub fn on_entry(
        mut self,
        callback: impl Fn(SocketAddr, &Path, &EntryOutcome) + Send + Sync + 'static,
    ) -> Self {
        self.request.on_entry = Some(Arc::new(callback));
        self.set_tree(|_| ())
    }
}

impl<To> fmt::Debug for Transfer<To> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request { options, .. } = &self.request;
        f.debug_struct("Transfer")
            .field("source", &self.source)
            .field("options", options)
            .finish_non_exhaustive()
    }
}

impl<P> IntoFuture for Transfer<All<P>> {
    type Output = Vec<(P, Result<Receipt, TransferError>)>;
    type IntoFuture = SendToAll<P>;

    fn into_future(self) -> SendToAll<P> {
        let All { peers, addresses } = self.to;
        SendToAll { peers, sending: Box::pin(self.request.send(self.source, addresses)) }
    }
}

/// One result per peer.
type Outcomes = Vec<Result<Receipt, TransferError>>;

/// Future of a [`Transfer`] to several peers. Returns one result per peer, in the given order.
pub struct SendToAll<P> {
    peers: Vec<P>,
    sending: Pin<Box<dyn Future<Output = Outcomes> + Send>>,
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
