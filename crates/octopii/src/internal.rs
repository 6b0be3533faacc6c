//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use octopii_files::internal::releases::{ManifestEntry, ManifestEntryKind};
pub use octopii_files::internal::{
    Download, ECHO, RefusingPolicy, client_bind_address, has_ipv6, sweep_after_success,
    transfer_options,
};
pub use octopii_raft::internal::releases::check_name;
pub use octopii_raft::internal::{BackupMark, Survey};
pub use octopii_rpc::internal::{Cause, LocalCall, METHODS, describe};
pub use octopii_transfer::internal::CopyLinks;
pub use octopii_transport::RevocationStore;
pub use octopii_transport::internal::{
    ARRIVAL_PERIOD, DescriptorPermit, Expiry, RequestQueue, check_server_renewal, expiry_of,
    expiry_of_chain, keeps_arriving, normalize_pem, renewal_of, split_revocations,
};
pub use octopii_vfs::FileKind;
pub use octopii_vfs::internal::{
    ContentKind, check_creatable, classify_content, create_dir_durable, decode_saved, decode_text,
    describe_content, read_file, read_private_file, real_path, text_reader, write_file_durable,
};
pub use octopii_wal::internal::inspect;

pub use crate::certificates::renewal::follow_renewals;
pub use crate::client::deny_if_revoked;
#[cfg(feature = "fuzzing")]
pub use crate::cluster::backup_file::parse_backup;
pub use crate::cluster::restore::{restored_mark, unrestored_versions};
pub use crate::config::load::load_file_alone;
#[cfg(feature = "fuzzing")]
pub use crate::config::parse_values;
pub use crate::config::value::format_size;
pub use crate::config::variables::{Misspelling, find_misspelt_variable};
pub use crate::config::{expand_home, parse_list};
pub use crate::data_dir::identity_files::{read_authority, read_external};
pub use crate::data_dir::local_authority::local_authority;
pub use crate::metrics::verdict::Verdict;
pub use crate::node::guest::Guest;
pub use crate::release::held::HeldVersion;
pub use crate::release::switch::RolledBack;
pub use crate::service::health::Report;
pub use crate::transfer::pairing::PairingSetup;
