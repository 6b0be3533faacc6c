//! `octopii cluster backup`, `restore` and `recover`.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Seek, Write};
use std::path::Path;

use futures_util::future::LocalBoxFuture;
use octopii::internal::{BackupMark, restored_mark};
use octopii::raft::{Backup, Recovery};
use octopii::transfer::{Digest, display_path};
use octopii::vfs::{RealVfs, Vfs};
use octopii::{Client, Code};
use octopii_sha256::internal::Sha256;
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{MustFinish, StopSignal};
use serde_json::{Value, json};

use crate::context;
use crate::exit::{Failure, FailureKind};
use crate::members::ClusterStatus;
use crate::output::log::{ADVICE, STDERR};
use crate::output::{CommandLine, Output, RawStdout, bytes, counted};

/// Number of times that a backup to a file can begin again.
const MAX_RETRIES: usize = 2;

pub(super) async fn save(
    client: &Client,
    output: Output,
    path: &Path,
    releases: Option<&Path>,
) -> Result<(), Failure> {
    let stop = StopSignal::listen()?;
    let saving = async {
        if path != "-" {
            save_file(client, path, releases)
                .await
                .map(|(line, object)| output.result(line, &object))
        } else if io::stdout().is_terminal() {
            Err(Failure::failed(
                "a backup is binary data, so a terminal cannot be used: name a file, or use a pipe",
            ))
        } else {
            let copying = async { copy(client, client.backup().await?, &mut RawStdout).await };
            with_releases(client, Box::pin(copying), releases)
                .await
                .map(|(line, object)| output.aside(true).result(line, &object))
        }
    };
    tokio::select! {
        biased;
        saved = saving => saved,
        () = stop.0 => Err(Failure::new(FailureKind::Stopped, "the backup was interrupted")),
    }
}

/// Gives the file its name only when it is complete, verified and durable.
async fn save_file(
    client: &Client,
    path: &Path,
    releases: Option<&Path>,
) -> Result<(String, Value), Failure> {
    if path.exists() {
        return Err(Failure::failed(format!("{} exists: choose another name", path.display())));
    }
    let failed =
        |e: io::Error| Failure::failed(format!("cannot write {}: {}", path.display(), e.kind()));
    let dir = path.parent().filter(|dir| *dir != "").unwrap_or(Path::new("."));
    if dir.try_exists().is_ok_and(|exists| !exists) {
        return Err(Failure::failed(format!(
            "cannot write {}: create its directory first",
            path.display()
        )));
    }
    // A slow write or sync blocks this task, and an exit would leave the temporary file behind.
    let _writing = MustFinish::begin();
    let mut file = tempfile::Builder::new()
        .prefix(".octopii-backup-")
        .suffix(".new")
        .tempfile_in(dir)
        .map_err(failed)?;
    let summary =
        with_releases(client, Box::pin(copy_to_file(client, file.as_file_mut())), releases).await?;
    file.as_file().sync_data().map_err(failed)?;
    file.persist_noclobber(path).map_err(|e| failed(e.error))?;
    match RealVfs.sync_dir(dir) {
        // A share can lack a sync of directories.
        Err(e) if e.kind() != io::ErrorKind::InvalidInput => Err(failed(e)),
        _ => Ok(summary),
    }
}

/// Waits for `copying`, and also copies the versions of the releases to `dir`. Without it, warns of
/// them.
async fn with_releases(
    client: &Client,
    copying: LocalBoxFuture<'_, Result<(String, Value), Failure>>,
    dir: Option<&Path>,
) -> Result<(String, Value), Failure> {
    let Some(dir) = dir else {
        let summary = copying.await?;
        let names: Vec<_> = match client.releases().list().await {
            // An earlier release, or another state machine.
            Err(status)
                if matches!(status.code, Code::Unimplemented | Code::FailedPrecondition) =>
            {
                Vec::new()
            }
            Err(status) => vec![format!("unknown, because {}", status.message)],
            Ok(releases) => releases.iter().map(|release| release.name().to_owned()).collect(),
        };
        if !names.is_empty() {
            tracing::warn!(
                target: ADVICE,
                "the backup does not include the files of the releases ({}): add --releases DIR",
                names.join(", ")
            );
        }
        return Ok(summary);
    };
    let (summary, (versions, size), lost) =
        Box::pin(context::releases(client, LinkPolicy::Insecure).mirror(dir, copying)).await?;
    for (name, version) in &lost {
        tracing::warn!(
            target: ADVICE,
            "no member has a copy of version {version} of the release {name}, so that version is \
             missing from the backup"
        );
    }
    let (line, mut object) = summary?;
    object["releases"] = json!({ "versions": versions, "bytes": size, "lost": lost });
    Ok((
        format!(
            "{line}\n{} of releases in {}: {}, verified",
            counted(versions, "version"),
            display_path(dir),
            bytes(size)
        ),
        object,
    ))
}

/// Like [`copy`], but begins again if the node breaks off. The client then prefers another one.
async fn copy_to_file(client: &Client, file: &mut File) -> Result<(String, Value), Failure> {
    let mut causes = Vec::new();
    loop {
        let failure = match copy(client, client.backup().await?, file).await {
            Err(failure) if failure.kind == FailureKind::Unreachable => failure,
            copied => return copied,
        };
        if causes.len() == MAX_RETRIES || causes.contains(&failure.to_string()) {
            return Err(failure);
        }
        tracing::warn!(
            target: ADVICE,
            "restarting the backup from the beginning, because this attempt failed: {failure}"
        );
        causes.push(failure.to_string());
        file.set_len(0).and_then(|()| file.rewind()).map_err(unwritable)?;
    }
}

fn unwritable(error: impl Display) -> Failure {
    Failure::failed(format!("cannot write the backup: {error}"))
}

/// Writes a backup, and returns its description as text and as JSON.
async fn copy(
    client: &Client,
    mut backup: Backup,
    out: &mut impl Write,
) -> Result<(String, Value), Failure> {
    let is_disputed = warn_of_dispute(client).await;
    let mut hasher = Sha256::new();
    let mut size = 0;
    while let Some(part) = backup.next().await? {
        out.write_all(&part).map_err(unwritable)?;
        hasher.update(&part);
        size += part.len() as u64;
    }
    out.flush().map_err(unwritable)?;
    let revision = backup.revision();
    let digest = Digest(hasher.digest());
    let line =
        format!("backup of revision {revision}: {}, verified, SHA-256 {digest}", bytes(size));
    let object = json!({
        "revision": revision,
        "bytes": size,
        "sha256": digest.to_string(),
        "diverged": backup.is_diverged(),
        "disputed": is_disputed,
    });
    Ok((line, object))
}

/// Warns if members differ and no majority has decided between them, and returns whether they do.
/// Returns `None` if no member sends a report. The backup then continues.
async fn warn_of_dispute(client: &Client) -> Option<bool> {
    // Each member compares itself with the leader, so the leader knows of every difference.
    let cluster = ClusterStatus::query_leader(client).await;
    let cluster = cluster.inspect_err(|e| tracing::debug!("cannot get the status: {e}")).ok()?;
    let reports = cluster.reports(client).await;
    if reports.is_empty() {
        return None;
    }

    let verdict = cluster.verdict(None, &reports);
    let is_disputed = !verdict.standing.disputed.is_empty();
    if is_disputed {
        tracing::warn!(
            target: ADVICE,
            "this backup can lack acknowledged writes, because no majority has decided which \
             member has the right state ({}): see `octopii cluster status`",
            verdict.consistency.ailments().join(", ")
        );
    }
    Some(is_disputed)
}

#[expect(clippy::disallowed_methods, reason = "the file can be a pipe")]
pub(super) fn restore(output: Output, path: &Path, dir: &Path) -> Result<(), Failure> {
    let restored = if path == "-" && io::stdin().is_terminal() {
        return Err(Failure::failed(
            "a backup is binary data, so a terminal cannot be used: name a file, or use a pipe",
        ));
    } else if path == "-" {
        octopii::raft::restore(dir, &mut io::stdin())
    } else {
        let unreadable = |e| Failure::failed(format!("cannot read {}: {e}", path.display()));
        octopii::raft::restore(dir, &mut File::open(path).map_err(unreadable)?)
    };
    let start = CommandLine::new("node --data-dir").path(dir);
    let revision = restored.map_err(Failure::failed)?;
    let mark = restored_mark(dir).map_err(Failure::failed)?;
    let doubt = match mark {
        Some(BackupMark::Diverged) => Some("had diverged from the majority"),
        Some(BackupMark::Disputed) => Some("differed from another member"),
        Some(BackupMark::Unmarked) | None => None,
    };
    if let Some(doubt) = doubt {
        tracing::warn!(
            target: ADVICE,
            "this backup is from a node that {doubt}, so it can lack acknowledged writes: if you \
             have a backup from another node, consider that one"
        );
    }
    let mut tokens = Vec::new();
    for token in octopii::raft::restored_http_tokens(dir).map_err(Failure::failed)? {
        let id = format!("{:016x}", token.id());
        tracing::warn!(
            target: ADVICE,
            "the HTTP token {:?} works again, even if it was revoked after the backup: `octopii http-token revoke {id}` revokes it again",
            token.name
        );
        tokens.push(json!({ "id": id, "name": token.name, "expires": token.expires }));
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
            "diverged": mark.map(|mark| mark == BackupMark::Diverged),
            "disputed": mark.map(|mark| mark == BackupMark::Disputed),
        }),
    );
    Ok(())
}

pub(super) fn recover(
    output: Output,
    dir: &Path,
    releases: Option<&Path>,
    is_confirmed: bool,
) -> Result<(), Failure> {
    let recovery = Recovery::open(dir).map_err(Failure::failed)?;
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
    if removed.is_empty() && !is_diverged {
        return Err(Failure::failed(format!(
            "node {node} is the only member already, so there is nothing to recover: start it"
        )));
    }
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
             version again, or copy it from a backup."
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
