//! Tells the copy that a repeated fetch must update from a directory to fetch into.

use std::io;

use crate::directory::receiver::destination::TreeDestination;
use crate::directory::receiver::hidden_files::owner::{OwnerRecord, WriteRequest};
use crate::directory::receiver::hidden_files::owner_store::OwnerRecordStore;
use crate::shared::SharedServiceState;
use crate::{Existing, TransferError};

/// Returns `to` if that existing directory is recorded as a copy of the sender's source, complete
/// or not. Changes nothing. Blocks.
pub(crate) fn confirm_earlier_copy(
    shared: &SharedServiceState,
    mut to: TreeDestination,
    claim: &WriteRequest,
) -> Result<Option<TreeDestination>, TransferError> {
    let vfs = &shared.vfs;
    let failed = |e| TransferError::store("looking at", to.dir.join(&to.name), e);
    let opened = vfs.canonicalize(&to.dir).and_then(|path| Ok((vfs.open_dir(&path)?, path)));
    let (base, real_path) = match opened {
        // Then no transfer has opened this parent either.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
        opened => opened.map_err(failed)?,
    };

    let state_dir = shared.options.state_dir.as_deref();
    let mut record = OwnerRecordStore::new(vfs, state_dir, &base, &real_path, &to.name, None);
    let Some(owner) = record.find().map_err(failed)? else {
        // A transfer can have crashed directly after it had created the directory.
        let is_begun = record.is_announced()
            && base.list(&to.name).is_ok_and(|mut names| names.next().is_none());
        return Ok(is_begun.then_some(to));
    };
    // Over ssh, the node id depends on how the host is spelled. As for an unfinished copy, the
    // machine and the path then identify the source.
    if (OwnerRecord { complete: false, ..owner }).check_sender(claim).is_err() {
        return Ok(None);
    }

    // The directory can also be another one, in which the default policy deletes nothing.
    if owner.is_doubtful && to.existing == Existing::Replace {
        to.existing = Existing::KeepBoth;
    }
    Ok(Some(to))
}
