//! The ids that this user's commands have given out. `cluster issue` asks no node, so it knows only
//! these.
//!
//! The state directory has a file for each cluster, with one line for each id and role.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::path::Path;

use octopii::NodeId;
use octopii::identity::{ClusterId, PeerRole};
use octopii::internal::{create_dir_durable, read_file};
use octopii::vfs::RealVfs;

use crate::output::log::ADVICE;

/// Maximum size of a file in bytes. It has room for a million ids.
const MAX_FILE: u64 = 32 << 20;

/// Records that `id` was given out with `role`. Returns the roles with which it was given out
/// before.
///
/// The record only serves a warning, so its failure is one too.
pub(crate) fn record(cluster: ClusterId, id: NodeId, role: PeerRole) -> Vec<PeerRole> {
    // Without a state directory, as in some services, there is no record.
    let Ok(dir) = octopii::identity::state_dir().map(|dir| dir.join("issued")) else {
        return Vec::new();
    };
    let path = dir.join(cluster.to_string());
    create_dir_durable(&dir).and_then(|()| append(&path, id, role)).unwrap_or_else(|e| {
        tracing::warn!(
            target: ADVICE,
            "cannot record the id in {} ({e}), so you will get no warning if you issue this id \
             again",
            path.display()
        );
        Vec::new()
    })
}

fn append(path: &Path, id: NodeId, role: PeerRole) -> io::Result<Vec<PeerRole>> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    let text = read_file(&RealVfs, path, MAX_FILE)?;
    let start = format!("{id} ");
    let lines = String::from_utf8_lossy(&text);
    let earlier: Vec<_> =
        lines.lines().filter_map(|line| line.strip_prefix(&start)?.parse().ok()).collect();
    if !earlier.contains(&role) {
        // One write keeps the lines of concurrent commands apart.
        file.write_all(format!("{start}{role}\n").as_bytes())?;
    }
    Ok(earlier)
}
