//! A login: two byte streams to a command on a host, and an exit. `ssh` implements it with
//! a process. The simulator has the other implementation.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::event::EventCallback;
use crate::foreign_messages;
use crate::protocol::channel::{BoxedReader, BoxedWriter};
use crate::protocol::message::OTHER_VERSION_EXIT;

/// Logs in to hosts.
pub trait LoginProgram: Send + Sync {
    /// Begins a login. Its streams stay silent until the command runs.
    fn start(&self, command: LoginCommand<'_>) -> io::Result<LoginStreams>;

    /// Returns what the program knows about `[user@]host`. Connects to nothing. Cancel-safe.
    fn settings<'a>(
        &'a self,
        login: &'a str,
        events: &'a EventCallback,
    ) -> BoxFuture<'a, Option<SshHostConfig>>;

    /// Returns whether a shared connection is open that a login would pass. Cancel-safe.
    fn is_sharing<'a>(&'a self, _login: &'a str, _: &'a SshHostConfig) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }

    /// Waits until the questions that are open or waiting now have had their turn.
    fn until_terminal_is_free(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Waits until the dropped logins have ended.
    fn until_stopped(&self) -> BoxFuture<'_, ()>;
}

/// A running login. Dropping it ends the login.
pub trait LoginProcess: Send + Sync {
    /// Records that the command runs on the host. No question follows, and the messages so far,
    /// such as a banner, explain no later error.
    fn note_logged_in(&mut self) {}

    /// Returns whether a question has taken its turn at the terminal, or waits for it.
    fn has_asked(&self) -> bool {
        false
    }

    /// Returns whether the login is waiting for a person at this moment.
    fn question(&self) -> Question;

    /// Waits for the end of the login. The caller has closed its input.
    fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit>;
}

/// What is known about a question of a login to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// The login waits for its host.
    None,
    /// A person could have been asked out of sight, as by the ssh agent.
    Possible,
    /// The processes of the login cannot be examined.
    Unknown,
    /// The login waits for an answer.
    Open,
}

/// How the questions of a login reach the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuestionRoute {
    /// The program asks as it likes.
    Direct,
    /// Each question names its host, and waits until no other login is using the terminal.
    InTurn,
    /// A question ends the login.
    Refused,
}

/// How the user wants to log in.
#[derive(Debug, Clone, Default)]
pub struct LoginOptions {
    /// The command that logs in, as a line of the shell.
    pub(crate) line: OsString,
    /// Whether the configuration of ssh may hand the user's agent or Kerberos ticket to a host.
    pub(crate) may_forward: bool,
    /// Longest wait for a host that answers nothing.
    pub(crate) connect_timeout: Option<Duration>,
}

/// What a login runs, and where.
#[derive(Clone, Copy)]
pub struct LoginCommand<'a> {
    /// The `[user@]host`.
    pub login: &'a str,
    pub(crate) words: &'a [String],
    pub(crate) questions: QuestionRoute,
    /// Whether the login may use a connection that ssh shares.
    pub(crate) may_share: bool,
    pub(crate) settings: &'a SshHostConfig,
    pub(crate) events: &'a EventCallback,
}

/// A login that has begun.
pub struct LoginStreams {
    /// The input of the command on the host.
    pub stdin: BoxedWriter,
    /// Its output.
    pub stdout: BoxedReader,
    /// The login itself.
    pub process: Box<dyn LoginProcess>,
}

/// The settings of ssh for one host. The default is for a program whose settings are unknown.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SshHostConfig {
    /// The name or address that ssh connects to.
    pub host_name: Option<String>,
    /// Whether a connection that ssh opens for sharing continues in the background.
    pub persists: bool,
    /// Whether ssh itself connects to the host, without a jump host or a proxy command.
    pub is_direct: bool,
    /// The jump host or the proxy command.
    pub proxy: Option<String>,
    /// The jump hosts, with commas between them.
    pub jump_hosts: Option<String>,
    /// The user's `ConnectTimeout`.
    pub connect_timeout: Option<Duration>,
    /// The settings that would keep our command from running, with the values that turn them off.
    pub overrides: Vec<(&'static str, &'static str)>,
    /// Whether the program is OpenSSH 8.4 or older.
    pub is_old_version: bool,
    /// Whether a key that needs its passphrase goes to the agent, so that no later login asks.
    pub adds_keys_to_agent: bool,
    /// Whether ssh may ask for the touch of a FIDO key, which serves one login at a time.
    pub has_security_key: bool,
    /// Whether the program is known to print its errors.
    pub prints_errors: bool,
    /// Whether the program is known to encrypt its connection.
    pub encrypts: bool,
}

/// How a login has ended.
pub struct LoginExit {
    /// `None` if the program has not ended in time.
    pub(crate) status: Option<ExitStatus>,
    /// Its last messages, on one line.
    pub(crate) messages: String,
    /// The numbers of entries that the host has removed, by the position of their permit.
    pub(crate) removed: BTreeMap<u32, u64>,
    pub(crate) drop_evidence: DropEvidence,
    /// Whether the program has named a cause that says nothing about the user. Repeating any other
    /// failure can lock the user out.
    pub(crate) is_outage: bool,
    /// Whether a question has waited so long for the terminal that the login has ended.
    pub(crate) has_missed_turn: bool,
}

/// Whether a server has closed the connection before the authentication, as sshd does with a crowd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropEvidence {
    None,
    /// ssh has named no other cause. With `LogLevel ERROR`, it does not always name this one.
    NoOtherCause,
    Stated,
}

impl LoginExit {
    /// Returns the end of a program with this `status` and these last `messages`.
    pub fn new(status: ExitStatus, messages: String) -> Self {
        Self {
            status: Some(status),
            drop_evidence: DropEvidence::None,
            is_outage: foreign_messages::is_outage(&messages, true),
            messages,
            removed: BTreeMap::new(),
            has_missed_turn: false,
        }
    }

    pub(crate) fn code(&self) -> Option<i32> {
        self.status?.code()
    }

    /// Returns whether ssh has ended without an exit code of the host: it has failed, hung or been
    /// killed.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.code(), None | Some(255))
    }

    /// Returns whether a signal has ended the program.
    pub(crate) fn is_killed(&self) -> bool {
        self.status.is_some_and(|status| status.code().is_none())
            || foreign_messages::is_killed(&self.messages)
    }

    /// Returns whether the server has refused the user, or the user the server.
    pub(crate) fn is_refused(&self) -> bool {
        foreign_messages::is_refused_login(&self.messages)
    }

    /// Returns whether the program may have failed because it has no shell for the line.
    pub(crate) fn may_lack_shell(&self) -> bool {
        matches!(self.code(), Some(126 | 127)) || foreign_messages::is_not_started(&self.messages)
    }

    /// Returns whether the program has started an Octopii of another version.
    pub(crate) fn has_other_version(&self) -> bool {
        self.code() == Some(OTHER_VERSION_EXIT.into())
            || foreign_messages::is_refused_version(&self.messages)
    }

    /// Returns the messages of the program. Without any, returns its exit status or else `error`.
    pub(crate) fn reason(&self, error: &io::Error) -> String {
        let is_end =
            matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe);
        match self.status {
            Some(_) if is_end && !self.messages.is_empty() => self.messages.clone(),
            Some(status) if is_end => format!("ssh has exited ({status})"),
            _ if self.messages.is_empty() => error.to_string(),
            _ => format!("{error} ({})", self.messages),
        }
    }
}
