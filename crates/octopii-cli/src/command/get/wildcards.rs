//! Wildcards in the sources of `octopii get`. The command matches the lists of the peer itself, so the peer cannot
//! choose a name that the user has not asked for.

use std::path::Path;
use std::pin::pin;

use octopii::transfer::{Exclude, FetchError, SharedKind, decode_name};
use octopii::{Address, Code, OctopiiNode};

use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::files::WILDCARDS;

/// Maximum number of matches of one source.
const MAX_MATCHES: usize = 100_000;

const STOPPED: &str = "stopped before the transfer began";

/// Returns the matches of `pattern` that `exclude` leaves, or `None` if it is an ordinary path. Fails without a match.
pub(super) async fn expand(
    delivery: &mut Delivery,
    pattern: &str,
    exclude: Exclude,
) -> Result<Option<Vec<String>>, Failure> {
    let (node, peer) = (&delivery.node, &delivery.peers[0].1);
    let expanding = async {
        if !pattern.contains(WILDCARDS) || exists(node, peer, pattern).await {
            return Ok(None);
        }
        let mut paths = vec![String::new()];
        let mut parts = pattern.split_inclusive('/').filter(|part| *part != "/").peekable();
        while let Some(part) = parts.next() {
            paths = matches(node, peer, &paths, part, parts.peek().is_none().then_some(&exclude)).await?;
        }
        match paths.is_empty() {
            true => {
                Err(Failure::failed(format!("nothing matches {pattern:?}: `octopii ls` lists the files")))
            }
            false => Ok(Some(paths)),
        }
    };
    delivery.stop.guard(STOPPED, pin!(expanding)).await?
}

/// Returns whether the peer has a directory at `path`.
pub(super) async fn is_directory(delivery: &mut Delivery, path: &str) -> Result<bool, Failure> {
    let path = path.trim_matches('/');
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    let (dirs, part) = ([dir.to_owned()], format!("{name}/"));
    let listing = matches(&delivery.node, &delivery.peers[0].1, &dirs, &part, None);
    Ok(delivery.stop.guard(STOPPED, pin!(listing)).await??.iter().any(|found| found == path))
}

/// Returns false only if the peer says that `path` is absent. The fetch reports or retries all other errors.
async fn exists(node: &OctopiiNode, peer: &Address, path: &str) -> bool {
    let first = async { node.list_shared(peer, path).await?.next().await.transpose() };
    !matches!(first.await, Err(FetchError::Refused { status, .. }) if status.code == Code::NotFound)
}

/// Returns the entries of `dirs` that match one `part` of a path. With a slash at its end, it matches only directories.
async fn matches(
    node: &OctopiiNode,
    peer: &Address,
    dirs: &[String],
    part: &str,
    exclude: Option<&Exclude>,
) -> Result<Vec<String>, Failure> {
    let (mut pattern, mut found) = (Exclude::default(), Vec::new());
    pattern.add(&format!("/{part}"));
    for dir in dirs {
        let mut entries = node.list_shared(peer, dir).await?;
        while let Some(entry) = entries.next().await.transpose()? {
            let (name, is_directory) = (decode_name(&entry.name), entry.kind == SharedKind::Directory);
            let is_match = |patterns: &Exclude| patterns.matches(Path::new(&name), is_directory);
            let is_literal = part.strip_suffix('/').filter(|_| is_directory).unwrap_or(part) == entry.name;
            // As in a shell, only a dot matches the dot of a hidden name.
            let is_visible =
                !entry.name.contains('/') && (part.starts_with('.') || !entry.name.starts_with('.'));
            if is_visible && (is_literal || is_match(&pattern)) && !exclude.is_some_and(is_match) {
                found.push(if dir.is_empty() { entry.name } else { format!("{dir}/{}", entry.name) });
            }
            if found.len() > MAX_MATCHES {
                return Err(Failure::failed(format!(
                    "{part:?} matches too many entries: fetch their directory with --include"
                )));
            }
        }
    }
    Ok(found)
}
