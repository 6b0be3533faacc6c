//! Shows the state that a stopped member will have after a recovery, which commits its whole log.
//!
//! `cluster recover` can thus name the missing versions of releases before the operator decides.

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::RealVfs;
use octopii_wal::WriteAheadLog;

use super::replicated::{ApplicationState, ReplicatedState};
use crate::log::new_cluster;
use crate::snapshot::checkpoint::CheckpointStore;
use crate::store::disk_machine::DiskStateMachine;
use crate::store::lsm::LsmStore;
use crate::store::state::StateView;

const CACHE_BYTES: u64 = 32 << 20;

/// Applies the entries behind the latest checkpoint in memory only, and passes the result to
/// `read`. Blocks.
pub(crate) fn preview<T>(
    wal: &WriteAheadLog,
    state_dir: &Path,
    machine: Arc<dyn DiskStateMachine>,
    read: impl FnOnce(&StateView) -> io::Result<T>,
) -> io::Result<T> {
    let store = Box::new(LsmStore::open(&state_dir.join("store"), CACHE_BYTES)?);
    let checkpoints = CheckpointStore::new(store, RealVfs::shared(), state_dir);
    let latest = checkpoints.latest()?;
    let first = latest.header.last_index().map_or(0, |index| index + 1);
    let application = ApplicationState::OnDisk(machine, latest.state());
    let mut state = ReplicatedState { header: latest.header, application, typed: None };
    // Without a limit, no time goes into trimming the history.
    new_cluster::read_from(wal, Some(first), |entry| {
        state.apply(&entry, u64::MAX, |_, _| Ok(())).map(drop)
    })?;
    read(state.on_disk().expect("the application is on disk"))
}
