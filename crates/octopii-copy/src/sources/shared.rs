//! Sources that the command reaches with calls: those of an ssh host, or of a share.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use octopii_files::internal::{FetchError, FileNode, SharedFile, SharedKind};
use octopii_rpc::{Code, Status};
use octopii_ssh::internal::{Error, ErrorKind, RemoteHost};
use octopii_transfer::{decode_name, encode_name};
use octopii_transport::Address;

use super::local::{FIND, FoundPage};
use super::{
    DirectoryEntries, Found, FoundKind, MAX_MATCHES, MAX_READ, Part, SourceTree, are_matches,
    expand,
};
use crate::peer::Peer;

/// Time limit for the search of an ssh host.
const LONGEST_SEARCH: Duration = Duration::from_secs(600);

/// Limit for the paths and messages in its answer, in bytes.
const MAX_ANSWER: usize = 256 << 20;

/// Answers questions about the files of one peer.
pub struct SharedSources<'a> {
    node: &'a FileNode,
    peer: &'a Peer,
    address: Address,
}

impl<'a> SharedSources<'a> {
    /// Waits for the first login, if the peer is an ssh host.
    pub async fn open(node: &'a FileNode, peer: &'a Peer) -> Result<Self, Error> {
        let address = match peer {
            Peer::Host(host) => host.first_login().await?.into(),
            Peer::Node(_, address) => address.clone(),
        };
        Ok(Self { node, peer, address })
    }

    /// Returns the address for calls.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns for each typed path what it stands for. A wildcard can have no match. A share must
    /// list the directory of a named path to tell its kind, so it does that only if the caller
    /// `needs_kinds`.
    pub async fn find(
        &self,
        typed: &[PathBuf],
        needs_kinds: bool,
    ) -> Result<Vec<Vec<Found>>, Error> {
        let found = match self.peer {
            Peer::Host(host) => self.ask(host, typed).await?,
            Peer::Node(..) => self.search(typed, needs_kinds).await,
        };
        if !typed.iter().zip(&found).all(|(typed, found)| are_matches(typed, found)) {
            return Err(Error::failed(format!(
                "{} offered a different name than you requested, so nothing was written",
                self.peer.name()
            )));
        }
        Ok(found)
    }

    /// Returns the first entries of a directory.
    pub async fn entries(&self, dir: &Path) -> DirectoryEntries {
        let listed = self.list(dir, MAX_READ, |_| true).await.unwrap_or_default();
        listed.into_iter().map(|(name, it)| (name, it.kind == SharedKind::Directory)).collect()
    }

    /// Lets a host search. Asks again after a lost login.
    async fn ask(&self, host: &RemoteHost, typed: &[PathBuf]) -> Result<Vec<Vec<Found>>, Error> {
        loop {
            let logins = host.logins();
            let error = tokio::select! {
                biased;
                answer = self.call(host, typed) => match answer {
                    Ok(found) => return Ok(found),
                    Err(status) => Error::new(Error::from(status.clone()).kind(), format!(
                        "{}: {}",
                        host.name(),
                        status.message
                    )),
                },
                loss = host.until_lost() => loss,
            };
            self.peer.restore().await;
            if host.logins() == logins {
                return Err(host.loss().unwrap_or(error));
            }
        }
    }

    async fn call(&self, host: &RemoteHost, typed: &[PathBuf]) -> Result<Vec<Vec<Found>>, Status> {
        let addr = host.addr().expect("the first login has worked");
        let request: Vec<_> = typed.iter().map(OsString::from).collect();
        let mut pages = self.node.rpc().server_stream(addr, FIND, &request, LONGEST_SEARCH).await?;

        let mut all = vec![Vec::new(); typed.len()];
        let mut room = MAX_ANSWER;
        while let Some(page) = pages.next().await {
            let page: FoundPage = page?;
            for (at, found) in page {
                room = room.saturating_sub(found.bytes());
                let matches = all.get_mut(at).filter(|it| it.len() < MAX_MATCHES && room > 0);
                let too_many = || Status::new(Code::Internal, "the host has sent too many matches");
                matches.ok_or_else(too_many)?.push(blame(host, found));
            }
        }
        Ok(all)
    }

    async fn search(&self, typed: &[PathBuf], needs_kinds: bool) -> Vec<Vec<Found>> {
        let mut all = Vec::new();
        let mut named = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for (at, path) in typed.iter().enumerate() {
            let matches = expand(self, path).await;
            if let (None, Some(dir), Some(name)) = (&matches, path.parent(), path.file_name()) {
                named.entry(dir).or_default().entry(name).or_default().push(at);
            }
            all.push(matches.unwrap_or_else(|| vec![Found::new(path, FoundKind::Unknown)]));
        }

        for (dir, names) in named.iter().filter(|_| needs_kinds) {
            // The transfers report any error.
            let listed = self.list(dir, names.len(), |name| names.contains_key(name)).await;
            for (name, file) in listed.unwrap_or_default() {
                for &at in &names[&*name] {
                    all[at] = vec![describe(typed[at].clone(), &file)];
                }
            }
        }
        all
    }

    /// Returns up to `most` wanted entries of a directory.
    async fn list(
        &self,
        dir: &Path,
        most: usize,
        is_wanted: impl Fn(&OsStr) -> bool,
    ) -> Result<Vec<(OsString, SharedFile)>, FetchError> {
        let mut entries = self.node.list_shared(&self.address, encode_name(dir)).await?;
        let mut wanted = Vec::new();
        while wanted.len() < most
            && let Some(entry) = entries.next().await.transpose()?
        {
            let name = decode_name(&entry.name);
            if is_wanted(&name) {
                wanted.push((name, entry));
            }
        }
        Ok(wanted)
    }

    async fn matches_in(&self, dir: &Path, part: &Part<'_>) -> Result<Vec<Found>, Error> {
        let listed = self.list(dir, MAX_MATCHES + 1, |name| part.matches(name)).await;
        let mut listed = listed.map_err(|error| Error::from(error).naming(&self.peer.name()))?;
        // The shares themselves come in the order of their command.
        listed.sort_by(|(name, _), (other, _)| name.cmp(other));
        let found = |(name, file): (OsString, SharedFile)| {
            let path = part.path_in(dir, &name);
            match file.kind {
                // The copy could lack what is behind it.
                SharedKind::Link if part.needs_directory => {
                    let error = Error::failed(format!(
                        "the wildcard matches the symlink {:?}, which a share does not follow: use \
                         a wildcard that leaves it out, or fetch over ssh",
                        encode_name(dir.join(name))
                    ));
                    Some(Found::new(path, FoundKind::Missing(error)))
                }
                SharedKind::File | SharedKind::Special if part.needs_directory => None,
                _ => Some(describe(path, &file)),
            }
        };
        Ok(listed.into_iter().filter_map(found).collect())
    }
}

impl SourceTree for SharedSources<'_> {
    async fn exists(&self, path: &Path) -> bool {
        let first = self.list(path, 1, |_| true).await;
        !matches!(first, Err(FetchError::Refused { status, .. }) if status.code == Code::NotFound)
    }

    async fn matches(&self, dirs: &[PathBuf], part: &Part<'_>) -> Vec<Result<Vec<Found>, Error>> {
        join_all(dirs.iter().map(|dir| self.matches_in(dir, part))).await
    }
}

/// Adds the name of the `host` to an error that it has reported. Its exit code is not trusted.
fn blame(host: &RemoteHost, mut found: Found) -> Found {
    if let FoundKind::Refused(error) | FoundKind::Unusable(error) | FoundKind::Missing(error) =
        &mut found.kind
    {
        let kind = if error.kind() == ErrorKind::Usage { error.kind() } else { ErrorKind::Failed };
        *error = Error::new(kind, format_args!("{}: {error}", host.target().login()));
    }
    found
}

fn describe(path: PathBuf, file: &SharedFile) -> Found {
    let (kind, size) = match file.kind {
        SharedKind::File => (FoundKind::File, Some(file.size)),
        SharedKind::Directory => (FoundKind::Directory(OsString::new()), None),
        SharedKind::Link | SharedKind::Special => (FoundKind::Unknown, None),
    };
    Found { path: path.into(), kind, size, listed: Some((file.kind, file.size, file.modified)) }
}
