//! Wildcards in the paths of `get` and `ls`. The command matches the lists of the peer itself, so
//! the peer cannot choose a name that the user has not asked for.

use std::path::Path;

use octopii::transfer::{Exclude, FetchError, SharedFile, SharedKind, decode_name};
use octopii::{Address, Code};
use octopii_files::internal::FileNode;

use crate::exit::Failure;

/// Maximum number of matches of one path.
const MAX_MATCHES: usize = 100_000;

/// The search for the matches of one path.
pub(crate) struct WildcardSearch<'a> {
    node: &'a FileNode,
    peer: &'a Address,
    /// The matches of the current part of the path. Their names are whole paths.
    pub(crate) found: Vec<SharedFile>,
    /// The errors of the directories that the peer could not list, and of the links that it does
    /// not follow.
    pub(crate) unreadable: Vec<Failure>,
    /// The links that match the current part of the path in the place of a directory.
    links: Vec<SharedFile>,
}

impl<'a> WildcardSearch<'a> {
    pub(crate) fn new(node: &'a FileNode, peer: &'a Address) -> Self {
        Self { node, peer, found: Vec::new(), unreadable: Vec::new(), links: Vec::new() }
    }

    /// Returns false only if the peer says that `path` is absent. The next request reports or
    /// retries all other errors.
    pub(crate) async fn exists(&self, path: &str) -> bool {
        let first =
            async { self.node.list_shared(self.peer, path).await?.next().await.transpose() };
        !matches!(first.await, Err(FetchError::Refused { status, .. }) if status.code == Code::NotFound)
    }

    /// Returns the readable matches of `path` whose last name `exclude` leaves. An ssh host
    /// `follows_links` to directories, and a share does not.
    pub(crate) async fn find(
        &mut self,
        path: &str,
        exclude: &Exclude,
        follows_links: bool,
    ) -> Result<Vec<SharedFile>, Failure> {
        let mut dirs = vec![String::new()];
        let mut parts = path.split_inclusive('/').filter(|part| *part != "/").peekable();
        while let Some(part) = parts.next() {
            let is_last = parts.peek().is_none();
            for dir in &dirs {
                match self.add_matches(dir, part, is_last.then_some(exclude)).await {
                    Err(error @ FetchError::Refused { .. }) if dirs.len() > 1 => {
                        self.unreadable.push(error.into());
                    }
                    listed => listed?,
                }
                if self.found.len() + self.links.len() + self.unreadable.len() > MAX_MATCHES {
                    let advice = "fetch their directory, and select them with --include";
                    return Err(Failure::failed(format!(
                        "{part:?} matches too many entries: {advice}"
                    )));
                }
            }
            self.add_links(follows_links).await;
            if !is_last {
                dirs = self.found.drain(..).map(|dir| dir.name).collect();
            }
        }
        Ok(std::mem::take(&mut self.found))
    }

    /// Adds the links that lead to directories to the matches. If the peer follows none, each link
    /// is a failure, because the copy could lack what is behind it.
    async fn add_links(&mut self, follows_links: bool) {
        for link in std::mem::take(&mut self.links) {
            if !follows_links {
                self.unreadable.push(Failure::failed(format!(
                    "the wildcard matches the symlink {:?}, which a share does not follow: use a \
                     wildcard that leaves it out, or fetch over ssh",
                    link.name
                )));
            } else if self.exists(&link.name).await {
                self.found.push(link);
            }
        }
        self.found.sort_by(|a, b| Path::new(&a.name).cmp(Path::new(&b.name)));
    }

    /// Adds the entries of `dir` that match one `part` of a path. With a slash at its end, it
    /// matches only directories.
    pub(crate) async fn add_matches(
        &mut self,
        dir: &str,
        part: &str,
        exclude: Option<&Exclude>,
    ) -> Result<(), FetchError> {
        let mut pattern = Exclude::default();
        pattern.add(&format!("/{part}"));
        let mut entries = self.node.list_shared(self.peer, dir).await?;
        while self.found.len() + self.links.len() <= MAX_MATCHES
            && let Some(mut entry) = entries.next().await.transpose()?
        {
            let name = decode_name(&entry.name);
            let is_directory = entry.kind == SharedKind::Directory;
            let is_match =
                part.trim_end_matches('/') == entry.name || pattern.matches(Path::new(&name), true);
            // As in a shell, only a dot matches the dot of a hidden name. With an empty name or a
            // dot for a name, the copy would get that of the share, which a host chooses.
            let is_visible = Path::new(&name).file_name() == Some(&name)
                && (part.starts_with('.') || !entry.name.starts_with('.'));
            let is_excluded =
                exclude.is_some_and(|patterns| patterns.matches(Path::new(&name), is_directory));
            if !is_visible || !is_match || is_excluded {
                continue;
            }
            if !dir.is_empty() {
                entry.name = format!("{dir}/{}", entry.name);
            }
            if is_directory || !part.ends_with('/') {
                self.found.push(entry);
            } else if entry.kind == SharedKind::Link {
                self.links.push(entry);
            }
        }
        Ok(())
    }
}
