//! A toolkit for distributed services over QUIC: file transfer, RPC, a write-ahead log and
//! consensus.
//!
//! A node runs on its own threads and verifies the certificate of every peer. By default, it
//! acknowledges data only after the data is durable. Every queue and buffer has a limit, and calls
//! have a deadline. Streams, pipes and fetches can last for any time, and so can the wait for a
//! message or a lock.
//!
//! | task | begin with | more |
//! |---|---|---|
//! | copy files and directories | [`OctopiiNode::transfer`], [`OctopiiNode::transfer_to_all`] | [`transfer`] |
//! | copy files between two machines without a cluster | [`transfer::Pairing`] | [`transfer::Ticket`] |
//! | share configuration and locks between services | [`OctopiiNode::kv`], [`Client::kv`] | [`kv`] |
//! | ship versions of a directory to many machines | [`Client::releases`], [`OctopiiNode::releases`] | [`release`] |
//! | call methods of a peer, and send messages | [`Peer::call`], [`service!`], [`Peer::send`] | [`rpc`] |
//! | replicate state of your own | [`Replicated`] | [`raft`] |
//! | keep a durable log | [`WriteAheadLog`] | [`wal`] |
//! | connect several machines | [`Config`] | [`identity`], [`network`] |
//! | monitor a node | [`OctopiiNode::metrics`], [`OctopiiNode::check_ready`] | [`metrics`] |
//! | write a test with a whole cluster | [`testing::cluster`] | [`testing`] |
//!
//! In the repository, `docs/API.md` is the guide, and the crate's directory `examples/` contains
//! longer programs.
//!
//! # Copy files
//!
//! This program sends to another node, or to the command `octopii recv inbox`:
//!
//! ```no_run
//! use octopii::{Config, OctopiiNode, OctopiiRuntime};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let runtime = OctopiiRuntime::new(4); // 4 worker threads
//!     runtime.block_on(async {
//!         let node = OctopiiNode::start(Config::new("data"), &runtime).await?;
//!         let receipt = node.transfer("big.iso", "127.0.0.1:4700").await?; // verified and durable
//!         println!("{} bytes, SHA-256 {}", receipt.bytes, receipt.digest);
//!
//!         // A directory, to several peers. The next call sends only the changes.
//!         for (peer, outcome) in node.transfer_to_all("site/", ["127.0.0.1:4700", "127.0.0.1:4701"]).await {
//!             println!("{peer}: {} bytes", outcome?.bytes);
//!         }
//!         node.shutdown().await;
//!         Ok(())
//!     })
//! }
//! ```
//!
//! # Share state
//!
//! The key-value store and [`Replicated`] state need a cluster. [`testing::cluster`] starts one on
//! this machine:
//!
//! ```no_run
//! use octopii::{OctopiiRuntime, testing};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let runtime = OctopiiRuntime::new(2);
//!     runtime.block_on(async {
//!         let nodes = testing::cluster(3, &runtime).await?;
//!         nodes[0].kv().put("limits/api", "100").await?;
//!         println!("{:?}", nodes[2].kv().get("limits/api").await?);
//!         nodes.shutdown().await;
//!         Ok(())
//!     })
//! }
//! ```
//!
//! # Connect machines
//!
//! `Config::new` is sufficient between nodes of one user on one machine. Between machines, each
//! node also needs an address and an identity. For shared state, it needs the members of its
//! cluster:
//!
//! ```no_run
//! use octopii::{Config, IdentitySource};
//!
//! # fn config() -> Result<Config, Box<dyn std::error::Error>> {
//! let config = Config {
//!     bind: "10.0.0.1:4701".parse()?,
//!     identity: IdentitySource::File("node1.pem".into()), // from `octopii cluster issue`
//!     members: [(1, "10.0.0.1:4701".parse()?), (2, "10.0.0.2:4701".parse()?)].into(),
//!     ..Config::new("data")
//! };
//! # Ok(config)
//! # }
//! ```

// rustdoc lists the methods of a node in the order of their modules.
mod constructors;
pub mod transfer;

mod method_classes;
mod node;

pub mod kv;

mod certificates;
mod client;
mod cluster;
mod config;
mod data_dir;
mod error;
#[doc(hidden)]
pub mod internal;
#[cfg(doctest)]
mod manual;
pub mod metrics;
mod old_data;
pub mod release;
mod replicated;
mod restored;
mod runtime;
mod service;
pub mod testing;

pub use bytes::Bytes;
pub use client::Client;
pub use config::{Config, ConfigError, HttpSettings, IdentitySource, parse_duration, parse_size};
pub use error::{DataDirError, StartError};
pub use kv::Kv;
pub use node::peer::Peer;
pub use node::{NodeBuilder, OctopiiNode};
pub use octopii_raft::ConsensusError;
pub use octopii_rpc::{Code, Status, service};
pub use octopii_transfer::{ChunkSource, Receipt, TransferError, TransferResult};
pub use octopii_transport::{Address, NodeId};
pub use octopii_wal::WriteAheadLog;
pub use replicated::{Replica, Replicated};
pub use runtime::{OctopiiRuntime, RuntimeOptions};

/// Calls and messages: handlers, streams, deadlines, metadata, retries and reflection.
///
/// An [`rpc::Router`] contains the handlers of a node. [`service!`] defines the methods for both
/// sides, so that the compiler checks their types.
///
/// ```no_run
/// use std::time::Duration;
/// use octopii::rpc::{Context, Router};
/// use octopii::{Config, OctopiiNode, OctopiiRuntime};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let runtime = OctopiiRuntime::new(2);
///     runtime.block_on(async {
///         let mut router = Router::new();
///         router.register("double", |_: Context, n: u64| async move { Ok(2 * n) });
///         let server = OctopiiNode::builder(Config::new("server")).router(router).start(&runtime).await?;
///         let client = OctopiiNode::start(Config::new("client"), &runtime).await?;
///
///         let peer = client.connect(server.local_addr()).await?;
///         let doubled: u64 = peer.call("double", &21u64, Duration::from_secs(5)).await?;
///         println!("{doubled}");
///         Ok(())
///     })
/// }
/// ```
pub mod rpc {
    pub use octopii_rpc::{
        Advice, Bincode, CallOptions, Client as RpcClient, ClientOptions, Code, Codec, CodecError,
        Context, Encoding, FieldInfo, Json, MessengerOptions, Metadata, MetadataError, MethodInfo,
        Requests, ResponseMetadata, ResponseStream, Responses, RetryPolicy, Router, SelfDescribing,
        Sender, ServerOptions, Status, TraceContext, TypeInfo, Upload, VariantContent, VariantInfo,
        service,
    };

    pub use octopii_rpc::{
        Body, Call, Cancellation, Channel, HandlerService, MAX_METADATA_BYTES,
        MAX_METADATA_ENTRIES, NotATraceparent, Reply, Request, Shape,
    };

    pub use octopii_rpc::internal::ServerRegistry;
    pub use octopii_rpc::{Extensions, Servers, middleware};
}

/// The replicated state machine: your own state, the key-value store's commands, members and their
/// status. [`Replicated`] has an example.
pub mod raft {
    pub use octopii_raft::{
        BootstrapError, ConsensusError, DiskStateMachine, Entries, KvCommand, KvDecodeError,
        KvQuery, KvReply, KvResponse, KvStore, KvTransaction, MachineError, MemberStatus,
        PeerProgress, RaftConfig, Rejected, Role, SnapshotError, SnapshotSource,
        StartError as ConsensusStartError, StateMachine, StateView, StateWriter,
        Status as ConsensusStatus, UnreachableMember,
    };

    pub use crate::cluster::backup::{Backup, BackupOptions};
    pub use crate::cluster::leader::LeaderChanges;
    pub use crate::cluster::recovery::Recovery;
    pub use crate::cluster::restore::{
        RestoreError, RestoreOptions, restore, restore_with, restored_http_tokens,
    };
    pub use crate::release::backup::SavedReleases;
    pub use crate::replicated::{Migration, Replica, ReplicaBuilder, Replicated};
    pub use crate::service::{Member, MembershipChange, NodeStatus};

    /// Conformance tests for your own state machines. They need no cluster.
    pub mod testing {
        pub use octopii_raft::testing::{InMemory, Violation, check};

        pub use crate::replicated::check_replicated;
    }
}

/// Certificates, join tokens, revocation and renewal. The program `examples/join_and_revoke.rs`
/// shows all of them.
pub mod identity {
    pub use octopii_raft::internal::HttpToken;
    pub use octopii_transport::{
        Admission, Applicant, CertificateHash, ClusterAuthority, ClusterId, Denied, Identity,
        IdentityError, IssuedCertificate, JoinError, JoinRefusal, JoinToken, NameRules, NodeKey,
        PeerIdentity, PeerRole, Revocation, RevocationStore, RevocationSubject, RevokeError, Right,
        Rights, TokenError, TokenVerifier,
    };

    pub use crate::certificates::http_tokens::HttpTokenRequest;
    pub use crate::certificates::issuing::{
        IssuedBy, IssuedList, IssuedSummary, TokenRequest, TokenState, TokenSummary,
    };
    pub use crate::certificates::revocation::{RevokeRequest, RevokedSummary};
    pub use crate::certificates::rotation::RotateError;
    pub use crate::config::{ExternalIdentity, IdentitySource};
    pub use crate::data_dir::identity_files::read_identity;
    pub use crate::data_dir::local_authority::state_dir;
    pub use crate::error::JoinClusterError;
}

/// Connections: addresses, limits, profiles, statistics, and the parts that a test can replace.
///
/// - After a failed dial, the node waits 50 ms before the next attempt, and up to 2 s before later
///   attempts. For an unknown host name, the log repeats the error every 30 s.
/// - A host name is looked up for each new connection, and the node tries up to eight of its
///   addresses. For a member, it connects only to an address where the right node id answers.
/// - A silent connection is pinged after 2 s, and counts as lost after 10 s. After a shorter
///   outage, the connection continues within moments.
/// - Connections survive a change of the peer's address.
pub mod network {
    pub use octopii_transport::{
        Acceptor, AcceptorTaken, Address, BindError, Congestion, ConnectError, Connection,
        ConnectionStats, DatagramSocket, Endpoint, EndpointOptions, Executor, Health, Incoming,
        Limits, NodeId, NotAnAddress, PeerStats, Profile, RecvStream, Resolve, SendStream,
        StreamError, StreamKind, Transport,
    };

    pub use crate::config::EndpointSettings;
}

/// The file system that a node uses, which a test can replace.
pub mod vfs {
    pub use octopii_vfs::{
        Attributes, DirEntry, DirHandle, EntryKind, ExtendedAttributes, FileHandle, FileKind,
        FileVersion, LockGuard, Metadata as FileMetadata, Names, OpenMode, RealVfs, SpecialFile,
        Status as InodeStatus, Timestamp, Vfs, VfsDir, VfsFile, VfsInode, VfsLayer,
        create_file_durable,
    };
}

/// The write-ahead log, for use without a node.
pub mod wal {
    pub use octopii_wal::{
        AppendFuture, Batch, CommitDelay, Committer, Cursor, Damage, DumpItem, DumpedChange,
        DumpedRecord, Durability, DurableFuture, Error, LaggingTopic, OpenError, Options,
        ReadyFuture, Salvage, SalvageError, SalvagedTopic, Stats, Tail, Ticket, Topic,
        Verification, WriteAheadLog, dump, salvage, verify,
    };

    pub use crate::config::WalSettings;
}
