//! This program as the `SSH_ASKPASS` of a login.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::{Signal, geteuid, getppid, kill_process};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcdrain, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::{PREFERS_PROGRAM, SOCKET, USERS_PROGRAM, open_terminal};
use crate::foreign_messages::{asks_yes_or_no, names_its_subject};
use crate::machine::processes::ProcessStat;
use crate::machine::questions::is_listening;

/// Interval at which the terminal is read. macOS cannot wait for `/dev/tty`.
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// ssh reads no longer answer.
const MAX_ANSWER: usize = 1024;

/// Answers a question of ssh, if this process has been started for that.
pub fn answer_if_askpass() -> Option<ExitCode> {
    // The programs below ssh inherit its variables, and can run this one for another purpose.
    let socket = std::env::var_os(SOCKET)?;
    let [program, prompt] = std::env::args_os().collect::<Vec<_>>().try_into().ok()?;
    if Some(program) != std::env::var_os("SSH_ASKPASS") {
        return None;
    }

    let question = SshQuestion { socket, kind: QuestionKind::of(&prompt), prompt };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let answered = runtime.and_then(|runtime| runtime.block_on(question.answer_in_turn()));
    Some(answered.unwrap_or_else(|error| {
        give_up(&error);
        ExitCode::FAILURE
    }))
}

struct SshQuestion {
    socket: OsString,
    prompt: OsString,
    kind: QuestionKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QuestionKind {
    Secret,
    /// The terminal shows the answer.
    Visible,
    /// Such as the request to touch a key. It has no answer, and ssh ends the helper.
    Notice,
    /// ssh asks this only through an askpass program, and takes the lack of one for a refusal.
    Permission,
}

/// What a helper gets with its turn.
struct Turn {
    login: String,
    /// That of the command.
    terminal: OwnedFd,
}

impl QuestionKind {
    fn of(prompt: &OsStr) -> Self {
        let hint = std::env::var_os("SSH_ASKPASS_PROMPT").unwrap_or_default();
        // Before 8.2, ssh gives no hint. One that shares its connection has logged in.
        let is_shared = || is_listening(std::os::unix::process::parent_id()).unwrap_or(false);
        if hint == "none" {
            Self::Notice
        } else if hint == "confirm" || is_shared() {
            Self::Permission
        } else if asks_yes_or_no(&prompt.to_string_lossy()) {
            Self::Visible
        } else {
            Self::Secret
        }
    }
}

impl SshQuestion {
    async fn answer_in_turn(&self) -> io::Result<ExitCode> {
        if self.kind == QuestionKind::Permission {
            return Ok(ask_users_program(&self.prompt).await.unwrap_or(ExitCode::FAILURE));
        }

        let mut command = UnixStream::connect(&self.socket).await?;
        let credentials = command.peer_cred()?;
        if credentials.uid() != geteuid().as_raw() {
            return Err(io::Error::other("the socket of the command belongs to another user"));
        }
        let turn = receive_turn(&command).await?;

        // The terminal must be restored after each of these.
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut quit = signal(SignalKind::quit())?;
        tokio::select! {
            code = self.answer(turn, credentials.pid()) => return code,
            _ = command.read_u8() => {}
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = quit.recv() => {}
        }
        Err(io::ErrorKind::Interrupted.into())
    }

    async fn answer(&self, turn: Turn, command_id: Option<i32>) -> io::Result<ExitCode> {
        let mut prompt = OsString::from(format!("[{}] ", turn.login));
        prompt.push(&self.prompt);
        if std::env::var_os(PREFERS_PROGRAM).is_some_and(|it| it == "true") {
            // A password manager finds its entry by the words of ssh.
            let names_subject = names_its_subject(&self.prompt.to_string_lossy());
            return ask_users_program(if names_subject { &self.prompt } else { &prompt }).await;
        }

        // Job control does not reach the session of an old ssh.
        let until_foreground = async |is_wanted| {
            while command_id.is_none_or(is_in_foreground) != is_wanted {
                sleep(READ_INTERVAL).await;
            }
        };
        // The own terminal comes first, because `sshpass` gives ssh another one, and answers there.
        let own_terminal = open_terminal();
        let is_foreign = own_terminal.is_err();
        if is_foreign {
            until_foreground(true).await;
        }

        let device = own_terminal.unwrap_or(turn.terminal);
        if self.kind == QuestionKind::Notice {
            prompt.push("\n");
            write_all(&device.into(), prompt.as_bytes()).await?;
            return std::future::pending().await;
        }

        let is_visible = self.kind == QuestionKind::Visible;
        let terminal = TerminalPrompt::begin(device, is_visible)?;
        let mut resumed = signal(SignalKind::from_raw(Signal::CONT.as_raw()))?;
        let mut answer = loop {
            tokio::select! {
                biased;
                // After Ctrl-Z, the shell has turned the echo on again.
                _ = resumed.recv() => {}
                () = until_foreground(false), if is_foreign => until_foreground(true).await,
                answer = terminal.ask(&prompt) => break answer?,
            }
        };
        if is_visible && answer.trim_ascii().is_empty() {
            // From an askpass program, ssh takes an empty line as consent.
            answer = b"no\n".to_vec();
        }
        io::stdout().write_all(&answer)?;
        io::stdout().flush()?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Lets the user's program answer ssh. If the user cancels it, ssh goes on as it would without us.
async fn ask_users_program(prompt: &OsStr) -> io::Result<ExitCode> {
    let mut asking = Command::new(std::env::var_os(USERS_PROGRAM).unwrap_or_default());
    asking.arg(prompt).env_remove(SOCKET).stdin(Stdio::null()).kill_on_drop(true);
    let is_answered = asking.status().await?.success();
    Ok(if is_answered { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The terminal during a question. Dropping this restores its settings.
///
/// The password prompts of libraries block, so the end of the login could not cancel them.
struct TerminalPrompt {
    device: File,
    settings: Termios,
    is_visible: bool,
}

impl TerminalPrompt {
    fn begin(device: OwnedFd, is_visible: bool) -> io::Result<Self> {
        // In the background, this waits for `fg`. The settings are the shell's until then.
        tcdrain(&device)?;
        let settings = tcgetattr(&device)?;
        Ok(Self { device: device.into(), settings, is_visible })
    }

    async fn ask(&self, prompt: &OsStr) -> io::Result<Vec<u8>> {
        let mut asking = self.settings.clone();
        if !self.is_visible {
            asking.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL);
        }
        // What the user has typed before the question is no answer to it.
        tcsetattr(&self.device, OptionalActions::Flush, &asking)?;

        write_all(&self.device, prompt.as_bytes()).await?;

        let mut answer = Vec::new();
        let mut byte = [0];
        while when_ready(|| (&self.device).read(&mut byte)).await? == 1
            && !b"\r\n".contains(&byte[0])
        {
            if answer.len() < MAX_ANSWER {
                answer.extend(byte);
            }
        }
        answer.push(b'\n');
        Ok(answer)
    }
}

impl Drop for TerminalPrompt {
    fn drop(&mut self) {
        // After an error, the terminal is gone.
        if !self.is_visible {
            let _ = self.device.write_all(b"\n");
        }
        let _ = tcsetattr(&self.device, OptionalActions::Flush, &self.settings);
    }
}

async fn receive_turn(command: &UnixStream) -> io::Result<Turn> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut login = [0; MAX_ANSWER];
    let receive = || {
        Ok(recvmsg(command, &mut [IoSliceMut::new(&mut login)], &mut control, RecvFlags::empty())?)
    };
    let received = command.async_io(Interest::READABLE, receive).await;

    match (received, control.drain().next()) {
        (Ok(received), Some(RecvAncillaryMessage::ScmRights(mut descriptors))) => Ok(Turn {
            login: String::from_utf8_lossy(&login[..received.bytes]).into_owned(),
            terminal: descriptors.next().ok_or(io::ErrorKind::InvalidData)?,
        }),
        _ => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Returns false if the keys of a process's terminal are for another job, or for the shell.
fn is_in_foreground(process: i32) -> bool {
    ProcessStat::read(process).ok().is_none_or(|stat| stat.group == stat.foreground_group)
}

async fn write_all(mut terminal: &File, mut text: &[u8]) -> io::Result<()> {
    while !text.is_empty() {
        let len = when_ready(|| terminal.write(text)).await?;
        text = &text[len..];
    }
    Ok(())
}

async fn when_ready(mut call: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => sleep(READ_INTERVAL).await,
            result => return result,
        }
    }
}

/// Ends the ssh that has asked, before it sends an empty password.
fn give_up(cause: &io::Error) {
    if cause.kind() != io::ErrorKind::Interrupted {
        // The command reads this among the messages of ssh, unless it has ended.
        let _ = writeln!(io::stderr(), "cannot ask a question of ssh: {cause}");
    }

    // In this order, the parent is ssh, and no process that has adopted this one.
    let Some(parent) = getppid() else { return };
    if is_answer_awaited() {
        // An error means that it has just ended.
        let _ = kill_process(parent, Signal::TERM);
    }
}

fn is_answer_awaited() -> bool {
    let answers = io::stdout();
    let status = rustix::fs::fstat(&answers);
    let is_pipe = status.is_ok_and(|it| FileType::from_raw_mode(it.st_mode) == FileType::Fifo);
    let mut polled = [PollFd::new(&answers, PollFlags::OUT)];
    let is_polled = poll(&mut polled, Some(&Timespec::default())).is_ok();
    is_pipe && is_polled && polled[0].revents() == PollFlags::OUT
}
