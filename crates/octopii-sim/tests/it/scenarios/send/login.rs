//! A simulated ssh: two byte streams over a link, and an exit.

use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::BoxFuture;
use octopii_ssh::internal::{
    EventCallback, LoginCommand, LoginExit, LoginProcess, LoginProgram, LoginStreams, Question,
    SshHostConfig,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Size of the pipes at both ends.
pub(super) const PIPE: usize = 64 << 10;

/// A login is carried in packets of this size, and this many can be on their way.
const PACKET: usize = 16 << 10;
const WINDOW: usize = 64;

/// Passes each login to the task that runs the hosts.
pub(super) struct SimulatedSsh(pub(super) mpsc::UnboundedSender<PendingLogin>);

/// The other end of a login that the command has begun.
pub(super) struct PendingLogin {
    /// The name of a host is its address.
    pub(super) host: String,
    pub(super) from_command: DuplexStream,
    pub(super) to_command: DuplexStream,
    pub(super) is_asking: Arc<AtomicBool>,
    /// It is closed if the command has killed ssh.
    pub(super) exit: oneshot::Sender<LoginExit>,
}

struct SimulatedLogin {
    is_asking: Arc<AtomicBool>,
    exit: oneshot::Receiver<LoginExit>,
}

impl LoginProgram for SimulatedSsh {
    fn start(&self, command: LoginCommand<'_>) -> io::Result<LoginStreams> {
        let (stdin, from_command) = tokio::io::duplex(PIPE);
        let (stdout, to_command) = tokio::io::duplex(PIPE);
        let (exit, has_exited) = oneshot::channel();
        let is_asking = Arc::<AtomicBool>::default();
        let process = SimulatedLogin { is_asking: Arc::clone(&is_asking), exit: has_exited };

        let host = command.login.to_owned();
        let login = PendingLogin { host, from_command, to_command, is_asking, exit };
        self.0.send(login).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(LoginStreams {
            stdin: Box::new(stdin),
            stdout: Box::new(stdout),
            process: Box::new(process),
        })
    }

    fn settings<'a>(
        &'a self,
        login: &'a str,
        _: &'a EventCallback,
    ) -> BoxFuture<'a, Option<SshHostConfig>> {
        let host_name = Some(login.to_owned());
        Box::pin(async {
            Some(SshHostConfig { host_name, is_direct: true, ..SshHostConfig::default() })
        })
    }

    fn until_stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl LoginProcess for SimulatedLogin {
    fn question(&self) -> Question {
        if self.is_asking.load(Relaxed) { Question::Open } else { Question::None }
    }

    fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
        Box::pin(async move {
            match timeout(Duration::from_secs(5), self.exit).await {
                Ok(Ok(exit)) => exit,
                _ => exit_with(255, "killed"),
            }
        })
    }
}

pub(super) fn exit_with(code: i32, message: &str) -> LoginExit {
    LoginExit::new(ExitStatus::from_raw(code << 8), message.to_owned())
}

/// Carries one direction at this `rate`, until the writer at its start has closed it. Drops the
/// bytes if nobody reads them any more.
pub(super) async fn carry(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    rate: u64,
    latency: Duration,
) {
    let (departures, mut arrivals) = mpsc::channel(WINDOW);
    let sending = async move {
        let mut packet = vec![0; PACKET];
        let mut free_at = Instant::now();
        while let Ok(len @ 1..) = from.read(&mut packet).await {
            free_at =
                free_at.max(Instant::now()) + Duration::from_secs_f64(len as f64 / rate as f64);
            departures.send((free_at + latency, packet[..len].to_vec())).await.unwrap();
        }
        sleep(latency).await;
    };
    let receiving = async {
        while let Some((arrival, packet)) = arrivals.recv().await {
            sleep_until(arrival).await;
            drop(to.write_all(&packet).await);
        }
    };
    tokio::join!(sending, receiving);
    drop(to.shutdown().await);
}

/// Runs `work`, and then waits for ever.
pub(super) async fn then_wait<T>(work: impl Future<Output = ()>) -> T {
    work.await;
    pending().await
}
