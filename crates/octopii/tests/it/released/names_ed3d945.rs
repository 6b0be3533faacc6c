//! The documented paths that the release at commit ed3d945 has added. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::{Guest, HttpSettings, Settings, expand_home, parse_list, parse_size};
};

const _: () = {
    use octopii::rpc::{
        Body, Call, Cancellation, Channel, HandlerService, LocalCall, MAX_METADATA_BYTES,
        MAX_METADATA_ENTRIES, NotATraceparent, Reply, Request, SelfDescribing, Shape,
    };
};

const _: () = {
    use octopii::raft::Migration;
};

const _: () = {
    use octopii::identity::{HttpToken, HttpTokenRequest};
};

const _: () = {
    use octopii::network::{Congestion, EndpointSettings, Tunnels};
};

const _: () = {
    use octopii::vfs::{decode_text, describe_content, read_file, read_private_file};
};

const _: () = {
    use octopii::wal::WalSettings;
};

const _: () = {
    use octopii::kv::{Deleted, TokenRefusal, WatchSettings, WatchStats};
};

const _: () = {
    use octopii::metrics::{
        ConsensusMetrics, ConsensusStats, DiskMetrics, Event, EventKind, Histogram, Metrics,
        Monitor, NotReady, RequestStats, RunningTransfer, ServerStats, TransferStats,
        TransferTotals,
    };
};

const _: () = {
    use octopii::transfer::{
        Depth, Download, Exclude, FetchEvent, FetchWatch, Pipe, SharedPath, TreeTerms,
        check_file_name, decode_name, display_text, encode_name,
    };
};

const _: () = {
    use octopii_raft::{LockCommand, LockLease, LockReply, LockState, RequestStats, Stats};
};

const _: () = {
    use octopii_rpc::{LocalCall, SelfDescribing, ServerStats};
};

const _: () = {
    use octopii_transfer::{
        Depth, Pipe, RunningTransfer, TransferStats, TransferTotals, TreeRequest, TreeTerms,
        decode_name, display_text, encode_name,
    };
};

const _: () = {
    use octopii_transport::{
        Backoff, Event, EventKind, Histogram, LinkLoad, Monitor, Sample, Sampler, Tunnels,
    };
};

const _: () = {
    use octopii_vfs::{
        ExtendedAttributes, NOTE, Names, STAGING_PREFIX, SpecialFile, Status, VfsInode,
        decode_text, describe_content, read_text, staging_name,
    };
};

/// Programs use these types inside `catch_unwind`, for example at the boundary to C.
const _: () = {
    const fn crosses_unwind<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    crosses_unwind::<octopii::OctopiiRuntime>();
    crosses_unwind::<octopii::network::Tunnels>();
    crosses_unwind::<octopii::rpc::Cancellation>();
    crosses_unwind::<octopii::rpc::ResponseMetadata>();
};
