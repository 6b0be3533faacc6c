//! Passes the questions of ssh to the terminal, one at a time and in order with its messages.
//!
//! Each ssh gets this program as its `SSH_ASKPASS`, and so does the ssh for its jump host. That
//! *helper* connects to a socket of its login, waits for its turn, and asks the user. The answer
//! never passes the command.
//!
//! ssh takes a helper that fails for an empty password, and sends that to the server. A helper that
//! cannot ask therefore ends its ssh.
//!
//! A shared connection can outlive the command, and ask whether another ssh may use it. The helper
//! needs no command for that: it starts the program that ssh would have started.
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
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::login::SshHostConfig;
use super::questions::has_terminal;
use crate::private_dir::private_dir;

/// Variable with the socket of a login. If it is empty, the first question ends the login.
const SOCKET: &str = "OCTOPII_ASKPASS_SOCKET";

/// Variables with the askpass program that ssh could use by itself, and with whether it would
/// prefer that to the terminal.
const USERS_PROGRAM: &str = "OCTOPII_USERS_ASKPASS";
const PREFERS_PROGRAM: &str = "OCTOPII_PREFERS_ASKPASS";

/// Where builds of OpenSSH expect their askpass program.
const DEFAULT_PROGRAMS: [&str; 5] = [
    "/usr/bin/ssh-askpass",
    "/usr/libexec/openssh/ssh-askpass",
    "/usr/lib/ssh/ssh-askpass",
    "/usr/libexec/ssh/ssh-askpass",
    "/usr/X11R6/bin/ssh-askpass",
];

/// The path at the first login. After an upgrade, the system would name a deleted file.
static OWN_PROGRAM: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    let path = std::env::current_exe().ok()?;
    // Behind an explicit loader, that is the loader.
    let is_own = !path.file_name()?.as_encoded_bytes().starts_with(b"ld");
    is_own.then_some(path)
});

/// Time for a helper to restore the terminal.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// A helper with a question.
pub(super) struct WaitingHelper(UnixStream);

/// What ssh would do with the user's variables.
struct UsersAskpass {
    is_allowed: bool,
    is_preferred: bool,
}

/// Returns whether the helper can ask as ssh would. That can change while a command runs.
pub(crate) fn is_usable() -> bool {
    // Only ssh knows the path of its default program.
    let needs_default =
        UsersAskpass::read().is_preferred && std::env::var_os("SSH_ASKPASS").is_none();
    has_terminal() && !needs_default && own_program().is_ok() && private_dir().is_ok()
}

/// Makes `ssh` and the programs below it use the helper. Without a `socket`, that refuses.
pub(super) fn apply(
    ssh: &mut Command,
    socket: Option<PathBuf>,
    settings: &SshHostConfig,
) -> io::Result<()> {
    let users = UsersAskpass::read();
    let installed = || DEFAULT_PROGRAMS.into_iter().find(|path| Path::new(path).exists());
    let program = std::env::var_os("SSH_ASKPASS").or_else(|| installed().map(OsString::from));
    let program = program.unwrap_or_default();
    ssh.env(USERS_PROGRAM, if users.is_allowed { program } else { OsString::new() });
    ssh.env(PREFERS_PROGRAM, users.is_preferred.to_string());
    ssh.env(SOCKET, socket.unwrap_or_default());
    ssh.env("SSH_ASKPASS", own_program()?);
    ssh.env("SSH_ASKPASS_REQUIRE", "force");
    if settings.is_old_version && !is_set("DISPLAY") {
        // Without this variable, it starts no askpass program.
        ssh.env("DISPLAY", "none");
    }
    Ok(())
}

impl WaitingHelper {
    pub(super) async fn accept(listener: &UnixListener) -> io::Result<Self> {
        Ok(Self(listener.accept().await?.0))
    }

    /// Gives the helper its turn and the name of its host, and waits until it has ended. Cancel-safe.
    pub(super) async fn ask(&mut self, login: &str) -> io::Result<()> {
        // The helper of an old ssh is in another session, and cannot open the terminal itself.
        let terminal = open_terminal()?;
        let descriptors = [terminal.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));

        // An error means that the helper has ended.
        let name = [IoSlice::new(login.as_bytes())];
        if sendmsg(&self.0, &name, &mut control, SendFlags::empty()).is_ok() {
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

/// ssh could not follow `/proc/PID/exe` if this program has capabilities.
pub(super) fn own_program() -> io::Result<&'static PathBuf> {
    let path = OWN_PROGRAM.as_ref().filter(|path| path.is_file());
    path.ok_or_else(|| io::Error::other("the file of this program is gone"))
}

fn open_terminal() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    Ok(rustix::fs::open("/dev/tty", flags, Mode::empty())?)
}

impl UsersAskpass {
    fn read() -> Self {
        let has_screen = is_set("DISPLAY") || is_set("WAYLAND_DISPLAY");
        let requirement = std::env::var("SSH_ASKPASS_REQUIRE").unwrap_or_default();
        match requirement.to_lowercase().as_str() {
            "force" => Self { is_allowed: true, is_preferred: true },
            "prefer" => Self { is_allowed: has_screen, is_preferred: has_screen },
            "never" => Self { is_allowed: false, is_preferred: false },
            _ => Self { is_allowed: has_screen, is_preferred: false },
        }
    }
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}
