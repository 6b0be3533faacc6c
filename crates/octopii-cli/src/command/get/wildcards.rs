//! Wildcards in the sources of `octopii get`. The command matches the lists of the peer itself, so the peer cannot
//! choose a name that the user has not asked for.

use std::path::{Path, PathBuf};
use std::pin::pin;

use octopii::transfer::{Exclude, FetchError, SharedKind, decode_name, encode_name};
use octopii::{Address, Code, OctopiiNode};

use crate::delivery::Delivery;
use crate::exit::Failure;
use crate::plan::{Entries, MAX_READ, Plan, Pull};

/// Maximum number of matches of one source.
const MAX_MATCHES: usize = 100_000;

const STOPPED: &str = "stopped before the transfer began";

/// A path at the peer, with its kind and size if a wildcard has matched it.
pub(super) type Match = (String, Option<(SharedKind, u64)>);

/// Returns what to fetch for a source that the peer has at `path`: that path, or the matches that `--exclude` leaves.
/// Their destination becomes a directory. Fails without a match.
pub(super) async fn expand(
    delivery: &mut Delivery,
    plan: &mut Plan<Pull>,
    path: String,
) -> Result<Vec<Match>, Failure> {
    let shown = plan.host().map_or_else(|| path.clone(), |host| encode_name(host.path.as_os_str()));
    let Plan { content: pull, options, .. } = plan;
    let is_other =
        |typed: &String| *typed != path && !(pull.is_pattern && last_name(typed) == last_name(&path));
    if pull.path.as_ref().is_some_and(is_other) {
        return Err(Failure::failed(
            "the host offers another name than the requested one, so nothing was written",
        ));
    }
    let node = &delivery.node;
    let peer = &delivery.peers[0].1;
    let expanding = async {
        if !pull.is_pattern || exists(node, peer, &path).await {
            return Ok(vec![(path.clone(), None)]);
        }
        let mut found = vec![Match::default()];
        let exclude = pull.exclude_matches()?;
        let mut parts = path.split_inclusive('/').filter(|part| *part != "/").peekable();
        while let Some(part) = parts.next() {
            found = matches(node, peer, &found, part, parts.peek().is_none().then_some(&exclude)).await?;
        }
        let advice = "end the destination with a slash, and leave out --as, --files-from and --watch";
        match (found.len(), pull.needs_one) {
            (0, _) => {
                let or = if exclude == Exclude::default() { "" } else { ", or every match is excluded" };
                return Err(Failure::failed(format!(
                    "nothing matches {shown:?}{or}: `octopii ls` lists the files"
                )));
            }
            (1, true) => {}
            (all, true) => return Err(Failure::failed(format!("{shown:?} matches {all} entries: {advice}"))),
            (_, false) => {
                // After a source with a slash, the plan has split the destination, which would itself become the copy.
                pull.destination
                    .extend([decode_name(options.name().as_deref().unwrap_or_default()), "".into()]);
                options.set_name(None);
            }
        }
        Ok(found)
    };
    delivery.stop.guard(STOPPED, pin!(expanding)).await?
}

pub(super) fn last_name(path: &str) -> PathBuf {
    Path::new(&decode_name(path)).file_name().unwrap_or_default().into()
}

/// Returns whether the peer has a directory at `path`.
pub(super) async fn is_directory(delivery: &mut Delivery, path: &str) -> Result<bool, Failure> {
    let path = path.trim_matches('/');
    let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
    let dirs = [(dir.to_owned(), None)];
    let part = format!("{name}/");
    let listing = matches(&delivery.node, &delivery.peers[0].1, &dirs, &part, None);
    Ok(delivery.stop.guard(STOPPED, pin!(listing)).await??.iter().any(|(found, _)| found == path))
}

/// Warns of each pattern whose two readings match different entries in the directory at `path`.
pub(super) async fn warn_of_readings(
    delivery: &mut Delivery,
    pull: &Pull,
    path: &str,
) -> Result<(), Failure> {
    let node = &delivery.node;
    let peer = &delivery.peers[0].1;
    let list = async |below: &Path| {
        let dir = encode_name(Path::new(&decode_name(path)).join(below));
        let mut found = Entries::new();
        let Ok(mut entries) = node.list_shared(peer, dir.trim_end_matches('/')).await else { return found };
        while let Some(Ok(entry)) = entries.next().await.filter(|_| found.len() < MAX_READ) {
            found.push((decode_name(&entry.name), entry.kind == SharedKind::Directory));
        }
        found
    };
    delivery.stop.guard(STOPPED, pin!(pull.warn_of_readings(path, list))).await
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
    dirs: &[Match],
    part: &str,
    exclude: Option<&Exclude>,
) -> Result<Vec<Match>, Failure> {
    let mut pattern = Exclude::default();
    let mut found = Vec::new();
    pattern.add(&format!("/{part}"));
    for (dir, _) in dirs {
        let mut entries = node.list_shared(peer, dir).await?;
        while let Some(entry) = entries.next().await.transpose()? {
            let name = decode_name(&entry.name);
            let is_directory = entry.kind == SharedKind::Directory;
            let is_match = |patterns: &Exclude| patterns.matches(Path::new(&name), is_directory);
            let is_literal = part.strip_suffix('/').filter(|_| is_directory).unwrap_or(part) == entry.name;
            // As in a shell, only a dot matches the dot of a hidden name. With an empty name or a dot for a name, the copy
            // would get that of the share, which a host chooses.
            let is_visible = Path::new(&name).file_name() == Some(&name)
                && (part.starts_with('.') || !entry.name.starts_with('.'));
            if is_visible && (is_literal || is_match(&pattern)) && !exclude.is_some_and(is_match) {
                let path = if dir.is_empty() { entry.name } else { format!("{dir}/{}", entry.name) };
                found.push((path, Some((entry.kind, entry.size))));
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
