//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use crate::directory::SharedDir;
pub use crate::directory::bundle::Bundle;
pub use crate::directory::fanout::WORTH_A_CHUNK;
pub use crate::directory::hash::hash_file;
pub use crate::directory::receiver::stored_files::StoredFiles;
pub use crate::directory::sender::followed_links::{BrokenLink, FollowedLinks, Link};
pub use crate::directory::sender::view_error::ViewError;
pub use crate::fanout::WORTH_A_CHAIN;
pub use crate::peer_address::PeerAddress;
pub use crate::plan::copy_links::{CopyLinks, is_unsafe_link};
pub use crate::plan::missing_disks::MissingDisks;
pub use crate::plan::precedence::Precedence;
pub use crate::plan::{BUNDLE, FETCH, RELEASE, SNAPSHOT};
pub use crate::protocol::name::is_own_name;
pub use crate::receiver::write::protection::check_replaceable;
pub use crate::reconnect::Reconnect;
pub use crate::release_terms::{Batch, Content, check_name};
pub use crate::sender::session::retry::Retry;

pub mod sentences {
    //! Lets a fetch carry refusals, failed entries and warnings as a directory does.

    pub use crate::protocol::sentences::{
        WARNING_CODE, decode_entry_error, decode_refusal, decode_warning, encode_entry_error,
        encode_refusal, encode_warning,
    };
}

pub mod rules {
    //! Lets `octopii rsync` and releases choose what the receiver of a directory does.

    pub use crate::directory::receiver::failure::EntryFailure;
    pub use crate::directory::receiver::hidden_files::kind::{RootKind, SharedRoot};
    pub use crate::directory::receiver::manifest::{IncomingEntry, ListedKind, ManifestOrder};
    pub use crate::directory::receiver::metadata::{Metadata, SetMetadata};
    pub use crate::directory::receiver::requested::BasisFile;
    pub use crate::directory::receiver::rules::{
        AcceptedNames, Action, Decision, EntryPlace, LinkOrSpecial, ReceiveRules, RestoredTimes,
        RuleSet, RuleSettings, open_snapshot,
    };
    pub use crate::protocol::inode::Inode;
    pub use crate::receiver::write::inode::{
        AttributeScope, MetadataOutcome, WantedAttributes, WantedInode,
    };
    pub use crate::receiver::write::layout::{Overlay, StagedFileLayout};
}
