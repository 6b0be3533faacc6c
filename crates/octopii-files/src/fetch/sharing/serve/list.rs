//! Lists shared directories, page by page.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::stream::{Stream, unfold};
use octopii_rpc::Status;
use octopii_transfer::encode_name;
use octopii_transfer::internal::SharedDir;
use octopii_transport::PeerIdentity;
use octopii_vfs::{Attributes, EntryKind, OpenMode, Timestamp};

use super::ShareServer;
use crate::fetch::message::{SharedFile, SharedKind};
use crate::fetch::sharing::shares::{OpenedShare, Share, io_status, nothing_shared, source_status};

/// Maximum number of entries in one page of a list.
const PAGE: usize = 256;

impl ShareServer {
    /// Returns the entry for a share itself. Blocks.
    fn describe(&self, share: &Share) -> Result<SharedFile, Status> {
        let name = share.name.clone();
        let described = match share
            .open(&self.vfs, PathBuf::new())
            .map_err(|e| source_status(&e, &name))?
        {
            OpenedShare::Directory(dir, below) => {
                dir.attributes(&below).map(|found| shared_file(name, &found))
            }
            OpenedShare::File(path) => {
                self.vfs.open(&path, OpenMode::Read).and_then(|file| file.version()).map(|found| {
                    let modified = Timestamp::from_nanos(found.modified_ns).seconds;
                    SharedFile { name, kind: SharedKind::File, size: found.len, modified }
                })
            }
        };
        described.map_err(|e| io_status(&e, &share.name))
    }

    /// Lists a shared directory, or all of them for the empty path. A file is listed alone.
    pub async fn list(
        self: Arc<Self>,
        peer: PeerIdentity,
        path: String,
    ) -> Result<impl Stream<Item = Result<Vec<SharedFile>, Status>> + Send + 'static, Status> {
        let slot = self.lists.acquire(peer.node_id).await?;
        let server = Arc::clone(&self);
        let listing = move || {
            if path.trim_matches('/').is_empty() && !server.shares.is_login() {
                let shares = server.shares.permitted(&peer);
                if shares.is_empty() {
                    return Err(nothing_shared(&peer));
                }
                let shares = shares.iter().filter_map(|share| server.describe(share).ok());
                return Ok(ShareListing::Complete(shares.collect()));
            }
            let (share, below) = server.shares.find(&peer, &path)?;
            let (dir, below) =
                match share.open(&server.vfs, below).map_err(|e| source_status(&e, &path))? {
                    OpenedShare::Directory(dir, below) => (dir, below),
                    OpenedShare::File(_) => {
                        return Ok(ShareListing::Complete(vec![server.describe(&share)?]));
                    }
                };
            let unreadable = |e: std::io::Error| io_status(&e, &path);
            let found = dir.attributes(&below).map_err(unreadable)?;
            if found.kind != EntryKind::Directory {
                let name = below.file_name().map(encode_name);
                return Ok(ShareListing::Complete(vec![shared_file(
                    name.unwrap_or_default(),
                    &found,
                )]));
            }
            let names = dir.names(&below).map_err(unreadable)?.into_iter();
            Ok(ShareListing::Directory { dir, below, names, path })
        };
        let executor = self.executor_for(&slot);
        let listing = executor.blocking(listing).await?;
        Ok(unfold((listing, slot), move |(mut listing, slot)| {
            let executor = executor.clone();
            async move {
                let (page, rest) = executor
                    .blocking(move || {
                        let page = listing.next_page();
                        (page, listing)
                    })
                    .await;
                (!page.as_ref().is_ok_and(Vec::is_empty)).then_some((page, (rest, slot)))
            }
        }))
    }
}

/// Rest of a list.
enum ShareListing {
    Complete(Vec<SharedFile>),
    Directory {
        dir: SharedDir,
        below: PathBuf,
        names: std::vec::IntoIter<std::ffi::OsString>,
        path: String,
    },
}

impl ShareListing {
    /// Returns the next entries, or none at the end. Omits those that have vanished. Blocks.
    fn next_page(&mut self) -> Result<Vec<SharedFile>, Status> {
        match self {
            Self::Complete(files) => Ok(std::mem::take(files)),
            Self::Directory { dir, below, names, path } => {
                let read = |name: std::ffi::OsString| match dir.attributes(&below.join(&name)) {
                    Ok(found) => Some(Ok(shared_file(encode_name(name), &found))),
                    Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
                    Err(e) => Some(Err(io_status(&e, path))),
                };
                names.filter_map(read).take(PAGE).collect()
            }
        }
    }
}

fn shared_file(name: String, found: &Attributes) -> SharedFile {
    let kind = match found.kind {
        EntryKind::File => SharedKind::File,
        EntryKind::Directory => SharedKind::Directory,
        EntryKind::Link => SharedKind::Link,
        EntryKind::Special => SharedKind::Special,
    };
    SharedFile { name, kind, size: found.len, modified: found.modified.seconds }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_omits_only_entries_that_have_vanished() {
        let home = tempfile::tempdir().unwrap();
        octopii_vfs::internal::write_file_durable(
            &octopii_vfs::RealVfs,
            &home.path().join("file"),
            b"",
        )
        .unwrap();
        let page = |below: &str| {
            let dir = SharedDir::open(&octopii_vfs::RealVfs::shared(), home.path()).unwrap();
            let names = vec!["missing".into()].into_iter();
            ShareListing::Directory { dir, below: below.into(), names, path: "logs".into() }
                .next_page()
        };
        assert!(page("").unwrap().is_empty());
        // Root can search every directory, but no file.
        assert!(page("file").is_err());
    }
}
