//! Builds and starts a node: first the disk, then the endpoint, then the layers above it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use octopii_raft::watch::{Feed, Publisher};
use octopii_raft::{
    AnyStateMachine, BootstrapError, Consensus, ConsensusOptions, DiskStateMachine, KvStore, StateMachine,
    adopt_backup,
};
use octopii_rpc::{Client as RpcClient, Messenger, Router, Server, StreamKind};
use octopii_transfer::{ReceivePolicy, Transfer, TreeInbox, TreePolicy};
use octopii_transport::{
    Address, Admission, BindError, ClusterAuthority, DatagramSocket, Endpoint, EndpointOptions, NodeId,
    PeerIdentity, PeerRole, Resolve, Tunnels,
};
use octopii_vfs::{RealVfs, Vfs};
use octopii_wal::{Committer, Options as WalOptions, WriteAheadLog};
use tokio::sync::{oneshot, watch};

use super::advertise::Advertiser;
use super::{CLOSE_TIMEOUT, OctopiiNode, Parts, close, is_reachable_at, unreachable_member_address};
use crate::certificates::issuing;
use crate::certificates::issuing::{IssuedRecord, Issuer, TokenStore};
use crate::certificates::joining::join_into;
use crate::certificates::revocation::{self, RevocationFile};
use crate::certificates::rotation::{IdentityLocation, Rotation};
use crate::data_dir::DataDir;
use crate::error::{DataDirError, JoinClusterError, StartError, io_error};
use crate::node::inbox::{INBOX, Inbox};
use crate::sharing::{self, Arrivals, SharedPath, Shares};
use crate::{Config, IdentitySource, OctopiiRuntime, Settings, http_tokens, service};

/// Builds a node with options beyond its [`Config`]: [`Settings`], RPC handlers, a state machine, receive
/// policies and replaced system interfaces.
pub struct NodeBuilder {
    config: Config,
    settings: Settings,
    router: Router,
    state_machine: AnyStateMachine,
    policies: Vec<InstallPolicy>,
    shared: Vec<SharedPath>,
    interfaces: SystemInterfaces,
    is_temporary: bool,
}

type InstallPolicy = Box<dyn FnOnce(&Transfer) + Send>;

struct SystemInterfaces {
    vfs: Arc<dyn Vfs>,
    socket: Option<Arc<dyn DatagramSocket>>,
    tunnels: Option<Tunnels>,
    rng_seed: Option<[u8; 32]>,
    resolver: Option<Arc<dyn Resolve>>,
    admission: Option<Arc<dyn Admission>>,
}

impl NodeBuilder {
    pub(super) fn new(config: Config) -> Self {
        let shared = config.share.iter().map(SharedPath::new).collect();
        Self {
            config,
            settings: Settings::default(),
            router: Router::new(),
            state_machine: AnyStateMachine::on_disk(KvStore),
            policies: Vec::new(),
            shared,
            is_temporary: false,
            interfaces: SystemInterfaces {
                vfs: RealVfs::shared(),
                socket: None,
                tunnels: None,
                rng_seed: None,
                resolver: None,
                admission: None,
            },
        }
    }

    /// Sets the settings that [`Config`] does not contain. The node validates them at start.
    #[must_use]
    pub fn settings(mut self, settings: Settings) -> Self {
        self.settings = settings;
        self
    }

    /// States that the data directory ends with the node. Transfers then keep no state in it; see
    /// [`TransferOptions::state_dir`](crate::transfer::TransferOptions::state_dir).
    #[must_use]
    pub fn temporary_data_dir(mut self) -> Self {
        self.is_temporary = true;
        self
    }

    /// Sets the RPC handlers. Method names that begin with `octopii.` are reserved.
    #[must_use]
    pub fn router(mut self, router: Router) -> Self {
        self.router = router;
        self
    }

    /// Sets the replicated state machine, in its initial state. Use the same type on every member. Default:
    /// [`KvStore`].
    #[must_use]
    pub fn state_machine(mut self, machine: impl StateMachine) -> Self {
        self.state_machine = AnyStateMachine::in_memory(machine);
        self
    }

    /// Sets a replicated state machine that keeps its state on disk. Use the same type on every member.
    #[must_use]
    pub fn disk_state_machine(mut self, machine: impl DiskStateMachine) -> Self {
        self.state_machine = AnyStateMachine::on_disk(machine);
        self
    }

    /// Sets the policy for received chunks with the given purpose.
    ///
    /// By default, the node accepts chunks with the purpose `inbox` into its inbox.
    /// [`Peer::send_chunk_verified`](crate::Peer::send_chunk_verified) and
    /// [`OctopiiNode::transfer_chunk_to_peers`] use this purpose.
    #[must_use]
    pub fn receive(mut self, purpose: impl Into<String>, policy: impl ReceivePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive(&purpose, policy)));
        self
    }

    /// Sets the policy for received directories with the given purpose.
    ///
    /// By default, the node accepts directories with the purpose `inbox` into its inbox.
    /// [`OctopiiNode::transfer`] uses this purpose. An existing directory is updated only
    /// if it came from the same source. Otherwise the received one gets another name.
    #[must_use]
    pub fn receive_trees(mut self, purpose: impl Into<String>, policy: impl TreePolicy) -> Self {
        let purpose = purpose.into();
        self.policies.push(Box::new(move |transfer| transfer.receive_trees(&purpose, policy)));
        self
    }

    /// Shares a directory or a file with all peers that have a certificate of the cluster. They can read it with
    /// [`OctopiiNode::fetch`] and [`OctopiiNode::list_shared`]. By default, a node shares nothing.
    ///
    /// Peers see the directory under the last component of `path`. No path leads out of it: symbolic links in
    /// it are never followed.
    #[must_use]
    pub fn share(self, path: impl Into<PathBuf>) -> Self {
        self.share_with(path, |_| true)
    }

    /// Shares a directory like [`share`](Self::share), but only with the peers for which `permits` returns
    /// true.
    #[must_use]
    pub fn share_with(
        self,
        path: impl Into<PathBuf>,
        permits: impl Fn(&PeerIdentity) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.share_path(SharedPath::new(path).permits(permits))
    }

    /// Shares a file or directory like [`share`](Self::share), with the options of a [`SharedPath`].
    #[must_use]
    pub fn share_path(mut self, shared: SharedPath) -> Self {
        self.shared.push(shared);
        self
    }

    /// Replaces the file system, for example by a simulated one.
    #[must_use]
    pub fn vfs(mut self, vfs: Arc<dyn Vfs>) -> Self {
        self.interfaces.vfs = vfs;
        self
    }

    /// Replaces the UDP socket, for example by a simulated one. `rng_seed` is the seed for the randomness of
    /// the QUIC protocol.
    #[must_use]
    pub fn socket(mut self, socket: Arc<dyn DatagramSocket>, rng_seed: [u8; 32]) -> Self {
        self.interfaces.socket = Some(socket);
        self.interfaces.rng_seed = Some(rng_seed);
        self
    }

    /// Sets paths to single peers that replace UDP. They can be opened while the node runs.
    #[must_use]
    pub fn tunnels(mut self, tunnels: Tunnels) -> Self {
        self.interfaces.tunnels = Some(tunnels);
        self
    }

    /// Replaces the system's resolver for host names.
    #[must_use]
    pub fn resolver(mut self, resolver: Arc<dyn Resolve>) -> Self {
        self.interfaces.resolver = Some(resolver);
        self
    }

    /// Issues certificates without an authority's file. [`Config::authority`] takes precedence.
    pub(crate) fn admission(mut self, admission: Arc<dyn Admission>) -> Self {
        self.interfaces.admission = Some(admission);
        self
    }

    /// Starts the node on `runtime`. Returns when the port is bound and the state on disk is recovered. The
    /// cluster may still be forming; see [`OctopiiNode::joined`].
    ///
    /// The first start of a node that is the only initial member takes 2.5 s longer, unless the node uses the local
    /// authority. If it has lost the data of a cluster, the other members call it meanwhile, and it forms no second one.
    pub async fn start(self, runtime: &OctopiiRuntime) -> Result<OctopiiNode, StartError> {
        let executor = runtime.executor().clone();
        let runtime = runtime.clone();
        // The future of a whole start is large, so it is boxed.
        executor.run(Box::pin(start(self, runtime))).await.unwrap_or(Err(StartError::ShuttingDown))
    }
}

async fn start(builder: NodeBuilder, runtime: OctopiiRuntime) -> Result<OctopiiNode, StartError> {
    let NodeBuilder {
        config,
        settings,
        mut router,
        state_machine,
        policies,
        shared,
        interfaces,
        is_temporary,
    } = builder;
    let executor = runtime.executor().clone();
    let SystemInterfaces { vfs, socket, tunnels, rng_seed, resolver, admission } = interfaces;
    // These checks come first, so that an error costs neither the token nor the data directory.
    if let Some(id) =
        config.node_id.filter(|id| !config.members.is_empty() && !config.members.contains_key(id))
    {
        return Err(StartError::NotAMember(id));
    }
    let advertised = settings.advertise.clone();
    if let Some(addr) = &advertised
        && (addr.port() == 0 || addr.ip().is_some_and(|addr| addr.ip().is_unspecified()))
    {
        return Err(StartError::NotAdvertisable(addr.clone()));
    }
    let endpoint_options =
        settings.endpoint.apply(config.profile_options()).map_err(BindError::InvalidOption)?;
    let shares = {
        let vfs = Arc::clone(&vfs);
        let opening = executor.blocking(move || Shares::open(&vfs, shared)).await;
        opening.map_err(|(path, reason)| StartError::Share { path, reason })?
    };
    if let IdentitySource::Token(token) = &config.identity {
        if config.consensus && token.role() != PeerRole::Member {
            return Err(JoinClusterError::RoleNotPermitted { role: token.role() }.into());
        }
        join_into(&executor, &vfs, &config.data_dir, token).await?;
    }
    let members_given = !config.members.is_empty();
    let DiskState { config, mut data_dir, wal, issuer, revocation_file, revocations, reset_secret } = {
        let (vfs, settings, simulated) = (Arc::clone(&vfs), settings.clone(), executor.is_simulated());
        executor.blocking(move || open_disk(&vfs, config, &settings, simulated)).await?
    };
    let node_id = data_dir.identity.node_id();
    let options = EndpointOptions {
        bind: SocketAddr::new(config.bind.ip(), data_dir.port_for(config.bind)),
        socket,
        rng_seed,
        resolver,
        limits: config.limits.clone(),
        reset_secret: Some(reset_secret),
        revocations,
        revocation_store: Some(Arc::new(revocation_file)),
        admission: issuer.clone().map(|issuer| issuer as Arc<dyn Admission>).or(admission),
        ..endpoint_options
    };
    let bind = |options| Endpoint::bind_with_tunnels(&executor, &data_dir.identity, options, tunnels.clone());
    let endpoint = match bind(options.clone()) {
        Err(BindError::AddressInUse(_)) if config.bind.port() == 0 => {
            bind(EndpointOptions { bind: config.bind, ..options })?
        }
        bound => bound?,
    };
    if let Some(issuer) = &issuer {
        endpoint.sign_again(issuer.authority(), revocation::now()).await?;
    }
    const FRESH: &str = "the endpoint is new";
    let mut transfers = config.transfer.clone();
    if !is_temporary {
        transfers.state_dir.get_or_insert_with(|| data_dir.path.join("transfers"));
    }
    let transfer = Transfer::start(&endpoint, Arc::clone(&vfs), transfers).expect(FRESH);
    let inbox = Arc::new(Inbox::new(config.chunk_queue));
    let inbox_dir = data_dir.path.join("inbox");
    transfer.receive(INBOX, inbox.policy(inbox_dir.clone()).existing(config.existing));
    transfer.receive_trees(INBOX, TreeInbox::new(inbox_dir).existing(config.existing));
    for install in policies {
        install(&transfer);
    }
    let arrivals = Arrivals::install(&transfer, &vfs);
    let shares = sharing::register(&mut router, &endpoint, &transfer, &vfs, shares);
    let messenger = Messenger::start(&endpoint, config.messages.clone()).expect(FRESH);
    let started = match &wal {
        Some(wal) => Some(
            Consensus::start(ConsensusOptions {
                endpoint: endpoint.clone(),
                transfer: transfer.clone(),
                wal: wal.clone(),
                vfs: Arc::clone(&vfs),
                state_dir: data_dir.path.join("state"),
                config: config.raft.clone(),
                state_machine,
            })
            .await,
        ),
        None => None,
    };
    let consensus = match started.transpose() {
        Ok(consensus) => consensus,
        Err(error) => {
            // A corrected start in this process needs the port and the log.
            endpoint.close(CLOSE_TIMEOUT).await;
            close(&executor, wal.as_ref()).await;
            return Err(error.into());
        }
    };
    if let (Some(consensus), Some(listed)) = (&consensus, config.members.get(&node_id))
        && consensus.status().members.is_empty()
        && !is_reachable_at(endpoint.local_addr(), listed, advertised.as_ref())
    {
        let listens = endpoint.local_addr();
        consensus.shutdown().await;
        endpoint.close(CLOSE_TIMEOUT).await;
        close(&executor, wal.as_ref()).await;
        return Err(StartError::ListensElsewhere { node: node_id, listens, listed: listed.clone() });
    }
    let listens = endpoint.local_addr();
    // An address at which no member reaches this node must not be used again at the next start.
    let reachable = consensus.as_ref().is_none_or(|consensus| {
        unreachable_member_address(consensus, listens, advertised.as_ref()).is_none()
    });
    let data_dir = {
        let (vfs, config, port) = (Arc::clone(&vfs), config.clone(), listens.port());
        let keeping = move || {
            if reachable {
                data_dir.record_start(&*vfs, &config, port);
            }
            data_dir
        };
        executor.blocking(keeping).await
    };
    let rpc = RpcClient::with_options(&endpoint, StreamKind::Rpc, settings.client.clone());
    let location = match &config.identity {
        IdentitySource::Identity(_) => IdentityLocation::Memory,
        IdentitySource::File(path) => IdentityLocation::UserFile(path.clone()),
        IdentitySource::External(files) => IdentityLocation::External(files.clone()),
        IdentitySource::Auto | IdentitySource::LocalAuthority(_) | IdentitySource::Token(_) => {
            IdentityLocation::DataDir(data_dir.path.join("identity.pem"))
        }
    };
    let publisher = consensus.as_ref().map(|consensus| Publisher::new(consensus, settings.watches.max));
    service::register(&mut router, &endpoint, publisher.as_ref());
    http_tokens::register(&mut router, consensus.as_ref());
    revocation::register(&mut router, &endpoint, issuer.as_ref());
    issuing::register(&mut router, &endpoint, consensus.as_ref(), issuer.as_ref());
    let rotation =
        Rotation::new(endpoint.clone(), rpc.clone(), Arc::clone(&vfs), (location, data_dir.lease()), issuer);
    rotation.register(&mut router);
    router.with_reflection();
    let server = Server::spawn(&endpoint, StreamKind::Rpc, router, config.rpc.clone()).expect(FRESH);
    let mut members = config.members.clone();
    if settings.no_form && consensus.as_ref().is_some_and(|consensus| consensus.status().members.is_empty()) {
        members.clear();
    }
    let must_wait = members.len() == 1 && !uses_local_authority(&config);
    let advertiser = advertised.clone().zip(consensus.clone()).map(|(addr, consensus)| Advertiser {
        addr,
        consensus,
        endpoint: endpoint.clone(),
        rpc: rpc.clone(),
        timeout: 2 * config.raft.request_timeout,
    });
    let ((outcome, joined), (begin, begun)) = (watch::channel(None), oneshot::channel::<()>());
    let joining = join(consensus.clone(), members, members_given);
    let joining = executor.spawn(async move {
        if begun.await.is_ok() {
            let result = joining.await;
            let report = || drop(outcome.send_replace(Some(result.clone())));
            if let Some(advertiser) = advertiser.filter(|_| result.is_ok()) {
                advertiser.run(report).await;
            }
            report();
        }
    });
    let parts = Parts {
        config,
        advertised,
        started: SystemTime::now(),
        vfs,
        measuring_disk: Arc::default(),
        joining: joining.abort_handle(),
        joined,
        server,
        shares,
        feed: Feed::new(settings.watches.buffer),
        publisher,
        consensus,
        messenger,
        rpc,
        transfer,
        inbox,
        arrivals,
        renewals: service::renewals::Renewals::default(),
        wal,
        rotation,
        endpoint,
        _runtime: runtime,
        data_dir,
    };
    // The wait is part of the start, so that it does not use up the time of the first requests.
    if let Some(consensus) = parts.consensus.as_ref().filter(|_| must_wait) {
        consensus.wait_for_earlier_cluster().await;
    }
    begin.send(()).map_err(|()| StartError::ShuttingDown)?;
    Ok(OctopiiNode { parts: Arc::new(parts) })
}

/// Returns whether the node belongs to the nodes of one user on one machine, which are for experiments and tests.
fn uses_local_authority(config: &Config) -> bool {
    matches!(config.identity, IdentitySource::Auto | IdentitySource::LocalAuthority(_))
        && config.authority.is_none()
        && config.bind.ip().is_loopback()
}

/// State of a node from its data directory.
struct DiskState {
    /// The configuration, completed with the settings of the last start.
    config: Config,
    data_dir: DataDir,
    wal: Option<WriteAheadLog>,
    issuer: Option<Arc<Issuer>>,
    revocation_file: RevocationFile,
    revocations: Vec<u8>,
    reset_secret: [u8; 32],
}

fn open_disk(
    vfs: &Arc<dyn Vfs>,
    mut config: Config,
    settings: &Settings,
    simulated: bool,
) -> Result<DiskState, StartError> {
    let data_dir = DataDir::open(vfs, &mut config)?;
    // These checks come before the first write, so that a corrected start finds the directory unchanged.
    if !config.members.is_empty() && !config.members.contains_key(&data_dir.node_id()) {
        return Err(StartError::NotAMember(data_dir.node_id()));
    }
    if config.consensus && data_dir.role() != PeerRole::Member {
        return Err(StartError::RoleNotPermitted { id: data_dir.node_id(), role: data_dir.role() });
    }
    let has_token = matches!(config.identity, IdentitySource::Token(_));
    if settings.no_form && config.consensus && !has_token && !data_dir.has_log() {
        return Err(StartError::NoMemberData(config.data_dir));
    }
    if let (Some(addr), Some(listed)) = (&settings.advertise, config.members.get_mut(&data_dir.node_id())) {
        *listed = addr.clone();
    }
    let mut data_dir = data_dir.assign_to_node(vfs)?;
    let issuer = match config.authority.as_ref().zip(data_dir.authority.take()) {
        Some((path, authority)) => Some(issuer(vfs, &config, settings, path, authority, &data_dir)?),
        None => None,
    };
    let reset_secret = data_dir.reset_secret(&**vfs)?;
    let (revocation_file, revocations) =
        RevocationFile::open(vfs, data_dir.path.join("revocations"), data_dir.lease())?;
    if !config.consensus {
        return Ok(DiskState {
            config,
            data_dir,
            wal: None,
            issuer,
            revocation_file,
            revocations,
            reset_secret,
        });
    }
    // The log frees space by whole segments.
    let is_small = vfs.free_space(&data_dir.path).map_err(|e| io_error(&data_dir.path, e))? < 1 << 30;
    let options = WalOptions {
        vfs: Arc::clone(vfs),
        segment_size: if is_small { 4 << 20 } else { WalOptions::default().segment_size },
        committer: if simulated { Committer::Caller } else { Committer::Thread },
        ..WalOptions::default()
    };
    let wal = data_dir.open_log(settings.wal.apply(options))?;
    let alone_at = config.members.values().next().filter(|_| config.members.len() == 1);
    adopt_backup(&wal, &**vfs, &data_dir.path.join("state"), alone_at)?;
    Ok(DiskState { config, data_dir, wal: Some(wal), issuer, revocation_file, revocations, reset_secret })
}

fn issuer(
    vfs: &Arc<dyn Vfs>,
    config: &Config,
    settings: &Settings,
    path: &Path,
    authority: ClusterAuthority,
    data_dir: &DataDir,
) -> Result<Arc<Issuer>, DataDirError> {
    let identity = &data_dir.identity;
    if authority.cluster() != identity.cluster() {
        return Err(DataDirError::OtherAuthority { path: path.to_owned() });
    }
    let store = TokenStore::open(vfs, data_dir.path.join("tokens.toml"))?.with_lease(data_dir.lease());
    let record_path = data_dir.path.join("issued");
    let issued = IssuedRecord::open(vfs, record_path.clone())?.with_lease(data_dir.lease());
    let mut taken_ids: Vec<_> = config.members.keys().copied().collect();
    taken_ids.push(identity.node_id());
    let addresses = match settings.advertise.as_ref().or(config.members.get(&identity.node_id())) {
        Some(addr) => vec![addr.to_string()],
        None if config.bind.ip().is_unspecified() || config.bind.port() == 0 => Vec::new(),
        None => vec![config.bind.to_string()],
    };
    let issuer = Issuer::new(authority, identity.authority_hash(), store, issued, taken_ids, addresses);
    issuer.record_own(identity, SystemTime::now()).map_err(|source| io_error(&record_path, source))?;
    Ok(issuer)
}

/// Forms the cluster with the other initial members. Repeats the attempt until all of them run.
///
/// `given` is true if the configuration of this start contained the members. Members from an earlier start
/// may belong to a cluster that formed without this node. In this case the node waits until the cluster adds
/// it.
async fn join(
    consensus: Option<Consensus>,
    members: BTreeMap<NodeId, Address>,
    given: bool,
) -> Result<(), BootstrapError> {
    loop {
        let Some(consensus) = &consensus else { break Ok(()) };
        if members.is_empty() {
            // The node runs alone, waits to be added, or has been added.
            let node = consensus.node_id();
            break if consensus.is_removed().await { Err(BootstrapError::Removed { node }) } else { Ok(()) };
        }
        match consensus.bootstrap(members.clone()).await {
            Err(e @ (BootstrapError::Unreachable { .. } | BootstrapError::NotFormed { .. })) => {
                tracing::warn!("the cluster has not formed yet: {e}");
            }
            // Consensus has logged the removal.
            Err(e @ BootstrapError::Removed { .. }) => break Err(e),
            Err(BootstrapError::NotInCluster { .. }) if !given => break Ok(()),
            Err(e) => {
                tracing::error!("this node cannot join the cluster: {e}");
                break Err(e);
            }
            Ok(()) => break Ok(()),
        }
    }
}
