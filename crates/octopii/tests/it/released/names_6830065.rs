//! Every public path of the release at commit 6830065. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::{
        Address, Bytes, ChunkSource, Client, Code, Config, ConfigError, ConsensusError,
        DataDirError, IdentitySource, Kv, NodeBuilder, NodeId, OctopiiNode, OctopiiRuntime, Peer,
        Receipt, Replica, Replicated, RuntimeOptions, StartError, Status, TransferError,
        TransferResult, WriteAheadLog, parse_duration, service,
    };
};

const _: () = {
    use octopii::rpc::{
        Advice, Bincode, CallOptions, ClientOptions, Code, Codec, CodecError, Context, ECHO,
        Encoding, FieldInfo, Json, METHODS, MessengerOptions, Metadata, MetadataError, MethodInfo,
        Requests, ResponseMetadata, ResponseStream, Responses, RetryPolicy, Router, RpcClient,
        Sender, ServerOptions, Status, TraceContext, TypeInfo, Upload, VariantContent, VariantInfo,
        service,
    };
};

const _: () = {
    use octopii::raft::{
        Backup, BootstrapError, ConsensusError, ConsensusStatus, DiskStateMachine, Entries,
        KvCommand, KvQuery, KvReply, KvResponse, KvStore, KvTransaction, MachineError, Member,
        MembershipChange, NodeStatus, PeerProgress, RaftConfig, Recovery, Rejected, Replica,
        ReplicaBuilder, Replicated, RestoreError, Role, SnapshotSource, StateMachine, StateView,
        StateWriter, Survivor, UnreachableMember, restore,
    };
};

const _: () = {
    use octopii::raft::testing::{InMemory, Violation, check, check_replicated};
};

const _: () = {
    use octopii::identity::{
        CertificateHash, ClusterAuthority, ClusterId, ExternalIdentity, Identity, IdentityError,
        IdentitySource, IssuedBy, IssuedList, IssuedSummary, JoinClusterError, JoinError,
        JoinRefusal, JoinToken, NameRules, PeerIdentity, PeerRole, Revocation, RevocationSubject,
        RevokeError, RevokeRequest, RevokedSummary, RotateError, TokenError, TokenRequest,
        TokenState, TokenSummary, local_authority, read_authority, read_identity, state_dir,
    };
};

const _: () = {
    use octopii::network::{
        Address, BindError, ConnectError, DatagramSocket, Executor, Health, Limits, NodeId,
        NotAnAddress, PeerStats, Profile, Resolve, client_bind_address,
    };
};

const _: () = {
    use octopii::vfs::{RealVfs, Vfs, create_file_durable};
};

const _: () = {
    use octopii::wal::{
        AppendFuture, Batch, Committer, Cursor, Damage, DumpItem, DumpedChange, DumpedRecord,
        Durability, Error, Inspection, LaggingTopic, OpenError, Options, ReadyFuture, Salvage,
        SalvageError, SalvagedTopic, SegmentInfo, Stats, Tail, Ticket, Topic, TopicInfo,
        Verification, WriteAheadLog, dump, inspect, salvage, verify,
    };
};

const _: () = {
    use octopii::kv::{
        Committed, Condition, KeyRange, KeyWatch, Kv, KvChange, KvEntry, KvEvent, Lease, List,
        Lock, Operation, Transaction, WatchError, WatchRequest,
    };
};

const _: () = {
    use octopii::testing::{Cluster, Configs, cluster, configs};
};

const _: () = {
    use octopii::transfer::{
        AckLevel, All, ChunkSource, Destination, Digest, EntryError, EntryOutcome, Existing,
        FailedEntry, FailureCode, FailureReason, Fetch, FetchError, Fetched, INBOX, InboxPolicy,
        Location, Offer, One, Pairing, PairingError, PairingOptions, Phase, Progress,
        ProgressStream, Receipt, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal, SharedFile,
        SharedFiles, SharedKind, Source, SourceError, Ticket, TicketError, TicketUse, Topology,
        Transfer, TransferError, TransferId, TransferOptions, TransferResult, TransferStatus,
        TreeDestination, TreeInbox, TreeLimits, TreeOffer, TreePolicy, TreeProgress, TreeReport,
        Watch, WatchEvent, display_path,
    };
};

const _: () = {
    use octopii_raft::{
        AnyStateMachine, BackupVerifier, BootstrapError, Condition, Consensus, ConsensusError,
        ConsensusOptions, DiskStateMachine, Entries, KeyRange, KvChange, KvCommand, KvDecodeError,
        KvEntry, KvEvent, KvQuery, KvReply, KvResponse, KvStore, KvTransaction, MachineError,
        MemberStatus, OpenProposal, Operation, PeerProgress, Proposer, RaftConfig, Rejected, Role,
        SnapshotError, SnapshotSource, StartError, StateMachine, StateView, StateWriter, Status,
        Survivor, UnreachableMember, adopt_backup, ensure_incarnation, incarnation, stage_backup,
    };
};

const _: () = {
    use octopii_raft::testing::{InMemory, Violation, check};
};

const _: () = {
    use octopii_rpc::{
        Address, Advice, Bincode, Body, Call, CallOptions, Cancellation, Channel, Client,
        ClientOptions, Code, Codec, CodecError, Context, Encoding, FieldInfo, HandlerService, Json,
        MAX_METADATA_BYTES, MAX_METADATA_ENTRIES, METHODS, Message, Messenger, MessengerOptions,
        Metadata, MetadataError, MethodInfo, NotATraceparent, Reply, Request, Requests,
        ResponseMetadata, ResponseStream, Responses, RetryPolicy, Router, Sender, Server,
        ServerOptions, Shape, Status, StreamKind, TraceContext, TypeInfo, Upload, VariantContent,
        VariantInfo,
    };
};

const _: () = {
    use octopii_transfer::{
        AckLevel, Acknowledgement, ChunkSource, Destination, Digest, Distribution, EntryError,
        EntryFn, EntryOutcome, Exclude, Existing, FailedEntry, FailureCode, FailureReason,
        InboxPolicy, Links, Location, Offer, Phase, Progress, ProgressFn, ProgressStream, Receipt,
        ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal, SendOptions, SharedDir, SourceError,
        StartError, Topology, Transfer, TransferError, TransferId, TransferOptions, TransferResult,
        TransferStatus, TreeDestination, TreeInbox, TreeLimits, TreeOffer, TreeOptions, TreePolicy,
        TreeProgress, TreeReport, check_file_name, display_path,
    };
};

const _: () = {
    use octopii_transport::{
        Acceptor, AcceptorTaken, Address, Admission, Applicant, BindError, CertificateHash,
        ClusterAuthority, ClusterId, Congestion, ConnectError, Connection, ConnectionStats,
        DatagramSocket, Endpoint, EndpointOptions, Executor, Health, Identity, IdentityError,
        InFlight, Incoming, IssuedCertificate, JoinError, JoinRefusal, JoinToken, Limits,
        NameRules, NodeId, NodeKey, NotAnAddress, PeerIdentity, PeerRole, PeerStats, Profile,
        RecvStream, RequestQueue, Resolve, Revocation, RevocationStore, RevocationSubject,
        RevokeError, SendStream, StreamError, StreamKind, Ticket, TicketError, TicketUse,
        TokenError, TokenVerifier, join, join_with_ticket,
    };
};

const _: () = {
    use octopii_vfs::{
        Attributes, ChangedDirs, DirEntry, DirHandle, DirWatcher, EntryKind, FileHandle, FileKind,
        FileLayer, FileVersion, LockGuard, Metadata, OpenMode, RealVfs, Timestamp, Vfs, VfsDir,
        VfsFile, VfsLayer, create_dir_all_durable, create_file_durable, read_file,
        read_private_file, write_file_durable,
    };
};

const _: () = {
    use octopii_wal::{
        AppendFuture, Batch, CommitDelay, Committer, Cursor, Damage, DumpItem, DumpedChange,
        DumpedRecord, Durability, DurableFuture, Error, Inspection, LaggingTopic, MAX_ENTRY,
        MAX_INDEX, OpenError, Options, ReadyFuture, Salvage, SalvageError, SalvagedTopic,
        SegmentInfo, Stats, Tail, Ticket, Topic, TopicInfo, Verification, WriteAheadLog, dump,
        inspect, salvage, verify, vfs,
    };
};
