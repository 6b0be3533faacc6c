//! Connection of a transfer to the group of peers that receive the same directory.
//!
//! The group sends files that several peers need only once. `directory/fanout` implements it.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::large_progress::LargeFileProgress;
use super::pack::{FileRequest, SentFile};
use super::source_dir::SourceDir;
use crate::TransferPlan;

/// Connection of one peer to its group.
#[derive(Debug, Clone)]
pub(crate) struct GroupLink {
    /// Index of the peer.
    pub(crate) peer: usize,
    pub(crate) events: mpsc::Sender<(usize, GroupEvent)>,
}

/// Message of a peer's transfer to the group.
#[derive(Debug)]
pub(crate) enum GroupEvent {
    /// A new attempt has started.
    Started(GroupAttempt),
    /// The peer needs these files. It has requested all files below this entry that it needs.
    Requested { files: Vec<FileRequest>, below: u64 },
}

/// An attempt to transfer the directory to one peer. It has ended when `deliveries` is closed.
#[derive(Debug, Clone)]
pub(crate) struct GroupAttempt {
    pub(crate) addr: SocketAddr,
    pub(crate) source: Arc<SourceDir>,
    pub(crate) plan: Arc<TransferPlan>,
    /// Compression level, if the peer accepts compressed packs.
    pub(crate) compress: Option<i32>,
    pub(crate) large: Arc<LargeFileProgress>,
    /// The window of the transfer limits this channel, because each file is delivered once.
    pub(crate) deliveries: mpsc::UnboundedSender<GroupDelivery>,
}

/// Result for requested files.
#[derive(Debug)]
pub(crate) enum GroupDelivery {
    /// The peer has received small files in a chunk, and needs unpack messages.
    Packs(UnpackMessages),
    /// The peer has received a large file.
    Large(SentFile),
    /// The files must be sent to the peer directly.
    Direct {
        files: Vec<FileRequest>,
        /// Bytes that were sent to this peer without success.
        sent_bytes: u64,
    },
}

/// Unpack messages for a peer that has received a chunk of packs.
#[derive(Debug)]
pub(crate) struct UnpackMessages {
    pub(crate) messages: Vec<Bytes>,
    /// Number of files in the chunk that the peer has requested.
    pub(crate) files: usize,
    /// Bytes of the chunk that this node has sent to the peer.
    pub(crate) sent_bytes: u64,
    /// Dropped when the messages are queued.
    pub(crate) queued_guard: mpsc::Sender<()>,
}
