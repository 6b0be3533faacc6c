//! Answers the script of a host that has no suitable Octopii, until the remote side runs.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use octopii_transport::Executor;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

use super::bootstrap::{ScriptStep, ScriptStreams};
use super::silence::{LoginTimeout, NAME_SILENT_HOST, StepLimit, sleep_awake};
use crate::event::{Event, EventCallback};
use crate::protocol::channel::unexpected;
use crate::upload::c_library::CLibrary;
use crate::upload::{NoUploadReason, ProgramUpload, UploadCache, UploadFile};

/// Number of places that the script tries for an upload.
const MAX_UPLOADS: usize = 5;

/// Size of the pieces of an upload, and time limit for each of them.
const PIECE: usize = 64 << 10;
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// ssh takes an upload in bursts of about 100 kB. This is the time for one at 100 kbit/s.
const BURST_TIME: Duration = Duration::from_secs(8);

/// Time limit for the check of an upload.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

/// Uploads the program to the hosts of one command.
pub(super) struct Installer {
    may_upload: bool,
    pace: UploadPace,
    events: EventCallback,
    uploads: UploadCache,
    /// For each `[user@]host`, whether an upload has begun. A running upload holds the lock, so a
    /// host with several roles gets only one.
    has_uploaded: Mutex<BTreeMap<String, Arc<Mutex<bool>>>>,
}

/// Why the dialogue after a login has failed.
pub(super) enum InstallError {
    Io(io::Error),
    Upload(io::Error),
    /// The host has no suitable Octopii, and gets none for this reason.
    Missing(String),
    /// The same, but installing Octopii there is not the only next step, or none. The text has it.
    Advised(String),
}

impl From<NoUploadReason> for InstallError {
    fn from(why: NoUploadReason) -> Self {
        match why {
            NoUploadReason::OtherSystem(_) | NoUploadReason::Unreadable(_) => {
                Self::Missing(why.to_string())
            }
            NoUploadReason::Unavailable(_) | NoUploadReason::CLibrary(_) => {
                Self::Advised(why.to_string())
            }
        }
    }
}

impl From<io::Error> for InstallError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The script of one login.
struct HostScript<'a> {
    login: &'a str,
    streams: &'a mut ScriptStreams,
    has_gzip: bool,
    pace: &'a UploadPace,
    notice: SilenceNotice<'a>,
}

/// Tells the user, once, that a host has stopped during its upload.
struct SilenceNotice<'a> {
    events: &'a EventCallback,
    login: &'a str,
    was_given: bool,
}

/// Tells a silent host from one that shares a slow link with the other uploads.
struct UploadPace {
    timeout: LoginTimeout,
    /// Signals that ssh has taken a piece for any host.
    has_moved: Notify,
}

impl Installer {
    pub(super) fn new(
        may_upload: bool,
        timeout: LoginTimeout,
        events: EventCallback,
        executor: Executor,
    ) -> Self {
        Self {
            may_upload,
            pace: UploadPace { timeout, has_moved: Notify::new() },
            events,
            uploads: UploadCache::new(executor),
            has_uploaded: Mutex::default(),
        }
    }

    /// Answers the script from its first `step` on, until the remote side runs.
    pub(super) async fn run(
        &self,
        login: &str,
        streams: &mut ScriptStreams,
        mut step: ScriptStep,
    ) -> Result<(), InstallError> {
        if let ScriptStep::Absent { system, has_gzip, c_library } = step {
            let upload = self.uploads.select(&system, c_library).await?;
            if !self.may_upload {
                return Err(InstallError::Missing("--no-upload forbids an upload".to_owned()));
            }
            let notice = SilenceNotice { events: &self.events, login, was_given: false };
            let mut host = HostScript { login, streams, has_gzip, pace: &self.pace, notice };
            step = self.install_once(&mut host, &upload).await?;
        }

        match step {
            ScriptStep::Ready => Ok(()),
            ScriptStep::Unfit { c_library, reason } => {
                Err(self.explain_unfit(c_library, &reason).await)
            }
            ScriptStep::Absent { .. } | ScriptStep::Library => {
                Err(InstallError::Upload(unexpected()))
            }
        }
    }

    /// Uploads the program, unless another login to the same host has left it in the cache.
    async fn install_once(
        &self,
        host: &mut HostScript<'_>,
        upload: &ProgramUpload,
    ) -> Result<ScriptStep, InstallError> {
        let turn = Arc::clone(self.has_uploaded.lock().await.entry(host.login.into()).or_default());
        let mut has_uploaded = turn.lock().await;
        if *has_uploaded {
            host.write(b"again\n").await?;
            let step = host.next_step(Duration::ZERO).await?;
            if !matches!(step, ScriptStep::Absent { .. }) {
                return Ok(step);
            }
        }
        *has_uploaded = true;

        let login = host.login;
        let size = self.uploads.content(&upload.program, host.has_gzip).await?.len() as u64;
        (self.events)(Event::Uploading { login, binary: upload.original, size });
        let _ending = UploadGuard { events: &self.events, login };
        for _ in 0..MAX_UPLOADS {
            let step = self.fill_place(host, upload).await?;
            if !matches!(step, ScriptStep::Absent { .. }) {
                return Ok(step);
            }
        }
        Err(InstallError::Upload(unexpected()))
    }

    /// Sends the program, and its libraries if the script asks for them.
    async fn fill_place(
        &self,
        host: &mut HostScript<'_>,
        upload: &ProgramUpload,
    ) -> Result<ScriptStep, InstallError> {
        let begun = Instant::now();
        for file in std::iter::once(&upload.program).chain(&upload.libraries) {
            self.send(host, file).await?;
            // The last megabytes still wait in ssh. They need less time than all the others.
            let step = host.next_step(begun.elapsed()).await?;
            if step != ScriptStep::Library {
                return Ok(step);
            }
        }
        // An empty line follows the last library.
        host.write(b"\n").await?;
        host.next_step(Duration::ZERO).await
    }

    async fn send(&self, host: &mut HostScript<'_>, file: &UploadFile) -> Result<(), InstallError> {
        let content = self.uploads.content(file, host.has_gzip).await?;
        let size = content.len() as u64;
        let UploadFile { measured, name, .. } = file;
        let header = format!("{} {} {size} {name}\n", measured.digest, measured.size);
        host.write(header.as_bytes()).await?;

        let mut sent = 0;
        for piece in content.chunks(PIECE) {
            host.write(piece).await?;
            sent += piece.len() as u64;
            (self.events)(Event::UploadProgress { login: host.login, sent, size });
        }
        Ok(())
    }

    async fn explain_unfit(&self, c_library: CLibrary, reason: &str) -> InstallError {
        let failure = format!(
            "the uploaded binary does not run there ({}; deleting the host's cache, normally \
             ~/.cache/octopii, repeats the upload)",
            reason.escape_debug()
        );
        match self.uploads.own_obstacle(c_library).await {
            Some(why) => InstallError::Advised(format!("{failure}; {why}")),
            None => InstallError::Missing(failure),
        }
    }
}

impl HostScript<'_> {
    async fn next_step(&mut self, extra_time: Duration) -> Result<ScriptStep, InstallError> {
        let limit = self.pace.timeout.limit(CHECK_TIMEOUT).plus(extra_time);
        let step = limit.run(self.streams.next());
        self.notice.during(step, sleep_awake(extra_time + NAME_SILENT_HOST)).await
    }

    async fn write(&mut self, piece: &[u8]) -> Result<(), InstallError> {
        let writing = self.pace.run(self.streams.stdin.write_all(piece));
        self.notice.during(writing, self.pace.until_standstill(NAME_SILENT_HOST)).await
    }
}

impl SilenceNotice<'_> {
    /// Waits for a `step` of the upload. Names the host if `silence` completes first.
    async fn during<T>(
        &mut self,
        step: impl Future<Output = io::Result<T>>,
        silence: impl Future<Output = ()>,
    ) -> Result<T, InstallError> {
        let mut step = pin!(step);
        tokio::select! {
            result = &mut step => return result.map_err(InstallError::Upload),
            () = silence, if !self.was_given => (self.events)(Event::Silent { login: self.login }),
        }
        self.was_given = true;
        step.await.map_err(InstallError::Upload)
    }
}

impl UploadPace {
    /// Waits until no upload has moved for this `time`.
    async fn until_standstill(&self, time: Duration) {
        loop {
            tokio::select! {
                () = self.has_moved.notified() => {}
                () = sleep_awake(time) => return,
            }
        }
    }

    /// Waits for one `write`. The user's limit counts only while no upload moves.
    async fn run(&self, write: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let silence = self.timeout.limit(WRITE_TIMEOUT).plus(BURST_TIME);
        let total = StepLimit::fixed(silence.time.max(WRITE_TIMEOUT));
        tokio::select! {
            biased;
            () = self.until_standstill(silence.time) => return Err(silence.error()),
            written = total.run(write) => written?,
        }
        self.has_moved.notify_waiters();
        Ok(())
    }
}

/// Reports the end of an upload, also if a signal has stopped it.
struct UploadGuard<'a> {
    events: &'a EventCallback,
    login: &'a str,
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        (self.events)(Event::UploadEnded { login: self.login });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;
    use crate::login::silence::is_user_timeout;

    #[tokio::test(start_paused = true)]
    async fn upload_times_out_when_no_other_one_explains_its_silence() {
        let timeout = LoginTimeout::AtMost(Duration::from_secs(3));
        let pace = UploadPace { timeout, has_moved: Notify::new() };
        let write = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            Ok(())
        };
        let steady = async {
            for _ in 0..20 {
                pace.run(write(1)).await.unwrap();
            }
        };

        let begun = Instant::now();
        let ((), crowded, stuck) = tokio::join!(steady, pace.run(write(19)), pace.run(pending()));
        crowded.unwrap();
        assert!(is_user_timeout(&stuck.unwrap_err()));
        assert_eq!(begun.elapsed().as_secs(), 33);
    }
}
