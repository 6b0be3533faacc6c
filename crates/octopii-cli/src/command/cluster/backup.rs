//! `octopii cluster backup`.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Seek, Write};
use std::path::Path;

use futures_util::future::LocalBoxFuture;
use octopii::Client;
use octopii::raft::{Backup, BackupOptions, SavedReleases};
use octopii::transfer::{Digest, display_path};
use octopii::vfs::{RealVfs, Vfs};
use octopii_sha256::internal::Sha256;
use octopii_ssh::internal::paths::LinkPolicy;
use octopii_ssh::internal::{MustFinish, StopSignal};
use serde_json::{Value, json};

use crate::context;
use crate::exit::{Failure, FailureKind};
use crate::output::log::ADVICE;
use crate::output::{Output, RawStdout, bytes, counted, make_stdout_private};

/// Number of times that a backup to a file can begin again.
const MAX_RETRIES: usize = 2;

pub(super) struct BackupJob<'a> {
    pub(super) client: &'a Client,
    pub(super) options: BackupOptions,
    /// The directory for the releases, if they are not part of the backup.
    pub(super) releases: Option<&'a Path>,
    pub(super) is_forced: bool,
}

/// The result of a backup, as text and as JSON.
struct BackupSummary {
    lines: String,
    object: Value,
}

impl BackupJob<'_> {
    pub(super) async fn save(&self, output: Output, path: &Path) -> Result<(), Failure> {
        let stop = StopSignal::listen()?;
        let saving = async {
            let is_piped = path == "-";
            let summary =
                if is_piped { self.save_to_stdout().await } else { self.save_file(path).await };
            let BackupSummary { lines, object } = summary?;
            output.aside(is_piped).result(lines, &object);
            Ok(())
        };
        tokio::select! {
            biased;
            saved = saving => saved,
            () = stop.0 => Err(Failure::new(FailureKind::Stopped, "the backup was interrupted")),
        }
    }

    async fn save_to_stdout(&self) -> Result<BackupSummary, Failure> {
        if io::stdout().is_terminal() {
            return Err(Failure::failed(
                "a backup is binary data, so a terminal cannot be used: name a file, or use a pipe",
            ));
        }
        make_stdout_private()?;
        let copying = async { copy(self.begin().await?, &mut RawStdout).await };
        self.with_releases(Box::pin(copying)).await
    }

    /// Gives the file its name only when it is complete, verified and durable.
    async fn save_file(&self, path: &Path) -> Result<BackupSummary, Failure> {
        if path.exists() {
            return Err(Failure::failed(format!("{} exists: choose another name", path.display())));
        }
        let failed = |e: io::Error| {
            Failure::failed(format!("cannot write {}: {}", path.display(), e.kind()))
        };
        let dir = path.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."));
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
        let summary = self.with_releases(Box::pin(self.copy_to_file(file.as_file_mut()))).await?;
        file.as_file().sync_data().map_err(failed)?;
        file.persist_noclobber(path).map_err(|e| failed(e.error))?;
        match RealVfs.sync_dir(dir) {
            // A share can lack a sync of directories.
            Err(e) if e.kind() != io::ErrorKind::InvalidInput => Err(failed(e)),
            _ => Ok(summary),
        }
    }

    /// Waits for `copying`, and then copies the releases to their own directory, if they have one.
    async fn with_releases(
        &self,
        copying: LocalBoxFuture<'_, Result<BackupSummary, Failure>>,
    ) -> Result<BackupSummary, Failure> {
        let Some(dir) = self.releases else { return copying.await };
        let releases = context::releases(self.client, LinkPolicy::Insecure);
        let (summary, (versions, size), lost) = Box::pin(releases.mirror(dir, copying)).await?;
        let mut summary = summary?;
        if !self.is_forced {
            SavedReleases::check_complete(&lost)?;
        }
        summary.add_releases(&display_path(dir), versions, size, &lost);
        Ok(summary)
    }

    async fn begin(&self) -> Result<Backup, Failure> {
        Ok(self.client.backup_with(self.options).await?)
    }

    /// Like [`copy`], but begins again if the node breaks off. The client then prefers another one.
    async fn copy_to_file(&self, file: &mut File) -> Result<BackupSummary, Failure> {
        let mut retries = 0;
        loop {
            let failure = match copy(self.begin().await?, file).await {
                Err(failure) if failure.kind() == FailureKind::Unreachable => failure,
                copied => return copied,
            };
            if retries == MAX_RETRIES {
                return Err(failure);
            }
            tracing::warn!(
                target: ADVICE,
                "restarting the backup from the beginning, because this attempt failed: {failure}"
            );
            retries += 1;
            file.set_len(0).and_then(|()| file.rewind()).map_err(unwritable)?;
        }
    }
}

impl BackupSummary {
    fn add_releases(
        &mut self,
        place: &dyn Display,
        versions: u64,
        size: u64,
        lost: &[(String, u64)],
    ) {
        for (name, version) in lost {
            tracing::warn!(
                target: ADVICE,
                "no member has a copy of version {version} of the release {name}, so that version \
                 is missing from the backup"
            );
        }
        self.object["releases"] = json!({ "versions": versions, "bytes": size, "lost": lost });
        let versions = counted(versions, "version");
        self.lines += &format!("\n{versions} of releases in {place}: {}, verified", bytes(size));
    }
}

fn unwritable(error: impl Display) -> Failure {
    Failure::failed(format!("cannot write the backup: {error}"))
}

async fn copy(mut backup: Backup, out: &mut impl Write) -> Result<BackupSummary, Failure> {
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
    let mut summary = BackupSummary {
        lines: format!(
            "backup of revision {revision}: {}, verified, SHA-256 {digest}",
            bytes(size)
        ),
        object: json!({
            "revision": revision,
            "bytes": size,
            "sha256": digest.to_string(),
            "diverged": backup.is_diverged(),
        }),
    };
    if let Some(saved) = backup.releases().filter(|it| it.versions > 0 || !it.lost.is_empty()) {
        summary.add_releases(&"the backup", saved.versions, saved.bytes, &saved.lost);
    }
    if backup.is_diverged() {
        summary.lines += "\nit has a doubtful state, and no files of releases";
    }
    Ok(summary)
}
