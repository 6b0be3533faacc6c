//! Sending and receiving files, directories and memory.
//!
//! [`OctopiiNode::transfer`](crate::OctopiiNode::transfer) sends to one peer, and
//! [`transfer_to_all`](crate::OctopiiNode::transfer_to_all) to several. Both return a [`Transfer`]:
//! set its options, then await it.
//!
//! ```no_run
//! # async fn example(node: octopii::OctopiiNode, peers: Vec<octopii::Address>) -> Result<(), octopii::TransferError> {
//! let receipt = node.transfer("site/", "web1:4700").delete().rate_limit(50 << 20).retries(5).await?;
//! for failure in receipt.failures() {
//!     println!("{failure}");
//! }
//! for (peer, outcome) in node.transfer_to_all("big.iso", &peers).await {
//!     println!("{peer}: {outcome:?}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! [`OctopiiNode::fetch`](crate::OctopiiNode::fetch) is the reverse: it fetches from a peer that
//! shares a directory with [`NodeBuilder::share`](crate::NodeBuilder::share).
//!
//! Both take their options one by one, or all at once as a [`TransferPlan`].
//!
//! A node receives into the `inbox` of its data directory. Install a [`ReceivePolicy`] or a
//! [`TreePolicy`] with [`NodeBuilder`](crate::NodeBuilder) to decide otherwise.

mod methods;
pub(crate) mod pairing;

pub use octopii_files::internal::{
    All, Fetch, FetchError, FetchEvent, FetchWatch, Fetched, One, SendToAll, SharedFile,
    SharedFiles, SharedKind, SharedPath, Transfer, Watch, WatchEvent,
};
pub use octopii_transfer::{
    AckLevel, Acknowledgement, ChunkSource, Depth, Destination, Digest, EntryError, EntryOutcome,
    Exclude, Existing, FailedEntry, FailureCode, FailureReason, InboxPolicy, Location, NotADigest,
    Offer, Phase, Pipe, Progress, ProgressFn, ProgressStream, Receipt, ReceivePolicy,
    ReceivedChunk, ReceivedTree, Refusal, Source, SourceError, Topology, TransferError, TransferId,
    TransferOptions, TransferPlan, TransferResult, TransferStatus, TreeDestination, TreeInbox,
    TreeLimits, TreeOffer, TreePolicy, TreeProgress, TreeReport, TreeTerms, Warning, WarningKind,
    check_file_name, decode_name, display_path, display_text, encode_name,
};
pub use octopii_transport::{Ticket, TicketError, TicketUse};

pub use self::pairing::{Pairing, PairingError, PairingOptions};
pub use crate::node::inbox::INBOX;
