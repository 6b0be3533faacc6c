//! Reads and writes the files of identities, authorities and keys.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use octopii_transport::{ClusterAuthority, Identity, IdentityError, PeerRole};
use octopii_vfs::internal::{describe_content, write_file_durable};
use octopii_vfs::{FileHandle, FileKind, OpenMode, Vfs};

use crate::config::ExternalIdentity;
use crate::error::{DataDirError, io_error};

/// Maximum size of a file in bytes.
pub(crate) const MAX_FILE: u64 = 1 << 20;

/// Reads an identity from a PEM file. Returns `None` if the file does not exist.
///
/// Fails if another user could have read or written the file; see
/// [`VfsFile::check_private`](octopii_vfs::VfsFile::check_private).
pub fn read_identity(vfs: &dyn Vfs, path: &Path) -> Result<Option<Identity>, DataDirError> {
    read_key(vfs, path, |text| match Identity::from_pem(text) {
        Err(_) if ClusterAuthority::from_pem(text).is_ok() => Err(IdentityError::NotAnIdentity),
        parsed => parsed,
    })
}

/// Writes an identity to `path`. Durable on return.
pub(crate) fn write_identity(
    vfs: &Arc<dyn Vfs>,
    path: &Path,
    identity: &Identity,
) -> Result<(), DataDirError> {
    write_file_durable(&**vfs, path, identity.to_pem().as_bytes())
        .map_err(|source| io_error(path, source))
}

/// Reads an identity that an external authority has issued.
pub fn read_external(vfs: &dyn Vfs, files: &ExternalIdentity) -> Result<Identity, DataDirError> {
    const KEY: &str = "a valid TLS private key without a password";
    let read = |path: &Path, part, expected| {
        let missing = || io::Error::new(io::ErrorKind::NotFound, "no such file");
        let read = open_text(vfs, path).and_then(|found| found.ok_or_else(missing));
        let (text, _) = read.map_err(|source| io_error(path, source))?;
        require(path, &text, part, expected).map(|()| text)
    };
    let chain = read(&files.certificate, "BEGIN CERTIFICATE-", "a certificate in PEM format")?;
    let roots = read(&files.roots, "BEGIN CERTIFICATE-", "certificates in PEM format")?;
    let key = read(&files.key, "PRIVATE KEY-", KEY)?;
    Identity::external(&chain, &key, &roots, files.names.clone()).map_err(|source| match source {
        IdentityError::Malformed { input: "the private key" } => {
            let found = describe_content(key.as_bytes()).unwrap_or("binary data");
            DataDirError::WrongFile { path: files.key.clone(), expected: KEY, found }
        }
        source => DataDirError::Identity { path: files.certificate.clone(), source },
    })
}

/// Reads an authority from a PEM file. Returns `None` if the file does not exist. Checks the
/// permissions like [`read_identity`].
pub fn read_authority(
    vfs: &dyn Vfs,
    path: &Path,
) -> Result<Option<ClusterAuthority>, DataDirError> {
    read_key(vfs, path, ClusterAuthority::from_pem)
}

/// Reads and parses a private file with a key. Returns `None` if the file does not exist.
pub(super) fn read_key<T>(
    vfs: &dyn Vfs,
    path: &Path,
    parse: PemParser<T>,
) -> Result<Option<T>, DataDirError> {
    let parsed = read_secret(vfs, path)?.map(|text| parse(&text)).transpose();
    parsed.map_err(|source| DataDirError::Identity { path: path.to_owned(), source })
}

pub(super) type PemParser<T> = fn(&str) -> Result<T, IdentityError>;

/// Reads the configured authority. Fails if the file does not exist.
pub(crate) fn authority_at(vfs: &dyn Vfs, path: &Path) -> Result<ClusterAuthority, DataDirError> {
    let missing = || {
        io_error(
            path,
            io::Error::new(
                io::ErrorKind::NotFound,
                "no such file; create one with `octopii cluster init`",
            ),
        )
    };
    read_authority(vfs, path)?.ok_or_else(missing)
}

/// Reads a text file that the node has written. Returns `None` if it does not exist.
pub(crate) fn read_text(vfs: &dyn Vfs, path: &Path) -> Result<Option<String>, DataDirError> {
    match open_text(vfs, path) {
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            Err(DataDirError::Damaged { path: path.to_owned(), reason: e.to_string() })
        }
        read => Ok(read.map_err(|source| io_error(path, source))?.map(|(text, _)| text)),
    }
}

/// Reads a text file that contains one of Octopii's private keys. Fails if another user could have
/// read or written it.
pub(crate) fn read_secret(vfs: &dyn Vfs, path: &Path) -> Result<Option<String>, DataDirError> {
    let failed = |source| io_error(path, source);
    let Some((text, file)) = open_text(vfs, path).map_err(failed)? else { return Ok(None) };
    // The advice to protect the file would be wrong for a file without a key.
    require(path, &text, "-----BEGIN PRIVATE KEY", "an Octopii private key")?;
    file.check_private().map_err(failed)?;
    Ok(Some(text))
}

/// Removes the access of other users to a key file that lies inside `data_dir`. Container platforms
/// grant such access to whole volumes. Does nothing for any other file.
pub(crate) fn protect_own_key(vfs: &dyn Vfs, data_dir: &Path, path: &Path) {
    let protect = || {
        let path = vfs.canonicalize(path)?;
        if !path.starts_with(vfs.canonicalize(data_dir)?)
            || vfs.metadata(&path)?.kind != FileKind::File
        {
            return Ok(());
        }
        let file = vfs.open(&path, OpenMode::Read)?;
        if let (Err(_), Some(mode)) =
            (file.check_private(), file.mode()?.filter(|mode| mode & 0o077 != 0))
        {
            file.set_attributes(mode & 0o700, None)?;
            tracing::warn!(
                "{} had the mode {mode:03o}; changed the mode so that only the owner has access",
                path.display()
            );
        }
        io::Result::Ok(())
    };
    // After an error, the read of the key reports why it cannot be used.
    let _ = protect();
}

/// Checks that peers accept the identity of a node. `path` is for errors.
pub(crate) fn check_identity(identity: &Identity, path: &Path) -> Result<(), DataDirError> {
    let checked = identity.check().or_else(|error| {
        if identity
            .rights()
            .expires()
            .is_some_and(|end| UNIX_EPOCH.elapsed().is_ok_and(|now| now.as_secs() > end))
        {
            return Err(IdentityError::Unacceptable(format!(
                "it has expired: create a join token that grants the same permissions (`octopii \
                 token create --role client --id {}`), and start the node with --join. If the \
                 identity file came from `octopii cluster issue`, issue a new file instead",
                identity.node_id()
            )));
        }
        // Only members must accept connections.
        if identity.role() == PeerRole::Member {
            return Err(error);
        }
        identity
            .check_as_client()
            .inspect(|()| tracing::warn!("this node can only make outgoing connections: {error}"))
    });
    checked.map_err(|source| DataDirError::Identity { path: path.to_owned(), source })
}

/// Fails with a description of `text`, unless it contains `part`.
fn require(
    path: &Path,
    text: &str,
    part: &str,
    expected: &'static str,
) -> Result<(), DataDirError> {
    if text.contains(part) {
        return Ok(());
    }
    let found = describe_content(text.as_bytes()).unwrap_or("binary data");
    Err(DataDirError::WrongFile { path: path.to_owned(), expected, found })
}

fn open_text(vfs: &dyn Vfs, path: &Path) -> io::Result<Option<(String, FileHandle)>> {
    match vfs.open(path, OpenMode::Read) {
        Ok(file) => Ok(Some((octopii_vfs::internal::read_text(&*file, MAX_FILE)?, file))),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}
