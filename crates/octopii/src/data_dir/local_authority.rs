//! Authority and key that the processes of a user share.

use std::io;
use std::path::{Path, PathBuf};

use octopii_transport::{ClusterAuthority, IdentityError, NodeKey};
use octopii_vfs::Vfs;
use octopii_vfs::internal::{create_dir_all_durable, write_file_durable};

use crate::data_dir::identity_files::{PemParser, read_key};
use crate::error::{DataDirError, io_error};

/// Returns the authority that the local nodes of a user share. Reads it from `dir`, or creates it
/// there with the file mode 0600.
pub fn local_authority(vfs: &dyn Vfs, dir: &Path) -> Result<ClusterAuthority, DataDirError> {
    let path = dir.join("local-authority.pem");
    read_or_create(vfs, dir, &path, ClusterAuthority::from_pem, || {
        let authority = ClusterAuthority::generate()?;
        Ok((authority.to_pem(), authority))
    })
}

/// Returns the key with which a user holds and issues tickets. Reads it from `dir`, or creates it
/// there with the file mode 0600.
pub(crate) fn user_key(vfs: &dyn Vfs, dir: &Path) -> Result<NodeKey, DataDirError> {
    read_or_create(vfs, dir, &dir.join("user-key.pem"), NodeKey::from_pem, || {
        let key = NodeKey::generate()?;
        Ok((key.to_pem(), key))
    })
}

/// Reads a file that the processes of a user share. If it does not exist, creates it from the text
/// that `create` returns.
fn read_or_create<T>(
    vfs: &dyn Vfs,
    dir: &Path,
    path: &Path,
    parse: PemParser<T>,
    create: impl Fn() -> Result<(String, T), IdentityError>,
) -> Result<T, DataDirError> {
    create_dir_all_durable(vfs, dir).map_err(|source| io_error(dir, source))?;
    if let Some(found) = read_key(vfs, path, parse)? {
        return Ok(found);
    }
    // If several processes start for the first time together, one of them takes the lock and
    // creates the file. The others wait for it.
    let lock_path = dir.join("lock");
    for _ in 0..LOCK_TRIES {
        match vfs.lock(&lock_path) {
            Ok(_lock) => {
                if let Some(found) = read_key(vfs, path, parse)? {
                    return Ok(found);
                }
                let (text, created) = create()
                    .map_err(|source| DataDirError::Identity { path: path.to_owned(), source })?;
                write_file_durable(vfs, path, text.as_bytes())
                    .map_err(|source| io_error(path, source))?;
                return Ok(created);
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                std::thread::yield_now();
                if let Some(found) = read_key(vfs, path, parse)? {
                    return Ok(found);
                }
            }
            Err(source) => return Err(io_error(&lock_path, source)),
        }
    }
    Err(io_error(&lock_path, io::ErrorKind::WouldBlock.into()))
}

/// Maximum number of attempts to take the lock. They take seconds, and the holder needs a few
/// milliseconds.
const LOCK_TRIES: usize = 200_000;

/// Returns the directory of the authority that the local nodes of a user share. This is
/// `$OCTOPII_STATE_DIR`, `$XDG_STATE_HOME/octopii` or `~/.local/state/octopii`, in this order.
///
/// Fails if none of the variables is set, as in some services. Other users could write to any other
/// directory.
pub fn state_dir() -> Result<PathBuf, DataDirError> {
    octopii_files::internal::state_dir().ok_or(DataDirError::NoStateDir)
}
