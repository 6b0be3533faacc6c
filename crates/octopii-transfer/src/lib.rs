//! Verified, durable chunk transfer over Octopii's transport.
//!
//! A *chunk* is a file of any size, or bytes in memory. [`Transfer::execute`] sends a chunk, a
//! stream or a directory to one peer or several, with the options in a [`TransferPlan`]. A receiver
//! installs a [`ReceivePolicy`] for chunks with [`Transfer::receive`], for example an
//! [`InboxPolicy`], and a [`TreePolicy`] for directories with [`Transfer::receive_trees`].
//!
//! The crate guarantees:
//! - Both sides compute the SHA-256 of the content in one pass. The receiver verifies every block
//!   of 1 MiB on arrival, and acknowledges the chunk with its own digest.
//! - A received file appears under its final name complete and verified, or not at all. By default,
//!   it is durable before the receiver acknowledges it. [`AckLevel`] describes the other levels.
//! - The receiver never overwrites a file unless its policy allows it.
//! - After a lost connection or a killed process, a later transfer resumes at the last synced
//!   position. Meanwhile, the receiver verifies the older content on its disk, and requests damaged
//!   blocks again. Unused partial files expire.
//! - A file that replaces an older version sends only its changes.
//! - Transfers that were cancelled, or failed for another reason, leave no files.
//! - Files with holes keep their holes. Holes are not read, sent or stored.
//! - Memory use is bounded on both sides, for chunks of any size and for hostile peers.
//! - Every wait ends: at the time limit of the transfer, or after an idle timeout. Only the reader
//!   of a stream or a pipe can be silent for longer.
//!
//! # Example
//!
//! The crate `octopii` sets all of this up for a node. Without it, you need `octopii-transport`
//! for the endpoints, and `octopii-vfs` for the file system:
//!
//! ```
//! use octopii_transfer::{Digest, INBOX, InboxPolicy, Transfer, TransferOptions, TransferPlan};
//! use octopii_transport::{ClusterAuthority, Endpoint, EndpointOptions, Executor};
//! use octopii_vfs::RealVfs;
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Two endpoints trust each other if their certificates come from one authority.
//!     let authority = ClusterAuthority::generate()?;
//!     let executor = Executor::new(tokio::runtime::Handle::current());
//!     let here = Endpoint::bind(&executor, &authority.issue(1)?, EndpointOptions::default())?;
//!     let there = Endpoint::bind(&executor, &authority.issue(2)?, EndpointOptions::default())?;
//!
//!     let inbox = tempfile::tempdir()?;
//!     let receiver = Transfer::start(&there, RealVfs::shared(), TransferOptions::default())?;
//!     receiver.receive(INBOX, InboxPolicy::new(inbox.path()));
//!
//!     let outbox = tempfile::tempdir()?;
//!     let report = outbox.path().join("report.txt");
//!     std::fs::write(&report, "all is well")?;
//!     let sender = Transfer::start(&here, RealVfs::shared(), TransferOptions::default())?;
//!     let peers = vec![there.local_addr()];
//!     for result in sender.execute(report.into(), peers, TransferPlan::push()).await {
//!         assert_eq!(result?.digest, Digest::of(b"all is well"));
//!     }
//!     assert_eq!(std::fs::read(inbox.path().join("report.txt"))?, b"all is well");
//!     Ok(())
//! }
//! ```
//!
//! With the feature `rpc`, a [`TransferError`] converts to the `Status` of `octopii-rpc`.
//!
//! Access control is limited to the policies. `formats/transfer.md` and `formats/tree.md`
//! describe the wire formats and the files.

mod brief_work;
mod cause;
mod clock;
mod codes;
mod digest;
mod directory;
mod error;
mod fanout;
mod further_files;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod id;
#[doc(hidden)]
pub mod internal;
mod old_data;
mod older_peer;
mod peer_address;
mod plan;
mod protocol;
mod receipt;
mod receiver;
mod recent_addresses;
mod reconnect;
mod release_terms;
mod sender;
mod service;
mod shared;
#[cfg(feature = "rpc")]
mod status;
mod tracker;
mod tree_report;
mod turn;
mod warnings;
mod weak_map;

pub use digest::{Digest, NotADigest};
#[cfg(feature = "fuzzing")]
pub use directory::decode_tree_message;

pub use directory::{
    ReceivedTree, TreeDestination, TreeInbox, TreeLimits, TreeOffer, TreePolicy, TreeTerms,
};
pub use error::{FailureCode, Refusal, SourceError, StartError, TransferError};
pub use id::TransferId;
#[doc(inline)]
pub use octopii_vfs::internal::{display_path, display_text};
pub use plan::exclude::{Depth, Exclude};
pub use plan::existing::Existing;
pub use plan::progress::{Phase, Progress, ProgressFn, ProgressStream, TreeProgress};
pub use plan::{INBOX, Topology, TransferPlan};
pub use protocol::name::check_file_name;
pub use protocol::name::{decode_name, encode_name};
pub use protocol::{AckLevel, Acknowledgement, TransferStatus};
pub use receipt::{Receipt, TransferResult};
pub use receiver::pipe::Pipe;
pub use receiver::policy::inbox::InboxPolicy;
pub use receiver::policy::{Destination, Location, Offer, ReceivePolicy, ReceivedChunk};
pub use sender::source::ChunkSource;
pub use service::Transfer;
pub use service::source::Source;
pub use shared::TransferOptions;
pub use tracker::{RunningTransfer, TransferStats, TransferTotals};
pub use tree_report::{
    EntryError, EntryOutcome, FailedEntry, FailureReason, TreeReport, Warning, WarningKind,
};
