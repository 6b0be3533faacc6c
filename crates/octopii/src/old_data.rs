//! Finds what only earlier releases have stored.

use std::path::{Path, PathBuf};

use octopii_vfs::{RealVfs, Vfs};

/// Returns `beside_file`, unless the node has its data where 0.1.6 and earlier have put it. They
/// took the `data_dir` of the configuration `file` as relative to the working directory.
pub(crate) fn choose_data_dir(
    file: &Path,
    data_dir: &Path,
    beside_file: PathBuf,
) -> Result<PathBuf, String> {
    let with_data = |dir: &Path| RealVfs.canonicalize(&dir.join("node.toml")).ok();
    match (with_data(&beside_file), with_data(data_dir)) {
        (Some(new), Some(old)) if new != old => Err(format!(
            "data_dir is relative, and both {} and {} belong to a node: write the absolute path \
             of the right directory into the file",
            new.display(),
            old.display()
        )),
        (None, Some(old)) => {
            tracing::warn!(
                "data_dir is relative to {}, but this node's data is in {}: write that path into \
                 the file",
                file.display(),
                old.with_file_name("").display()
            );
            Ok(data_dir.to_owned())
        }
        _ => Ok(beside_file),
    }
}
