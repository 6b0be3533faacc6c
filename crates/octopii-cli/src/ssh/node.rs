//! The temporary node that each side runs.

use std::net::SocketAddr;
use std::time::Duration;

use octopii::identity::Identity;
use octopii::network::{Limits, Tunnels};
use octopii::transfer::{
    Destination, INBOX, Offer, ReceivedTree, Refusal, TransferOptions, TreeDestination, TreeOffer, TreePolicy,
};
use octopii::{Config, IdentitySource, NodeBuilder, OctopiiNode, OctopiiRuntime, Settings};
use tempfile::TempDir;

use crate::exit::Failure;

/// Time without data after which the remote side ends. The command sends a ping every second.
pub(super) const SILENCE: Duration = Duration::from_secs(30);

/// Time limit for a host to reach another one. Firewalls between hosts are common, and the command can supply both.
const RELAY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Starts a node that refuses all files, unless `permit` gives it a task. Only a node that `listens` accepts
/// connections. Also returns the data directory, if the node still needs it.
pub(super) async fn start(
    runtime: &OctopiiRuntime,
    identity: Identity,
    bind: SocketAddr,
    listens: bool,
    tunnels: &Tunnels,
    permit: impl FnOnce(NodeBuilder) -> Result<NodeBuilder, Failure>,
) -> Result<(OctopiiNode, Option<TempDir>), Failure> {
    // A starting node syncs several files. In memory, that takes no time, and works beside a full disk.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.map_err(|e| Failure::failed(format!("cannot make a temporary directory: {e}")))?;
    let defaults = Limits { handshake_timeout: SILENCE, stream_header_timeout: SILENCE, ..Limits::default() };
    let config = Config {
        bind,
        identity: IdentitySource::Identity(identity),
        consensus: false,
        limits: if listens { defaults } else { Limits { handshakes: 0, ..defaults } },
        transfer: TransferOptions {
            state_dir: octopii::identity::state_dir().ok().map(|dir| dir.join("transfers")),
            ..TransferOptions::default()
        },
        ..Config::new(dir.path())
    };
    // Without a state directory, the data directory holds the state of transfers. Otherwise, it can go now, and a
    // killed process leaves nothing behind.
    let needs_dir = config.transfer.state_dir.is_none();
    let mut settings = Settings::default();
    // A connection must survive until it has moved from UDP into the tunnel.
    settings.endpoint.idle_timeout = Some(SILENCE);
    settings.endpoint.connect_timeout = listens.then_some(RELAY_TIMEOUT);
    let builder = OctopiiNode::builder(config).settings(settings).tunnels(tunnels.clone());
    let refuse = |_: &Offer| Err::<Destination, _>(not_requested());
    let builder = permit(builder.receive(INBOX, refuse).receive_trees(INBOX, RefuseTrees))?;
    let node = builder.start(runtime).await.map_err(Failure::failed)?;
    Ok((node, needs_dir.then_some(dir)))
}

pub(super) fn not_requested() -> Refusal {
    Refusal::rejected("the command has not asked for this transfer")
}

struct RefuseTrees;

impl TreePolicy for RefuseTrees {
    fn accept(&self, _: &TreeOffer) -> Result<TreeDestination, Refusal> {
        Err(not_requested())
    }

    fn received(&self, _: ReceivedTree) {}
}
