//! Passes the questions of several ssh processes to one terminal, one at a time.
//!
//! Each ssh gets a symlink to this program as its `SSH_ASKPASS`, and so does the ssh for its jump
//! host. That *helper* connects to a socket beside the symlink, waits for its turn, and asks the
//! user. The answer never passes the command.
//!
//! ssh takes a helper that fails for an empty password, and sends that to the server. A helper
//! without an answer therefore ends its ssh.
//!
//! If `-e` names another program than `ssh`, its questions can appear together. A login that could
//! be asking out of sight, through the agent or after a message of ssh, gets at least a minute on a
//! terminal or a desktop, except in `octopii rsync`. On macOS, the question of a single host cannot
//! be seen, so its login gets five minutes.

pub(crate) mod helper;

use std::ffi::OsString;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::login::SshHostConfig;
use crate::private_dir::private_dir;

/// Names in the directory of a login. The program knows by the first that it is the helper.
const HELPER: &str = "octopii-askpass";
const SOCKET: &str = "turn";

/// Variable with the askpass program that the user wants in place of the terminal.
const USERS_PROGRAM: &str = "OCTOPII_USERS_ASKPASS";

/// Time for a helper to restore the terminal.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The directory with the helper of one login. Unless it [listens](Self::listen), the first
/// question ends the login.
pub(super) struct AskpassDir(TempDir);

/// A helper with a question.
pub(super) struct WaitingHelper(UnixStream);

impl AskpassDir {
    pub(super) fn create() -> io::Result<Self> {
        let dir = private_dir()?;
        symlink(own_program()?, dir.path().join(HELPER))?;
        Ok(Self(dir))
    }

    pub(super) fn listen(&self) -> io::Result<UnixListener> {
        UnixListener::bind(self.0.path().join(SOCKET))
    }

    /// Makes `ssh` and the programs below it use the helper.
    pub(super) fn apply(&self, ssh: &mut Command, settings: &SshHostConfig) {
        match users_program() {
            Some(program) => ssh.env(USERS_PROGRAM, program),
            None => ssh.env_remove(USERS_PROGRAM),
        };
        ssh.env("SSH_ASKPASS", self.0.path().join(HELPER));
        ssh.env("SSH_ASKPASS_REQUIRE", "force");
        if settings.is_old_version && std::env::var_os("DISPLAY").is_none() {
            // Without this variable, it starts no askpass program.
            ssh.env("DISPLAY", "none");
        }
    }
}

impl WaitingHelper {
    pub(super) async fn accept(listener: &UnixListener) -> io::Result<Self> {
        Ok(Self(listener.accept().await?.0))
    }

    /// Gives the helper its turn, and waits until it has ended. Cancel-safe.
    pub(super) async fn ask(&mut self) -> io::Result<()> {
        // The helper of an old ssh is in another session, and cannot open the terminal itself.
        let terminal = open_terminal()?;
        let descriptors = [terminal.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));

        // An error means that the helper has ended.
        if sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::empty()).is_ok() {
            self.until_ended().await;
        }
        Ok(())
    }

    /// Ends the helper, and with it the ssh that has asked.
    pub(super) async fn cancel(mut self) {
        if self.0.shutdown().await.is_ok()
            && timeout(CANCEL_TIMEOUT, self.until_ended()).await.is_err()
        {
            tracing::debug!(target: "octopii::ssh::process", "a cancelled question stays open");
        }
    }

    /// Cancel-safe.
    pub(super) async fn until_ended(&mut self) {
        // The helper writes nothing, so each result means its end.
        drop(self.0.read_u8().await);
    }
}

/// On Linux, the result stays valid if the file is replaced.
fn own_program() -> io::Result<PathBuf> {
    match std::fs::canonicalize("/proc/self") {
        Ok(process) => Ok(process.join("exe")),
        Err(_) => std::env::current_exe(),
    }
}

fn open_terminal() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    Ok(rustix::fs::open("/dev/tty", flags, Mode::empty())?)
}

/// Returns the askpass program that ssh itself would prefer to the terminal.
fn users_program() -> Option<OsString> {
    let has_screen = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|it| std::env::var_os(it).is_some());
    let requirement = std::env::var("SSH_ASKPASS_REQUIRE").ok()?.to_lowercase();
    let is_preferred = requirement == "force" || (requirement == "prefer" && has_screen);
    is_preferred.then(|| std::env::var_os("SSH_ASKPASS").unwrap_or("ssh-askpass".into()))
}
