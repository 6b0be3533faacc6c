//! The parts that every node runs for files.

use std::sync::Arc;

use bytes::Bytes;
use octopii_rpc::{Client, ClientOptions, Context, Router, StreamKind};
use octopii_transfer::{Transfer, TransferOptions};
use octopii_transport::internal::WorkClass;
use octopii_transport::{Endpoint, Right};
use octopii_vfs::Vfs;

use crate::fetch::receiver::FetchReceiver;
use crate::fetch::sharing::serve::{self, ShareServer};
use crate::fetch::sharing::shares::Shares;
use crate::fetch::{bundle, message, pull};
use crate::methods::{ANY_ORDER, ECHO, STATUS};
use crate::release::exchange::transfers::ReleaseTransfers;
use crate::slots::{FILES_AT_ONCE, SLOTS_PER_PEER};

/// Reason why a layer can take its kind of streams.
pub const FRESH: &str = "the endpoint is new";

/// The running services of a node for files.
// Fields are dropped in this order: each one before the fields that it uses.
pub struct FileServices {
    /// Sends and receives the versions of releases.
    pub releases: ReleaseTransfers,
    /// Serves the shared directories.
    pub shares: Arc<ShareServer>,
    /// Makes the calls of the node.
    pub rpc: Client,
    /// Sends and receives files and directories.
    pub transfer: Transfer,
    pub(crate) fetch_receiver: FetchReceiver,
    pub(crate) endpoint: Endpoint,
}

/// Options of [`FileServices::start`].
pub struct FileServiceOptions {
    /// The file system.
    pub vfs: Arc<dyn Vfs>,
    /// Limits of transfers.
    pub transfer: TransferOptions,
    /// Limits and retry policy of the node's calls.
    pub client: ClientOptions,
    /// Returns the class of each method that the node calls or serves.
    pub class_of: fn(&str) -> WorkClass,
    /// What peers can fetch.
    pub shares: Shares,
    /// Whether a command can send several files to the node at the same time.
    pub takes_any_order: bool,
    /// Whether all peers belong to the same command, and so run this program.
    pub is_for_one_command: bool,
}

impl FileServices {
    /// Starts the services on a new endpoint, and adds their methods to those of the application.
    /// `install_policies` cannot replace the policies of fetches and releases.
    pub fn start(
        endpoint: &Endpoint,
        options: FileServiceOptions,
        router: &mut Router,
        install_policies: impl FnOnce(&Transfer),
    ) -> Self {
        let FileServiceOptions { vfs, class_of, takes_any_order, .. } = options;
        let per_peer = if options.is_for_one_command { FILES_AT_ONCE } else { SLOTS_PER_PEER };
        let rpc = Client::with_classes(endpoint, StreamKind::Rpc, options.client, class_of);
        let fetch_slots = options.transfer.max_incoming;
        let min_free_space = options.transfer.min_free_space;
        let transfer = Transfer::start(endpoint, Arc::clone(&vfs), options.transfer).expect(FRESH);
        install_policies(&transfer);

        // The application's middleware does not apply to built-in methods.
        router.classify(class_of).end_layers();
        router
            .require(ECHO, Right::Connect)
            .register_raw(ECHO, |_: Context, body: Bytes| async move { Ok(body) })
            .describe(ECHO, "(bytes) -> bytes", "Returns the request.", true);
        router
            .require(ANY_ORDER, Right::Connect)
            .register(ANY_ORDER, move |_: Context, (): ()| async move { Ok(takes_any_order) });

        Self {
            fetch_receiver: FetchReceiver::install(
                &transfer,
                &vfs,
                fetch_slots,
                per_peer,
                endpoint.monitor(),
            ),
            releases: ReleaseTransfers::install(&transfer, &vfs, min_free_space),
            shares: serve::register(router, endpoint, &transfer, &vfs, options.shares, per_peer),
            rpc: if options.is_for_one_command { rpc.for_same_program() } else { rpc },
            transfer,
            endpoint: endpoint.clone(),
        }
    }
}

/// Returns the class of a method. Those that this crate does not call are the application's.
pub fn class_of(method: &str) -> WorkClass {
    match method {
        pull::PULL | pull::PULL_CHANGING | bundle::PULL_BUNDLE | message::LIST => WorkClass::Fetch,
        STATUS => WorkClass::Control,
        _ => WorkClass::Application,
    }
}
