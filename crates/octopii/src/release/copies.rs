//! Copies of versions outside a follower: downloads, backups, and the check of the holders.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use futures_util::future::{BoxFuture, join_all};
use octopii_files::internal::releases::{
    FILES, VerifyDepth, VersionRepository, device, failed, installed, is_transient,
};
use octopii_macros::compile_once;
use octopii_raft::internal::releases::{Change, Content};
use octopii_rpc::{Code, Status};
use octopii_transfer::{Digest, display_path};
use octopii_transport::NodeId;
use octopii_vfs::internal::create_dir_all_durable;
use serde::Serialize;

use super::handle::{ReleaseSnapshot, Releases, find};
use super::status::readable;
use crate::release::protocol::{Read, Work};
use crate::release::requests::WantedVersion;
use crate::service::Member;

/// Number of attempts to copy a version, a second apart.
const ATTEMPTS: u32 = 5;

readable! {
    /// The result of the check of one copy.
    Finding {
        /// Returns the number of the version.
        version(): u64,
        /// Returns the member.
        node(): NodeId,
        /// Returns the damage, or the reason why the member has no copy or has not answered.
        error(as_deref -> Option<&str>): Option<String>,
    }
}

impl Releases {
    /// Copies a version, by default the current one, into the new or empty directory `dir`, and
    /// returns its number. The directory appears complete, verified and durable. Its files have no
    /// write bits.
    pub async fn get(
        &self,
        name: &str,
        version: Option<u64>,
        dir: impl AsRef<Path>,
    ) -> Result<u64, Status> {
        self.download(name, version, dir.as_ref().to_owned()).await
    }

    fn download<'a>(
        &'a self,
        name: &'a str,
        version: Option<u64>,
        dir: PathBuf,
    ) -> BoxFuture<'a, Result<u64, Status>> {
        Box::pin(async move {
            let record = self.record(name).await?;
            let (version, known) = find(&record, version)?;
            let content = known.content;
            // The new directory replaces an empty one, and must not replace a link to it.
            let dir = self
                .transfers
                .blocking(&self.transfers.vfs, move |vfs| vfs.canonicalize(&dir).unwrap_or(dir))
                .await;
            let refuse = |why| {
                Status::new(Code::FailedPrecondition, format!("{} {why}", display_path(&dir)))
            };
            let mounted = refuse("is a mount point: specify a new directory inside it");
            let own = dir
                .file_name()
                .ok_or_else(|| refuse("does not end in a directory name: specify a new directory"))?
                .to_owned();
            let parent = Path::new(".").join(&dir).with_file_name("");
            let taken = refuse("exists: specify a new or empty directory");
            // A later call continues in the same place. Another release has other numbers.
            let hidden = temporary_name(&own);
            let at = dir.clone();
            let below = hidden.clone();
            let open = move |vfs: &std::sync::Arc<dyn octopii_vfs::Vfs>| match vfs.metadata(&at) {
                Ok(_) if !vfs.read_dir(&at).is_ok_and(|names| names.is_empty()) => Err(taken),
                Ok(_) if device(&**vfs, &at) != device(&**vfs, &parent) => Err(mounted),
                _ => Ok((
                    VersionRepository::create(vfs, &parent.join(below))?,
                    VersionRepository::open(vfs, &parent)?,
                )),
            };
            let (repository, parent) = self.transfers.blocking(&self.transfers.vfs, open).await?;
            if let Err(error) = self.copy(&repository, name, version, content).await {
                // Only arrived files are worth keeping for the next call.
                if let Err(e) = self
                    .transfers
                    .blocking(&repository, |repository| repository.remove_if_empty(None))
                    .await
                {
                    tracing::debug!("cannot remove an empty directory: {e}");
                }
                return Err(error);
            }
            let publish = move |parent: &VersionRepository| {
                parent.extract(&hidden, &installed(version).join(FILES), own.as_ref())
            };
            self.transfers.blocking(&parent, publish).await?;
            Ok(version)
        })
    }

    /// Runs `backup` while the cluster removes no version, and then copies every version to `dir`,
    /// in the layout of a member. Returns the number and the size of the versions, and those that
    /// have no holder.
    #[doc(hidden)]
    pub async fn mirror<T>(
        &self,
        dir: &Path,
        backup: impl Future<Output = T>,
    ) -> Result<(T, (u64, u64), Vec<(String, u64)>), Status> {
        let root = dir.to_owned();
        self.transfers
            .blocking(&self.transfers.vfs, move |vfs| {
                create_dir_all_durable(&**vfs, &root).map_err(failed(&root))
            })
            .await?;
        let mirroring = async {
            let outcome = backup.await;
            let mut total = (0, 0);
            let mut lost = Vec::new();
            for record in self.client.read_releases(&Read::default()).await?.stored.records {
                octopii_raft::internal::releases::check_name(&record.name)
                    .map_err(|why| Status::new(Code::DataLoss, why))?;
                let path = dir.join(&record.name);
                let repository = self
                    .transfers
                    .blocking(&self.transfers.vfs, move |vfs| VersionRepository::create(vfs, &path))
                    .await?;
                for (version, known) in
                    record.versions.into_iter().filter(|(_, it)| it.is_committed)
                {
                    if known.holders.is_empty() {
                        lost.push((record.name.clone(), version));
                        continue;
                    }
                    self.copy(&repository, &record.name, version, known.content).await?;
                    total = (total.0 + 1, total.1 + known.content.bytes);
                }
            }
            Ok((outcome, total, lost))
        };
        self.pinned("", self.client.change_release("", Change::Pin).await?, Box::pin(mirroring))
            .await
    }

    #[compile_once]
    async fn copy(
        &self,
        repository: &VersionRepository,
        name: &str,
        version: u64,
        content: Content,
    ) -> Result<(), Status> {
        let mut attempts = 1..ATTEMPTS;
        let on_progress = self.on_progress.as_ref();
        loop {
            let wanted = WantedVersion {
                repository,
                name,
                version,
                content,
                depth: VerifyDepth::Full,
                room: u64::MAX,
                on_progress,
            };
            match self.client.obtain(&self.transfers, wanted).await {
                Err(error) if is_transient(&error) && attempts.next().is_some() => {
                    self.client.executor().sleep(std::time::Duration::from_secs(1)).await;
                }
                Err(error) if is_transient(&error) => {
                    return Err(Status::new(Code::Unavailable, error.message).nested());
                }
                ended => return ended.map(drop),
            }
        }
    }

    /// Makes every member verify its copy of a version, by default of all versions. Returns one
    /// finding for each version and member. A member withdraws a damaged copy, and gets it again
    /// from another member.
    #[compile_once]
    pub async fn verify(&self, name: &str, version: Option<u64>) -> Result<Vec<Finding>, Status> {
        let (ReleaseSnapshot { record, .. }, view) = self.read(name, None, false).await?;
        let committed =
            record.versions.iter().filter(|(_, it)| it.is_committed).map(|(version, _)| *version);
        let versions: Vec<_> =
            committed.filter(|own| version.is_none_or(|version| version == *own)).collect();
        find(&record, version.or(versions.first().copied()))?;
        let mut findings = Vec::new();
        for version in versions {
            let checks = view
                .members
                .iter()
                .map(async |member| (member.id, self.check(member, name, version).await));
            for (node, checked) in join_all(checks).await {
                let trouble = record.versions[&version].troubles.get(&node);
                let error = match checked {
                    Err(error) if error.code == Code::PermissionDenied => return Err(error),
                    checked => checked.err().map(|error| trouble.cloned().unwrap_or(error.message)),
                };
                findings.push(Finding { version, node, error });
            }
        }
        Ok(findings)
    }

    async fn check(&self, member: &Member, name: &str, version: u64) -> Result<(), Status> {
        match self
            .client
            .begin_work(self.client.reach(member).await?, (name, version, Work::Verify))
            .await?
        {
            Some(call) => call.finish(None).await,
            None => Ok(()),
        }
    }
}

/// Returns the name of the directory for the unfinished download to `destination`. A finished
/// download removes that directory, so no two destinations may share it.
fn temporary_name(destination: &OsStr) -> PathBuf {
    let start: String = destination.to_string_lossy().chars().take(50).collect();
    if destination == start.as_str() {
        return format!(".octopii-get-{start}.new").into();
    }
    let digest = Digest::of(destination.as_encoded_bytes()).to_string();
    format!(".octopii-get-{start}-{}.new", &digest[..16]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_destination_has_its_own_temporary_name() {
        assert_eq!(temporary_name("site".as_ref()), Path::new(".octopii-get-site.new"));

        let start = "🐙".repeat(60);
        let blue = temporary_name(format!("{start}-blue").as_ref());
        let green = temporary_name(format!("{start}-green").as_ref());
        assert_ne!(blue, green);
        assert!(green.as_os_str().len() <= 255);
    }
}
