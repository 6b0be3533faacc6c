//! What `octopii get` learns about a source from the lists of its peer.

use std::path::{Path, PathBuf};
use std::pin::pin;

use octopii::transfer::{Exclude, SharedKind, decode_name, encode_name};

use crate::delivery::Delivery;
use crate::delivery::search::WildcardSearch;
use crate::exit::Failure;
use crate::plan::{DirectoryEntries, MAX_READ, Plan, PullContent};

const STOPPED: &str = "stopped before the transfer began";

/// A path at the peer, with its kind and size if a wildcard has matched it.
pub(super) type RemoteMatch = (String, Option<(SharedKind, u64)>);

/// Returns what to fetch for a source that the peer has at `path`: that path, or the matches that
/// `--exclude` leaves. Their destination becomes a directory. Fails without a match. Adds the
/// errors of directories to `unreadable`.
pub(super) async fn expand(
    delivery: &mut Delivery,
    plan: &mut Plan<PullContent>,
    path: String,
    unreadable: &mut Vec<Failure>,
) -> Result<Vec<RemoteMatch>, Failure> {
    let shown = plan.host().map_or_else(|| path.clone(), |host| encode_name(host.path.as_os_str()));
    let Plan { content: pull, options, .. } = plan;
    let is_other = |typed: &String| {
        *typed != path && !(pull.is_pattern && last_name(typed) == last_name(&path))
    };
    if pull.path.as_ref().is_some_and(is_other) {
        return Err(Failure::failed(
            "the host offered a different name than you requested, so nothing was written",
        ));
    }
    let mut search = WildcardSearch::new(&delivery.node, &delivery.peers[0].1);
    let expanding = async {
        if !pull.is_pattern || search.exists(&path).await {
            return Ok(vec![(path.clone(), None)]);
        }
        let exclude = pull.exclude_matches()?;
        let found = search.find(&path, &exclude, delivery.session.is_some()).await?;
        unreadable.append(&mut search.unreadable);
        // The only match must be certain.
        if pull.needs_one
            && let Some(failure) = unreadable.pop()
        {
            return Err(failure);
        }
        let advice =
            "end the destination with a slash, and leave out --as, --files-from and --watch";
        match (found.len(), pull.needs_one) {
            (0, _) => {
                let or =
                    if exclude == Exclude::default() { "" } else { ", or every match is excluded" };
                return Err(Failure::failed(format!(
                    "nothing matches {shown:?}{or}: `octopii ls` lists the files"
                )));
            }
            (1, true) => {}
            (all, true) => {
                return Err(Failure::failed(format!("{shown:?} matches {all} entries: {advice}")));
            }
            (_, false) => {
                // After a source with a slash, the plan has split the destination, which would
                // itself become the copy.
                pull.destination.extend([
                    decode_name(options.name().as_deref().unwrap_or_default()),
                    "".into(),
                ]);
                options.set_name(None);
            }
        }
        Ok(found.into_iter().map(|file| (file.name, Some((file.kind, file.size)))).collect())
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
    let part = format!("{name}/");
    let mut search = WildcardSearch::new(&delivery.node, &delivery.peers[0].1);
    let listing = search.add_matches(dir, &part, None);
    delivery.stop.guard(STOPPED, pin!(listing)).await??;
    Ok(search.found.iter().any(|found| found.name == path))
}

/// Fails if the two readings of a pattern match different entries in the directory at `path`.
pub(super) async fn check_readings(
    delivery: &mut Delivery,
    pull: &PullContent,
    path: &str,
) -> Result<(), Failure> {
    let node = &delivery.node;
    let peer = &delivery.peers[0].1;
    let list = async |below: &Path| {
        let dir = encode_name(Path::new(&decode_name(path)).join(below));
        let mut found = DirectoryEntries::new();
        let Ok(mut entries) = node.list_shared(peer, dir.trim_end_matches('/')).await else {
            return found;
        };
        while let Some(Ok(entry)) = entries.next().await {
            if found.len() >= MAX_READ {
                break;
            }
            found.push((decode_name(&entry.name), entry.kind == SharedKind::Directory));
        }
        found
    };
    delivery.stop.guard(STOPPED, pin!(pull.check_readings(path, list))).await?
}
