//! The file `restored`: what a restore leaves for the first start, which alone knows the node's
//! identity and settings.
//!
//! It holds the id of the backup's cluster as text, a line feed, and the revocations.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii_files::internal::releases::move_versions;
use octopii_transport::{ClusterAuthority, Endpoint, Revocation, RevocationSubject};
use octopii_vfs::Vfs;
use octopii_vfs::internal::{read_file, write_file_durable};

use crate::certificates::{control_executor, now, revocation};
use crate::error::{DataDirError, io_error};

const FILE: &str = "restored";

/// Returns the content of the file for the `revocations` of the cluster of `endpoint`.
pub(crate) fn encode(endpoint: &Endpoint, revocations: &[u8]) -> Vec<u8> {
    [head(endpoint).as_bytes(), revocations].concat()
}

/// Blocks.
pub(crate) fn write(vfs: &dyn Vfs, data_dir: &Path, content: &[u8]) -> Result<(), DataDirError> {
    let path = data_dir.join(FILE);
    write_file_durable(vfs, &path, content).map_err(|source| io_error(&path, source))
}

/// Does nothing unless a restore has prepared `data_dir`. `releases` is the setting `releases.dir`.
pub(crate) async fn adopt(
    endpoint: &Endpoint,
    vfs: &Arc<dyn Vfs>,
    data_dir: &Path,
    authority: Option<&ClusterAuthority>,
    releases: Option<PathBuf>,
) -> Result<(), DataDirError> {
    let path = data_dir.join(FILE);
    let failed = |source| io_error(&data_dir.join(FILE), source);
    let executor = control_executor(endpoint);
    let reading = {
        let vfs = Arc::clone(vfs);
        let path = path.clone();
        move || read_file(&*vfs, &path, revocation::MAX_FILE)
    };
    let content = match executor.blocking(reading).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        content => content.map_err(failed)?,
    };
    // Under an unrelated authority, the same ids belong to other nodes.
    if let Some(list) = content.strip_prefix(head(endpoint).as_bytes()) {
        revoke_again(endpoint, authority, list).await.map_err(failed)?;
    }

    let vfs = Arc::clone(vfs);
    let data_dir = data_dir.to_owned();
    let finishing = move || {
        if let Some(releases) = releases {
            let moved = move_versions(&vfs, &data_dir.join("releases"), &releases);
            moved.map_err(|error| io::Error::other(error.message))?;
        }
        vfs.remove_file(&path)?;
        vfs.sync_dir(&data_dir)
    };
    executor.blocking(finishing).await.map_err(failed)
}

fn head(endpoint: &Endpoint) -> String {
    format!("{}\n", endpoint.cluster())
}

/// Puts the revocations of `list` in force. A successor of their authority signs those of nodes
/// again. The others have ended with the certificates that they name.
async fn revoke_again(
    endpoint: &Endpoint,
    authority: Option<&ClusterAuthority>,
    list: &[u8],
) -> io::Result<()> {
    let entries: Result<Vec<_>, _> =
        list.chunks(Revocation::LEN).map(Revocation::from_bytes).collect();
    let (mut signed, unsigned): (Vec<_>, Vec<_>) =
        entries.map_err(io::Error::other)?.into_iter().partition(|it| endpoint.trusts_signer(it));
    for subject in unsigned.iter().map(Revocation::subject) {
        let RevocationSubject::Node(id) = subject else { continue };
        match authority {
            Some(authority) => {
                signed.push(authority.revoke(subject, now()).map_err(io::Error::other)?);
            }
            None => tracing::warn!(
                "an earlier authority has revoked node {id}, and this node cannot sign that again: \
                 give no new certificate this id, or run `octopii cluster revoke {id}`"
            ),
        }
    }
    endpoint.put_in_force(signed).await.map_err(io::Error::other)
}
