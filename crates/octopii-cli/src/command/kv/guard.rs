//! The guard of `octopii kv lock` and `kv hold`: a process between the holder of the key and its
//! command.
//!
//! A holder that is killed or stopped cannot end the command. The guard does it then. If the guard
//! is killed, the holder does it. They exchange lines of JSON over a socket, which the command does
//! not inherit.
//!
//! Holder and guard both adopt orphans. A process group would miss daemons, and take the terminal
//! from the command.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use octopii_ssh::internal::{ProcessStat, command_with_inherited_signals};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getppid, kill_process, setpgid, wait};
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::descendants::DescendantProcesses;

/// First argument of a guard.
const FLAG: &str = "--guard-lock";

/// Time for which processes can continue after the command has ended, such as a program that
/// compresses its output.
const LINGER: Duration = Duration::from_secs(2);

/// Time between SIGTERM and SIGKILL for these processes.
const GRACE: Duration = Duration::from_secs(5);

/// Longest time for which the guard does not notice a suspend, which timers do not count.
const WAKE_CHECK: Duration = Duration::from_millis(200);

/// Message of the holder.
#[derive(Serialize, Deserialize)]
pub(super) enum GuardInstruction {
    /// The lock lasts until this time of [`now`].
    RunUntil(Duration),
    /// Asks the command to end.
    Stop,
    /// Sends SIGUSR1 to the command. Servers use it and SIGUSR2 to reopen their logs, for example.
    User1,
    User2,
}

/// Last message of the guard. Except after `Failed`, no process of the command is left.
#[derive(Serialize, Deserialize)]
pub(super) enum GuardReport {
    /// The command has ended with this wait status. `has_leftovers` is true if the guard had to end
    /// other processes.
    Ended {
        status: i32,
        has_leftovers: bool,
    },
    Lost,
    Failed(String),
}

/// Returns a time that all processes of the machine share. It continues during a suspend.
pub(super) fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Returns the command that starts a guard. It connects to the abstract socket `socket`.
pub(super) fn command(socket: &str, guarded: &[OsString]) -> Command {
    // This path stays valid if the program was replaced during a long wait.
    let mut command = Command::new("/proc/self/exe");
    let start = command_with_inherited_signals(&guarded[0]);
    command.arg0("lock-guard").args([FLAG, socket]);
    command.arg(start.get_program()).args(start.get_args()).args(&guarded[1..]);
    command
}

pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    to.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
}

/// Returns the next message, or `None` if the other process is gone. Cancel-safe.
pub(super) async fn receive<T: DeserializeOwned>(
    from: &mut Lines<BufReader<impl AsyncRead + Unpin>>,
) -> Option<T> {
    serde_json::from_str(&from.next_line().await.ok()??).ok()
}

/// Runs this process as a guard, if its arguments say so.
pub(crate) fn run_if_requested() -> Option<ExitCode> {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let [flag, socket, program, args @ ..] = &args[..] else { return None };
    if flag != FLAG {
        return None;
    }
    // With another name, the guard survives `killall -9 octopii`.
    let _ = rustix::thread::set_name(c"lock-guard");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let served = runtime
        .and_then(|runtime| runtime.block_on(serve(socket, Command::new(program).args(args))));
    // The holder reports a guard that ends without a report.
    Some(if served.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn serve(socket: &OsString, command: &mut Command) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(socket.as_encoded_bytes())?;
    let holder = std::os::unix::net::UnixStream::connect_addr(&address)?;
    holder.set_nonblocking(true)?;
    let mut holder = UnixStream::from_std(holder)?;
    if holder.peer_cred()?.pid() != getppid().map(|pid| pid.as_raw_nonzero().get()) {
        return Err(io::ErrorKind::NotConnected.into());
    }
    let descendants = DescendantProcesses::adopt()?;
    let report = supervise(&mut holder, &descendants, command).await;
    let report =
        descendants.kill().await.and(report).unwrap_or_else(|e| GuardReport::Failed(e.to_string()));
    send(&mut holder, &report).await
}

/// The command stays in the process group of the holder, so it can use the terminal. Signals to
/// this group, such as that of Ctrl-Z, must not reach the guard, so it leaves before the command
/// can start a daemon.
fn spawn_and_leave_group(command: &mut Command) -> io::Result<Pid> {
    // A group outside of the namespace has the number 0, and can only be inherited. The `getpgrp`
    // of rustix cannot return that number.
    if let group @ 1.. = ProcessStat::read("self")?.group {
        setpgid(None, None)?;
        command.process_group(group);
    }
    let child = Pid::from_child(&command.spawn()?);
    setpgid(None, None)?;
    Ok(child)
}

/// Runs the command until all its processes have ended, or until they must be killed.
async fn supervise(
    holder: &mut UnixStream,
    descendants: &DescendantProcesses,
    command: &mut Command,
) -> io::Result<GuardReport> {
    let mut orders = BufReader::new(holder).lines();
    let mut ended = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut until = match receive(&mut orders).await {
        Some(GuardInstruction::RunUntil(until)) if now() < until => until,
        _ => return Ok(GuardReport::Lost),
    };
    let child = spawn_and_leave_group(command)?;
    // If a service manager sends these signals to every process, they must not end the guard.
    let _ignored = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
    let mut status = None;
    let mut is_stopping = false;
    let mut has_leftovers = false;
    // Time of the next signal for the processes that outlive the command.
    let mut next_signal = None;
    loop {
        match (wait(WaitOptions::NOHANG), status) {
            (Ok(Some((pid, found))), None) if pid == child => {
                status = Some(found.as_raw());
                next_signal = Some(if is_stopping { now() } else { now() + LINGER });
                continue;
            }
            (Ok(Some(_)), _) => continue,
            (Ok(None), _) => {}
            (Err(Errno::CHILD), Some(status)) => {
                return Ok(GuardReport::Ended { status, has_leftovers });
            }
            (Err(e), _) => return Err(e.into()),
        }
        let must_stop = tokio::select! {
            biased;
            order = receive(&mut orders) => match order {
                Some(GuardInstruction::RunUntil(later)) => {
                    until = later;
                    false
                }
                Some(GuardInstruction::Stop) => true,
                Some(order) => {
                    let signal = if matches!(order, GuardInstruction::User1) { Signal::USR1 } else { Signal::USR2 };
                    // A command of another user refuses the signal.
                    let _ = status.is_none().then(|| kill_process(child, signal));
                    false
                }
                None => return Ok(GuardReport::Lost),
            },
            () = sleep(until.saturating_sub(now()).min(WAKE_CHECK)) => {
                if now() >= until {
                    return Ok(GuardReport::Lost);
                }
                false
            }
            _ = ended.recv() => false,
            // A service manager signals every process of the service.
            _ = terminate.recv() => true,
            () = sleep(next_signal.unwrap_or_default().saturating_sub(now())), if next_signal.is_some() => {
                descendants.signal(if has_leftovers { Signal::KILL } else { Signal::TERM })?;
                (has_leftovers, next_signal) = (true, Some(now() + GRACE));
                false
            }
        };
        if must_stop && !std::mem::replace(&mut is_stopping, true) && status.is_none() {
            // If the command belongs to another user, it keeps the lock until it ends.
            let _ = kill_process(child, Signal::TERM);
        }
    }
}
