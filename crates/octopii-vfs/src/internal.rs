//! Items for the other crates of Octopii. They are no part of the API, and can change with every
//! version.

pub use crate::acl::{ACCESS_ACL, acl_with_mode, mode_within_acl};
pub use crate::content::{
    ContentKind, classify_content, decode_saved, decode_text, describe_content, read_text,
    text_reader,
};
pub use crate::copy::copy_content;
pub use crate::descriptors::{lacks_descriptors, open_file_limit};
pub use crate::dir::{NOTE, UNFINISHED_DIR_MODE};
pub use crate::display::{display_path, display_text};
pub use crate::durable::{
    create_dir_all_durable, read_file, read_private_file, write_file_durable,
};
pub use crate::mounts::{Mount, MountHistory, unmounted_in_fstab};
pub use crate::parents::{check_creatable, create_dir_durable, real_path};
pub use crate::real::clone_content;
pub use crate::staging::{STAGING_PREFIX, staging_name};
pub use crate::watch::{ChangedDirs, DirWatcher};
