//! Every public path of the release at commit 5af57d0. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::{
        AckLevel, Address, Advice, Bincode, BindError, BootstrapError, CallOptions,
        CertificateHash, ChunkSource, Client, ClientOptions, ClusterAuthority, ClusterId, Code,
        Codec, CodecError, Config, ConfigError, ConnectError, ConsensusStatus, Context,
        DataDirError, DatagramSocket, Destination, Digest, Distribution, Durability, ECHO,
        Encoding, EntryFailure, EntryFn, EntryOutcome, Executor, ExistingTree, ExternalIdentity,
        FailureCode, FieldInfo, Health, INBOX, Identity, IdentityError, IdentitySource,
        InboxPolicy, IssuedBy, IssuedList, IssuedSummary, JoinClusterError, JoinError, JoinRefusal,
        JoinToken, Json, KvCommand, KvQuery, KvResponse, KvStore, Limits, Links, Location, METHODS,
        Member, MembershipChange, MembershipError, MessengerOptions, Metadata, MetadataError,
        MethodInfo, Missing, NameRules, NodeBuilder, NodeId, NodeStatus, NotAnAddress, NotDone,
        OctopiiNode, OctopiiRuntime, Offer, Peer, PeerIdentity, PeerProgress, PeerRole, PeerStats,
        Phase, Profile, Progress, ProgressFn, ProgressStream, ProposeError, QueryError, RaftConfig,
        RealVfs, Receipt, ReceivePolicy, ReceivedChunk, ReceivedTree, Refusal, Rejected, Requests,
        Resolve, ResponseMetadata, ResponseStream, Responses, RetryPolicy, Revocation, RevokeError,
        RevokeRequest, Revoked, RevokedSummary, Role, RotateError, Router, RpcClient,
        RuntimeOptions, SendOptions, Sender, ServerOptions, SnapshotSource, SourceError,
        StartError, StateMachine, Status, TokenError, TokenRequest, TokenState, TokenSummary,
        Topic, Topology, TraceContext, Transfer, TransferError, TransferId, TransferOptions,
        TransferResult, TreeDestination, TreeInbox, TreeLimits, TreeOffer, TreeOptions, TreePolicy,
        TreeProgress, TreeProgressFn, TreeReport, TypeInfo, UndoneEntry, Upload, VariantContent,
        VariantInfo, Vfs, WriteAheadLog, bind_for, create_file_durable, local_authority,
        parse_duration, read_authority, read_identity, service, shown_path, state_dir,
    };
};

const _: () = {
    use octopii::wal::{
        Appending, Batch, Committer, Cursor, Damage, Dumped, DumpedChange, DumpedRecord,
        Durability, Error, Inspection, Laggard, OpenError, Options, Ready, SegmentInfo, Stats,
        Tail, Ticket, Topic, TopicInfo, Verification, WriteAheadLog, dump, inspect, verify,
    };
};

const _: () = {
    use octopii_raft::{
        BootstrapError, Consensus, ConsensusOptions, KvCommand, KvDecodeError, KvQuery, KvResponse,
        KvStore, MemberStatus, MembershipError, Missing, PeerProgress, ProposeError, QueryError,
        RaftConfig, Rejected, Role, SnapshotError, SnapshotSource, StartError, StateMachine,
        Status,
    };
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
        AckLevel, Acknowledgement, ChunkSource, Destination, Digest, Distribution, EntryFailure,
        EntryFn, EntryOutcome, ExistingTree, FailureCode, InboxPolicy, Links, Location, NotDone,
        Offer, Phase, Progress, ProgressFn, ProgressStream, Receipt, ReceivePolicy, ReceivedChunk,
        ReceivedTree, Refusal, SendOptions, SourceError, StartError, Topology, Transfer,
        TransferError, TransferId, TransferOptions, TransferResult, TransferStatus,
        TreeDestination, TreeInbox, TreeLimits, TreeOffer, TreeOptions, TreePolicy, TreeProgress,
        TreeProgressFn, TreeReport, UndoneEntry, check_file_name, shown_path,
    };
};

const _: () = {
    use octopii_transport::{
        Acceptor, AcceptorTaken, Address, Admission, Applicant, BindError, CertificateHash,
        Certified, ClusterAuthority, ClusterId, Congestion, ConnectError, Connection,
        ConnectionStats, DatagramSocket, Endpoint, EndpointOptions, Executor, Health, Identity,
        IdentityError, Incoming, JoinError, JoinRefusal, JoinToken, KeepRevocations, Limits,
        NameRules, NodeId, NodeKey, NotAnAddress, PeerIdentity, PeerRole, PeerStats, Profile,
        RecvStream, Resolve, Revocation, RevokeError, Revoked, SendStream, StreamError, StreamKind,
        TokenError, TokenVerifier, join,
    };
};

const _: () = {
    use octopii_vfs::{
        Attributes, DirEntry, DirHandle, EntryKind, FileHandle, FileKind, FileLayer, FileVersion,
        LockGuard, Metadata, OpenMode, RealVfs, Timestamp, Vfs, VfsDir, VfsFile, VfsLayer,
        create_dir_all_durable, create_file_durable, read_file, write_file_durable,
    };
};

const _: () = {
    use octopii_wal::{
        Appending, Batch, CommitDelay, Committer, Cursor, Damage, Dumped, DumpedChange,
        DumpedRecord, Durability, Durable, Error, Inspection, Laggard, MAX_ENTRY, MAX_INDEX,
        OpenError, Options, Ready, SegmentInfo, Stats, Tail, Ticket, Topic, TopicInfo,
        Verification, WriteAheadLog, dump, inspect, verify, vfs,
    };
};
