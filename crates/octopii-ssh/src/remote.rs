//! `octopii remote`: the side on the host. It does one task, and ends with its ssh connection.

mod arguments;
mod bundles;
mod destination;
mod inbox;
mod jobs;
mod limits;
mod probes;
pub(crate) mod shares;
mod source;
mod takeover;
mod task;

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use octopii_files::internal::{FileNode, direct, sweep_after_success};
use octopii_transfer::{Digest, display_path};
use octopii_transport::Executor;
use octopii_transport::internal::pipe::Pipe;
use octopii_transport::internal::{DatagramPath, Tunnels};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::task::JoinSet;

pub use self::arguments::RemoteRequest;
pub use self::jobs::{AfterSwitch, JobHandler};
use self::probes::HolePuncher;
use super::error::{Error, ErrorKind};
use super::machine::real::this_machine;
use super::machine::{Machine, Superseded};
use super::node::bytes_received_from;
use super::protocol::channel::{BoxedReader, BoxedWriter, SshChannel, enlarge, queue, unexpected};
use super::protocol::message::{MARKER, Message, Pong, Request, SILENCE, Started, Task, VERSION};
use super::signals::{StopSignal, watchdog};
use super::upload::binary::measure;

/// Port in the address that stands for the command in its tunnel. No UDP client has this port.
const TUNNEL_PORT: u16 = 22;

/// Removes the temporary copy of this program, its libraries, and its directory.
///
/// The program needs its file no longer. If that goes now, a killed process leaves nothing behind.
pub fn remove_upload(file: &Path) {
    let mut libraries = file.as_os_str().to_owned();
    libraries.push("-lib");
    let remove = || {
        std::fs::remove_file(file)?;
        if std::fs::exists(&libraries)? {
            std::fs::remove_dir_all(&libraries)?;
        }
        file.parent().map_or(Ok(()), std::fs::remove_dir)
    };
    if let Err(e) = remove() {
        tracing::warn!(target: "octopii::ssh::remote", "cannot remove {}: {e}", display_path(file));
    }
}

/// Tells the script the version.
pub fn confirm_version() -> Result<(), Error> {
    writeln!(io::stdout(), "{MARKER} {VERSION}").map_err(Error::failed)
}

/// Checks an uploaded file, and syncs it.
pub fn verify_upload(path: &Path, expected: Digest) -> Result<(), Error> {
    let file = std::fs::File::open(path).map_err(Error::failed)?;
    if measure(&file).map_err(Error::failed)?.digest != expected {
        return Err(Error::failed("the uploaded file is damaged"));
    }
    file.sync_all().map_err(Error::failed)
}

/// Serves a command on standard input and output, until it closes them.
pub fn serve<'a>(
    executor: &'a Executor,
    jobs: &'a dyn JobHandler,
) -> LocalBoxFuture<'a, Result<(), Error>> {
    Box::pin(async move {
        let stop = StopSignal::listen()?;
        let stdin = take_stream(io::stdin()).and_then(Receiver::from_owned_fd_unchecked);
        let stdout = take_stream(io::stdout()).and_then(Sender::from_owned_fd_unchecked);
        let stdin = Box::new(stdin.map_err(Error::failed)?);
        let stdout = Box::new(stdout.map_err(Error::failed)?);
        RemoteSide { machine: this_machine(), executor, jobs }.serve(stdin, stdout, stop).await
    })
}

/// The process on a host.
pub struct RemoteSide<'a> {
    /// The host.
    pub machine: Arc<dyn Machine>,
    /// Runs the node.
    pub executor: &'a Executor,
    /// Does the tasks that have a job.
    pub jobs: &'a dyn JobHandler,
}

impl<'a> RemoteSide<'a> {
    /// Serves the command at the other end of a login, until it closes the login or `stop`
    /// completes.
    pub fn serve(
        self,
        stdin: BoxedReader,
        stdout: BoxedWriter,
        stop: StopSignal,
    ) -> LocalBoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let mut channel = SshChannel::new(stdin, stdout);
            let ready = format!("{MARKER}: ready\n");
            channel.writer.write_all(ready.as_bytes()).await.map_err(Error::failed)?;
            match channel.receive(SILENCE).await.map_err(Error::failed)? {
                Message::Start(request) => self.run_task(request, channel, stop).await,
                Message::Delegate => source::serve(&self, channel, stop).await,
                _ => Err(Error::failed(unexpected())),
            }
        })
    }

    async fn run_task(
        &self,
        request: Request,
        mut channel: SshChannel,
        mut stop: StopSignal,
    ) -> Result<(), Error> {
        let taken = tokio::select! {
            taken = takeover::take_over_for(&*self.machine, &request, &mut channel) => taken,
            () = &mut stop.0 => return Ok(()),
        };
        let superseded = match taken {
            Ok(superseded) => superseded,
            Err(error) => return refuse(channel, &error).await,
        };

        let tunnels = Tunnels::default();
        let (local, started) = match task::start(self, &request, &tunnels).await {
            Ok(started) => started,
            Err(error) => return refuse(channel, &error).await,
        };

        let login = HostLogin { channel, tunnels, superseded, stop };
        let ended = attend(&*self.machine, local.node(), &request, started, login).await;
        // A signal that follows the end of the connection must not cut a write short.
        watchdog::record_reaction();
        self.jobs.finish().await;
        local.close().await;
        ended.map_err(Error::failed)
    }
}

/// Tells the command why the remote side cannot do its task.
async fn refuse(mut channel: SshChannel, error: &Error) -> Result<(), Error> {
    let message = match error.kind() {
        ErrorKind::Usage => Message::Mistake(error.to_string()),
        _ => Message::Failed(error.to_string()),
    };
    channel.send(&message, &[]).await.map_err(Error::failed)
}

/// The way to the command, and the two requests that end it early.
struct HostLogin {
    channel: SshChannel,
    tunnels: Tunnels,
    superseded: Superseded,
    stop: StopSignal,
}

/// Tells the command that the node runs. Then carries the tunnel and answers pings, until the
/// connection ends, a later login takes over, or a signal arrives.
async fn attend(
    machine: &dyn Machine,
    node: &FileNode,
    request: &Request,
    started: Started,
    login: HostLogin,
) -> io::Result<()> {
    let HostLogin { channel, tunnels, superseded, stop } = login;
    let pipe = Arc::new(Pipe::default());
    let loopback: IpAddr = if started.addr.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    let command = SocketAddr::new(loopback, TUNNEL_PORT);
    let path = if request.probe.is_some() { DatagramPath::Undecided } else { DatagramPath::Tunnel };
    tunnels.open_with(command, Arc::<Pipe>::clone(&pipe), path);
    if request.encrypted {
        tunnels.allow_plain_frames(command, Arc::clone(&pipe));
    }

    let mut answering = JoinSet::new();
    let mut hole_puncher = None;
    let probes_seen = Arc::default();
    if let Some(tokens) = request.probe {
        let probes = tunnels.expect_probes(tokens.command);
        let task =
            probes::answer(tunnels.clone(), command, tokens, probes, Arc::clone(&probes_seen));
        answering.spawn_on(task, node.executor().handle());
        hole_puncher =
            Some(HolePuncher::new(machine, tunnels.clone(), tokens, request.source.as_ref()));
    }

    if request.proxied {
        // The sshd of a jump host leaves Nagle's algorithm on.
        pipe.gather_first_writes();
    }
    pipe.restart();
    queue(&pipe, &Message::Started(started))?;

    let silence = request.silence;
    let mut responder = MessageResponder {
        node: node.clone(),
        tunnels,
        pipe: Arc::clone(&pipe),
        command,
        hole_puncher,
        probes_seen,
    };
    let own_node = node.clone();
    let client = request.client;
    let received = move || bytes_received_from(&own_node, client);
    let serving = node.executor().run(async move {
        let on_message = |message| responder.handle(message);
        let ended = tokio::select! {
            ended = channel.carry(&pipe, silence, received, on_message) => ended,
            ended = takeover::until_superseded(superseded) => ended,
        };
        responder.end();
        ended
    });
    let ended = tokio::select! {
        // The command of a release outlives its sender. It has a time limit.
        ended = serving.then(|ended| direct::finish_switch(node).map(|()| ended)) => ended.unwrap_or(Ok(())),
        () = stop.0 => Ok(()),
    };
    node.abort_transfers();

    // `octopii rsync` cleans up in each directory that it has finished.
    if ended.is_ok() && !matches!(request.task, Task::Rsync) {
        // A task without items has succeeded only if something has arrived.
        sweep_after_success(node, request.items.max(1)).await;
    }
    ended
}

/// Handles the messages of the command.
struct MessageResponder {
    node: FileNode,
    tunnels: Tunnels,
    pipe: Arc<Pipe>,
    /// The address of the command's tunnel.
    command: SocketAddr,
    hole_puncher: Option<HolePuncher>,
    /// Number of probes in the current test of UDP.
    probes_seen: Arc<AtomicUsize>,
}

impl MessageResponder {
    fn handle(&mut self, message: Message) -> io::Result<()> {
        match message {
            Message::Ping(number) => {
                let pong = Pong {
                    number,
                    has_received_udp: self.tunnels.has_received_udp(),
                    sent: self.tunnels.sent_totals(self.command),
                };
                queue(&self.pipe, &Message::Pong(pong))?;
            }
            Message::Knock(port) => {
                if let Some(hole_puncher) = &mut self.hole_puncher {
                    hole_puncher.knock(port);
                }
            }
            Message::Try => {
                self.probes_seen.store(0, Relaxed);
                self.tunnels.set_path(self.command, DatagramPath::Trial);
            }
            Message::Return => self.tunnels.set_path(self.command, DatagramPath::Undecided),
            Message::Stay => {
                self.hole_puncher = None;
                self.tunnels.set_path(self.command, DatagramPath::Tunnel);
            }
            _ => return Err(unexpected()),
        }
        Ok(())
    }

    /// Ends the connections of the command, which has gone with its ssh connection.
    fn end(self) {
        self.tunnels.mark_ended(self.command);
        self.node.endpoint().disconnect(self.command);
    }
}

/// Returns a descriptor of `stream` that does not block. It is a pipe or a socket.
fn take_stream(stream: impl AsFd) -> io::Result<OwnedFd> {
    let stream = stream.as_fd().try_clone_to_owned()?;
    rustix::io::ioctl_fionbio(&stream, true)?;
    enlarge(&stream);
    Ok(stream)
}

#[cfg(test)]
mod tests;
