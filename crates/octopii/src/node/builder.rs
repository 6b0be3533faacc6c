//! Options of a node beyond its configuration.

use std::path::PathBuf;
use std::sync::Arc;

use octopii_files::internal::SharedPath;
use octopii_raft::{AnyStateMachine, DiskStateMachine, KvStore, StateMachine};
use octopii_rpc::Router;
use octopii_transfer::{ReceivePolicy, ReceivedChunk, Refusal, Transfer, TreePolicy};
use octopii_transport::{Admission, DatagramSocket, PeerIdentity, Resolve, RevocationStore};
use octopii_vfs::{RealVfs, Vfs};

use crate::Config;

/// Builds a node with options beyond its [`Config`]: RPC handlers, a state machine,
/// receive policies and replaced system interfaces.
#[must_use]
pub struct NodeBuilder {
    pub(super) config: Config,
    pub(super) router: Router,
    pub(super) state_machine: AnyStateMachine,
    pub(super) policies: Vec<InstallPolicy>,
    pub(super) shared: Vec<SharedPath>,
    pub(super) vfs: Arc<dyn Vfs>,
    pub(super) network: NetworkInterfaces,
    pub(super) is_temporary: bool,
    pub(super) takes_any_order: bool,
    pub(super) forms_again: bool,
}

pub(super) type InstallPolicy = Box<dyn FnOnce(&Transfer) + Send>;

#[derive(Clone, Default)]
pub(super) struct NetworkInterfaces {
    pub(super) socket: Option<Arc<dyn DatagramSocket>>,
    pub(super) rng_seed: Option<[u8; 32]>,
    pub(super) resolver: Option<Arc<dyn Resolve>>,
    pub(super) admission: Option<Arc<dyn Admission>>,
    /// Takes the place of the file in the data directory.
    pub(super) revocations: Option<Revocations>,
}

#[derive(Clone)]
pub(super) struct Revocations {
    pub(super) stored: Vec<u8>,
    pub(super) store: Option<Arc<dyn RevocationStore>>,
}

impl NodeBuilder {
    pub(crate) fn new(config: Config) -> Self {
        let shared = config.share.iter().map(SharedPath::new).collect();
        Self {
            config,
            router: Router::new(),
            state_machine: AnyStateMachine::on_disk(KvStore),
            policies: Vec::new(),
            shared,
            is_temporary: false,
            takes_any_order: false,
            forms_again: false,
            vfs: RealVfs::shared(),
            network: NetworkInterfaces::default(),
        }
    }

    /// Declares that the data directory is temporary and will not outlive the node. Transfers then
    /// keep no state in it; see
    /// [`TransferOptions::state_dir`](crate::transfer::TransferOptions::state_dir).
    pub fn temporary_data_dir(mut self) -> Self {
        self.is_temporary = true;
        self
    }

    /// Lets the node form a new, empty cluster, although its identity has been a member before.
    /// Without this, the start or [`OctopiiNode::joined`](crate::OctopiiNode::joined) fails with
    /// [`FormedBefore`](crate::raft::BootstrapError::FormedBefore).
    pub fn form_again(mut self) -> Self {
        self.forms_again = true;
        self
    }

    /// Keeps revocations in `store` instead of the data directory, and begins with the `stored`
    /// ones. Without a store, the node learns them from its peers at each start, and does not
    /// report them as news.
    #[doc(hidden)]
    pub fn revocations(mut self, stored: Vec<u8>, store: Option<Arc<dyn RevocationStore>>) -> Self {
        self.network.revocations = Some(Revocations { stored, store });
        self
    }

    /// Sets whether `octopii send` can transfer several files to this node at the same time.
    /// Default: no, because a policy can depend on their order or number.
    #[doc(hidden)]
    pub fn any_order(mut self, is_allowed: bool) -> Self {
        self.takes_any_order = is_allowed;
        self
    }

    /// Keeps all partial files until the command asks for a sweep, for a node that ends with its
    /// command.
    #[doc(hidden)]
    pub fn defer_sweeps(mut self) -> Self {
        self.policies.insert(0, Box::new(Transfer::defer_sweeps));
        self
    }

    /// Sets the RPC handlers. Method names that begin with `octopii.` are reserved.
    ///
    /// A built-in method replaces your handler of the same name, and the node warns about it at its
    /// start.
    pub fn router(mut self, router: Router) -> Self {
        self.router = router;
        self
    }

    /// Sets the replicated state machine, in its initial state. Use the same type and the same
    /// initial state on every member and at every start: Octopii cannot compare them. Default:
    /// [`KvStore`].
    ///
    /// A data directory records its kind of state machine, and a node refuses to start with another
    /// kind. The kind can change in two ways: from a `StateMachine` to a
    /// [`Replicated`](crate::Replicated) with the same bincode, and from either to a
    /// [`DiskStateMachine`] that implements [`import`](DiskStateMachine::import). Restart the
    /// members one by one.
    ///
    /// For any other change between machines that understand the same data, such as a wrapper
    /// around [`KvStore`], stop all members and remove the file `state/machine` on each.
    pub fn state_machine(mut self, machine: impl StateMachine) -> Self {
        self.state_machine = AnyStateMachine::in_memory(machine);
        self
    }

    /// Sets a replicated state machine that keeps its state on disk. Use the same type on every
    /// member.
    pub fn disk_state_machine(mut self, machine: impl DiskStateMachine) -> Self {
        self.state_machine = AnyStateMachine::on_disk(machine);
        self
    }

    /// Sets the policy for received chunks with the given purpose.
    ///
    /// By default, the node accepts chunks with the purpose `inbox` into its inbox.
    /// [`Peer::send_chunk_verified`](crate::Peer::send_chunk_verified) and
    /// [`OctopiiNode::transfer_chunk_to_peers`](crate::OctopiiNode::transfer_chunk_to_peers) use
    /// this purpose.
    pub fn receive(mut self, purpose: impl Into<String>, policy: impl ReceivePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive(&purpose, policy)));
        self
    }

    /// Like [`receive`](Self::receive), but a transfer succeeds only when `handler` accepts its
    /// chunk, for example after it has entered the chunk into a database.
    ///
    /// The handler runs on the runtime of the node.
    /// [`Transfer::receive_with`](octopii_transfer::Transfer::receive_with) describes its errors
    /// and limits, and the example `blob_store` uses it.
    pub fn receive_with<F>(
        mut self,
        purpose: impl Into<String>,
        policy: impl ReceivePolicy,
        handler: impl Fn(ReceivedChunk) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        let purpose = purpose.into();
        self.policies
            .push(Box::new(move |transfer| transfer.receive_with(&purpose, policy, handler)));
        self
    }

    /// Sets the policy for received directories with the given purpose.
    ///
    /// By default, the node accepts directories with the purpose `inbox` into its inbox.
    /// [`OctopiiNode::transfer`](crate::OctopiiNode::transfer) uses this purpose. An existing
    /// directory is updated only if it came from the same source. Otherwise the received directory
    /// gets another name.
    pub fn receive_trees(mut self, purpose: impl Into<String>, policy: impl TreePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive_trees(&purpose, policy)));
        self
    }

    /// Shares a directory or a file with all peers that have the
    /// [permission](crate::identity::Right::FetchFiles). They can read it with
    /// [`OctopiiNode::fetch`](crate::OctopiiNode::fetch) and
    /// [`OctopiiNode::list_shared`](crate::OctopiiNode::list_shared). By default, a node shares
    /// nothing.
    ///
    /// Peers see the directory under the last component of `path`. Peers cannot reach anything
    /// outside it: symbolic links in it are never followed.
    pub fn share(self, path: impl Into<PathBuf>) -> Self {
        self.share_with(path, |_| true)
    }

    /// Shares a directory like [`share`](Self::share), but only with the peers for which `permits`
    /// returns true.
    pub fn share_with(
        self,
        path: impl Into<PathBuf>,
        permits: impl Fn(&PeerIdentity) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.share_path(SharedPath::new(path).permits(permits))
    }

    /// Shares a file or directory like [`share`](Self::share), with the options of a
    /// [`SharedPath`].
    pub fn share_path(mut self, shared: SharedPath) -> Self {
        self.shared.push(shared);
        self
    }

    /// Replaces the file system, for example by a simulated one.
    pub fn vfs(mut self, vfs: Arc<dyn Vfs>) -> Self {
        self.vfs = vfs;
        self
    }

    /// Replaces the UDP socket, for example by a simulated one. `rng_seed` is the seed for the
    /// randomness of the QUIC protocol.
    pub fn socket(mut self, socket: Arc<dyn DatagramSocket>, rng_seed: [u8; 32]) -> Self {
        self.network.socket = Some(socket);
        self.network.rng_seed = Some(rng_seed);
        self
    }

    /// Replaces the system's resolver for host names.
    pub fn resolver(mut self, resolver: Arc<dyn Resolve>) -> Self {
        self.network.resolver = Some(resolver);
        self
    }

    /// Issues certificates without an authority's file. [`Config::authority`] takes precedence.
    pub(crate) fn admission(mut self, admission: Arc<dyn Admission>) -> Self {
        self.network.admission = Some(admission);
        self
    }
}
