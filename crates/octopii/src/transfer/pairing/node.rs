//! The temporary node of each side of a pairing, and its key.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use octopii_files::internal::{FILES_AT_ONCE, RefusingPolicy};
use octopii_transfer::{FailureCode, TransferOptions};
use octopii_transport::{Identity, Limits, NodeKey};
use octopii_vfs::RealVfs;
use tempfile::TempDir;

use super::admission::TicketAuthority;
use super::{PairingError, PairingOptions, PairingSetup};
use crate::data_dir::local_authority::user_key;
use crate::node::inbox::INBOX;
use crate::{Config, IdentitySource, OctopiiNode, OctopiiRuntime};

/// Policy of the side that only sends.
const REFUSE_ALL: RefusingPolicy = RefusingPolicy(
    FailureCode::UnknownPurpose,
    "the destination machine accepts no files: this ticket is only for downloading from that \
     machine",
);

pub(super) async fn own_key(
    runtime: &OctopiiRuntime,
    options: &PairingOptions,
) -> Result<NodeKey, PairingError> {
    match options.state_dir.clone() {
        Some(dir) => Ok(runtime.executor().blocking(move || user_key(&RealVfs, &dir)).await?),
        None => NodeKey::generate()
            .map_err(|e| PairingError::Join(octopii_transport::JoinError::Identity(e))),
    }
}

/// Starts the temporary node of one side. Only the issuer has an `authority`. The node refuses all
/// files until it has a policy.
pub(super) fn start<'a>(
    runtime: &'a OctopiiRuntime,
    identity: &Identity,
    bind: SocketAddr,
    options: &PairingOptions,
    setup: PairingSetup,
    authority: Option<Arc<TicketAuthority>>,
) -> BoxFuture<'a, Result<(OctopiiNode, TempDir), PairingError>> {
    let state_dir = options.state_dir.as_ref().map(|dir| dir.join("transfers"));
    let mut transfer = TransferOptions { state_dir, ..TransferOptions::default() };
    if setup.takes_any_order {
        transfer.max_incoming = FILES_AT_ONCE;
    }
    let identity = IdentitySource::Identity(identity.clone());
    let mut limits = Limits::default();
    if authority.is_none() {
        // Only the holder opens connections. Other holders of the same ticket cannot connect to
        // this one.
        limits.handshakes = 0;
    }
    let endpoint = options.endpoint.clone();
    Box::pin(async move {
        let dir = runtime.executor().blocking(tempfile::tempdir).await;
        let dir = dir.map_err(PairingError::TemporaryDirectory)?;
        let config = Config {
            bind,
            identity,
            consensus: false,
            limits,
            transfer,
            endpoint,
            ..Config::new(dir.path())
        };
        let mut builder = OctopiiNode::builder(config).temporary_data_dir();
        builder = builder.vfs(setup.vfs).any_order(setup.takes_any_order);
        if let Some(authority) = authority {
            builder = builder.admission(authority);
        }
        builder = builder.receive(INBOX, REFUSE_ALL).receive_trees(INBOX, REFUSE_ALL);
        Ok((builder.start(runtime).await?, dir))
    })
}
