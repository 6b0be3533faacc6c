//! Answers the script of a host that has no suitable Octopii, until the remote side runs.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use octopii::network::Executor;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::bootstrap::{Dialogue, Step};
use super::c_library::CLibrary;
use super::channel::unexpected;
use super::event::{Event, Events};
use super::upload::{NoUpload, Upload, UploadFile, Uploads};

/// Number of places that the script tries for an upload.
const MAX_UPLOADS: usize = 5;

/// Time limit for the check of an upload.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// Uploads the program to the hosts of one command.
pub(super) struct Installer {
    may_upload: bool,
    events: Events,
    uploads: Uploads,
    /// For each `[user@]host`, whether an upload has begun. A running upload holds the lock, so a
    /// host with several roles gets only one.
    has_uploaded: Mutex<BTreeMap<String, Arc<Mutex<bool>>>>,
}

/// Why the dialogue after a login has failed.
pub(super) enum Obstacle {
    Io(io::Error),
    Upload(io::Error),
    /// The host has no suitable Octopii, and gets none for this reason.
    Missing(String),
    /// The same, but installing Octopii there is not the only next step, or none. The text has it.
    Advised(String),
}

impl From<NoUpload> for Obstacle {
    fn from(why: NoUpload) -> Self {
        match why {
            NoUpload::OtherSystem(_) | NoUpload::Unreadable(_) => Self::Missing(why.to_string()),
            NoUpload::Unavailable(_) | NoUpload::CLibrary(_) => Self::Advised(why.to_string()),
        }
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The script of one login.
struct HostScript<'a> {
    login: &'a str,
    dialogue: &'a mut Dialogue,
    has_gzip: bool,
}

impl Installer {
    pub(super) fn new(may_upload: bool, events: Events, executor: Executor) -> Self {
        Self { may_upload, events, uploads: Uploads::new(executor), has_uploaded: Mutex::default() }
    }

    /// Answers the script from its first `step` on, until the remote side runs.
    pub(super) async fn run(
        &self,
        login: &str,
        dialogue: &mut Dialogue,
        mut step: Step,
    ) -> Result<(), Obstacle> {
        if let Step::Absent { system, has_gzip, c_library } = step {
            let upload = self.uploads.select(&system, c_library).await?;
            if !self.may_upload {
                return Err(Obstacle::Missing("--no-upload forbids an upload".to_owned()));
            }
            step =
                self.install_once(&mut HostScript { login, dialogue, has_gzip }, &upload).await?;
        }

        match step {
            Step::Ready => Ok(()),
            Step::Unfit { c_library, reason } => Err(self.explain_unfit(c_library, &reason).await),
            Step::Absent { .. } | Step::Library => Err(Obstacle::Upload(unexpected())),
        }
    }

    /// Uploads the program, unless another login to the same host has left it in the cache.
    async fn install_once(
        &self,
        host: &mut HostScript<'_>,
        upload: &Upload,
    ) -> Result<Step, Obstacle> {
        let turn = Arc::clone(self.has_uploaded.lock().await.entry(host.login.into()).or_default());
        let mut has_uploaded = turn.lock().await;
        if *has_uploaded {
            host.dialogue.search_again().await?;
            let step = host.next_step(Duration::ZERO).await?;
            if !matches!(step, Step::Absent { .. }) {
                return Ok(step);
            }
        }
        *has_uploaded = true;

        let login = host.login;
        let size = self.uploads.content(&upload.program, host.has_gzip).await?.len() as u64;
        (self.events)(Event::Uploading { login, binary: upload.program.measured, size });
        let _ending = UploadGuard { events: &self.events, login };
        for _ in 0..MAX_UPLOADS {
            let step = self.fill_place(host, upload).await?;
            if !matches!(step, Step::Absent { .. }) {
                return Ok(step);
            }
        }
        Err(Obstacle::Upload(unexpected()))
    }

    /// Sends the program, and its libraries if the script asks for them.
    async fn fill_place(
        &self,
        host: &mut HostScript<'_>,
        upload: &Upload,
    ) -> Result<Step, Obstacle> {
        let begun = Instant::now();
        for file in std::iter::once(&upload.program).chain(&upload.libraries) {
            self.send(host, file).await?;
            // The last megabytes still wait in ssh. They need less time than all the others.
            let step = host.next_step(begun.elapsed()).await?;
            if step != Step::Library {
                return Ok(step);
            }
        }
        host.dialogue.end_libraries().await.map_err(Obstacle::Upload)?;
        host.next_step(Duration::ZERO).await
    }

    async fn send(&self, host: &mut HostScript<'_>, file: &UploadFile) -> Result<(), Obstacle> {
        let content = self.uploads.content(file, host.has_gzip).await?;
        let login = host.login;
        let size = content.len() as u64;
        let on_progress = |sent| (self.events)(Event::UploadProgress { login, sent, size });
        host.dialogue.upload(file, content, on_progress).await.map_err(Obstacle::Upload)
    }

    async fn explain_unfit(&self, c_library: CLibrary, reason: &str) -> Obstacle {
        let failure = format!(
            "the uploaded binary does not run there ({}; deleting the host's cache, normally \
             ~/.cache/octopii, repeats the upload)",
            reason.escape_debug()
        );
        match self.uploads.own_obstacle(c_library).await {
            Some(why) => Obstacle::Advised(format!("{failure}; {why}")),
            None => Obstacle::Missing(failure),
        }
    }
}

impl HostScript<'_> {
    async fn next_step(&mut self, extra_time: Duration) -> Result<Step, Obstacle> {
        let step = timeout(CHECK_TIMEOUT + extra_time, self.dialogue.next()).await;
        step.map_err(io::Error::from).flatten().map_err(Obstacle::Upload)
    }
}

/// Reports the end of an upload, also if a signal has stopped it.
struct UploadGuard<'a> {
    events: &'a Events,
    login: &'a str,
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        (self.events)(Event::UploadEnded { login: self.login });
    }
}
