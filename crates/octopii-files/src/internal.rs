//! Items for the other crates of Octopii. They can change with every version, unless the crate
//! `octopii` publishes them.

pub use crate::builder::{FileNodeBuilder, FileNodeOptions, FileNodeStartError, PORT_ATTEMPTS};
pub use crate::fetch::error::FetchError;
#[cfg(feature = "fuzzing")]
pub use crate::fetch::fuzzing;
pub use crate::fetch::list::SharedFiles;
pub use crate::fetch::message::{SharedFile, SharedKind};
pub use crate::fetch::peers::HEAD_START;
pub use crate::fetch::request::{Fetch, Fetched};
pub use crate::fetch::sharing::download::{ContentCheck, Download};
pub use crate::fetch::sharing::serve::ShareServer;
pub use crate::fetch::sharing::shares::{SharedPath, Shares};
pub use crate::fetch::watch::{FetchEvent, FetchWatch};
pub use crate::local_address::{client_bind_address, has_ipv6};
pub use crate::methods::{ECHO, STATUS};
pub use crate::node::{CLOSE_TIMEOUT, DRAIN_TIMEOUT, FileNode, NodeOwner};
pub use crate::services::{FRESH, FileServiceOptions, FileServices, class_of};
pub use crate::slots::{FILES_AT_ONCE, RequestSlot, RequestSlots};
pub use crate::temporary::{RefusingPolicy, sweep_after_success, transfer_options};
pub use crate::transfer::options::{All, One, SendToAll, Transfer};
pub use crate::transfer::send::distinct;
pub use crate::transfer::watch::{Watch, WatchEvent};
pub use crate::user_dirs::{replace_tilde, state_dir, xdg_dir};

pub mod releases {
    //! The versions on one disk, and their transfers between machines.

    pub use crate::release::exchange::call::{
        OnProgress, Step, TransferCall, TransferCallResponses, done, is_transient, respond,
    };
    pub use crate::release::exchange::transfers::{
        LOCK_PAUSE, ReleaseTransfers, VersionReceivePermit, label, outcome, plan_for,
    };
    pub use crate::release::exchange::upload::VersionUpload;
    pub use crate::release::hook::{Installed, ReleaseHook, hook};
    pub use crate::release::local::archive::{
        VersionPart, VersionReader, VersionWriter, copy_versions, move_versions,
    };
    pub use crate::release::local::error::{DiskErrorCause, ReleaseDiskError, failed};
    pub use crate::release::local::file_list::FileLists;
    #[cfg(feature = "fuzzing")]
    pub use crate::release::local::manifest::parse_manifest;
    pub use crate::release::local::manifest::{
        FileSize, ManifestEntry, ManifestEntryKind, VerifyDepth, entries as manifest_entries,
        short_digest, summarize,
    };
    pub use crate::release::local::removal::{AbandonedCopies, BLOCK, whole_size};
    pub use crate::release::local::repository::{
        FILES, MANIFEST, VersionRepository, device, installed, unfinished,
    };
    pub use crate::release::local::site::{DeploySite, DeploySiteState, MARKER, VersionRetention};
    pub use crate::release::local::source::{ReleaseSource, SourceScan};
}

pub mod direct {
    //! Releases without a cluster, for `octopii send --release`.

    pub use crate::release::direct::client::HostClient;
    pub use crate::release::direct::host::{finish_switch, serve};
    pub use crate::release::direct::protocol::{HostState, HostVersion, SwitchKind, SwitchOrder};
    pub use crate::release::direct::sender::Sender;
}
