//! The documented names that the release at commit 1835c72 has added. Never remove one.
#![expect(unused_imports, reason = "the test is that the paths resolve")]

const _: () = {
    use octopii::identity::{
        Admission, Applicant, IssuedCertificate, NodeKey, RevocationStore, TokenVerifier,
    };
};

const _: () = {
    use octopii::kv::StaleKv;
};

const _: () = {
    use octopii::network::{
        Acceptor, AcceptorTaken, Connection, ConnectionStats, Endpoint, EndpointOptions, InFlight,
        Incoming, LinkLoad, RecvStream, RequestQueue, SendStream, StreamError, StreamKind,
    };
};

const _: () = {
    use octopii::raft::{ConsensusStartError, KvDecodeError, MemberStatus, SnapshotError};
};

const _: () = {
    use octopii::release::RollbackState;
};

const _: () = {
    use octopii::rpc::ServerRegistry;
};

const _: () = {
    use octopii::testing::{client, crash};
};

const _: () = {
    use octopii::transfer::{Acknowledgement, SendToAll, TreeRequest};
};

const _: () = {
    use octopii::vfs::{
        Attributes, ChangedDirs, DirEntry, DirHandle, EntryKind, ExtendedAttributes, FileHandle,
        FileKind, FileMetadata, FileVersion, InodeStatus, LockGuard, Names, OpenMode, SpecialFile,
        Timestamp, VfsDir, VfsFile, VfsInode, VfsLayer,
    };
};

const _: () = {
    use octopii::wal::{CommitDelay, DurableFuture};
};

// Variants of enums.
const _: () = {
    use octopii::metrics::EventKind::{Converged, Diverged, Reverted, Snapshot};
};

const _: () = {
    use octopii::metrics::NotReady::Diverged;
};

const _: () = {
    use octopii::raft::ConsensusStartError::Repair;
};

const _: () = {
    use octopii::release::RollbackState::{Paused, Running};
};

const _: () = {
    use octopii::wal::DumpedChange::Remove;
    use octopii::wal::Error::{CursorReset, IndexOutOfRange, TopicRemoved};
};

// Methods and implementations of traits, which no `use` can name.
#[expect(dead_code, reason = "it only has to compile")]
mod methods {
    use octopii::kv::{KvEntry, List, StaleKv};
    use octopii::release::{Release, RollbackState};
    use octopii::rpc::ServerRegistry;
    use octopii::wal::{self, Cursor, Ticket};
    use octopii::{
        Bytes, ConsensusError, Kv, OctopiiNode, Replica, Replicated, Status, WriteAheadLog,
    };

    async fn reads_without_the_leader(node: &OctopiiNode) -> Result<(u64, Bytes), ConsensusError> {
        let current: u64 = node.current_revision().await?;
        let changed: u64 = node.changed_since(current).await?;
        node.query_stale(changed, b"query").await
    }

    async fn reads_a_replica<T: Replicated>(
        replica: &Replica<T>,
    ) -> Result<(u64, bool), ConsensusError> {
        replica.read_stale(0, |_: &T| true).await
    }

    async fn reads_keys(node: &OctopiiNode) -> Result<List, Status> {
        let kv: StaleKv = node.stale_kv(0);
        let _: (u64, Option<Vec<u8>>) = kv.get("key").await?;
        let _: (u64, Option<KvEntry>) = kv.entry("key").await?;
        kv.list("prefix/").await
    }

    fn shows_a_rollback(release: &Release) -> Option<RollbackState> {
        release.rollback()
    }

    fn removes_a_topic(log: &WriteAheadLog) -> Result<Ticket, wal::Error> {
        log.remove_topic("topic")
    }

    fn resets_a_cursor(cursor: &Cursor) -> Result<Ticket, wal::Error> {
        cursor.reset(0)
    }

    fn converts_errors_of_the_log(error: wal::Error, open: wal::OpenError) -> [Status; 2] {
        [error.into(), open.into()]
    }

    fn finds_servers_in_the_store(kv: Kv) -> impl ServerRegistry {
        kv
    }
}
