//! `octopii cluster restore` and `recover`.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};

use octopii::internal::{BackupMark, restored_mark, unrestored_versions};
use octopii::raft::{Recovery, RestoreOptions, restore_with};
use octopii::transfer::display_path;
use serde_json::json;

use crate::exit::Failure;
use crate::identity;
use crate::output::log::{ADVICE, STDERR};
use crate::output::{CommandLine, Output};

#[expect(clippy::disallowed_methods, reason = "the file can be a pipe")]
pub(super) fn restore(
    output: Output,
    path: &Path,
    dir: &Path,
    releases: Option<PathBuf>,
    is_forced: bool,
) -> Result<(), Failure> {
    let mut options = RestoreOptions::default();
    if let Some(releases) = releases {
        options = options.releases_from(releases);
    }
    if is_forced {
        options = options.force();
    }
    let restored = if path == "-" && io::stdin().is_terminal() {
        return Err(Failure::failed(
            "a backup is binary data, so a terminal cannot be used: name a file, or use a pipe",
        ));
    } else if path == "-" {
        restore_with(dir, &mut io::stdin(), &options)
    } else {
        let unreadable = |e| Failure::failed(format!("cannot read {}: {e}", path.display()));
        restore_with(dir, &mut File::open(path).map_err(unreadable)?, &options)
    };
    let start = CommandLine::new("node --data-dir").path(dir);
    let revision = restored.map_err(Failure::failed)?;
    let mark = restored_mark(dir).map_err(Failure::failed)?;
    let mut tokens = Vec::new();
    for token in octopii::raft::restored_http_tokens(dir).map_err(Failure::failed)? {
        let id = format!("{:016x}", token.id());
        tracing::warn!(
            target: ADVICE,
            "the HTTP token {:?} works again, even if it was revoked after the backup: \
             `octopii http-token revoke {id}` revokes it again",
            token.name
        );
        tokens.push(json!({ "id": id, "name": token.name, "expires": token.expires }));
    }
    let missing = unrestored_versions(dir).map_err(Failure::failed)?;
    for (name, version) in &missing {
        tracing::warn!(
            target: ADVICE,
            "the backup lacks the files of version {version} of the release {name}: before you \
             start the node, repeat the restore with --releases DIR, or publish that version again"
        );
    }

    let dir = display_path(dir);
    output.result(
        format_args!(
            "{dir} has the state of revision {revision}. Start its node as the only member, then \
             let the other nodes join:\n  {start} --authority FILE --id ID --member ID=ADDRESS \
             --bind ADDRESS"
        ),
        &json!({
            "revision": revision,
            "http_tokens": tokens,
            "missing_versions": missing,
            "diverged": mark.map(|mark| mark == BackupMark::Diverged),
            "disputed": mark.map(|mark| mark == BackupMark::Disputed),
        }),
    );
    Ok(())
}

/// The other members are asked with the identity in the file `identity`, or else with the node's.
pub(super) fn open_recovery(
    dir: &Path,
    identity: Option<&Path>,
    is_forced: bool,
) -> Result<Recovery, Failure> {
    let recovery = Recovery::open(dir).map_err(Failure::failed)?;
    Ok(match identity {
        _ if is_forced => recovery.force(),
        Some(path) => recovery.identity(identity::read_configured(Some(path))?),
        None => recovery,
    })
}

pub(super) fn recover(
    output: Output,
    mut recovery: Recovery,
    releases: Option<&Path>,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let node = recovery.node_id();
    let mut others = recovery.survivor().members.clone();
    let last = recovery.survivor().last_log.unwrap_or(0);
    others.remove(&node);
    let mut removed: Vec<_> =
        others.iter().map(|(id, addr)| format!("node {id} at {addr}")).collect();
    let earlier = recovery.survivor().earlier_member;
    removed.extend(
        earlier.map(|id| format!("node {id} and the other members of its earlier cluster")),
    );
    let is_diverged = recovery.survivor().is_diverged;
    if removed.is_empty() && !is_diverged && !recovery.survivor().is_disputed {
        return Err(Failure::failed(format!(
            "node {node} is the only member already, so there is nothing to recover: start it"
        )));
    }
    recovery.check().map_err(Failure::failed)?;
    if !removed.is_empty() {
        STDERR.line(format_args!(
            "Node {node} becomes the only member. This removes {} for good.",
            removed.join(", ")
        ));
    }
    STDERR.line(format_args!(
        "This node's Raft log ends with entry {last}. Acknowledged writes that have not reached \
         this node are lost, including revocations of HTTP tokens.\n\
         Writes in this node's log take effect, even if they were never acknowledged."
    ));
    if is_diverged {
        STDERR.line(
            "This node has diverged from the majority, so it can lack acknowledged writes that are \
             in its log. The recovery makes its state that of the cluster, and the node no longer \
             counts as diverged. If another node has survived, recover that one instead.",
        );
    }
    let is_disputed = recovery.survivor().is_disputed;
    if is_disputed {
        STDERR.line(
            "This node differs from another member, and no majority has decided between them, so \
             it can lack acknowledged writes that are in its log. The recovery decides for the \
             state of this node.",
        );
    }
    // The next start can rebuild a damaged store from the log, so an error must not prevent the
    // recovery.
    let missing = recovery.missing_versions(releases).inspect_err(|error| {
        STDERR.line(format_args!(
            "This node's releases cannot be read, so check them with `octopii release list` after \
             you start the node: {error}"
        ));
    });
    for (name, version) in missing.iter().flatten() {
        STDERR.line(format_args!(
            "This node does not have version {version} of the release {name}: publish that \
             version again."
        ));
    }
    if !is_confirmed {
        STDERR.push(b"Type yes to continue: ");
        let answer = io::stdin().lock().take(256).lines().next();
        if !answer.is_some_and(|line| line.is_ok_and(|line| line.trim() == "yes")) {
            return Err(Failure::failed("nothing was changed"));
        }
    }
    recovery.commit().map_err(Failure::failed)?;
    output.result(
        format_args!(
            "start node {node} with its usual command, then let new nodes join; never start the \
             removed nodes again"
        ),
        &json!({
            "node": node,
            "last_log": last,
            "removed": others.keys().collect::<Vec<_>>(),
            "missing_versions": missing.ok(),
            "diverged": is_diverged,
            "disputed": is_disputed,
        }),
    );
    Ok(())
}
