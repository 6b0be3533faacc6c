//! Messages between a node that fetches and a node that shares.

use octopii_rpc::{Code, Status};
use octopii_transfer::internal::sentences::{decode_refusal, encode_refusal};
use octopii_transfer::{FailureCode, Phase, Progress, Refusal, TreeProgress};
use serde::{Deserialize, Serialize};

/// Method that lists a shared directory, page by page.
pub(crate) const LIST: &str = "octopii.list_shared";

/// Purpose of the transfer that answers a [`FetchRequest`].
pub(crate) const PURPOSE: &str = octopii_transfer::internal::FETCH;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FetchRequest {
    /// Id that the transfer must have. The caller accepts no other transfer.
    pub(crate) transfer: [u8; 16],
    pub(crate) content: Requested,
    /// Level of zstd compression. It can also be `TransferPlan::COMPRESS_AUTO`.
    pub(crate) compress: Option<i32>,
    /// Maximum rate in bytes per second.
    pub(crate) rate_limit: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Requested {
    /// Name of a shared directory, or a path below it.
    Path(String),
    /// SHA-256 of a shared file.
    Digest([u8; 32]),
}

impl std::fmt::Display for Requested {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path(path) => path.fmt(f),
            Self::Digest(digest) => octopii_transfer::Digest(*digest).fmt(f),
        }
    }
}

/// Returns the status of a fetch that the caller itself has refused, for example because its disk
/// is full.
pub(crate) fn refusal_status(refusal: &Refusal) -> Status {
    let code = refusal.code.to_u16().to_le_bytes();
    Status::new(Code::FailedPrecondition, encode_refusal(refusal, usize::MAX))
        .with_details(code.to_vec().into())
}

/// Returns the refusal in a status of [`refusal_status`].
pub(crate) fn refusal_of(status: &Status) -> Option<Refusal> {
    let code = <[u8; 2]>::try_from(&status.details[..]).ok()?;
    Some(decode_refusal(FailureCode::from_u16(u16::from_le_bytes(code)), status.message.clone()))
}

/// Progress of a fetch, as the sharing node sees it.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct FetchProgress {
    pub(crate) sent: u64,
    pub(crate) verified: u64,
    pub(crate) resumed: u64,
    pub(crate) total: Option<u64>,
    pub(crate) bytes_per_second: f64,
    pub(crate) phase: FetchPhase,
    pub(crate) files: Option<TreeProgress>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FetchPhase {
    /// The sharing node looks for the content, or has not offered it yet.
    #[default]
    Preparing,
    Sending,
    Finishing,
}

impl From<Progress> for FetchProgress {
    fn from(progress: Progress) -> Self {
        Self {
            sent: progress.sent,
            verified: progress.verified,
            resumed: progress.resumed,
            total: progress.total,
            bytes_per_second: progress.bytes_per_second,
            phase: match progress.phase {
                Phase::Sending => FetchPhase::Sending,
                Phase::Finishing => FetchPhase::Finishing,
                _ => FetchPhase::Preparing,
            },
            files: progress.tree,
        }
    }
}

impl FetchProgress {
    /// Converts the message to the type that senders report too. `peer` is the sharing node.
    pub(crate) fn of_peer(self, peer: std::net::SocketAddr) -> Progress {
        Progress {
            peer,
            phase: match self.phase {
                FetchPhase::Preparing => Phase::Connecting,
                FetchPhase::Sending => Phase::Sending,
                FetchPhase::Finishing => Phase::Finishing,
            },
            sent: self.sent,
            verified: self.verified,
            resumed: self.resumed,
            total: self.total,
            bytes_per_second: self.bytes_per_second,
            tree: self.files,
        }
    }
}

/// A file or directory that a peer shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// Name, without the path of its directory. The peer chooses it, so escape it before you print
    /// it. It is encoded with [`encode_name`](octopii_transfer::encode_name), the form that a fetch
    /// expects.
    pub name: String,
    /// Kind of the entry.
    pub kind: SharedKind,
    /// Size in bytes. 0 unless it is a regular file.
    pub size: u64,
    /// Time of the last change of the content, in seconds since 1970.
    pub modified: i64,
}

/// Kind of a [`SharedFile`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link. It can be fetched only with its directory.
    Link,
    /// A device, a pipe or a socket. It cannot be fetched.
    Special,
}
