//! The start of a node: first the disk, then the endpoint, then the layers above it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use octopii_files::internal::{
    CLOSE_TIMEOUT, FRESH, FileServiceOptions, FileServices, PORT_ATTEMPTS, Shares,
};
use octopii_raft::internal::has_staged_backup;
use octopii_raft::internal::watch::{Feed, WatchPublisher};
use octopii_raft::{AnyStateMachine, BootstrapError, Consensus, ConsensusOptions, adopt_backup};
use octopii_rpc::{Client as RpcClient, Messenger, Router, Server, StreamKind};
use octopii_transfer::{Transfer, TransferOptions, TreeInbox};
use octopii_transport::{
    Address, Admission, BindError, ClusterAuthority, Endpoint, EndpointOptions, Executor, Identity,
    NodeId, PeerRole,
};
use octopii_vfs::Vfs;
use octopii_wal::{Committer, Options as WalOptions, WriteAheadLog};
use tokio::sync::{OnceCell, oneshot, watch};
use tokio::task::AbortHandle;

use super::advertise::AddressAdvertiser;
use super::builder::{NetworkInterfaces, NodeBuilder};
use super::inbox::{INBOX, Inbox};
use super::{
    JoinOutcomeReceiver, NodeParts, OctopiiNode, close, is_reachable_at, unreachable_member_address,
};
use crate::certificates::issuing::{self, CertificateIssuer, IssuedCertificatesFile, TokenStore};
use crate::certificates::joining::join_into;
use crate::certificates::rotation::{IdentityLocation, IdentityRotator};
use crate::certificates::{http_tokens, revocation};
use crate::data_dir::DataDir;
use crate::data_dir::membership_record::MembershipRecord;
use crate::error::{DataDirError, JoinClusterError, StartError, io_error};
use crate::release::replicator::ReleaseReplicator;
use crate::restored;
use crate::service::builtins::BuiltinRouter;
use crate::{Config, IdentitySource, OctopiiRuntime, method_classes, service};

impl NodeBuilder {
    /// Starts the node on `runtime`. Returns when the port is bound and the state on disk is
    /// recovered. The cluster may still be forming; see [`OctopiiNode::joined`].
    ///
    /// The first start of a node that is the only initial member takes 2.5 s longer, unless the
    /// node uses the local authority. The delay protects a node that belonged to a cluster and has
    /// lost its data: the other members contact it during that time, so it does not form a second
    /// cluster.
    ///
    /// Dropping the future cancels the start. The port and the data directory become free a moment
    /// later, and the next start continues with the stored data.
    pub fn start(
        self,
        runtime: &OctopiiRuntime,
    ) -> impl Future<Output = Result<OctopiiNode, StartError>> {
        let started = runtime.executor().run(start(self, runtime.clone()));
        async { started.await.unwrap_or(Err(StartError::ShuttingDown)) }
    }
}

async fn start(
    mut builder: NodeBuilder,
    runtime: OctopiiRuntime,
) -> Result<OctopiiNode, StartError> {
    let executor = runtime.executor();
    let members_given = !builder.config.members.is_empty();
    let (disk, shares) = prepare(executor, &mut builder).await?;
    let NodeBuilder {
        mut router, state_machine, policies, vfs, takes_any_order, forms_again, ..
    } = builder;
    warn_of_reserved_names(&router);
    let endpoint = bind(executor, &disk).await?;
    adopt_restored(&endpoint, &vfs, &disk).await?;

    let options = FileServiceOptions {
        vfs: Arc::clone(&vfs),
        transfer: transfer_options(&disk, builder.is_temporary),
        client: disk.config.client.clone(),
        class_of: method_classes::class_of,
        shares,
        takes_any_order,
        is_for_one_command: false,
    };
    let inbox = Arc::new(Inbox::new(disk.config.chunk_queue));
    let files = FileServices::start(&endpoint, options, &mut router, |transfer| {
        install_inbox(transfer, &inbox, &disk);
        policies.into_iter().for_each(|install| install(transfer));
    });
    let mut router = BuiltinRouter::new(router);
    let messenger = Messenger::start(&endpoint, disk.config.messages.clone()).expect(FRESH);
    let consensus = start_consensus(&endpoint, &files.transfer, &vfs, &disk, state_machine).await?;
    router.admit_members(consensus.as_ref());
    let DiskState { config, mut data_dir, wal, issuer, .. } = disk;
    let advertised = config.advertise.as_ref();
    let listens = endpoint.local_addr();
    // An address at which no member reaches this node must not be used again at the next start.
    if consensus
        .as_ref()
        .is_none_or(|own| unreachable_member_address(own, listens, advertised).is_none())
    {
        data_dir = record_start(executor, &vfs, data_dir, &config, listens.port()).await;
    }
    let publisher =
        consensus.as_ref().map(|consensus| WatchPublisher::new(consensus, config.watches.max));
    service::register(&mut router, &endpoint, publisher.as_ref());
    service::health::register(&mut router, &endpoint, consensus.as_ref(), &vfs, &data_dir.path);
    http_tokens::register(&mut router, consensus.as_ref());
    let replicator = consensus.clone().map(|consensus| {
        ReleaseReplicator::start(
            &mut router,
            consensus,
            &endpoint,
            &files.releases,
            &data_dir.path,
            &config.releases,
        )
    });
    revocation::register(&mut router, &endpoint, issuer.as_ref());
    let is_advertised = advertised.is_some();
    issuing::register(&mut router, &endpoint, consensus.as_ref(), issuer.as_ref(), is_advertised);
    let location = identity_location(&config, &data_dir);
    let rotation = IdentityRotator::new(
        endpoint.clone(),
        files.rpc.clone(),
        Arc::clone(&vfs),
        location,
        data_dir.lease(),
        issuer,
    );
    rotation.register(&mut router);
    let server = Server::spawn(&endpoint, StreamKind::Rpc, router.finish(), config.rpc.clone())
        .expect(FRESH);
    let members = initial_members(&config, consensus.as_ref());
    let must_wait = members.len() == 1 && !uses_local_authority(&config);
    let advertiser = advertiser(&config, consensus.as_ref(), &endpoint, &files.rpc);
    let record = membership_record(&vfs, &config, &data_dir.identity);
    if !forms_again
        && let Some((consensus, record)) = consensus.as_ref().zip(record.clone())
        && executor.blocking(move || record.exists()).await
    {
        consensus.forbid_formation();
    }
    let (begin, joining, joined) =
        spawn_join(executor, consensus.clone(), members, members_given, advertiser, record);
    // The node of a single command has neither a file to read again nor a log that is watched.
    let is_lasting = consensus.is_some() || !matches!(config.identity, IdentitySource::Identity(_));
    let following_renewals = is_lasting.then(|| rotation.follow_renewals());
    let parts = NodeParts {
        advertised: config.advertise.clone(),
        feed: Feed::new(config.watches.buffer),
        config,
        started: SystemTime::now(),
        vfs,
        measuring_disk: Arc::default(),
        stopped: OnceCell::new(),
        releasable: watch::Sender::new(()),
        releasing: watch::Sender::new(()),
        joining,
        joined,
        replicator,
        server,
        publisher,
        consensus,
        messenger,
        files,
        inbox,
        renewals: service::renewals::LeaseRenewalBatcher::default(),
        lent_wal: wal.as_ref().map(|wal| wal.protecting(octopii_raft::internal::TOPIC)),
        wal,
        following_renewals,
        rotation,
        endpoint,
        runtime,
        data_dir,
    };
    // The wait is part of the start, so that it does not use up the time of the first requests.
    if must_wait && let Some(consensus) = &parts.consensus {
        consensus.wait_for_earlier_cluster().await;
    }
    begin.send(()).map_err(|()| StartError::ShuttingDown)?;
    Ok(OctopiiNode { parts: Arc::new(parts) })
}

/// Checks the options, redeems a join token, and opens the shared paths and the data directory.
async fn prepare(
    executor: &Executor,
    builder: &mut NodeBuilder,
) -> Result<(DiskState, Shares), StartError> {
    let config = builder.config.clone();
    // These checks come first, so that an error costs neither the token nor the data directory.
    if let Some(id) =
        config.node_id.filter(|id| !config.members.is_empty() && !config.members.contains_key(id))
    {
        return Err(StartError::NotAMember(id));
    }
    if let Some(addr) = &config.advertise
        && (addr.port() == 0 || addr.ip().is_some_and(|addr| addr.ip().is_unspecified()))
    {
        return Err(StartError::NotAdvertisable(addr.clone()));
    }
    let options =
        config.endpoint.apply(config.profile_options()).map_err(|error| error.into_bind_error())?;
    let NetworkInterfaces { socket, rng_seed, resolver, admission, .. } = builder.network.clone();
    let options = EndpointOptions { socket, rng_seed, resolver, admission, ..options };
    let vfs = Arc::clone(&builder.vfs);
    let shared = std::mem::take(&mut builder.shared);
    let shares = executor.blocking(move || Shares::open(&vfs, shared)).await;
    let shares = shares.map_err(|(path, reason)| StartError::Share { path, reason })?;
    if let IdentitySource::Token(token) = &config.identity {
        if config.consensus && token.role() != PeerRole::Member {
            return Err(JoinClusterError::RoleNotPermitted { role: token.role() }.into());
        }
        join_into(executor, &builder.vfs, &config.data_dir, token, config.endpoint.transport)
            .await?;
    }
    let vfs = Arc::clone(&builder.vfs);
    let simulated = executor.is_simulated();
    let forms_again = builder.forms_again;
    let opening = move || open_disk(&vfs, config, options, simulated, forms_again);
    let mut disk = executor.blocking(opening).await?;
    if let Some(revocations) = builder.network.revocations.take() {
        disk.endpoint.revocations = revocations.stored;
        disk.endpoint.revocation_store = revocations.store;
    }
    Ok((disk, shares))
}

/// Binds the port. If the configuration leaves it open, prefers the port of the last start.
async fn bind(executor: &Executor, disk: &DiskState) -> Result<Endpoint, StartError> {
    let settings = &disk.config.endpoint;
    let bind = |options| {
        let endpoint = Endpoint::bind(executor, &disk.data_dir.identity, options)?;
        settings.select_paths(&endpoint);
        if settings.tcp { endpoint.listen_on_tcp().map(|()| endpoint) } else { Ok(endpoint) }
    };
    let mut bound = bind(disk.endpoint.clone());
    // A port that is free for UDP can be taken for TCP.
    for _ in 0..PORT_ATTEMPTS {
        if disk.config.bind.port() == 0 && bound.as_ref().is_err_and(BindError::is_in_use) {
            bound = bind(EndpointOptions { bind: disk.config.bind, ..disk.endpoint.clone() });
        }
    }
    let endpoint = bound?;
    // The node starts anyway, so that it can reload another identity.
    if let Err(e) = endpoint.check_not_revoked(&disk.data_dir.identity) {
        tracing::error!("this node cannot reach its cluster: {e}");
    }
    if let Some(issuer) = &disk.issuer {
        endpoint.sign_again(issuer.authority(), crate::certificates::now()).await?;
    }
    Ok(endpoint)
}

fn transfer_options(disk: &DiskState, is_temporary: bool) -> TransferOptions {
    let mut options = disk.config.transfer.clone();
    if !is_temporary {
        options.state_dir.get_or_insert_with(|| disk.data_dir.path.join("transfers"));
    }
    options
}

fn install_inbox(transfer: &Transfer, inbox: &Arc<Inbox>, disk: &DiskState) {
    let dir = disk.data_dir.path.join("inbox");
    transfer.receive(INBOX, inbox.policy(dir.clone()).existing(disk.config.existing));
    transfer.receive_trees(INBOX, TreeInbox::new(dir).existing(disk.config.existing));
}

/// Starts consensus if the node has a log. After an error, the port and the log are free for a
/// corrected start.
async fn start_consensus(
    endpoint: &Endpoint,
    transfer: &Transfer,
    vfs: &Arc<dyn Vfs>,
    disk: &DiskState,
    state_machine: AnyStateMachine,
) -> Result<Option<Consensus>, StartError> {
    let Some(wal) = &disk.wal else { return Ok(None) };
    let options = ConsensusOptions {
        endpoint: endpoint.clone(),
        transfer: transfer.clone(),
        wal: wal.clone(),
        vfs: Arc::clone(vfs),
        state_dir: disk.data_dir.path.join("state"),
        config: disk.config.raft.clone(),
        state_machine,
    };
    let node = endpoint.node_id();
    let listens = endpoint.local_addr();
    let advertised = disk.config.advertise.as_ref();
    let elsewhere =
        disk.config.members.get(&node).filter(|at| !is_reachable_at(listens, at, advertised));
    let error = match (Consensus::start(options).await, elsewhere) {
        (Ok(consensus), Some(listed)) if consensus.status().members.is_empty() => {
            consensus.shutdown().await;
            StartError::ListensElsewhere { node, listens, listed: listed.clone() }
        }
        (Ok(consensus), _) => return Ok(Some(consensus)),
        (Err(error), _) => error.into(),
    };
    endpoint.close(CLOSE_TIMEOUT).await;
    close(endpoint.executor(), Some(wal)).await;
    Err(error)
}

fn identity_location(config: &Config, data_dir: &DataDir) -> IdentityLocation {
    match &config.identity {
        IdentitySource::Identity(_) => IdentityLocation::Memory,
        IdentitySource::File(path) => IdentityLocation::UserFile(path.clone()),
        IdentitySource::External(files) => IdentityLocation::External(files.clone()),
        IdentitySource::Auto | IdentitySource::LocalAuthority(_) | IdentitySource::Token(_) => {
            IdentityLocation::DataDir(data_dir.path.join("identity.pem"))
        }
    }
}

/// Spawns the task that [joins](join) the cluster and advertises the node. It waits for the
/// returned sender.
fn spawn_join(
    executor: &Executor,
    consensus: Option<Consensus>,
    members: BTreeMap<NodeId, Address>,
    given: bool,
    advertiser: Option<AddressAdvertiser>,
    record: Option<MembershipRecord>,
) -> (oneshot::Sender<()>, AbortHandle, JoinOutcomeReceiver) {
    let (outcome, joined) = watch::channel(None);
    let (begin, begun) = oneshot::channel();
    let own = executor.clone();
    let joining = executor.spawn(async move {
        if begun.await.is_ok() {
            let result = join(consensus.clone(), members, given).await;
            let is_member = consensus.is_some_and(|it| it.has_member(it.node_id()));
            if is_member
                && let Some(record) = record
                && let Err(error) = own.blocking(move || record.write()).await
            {
                // A service often has no state directory that it can write to.
                tracing::debug!("cannot record that this node is a member: {error}");
            }
            let report = || drop(outcome.send_replace(Some(result.clone())));
            if let Some(advertiser) = advertiser
                && result.is_ok()
            {
                advertiser.run(report).await;
            }
            report();
        }
    });
    (begin, joining.abort_handle(), joined)
}

fn warn_of_reserved_names(router: &Router) {
    for name in router.methods().filter(|name| name.starts_with("octopii.")) {
        tracing::warn!(
            "the prefix `octopii.` is reserved, and a built-in method with the same name would \
             replace your handler: rename the handler {name:?}"
        );
    }
}

/// Stores the settings of this start, as the defaults of the next one.
async fn record_start(
    executor: &Executor,
    vfs: &Arc<dyn Vfs>,
    mut data_dir: DataDir,
    config: &Config,
    port: u16,
) -> DataDir {
    let vfs = Arc::clone(vfs);
    let config = config.clone();
    let recording = move || {
        data_dir.record_start(&*vfs, &config, port);
        data_dir
    };
    executor.blocking(recording).await
}

/// Returns the members with which the node forms a cluster. With `no_form`, a blank node waits to
/// be added instead.
fn initial_members(config: &Config, consensus: Option<&Consensus>) -> BTreeMap<NodeId, Address> {
    let waits = config.no_form && consensus.is_some_and(|own| own.status().members.is_empty());
    if waits { BTreeMap::new() } else { config.members.clone() }
}

/// Returns `None` for the identities of experiments and tests, which may form any number of
/// clusters.
fn membership_record(
    vfs: &Arc<dyn Vfs>,
    config: &Config,
    identity: &Identity,
) -> Option<MembershipRecord> {
    if uses_local_authority(config) || matches!(config.identity, IdentitySource::Identity(_)) {
        return None;
    }
    MembershipRecord::of(vfs, identity)
}

/// Puts the revocations of a restored backup in force, and its releases in their place.
async fn adopt_restored(
    endpoint: &Endpoint,
    vfs: &Arc<dyn Vfs>,
    disk: &DiskState,
) -> Result<(), StartError> {
    if !disk.config.consensus {
        return Ok(());
    }
    let authority = disk.issuer.as_deref().map(CertificateIssuer::authority);
    let releases = disk.config.releases.dir.clone();
    Ok(restored::adopt(endpoint, vfs, &disk.data_dir.path, authority, releases).await?)
}

/// Returns `None` unless the node is a member with an address to advertise.
fn advertiser(
    config: &Config,
    consensus: Option<&Consensus>,
    endpoint: &Endpoint,
    rpc: &RpcClient,
) -> Option<AddressAdvertiser> {
    Some(AddressAdvertiser {
        addr: config.advertise.clone()?,
        consensus: consensus?.clone(),
        endpoint: endpoint.clone(),
        rpc: rpc.clone(),
        timeout: config.raft.request_timeout.saturating_mul(2),
    })
}

/// Returns whether the node belongs to the nodes of one user on one machine, which are for
/// experiments and tests.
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
    issuer: Option<Arc<CertificateIssuer>>,
    /// The options, completed with the stored port, secret and revocations.
    endpoint: EndpointOptions,
}

fn open_disk(
    vfs: &Arc<dyn Vfs>,
    mut config: Config,
    endpoint: EndpointOptions,
    simulated: bool,
    forms_again: bool,
) -> Result<DiskState, StartError> {
    let data_dir = DataDir::open(vfs, &mut config)?;
    // These checks come before the first write, so that a corrected start finds the directory
    // unchanged.
    if !config.members.is_empty() && !config.members.contains_key(&data_dir.node_id()) {
        return Err(StartError::NotAMember(data_dir.node_id()));
    }
    if config.consensus && data_dir.role() != PeerRole::Member {
        return Err(StartError::RoleNotPermitted { id: data_dir.node_id(), role: data_dir.role() });
    }
    let has_token = matches!(config.identity, IdentitySource::Token(_));
    let is_new = config.consensus && !has_token && !data_dir.has_log();
    if config.no_form && is_new {
        return Err(StartError::NoMemberData(config.data_dir));
    }
    // With other initial members, only their answers tell whether the node would form a cluster.
    let forms_alone = is_new
        && config.members.len() == 1
        && !has_staged_backup(&**vfs, &config.data_dir.join("state"));
    let record = membership_record(vfs, &config, data_dir.identity());
    if forms_alone && !forms_again && record.is_some_and(|record| record.exists()) {
        let node = data_dir.node_id();
        return Err(StartError::Formation(BootstrapError::FormedBefore { node }));
    }
    if let (Some(addr), Some(listed)) =
        (&config.advertise, config.members.get_mut(&data_dir.node_id()))
    {
        *listed = addr.clone();
    }
    let mut data_dir = data_dir.assign_to_node(vfs)?;
    let issuer = match config.authority.as_ref().zip(data_dir.authority.take()) {
        Some((path, authority)) => Some(issuer(vfs, &config, path, authority, &data_dir)?),
        None => None,
    };
    let reset_secret = data_dir.reset_secret(&**vfs)?;
    let revocation_files = revocation::RevocationFiles(
        ["revocations", "rotations"].map(|name| data_dir.file(vfs, name)),
    );
    let revocations = revocation_files.read()?;
    let endpoint = EndpointOptions {
        bind: SocketAddr::new(config.bind.ip(), data_dir.port_for(config.bind)),
        limits: config.limits.clone(),
        reset_secret: Some(reset_secret),
        revocations,
        revocation_store: Some(Arc::new(revocation_files)),
        admission: issuer.clone().map(|issuer| issuer as Arc<dyn Admission>).or(endpoint.admission),
        ..endpoint
    };
    if !config.consensus {
        return Ok(DiskState { config, data_dir, wal: None, issuer, endpoint });
    }
    // The log frees space by whole segments.
    let is_small =
        vfs.free_space(&data_dir.path).map_err(|e| io_error(&data_dir.path, e))? < 1 << 30;
    let options = WalOptions {
        vfs: Arc::clone(vfs),
        segment_size: if is_small { 4 << 20 } else { WalOptions::default().segment_size },
        committer: if simulated { Committer::Caller } else { Committer::Thread },
        ..WalOptions::default()
    };
    let wal = data_dir.open_log(config.wal.apply(options))?;
    let alone_at = if config.members.len() == 1 { config.members.values().next() } else { None };
    adopt_backup(&wal, &**vfs, &data_dir.path.join("state"), alone_at)?;
    Ok(DiskState { config, data_dir, wal: Some(wal), issuer, endpoint })
}

fn issuer(
    vfs: &Arc<dyn Vfs>,
    config: &Config,
    path: &Path,
    authority: ClusterAuthority,
    data_dir: &DataDir,
) -> Result<Arc<CertificateIssuer>, DataDirError> {
    let identity = &data_dir.identity;
    if authority.cluster() != identity.cluster() {
        return Err(DataDirError::OtherAuthority { path: path.to_owned() });
    }
    let store = TokenStore::open(data_dir.file(vfs, "tokens.toml"))?;
    let record_path = data_dir.path.join("issued");
    let issued = IssuedCertificatesFile::open(data_dir.file(vfs, "issued"))?;
    let mut taken_ids: Vec<_> = config.members.keys().copied().collect();
    taken_ids.push(identity.node_id());
    let addresses = match config.advertise.as_ref().or(config.members.get(&identity.node_id())) {
        Some(addr) => vec![addr.to_string()],
        None if config.bind.ip().is_unspecified() || config.bind.port() == 0 => Vec::new(),
        None => vec![config.bind.to_string()],
    };
    let issuer = CertificateIssuer::new(
        authority,
        identity.authority_hash(),
        store,
        issued,
        taken_ids,
        addresses,
    );
    issuer
        .record_own(identity, SystemTime::now())
        .map_err(|source| io_error(&record_path, source))?;
    Ok(issuer)
}

/// Forms the cluster with the other initial members. Repeats the attempt until all of them run.
///
/// `given` is true if the configuration of this start contained the members. Members from an
/// earlier start may belong to a cluster that formed without this node. In this case the node waits
/// until the cluster adds it.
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
            break if consensus.is_removed().await {
                Err(BootstrapError::Removed { node })
            } else {
                Ok(())
            };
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
