//! Names of the release at commit 5af57d0, so that its programs still compile. They are hidden from
//! the documentation.

use std::ops::Deref;
use std::path::PathBuf;

#[doc(hidden)]
pub use octopii_raft::{
    BootstrapError, KvCommand, KvQuery, KvResponse, KvStore, MembershipError, Missing,
    PeerProgress, ProposeError, QueryError, RaftConfig, Rejected, Role, SnapshotSource,
    StateMachine, Status as ConsensusStatus,
};
#[doc(hidden)]
pub use octopii_rpc::{
    Advice, Bincode, CallOptions, Client as RpcClient, ClientOptions, Codec, CodecError, Context,
    Encoding, FieldInfo, Json, METHODS, MessengerOptions, Metadata, MetadataError, MethodInfo,
    Requests, ResponseMetadata, ResponseStream, Responses, RetryPolicy, Router, Sender,
    ServerOptions, TraceContext, TypeInfo, Upload, VariantContent, VariantInfo,
};
#[doc(hidden)]
pub use octopii_transfer::{
    AckLevel, Destination, Digest, Distribution, EntryFailure, EntryFn, EntryOutcome, ExistingTree,
    FailureCode, InboxPolicy, Links, Location, NotDone, Offer, Phase, Progress, ProgressFn,
    ProgressStream, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal, SendOptions, SourceError,
    Topology, Transfer, TransferId, TransferOptions, TreeDestination, TreeInbox, TreeLimits,
    TreeOffer, TreeOptions, TreePolicy, TreeProgress, TreeProgressFn, TreeReport, UndoneEntry,
    shown_path,
};
#[doc(hidden)]
pub use octopii_transport::{
    BindError, CertificateHash, ClusterAuthority, ClusterId, ConnectError, DatagramSocket,
    Executor, Health, Identity, IdentityError, JoinError, JoinRefusal, JoinToken, Limits,
    NameRules, NotAnAddress, PeerIdentity, PeerRole, PeerStats, Profile, Resolve, Revocation,
    RevokeError, Revoked, TokenError,
};
#[doc(hidden)]
pub use octopii_vfs::{RealVfs, Vfs, create_file_durable};
#[doc(hidden)]
pub use octopii_wal::{Durability, Topic};

#[doc(hidden)]
pub use crate::identity::{
    ExternalIdentity, IssuedBy, IssuedList, IssuedSummary, JoinClusterError, RevokeRequest,
    RevokedSummary, RotateError, TokenRequest, TokenState, TokenSummary, local_authority,
    read_authority, read_identity,
};
#[doc(hidden)]
pub use crate::network::client_bind_address as bind_for;
#[doc(hidden)]
pub use crate::raft::{Member, MembershipChange, NodeStatus};
#[doc(hidden)]
pub use crate::rpc::ECHO;
#[doc(hidden)]
pub use crate::transfer::INBOX;
use crate::{Peer, TransferError};

#[doc(hidden)]
pub fn state_dir() -> PathBuf {
    crate::identity::state_dir()
        .unwrap_or_else(|_| std::env::temp_dir().join(".local/state/octopii"))
}

#[doc(hidden)]
impl IssuedBy {
    pub fn word(self) -> &'static str {
        self.as_str()
    }
}

#[doc(hidden)]
impl crate::IdentitySource {
    #[expect(non_snake_case, reason = "the function stands for a variant")]
    pub fn Given(identity: Identity) -> Self {
        Self::Identity(identity)
    }
}

#[doc(hidden)]
impl Peer {
    pub async fn send_tree(&self, path: impl Into<PathBuf>) -> Result<SentTree, TransferError> {
        self.send_tree_with(path, TreeOptions::new(INBOX)).await
    }

    pub async fn send_tree_with(
        &self,
        path: impl Into<PathBuf>,
        options: TreeOptions,
    ) -> Result<SentTree, TransferError> {
        let report = self.node.transfer_service().send_tree(self.addr(), path, options).await?;
        Ok(SentTree {
            undone: report.failures.clone(),
            not_done: report.failed,
            travelled: report.sent_bytes,
            bytes_before: report.stored_bytes_before,
            report,
        })
    }
}

/// A [`TreeReport`] that also has the earlier names of its fields.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SentTree {
    pub undone: Vec<UndoneEntry>,
    pub not_done: u64,
    pub travelled: u64,
    pub bytes_before: u64,
    pub report: TreeReport,
}

impl Deref for SentTree {
    type Target = TreeReport;

    fn deref(&self) -> &TreeReport {
        &self.report
    }
}

// The released types have these traits, which the locks of parking_lot lack.
impl std::panic::UnwindSafe for crate::OctopiiRuntime {}
impl std::panic::RefUnwindSafe for crate::OctopiiRuntime {}
