//! The logins to one destination. The command makes one whenever the source host asks for it.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use octopii_rpc::{Bincode, Codec};
use octopii_transport::internal::pipe::{self, FrameReader};
use tokio::io::{AsyncWrite, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::message::{GrantedLogin, LoginRequest};
use crate::error::Error;
use crate::event::{Event, EventCallback};
use crate::login::backoff::{LOST_DELAY, LoginBackoff};
use crate::login::history::LoginHistory;
use crate::login::{IdleLogin, Login, LoginManager, SessionPlan};
use crate::machine::login::LoginProcess;
use crate::paths::address::HostPath;
use crate::protocol::channel::{BoxedReader, KEEP_ALIVE, SshChannel};
use crate::protocol::message::{Message, Request, SILENCE, SourceHost};
use crate::protocol::permits::Permits;
use crate::protocol::streams::write_value;

/// What the command has learnt after the logins have begun.
#[derive(Default)]
pub(super) struct DestinationTerms {
    /// The name under which ssh has reached the source host.
    pub(super) source_name: String,
    pub(super) permits: Permits,
    /// Name of the only file, if a path can be that of the file itself.
    pub(super) file: Option<OsString>,
}

pub(super) struct DestinationLogins {
    logins: Arc<LoginManager>,
    events: EventCallback,
    target: HostPath,
    request: Request,
    /// The port that the user has chosen, or 0.
    chosen_port: u16,
    retries: u32,
    is_watch: bool,
    /// Its sender ends with the command.
    terms: watch::Receiver<DestinationTerms>,
    /// Whether a remote side has run there.
    was_reached: bool,
    backoff: LoginBackoff,
    history: LoginHistory,
    /// The earliest time for a further login, however often the source host asks.
    next_login: Instant,
    /// For each permit, the number of entries that the earlier remote sides have removed.
    removed: Vec<u64>,
}

/// A request for a login, with the stream for its answer.
pub(super) type PendingLogin = (LoginRequest, DuplexStream);

impl DestinationLogins {
    pub(super) fn new(
        logins: Arc<LoginManager>,
        events: EventCallback,
        (target, request): (HostPath, Request),
        hosts: &SessionPlan,
        terms: watch::Receiver<DestinationTerms>,
    ) -> Self {
        Self {
            logins,
            events,
            target,
            chosen_port: request.port,
            request,
            retries: hosts.retries,
            is_watch: hosts.is_watch,
            terms,
            was_reached: false,
            backoff: LoginBackoff::default(),
            history: LoginHistory::default(),
            next_login: Instant::now(),
            removed: Vec::new(),
        }
    }

    /// Serves the `login_requests` one after the other, until the command ends. Each login takes
    /// one of the `places`.
    pub(super) async fn run(
        mut self,
        mut login_requests: mpsc::Receiver<PendingLogin>,
        first_place: Option<OwnedSemaphorePermit>,
        places: Arc<Semaphore>,
    ) {
        if let Some(_place) = first_place {
            self.serve_first(&mut login_requests).await;
        }
        while let Some((login_request, stream)) = login_requests.recv().await {
            let Some(_place) = until_end(self.terms.clone(), places.acquire()).await else {
                return;
            };
            self.serve(None, login_request, stream).await;
        }
    }

    /// Logs in before the source host asks, so that both logins take their time together.
    async fn serve_first(&mut self, login_requests: &mut mpsc::Receiver<PendingLogin>) {
        let reaching = self.logins.reach(&self.target, &mut self.history);
        let Some(mut first) = until_end(self.terms.clone(), reaching).await else { return };
        let pending = tokio::select! {
            pending = login_requests.recv() => pending,
            never = keep_waiting(first.as_mut().ok()) => match never {},
        };

        if let Some((login_request, stream)) = pending {
            self.serve(Some(first), login_request, stream).await;
        } else if let Ok(IdleLogin { process, channel, .. }) = first {
            drop(channel);
            process.end().await;
        }
    }

    /// Starts a remote side, and joins it to the `stream` until one of them ends.
    async fn serve(
        &mut self,
        first: Option<Result<IdleLogin, Error>>,
        login_request: LoginRequest,
        mut stream: DuplexStream,
    ) {
        let Some(login) = until_end(self.terms.clone(), self.start(first, login_request)).await
        else {
            return;
        };
        let Login { process, channel, started, settings, answer_time } = match login {
            Ok(login) => login,
            Err(error) => {
                return tell(write_value(&mut stream, &Err::<GrantedLogin, _>(error))).await;
            }
        };

        let begun = Instant::now();
        let granted = GrantedLogin { started, host_name: settings.host_name, answer_time };
        tell(write_value(&mut stream, &Ok::<_, Error>(granted))).await;
        let joined = until_end(self.terms.clone(), join(channel, &mut stream)).await;
        self.pause(begun.elapsed());

        let Some(exit) = OptionFuture::from(process.map(LoginProcess::end)).await else { return };
        self.removed.resize(self.terms.borrow().permits.items.len(), 0);
        for (position, count) in &exit.removed {
            if let Some(removed) = self.removed.get_mut(*position as usize) {
                *removed = (*removed).max(*count);
            }
        }

        if let Some(Err(error)) = joined {
            let (reader, writer) = tokio::io::split(stream);
            let mut source = SshChannel::new(reader, writer);
            tell(source.send(&Message::Failed(exit.reason(&error)), &[])).await;
        }
    }

    /// Starts a remote side. A source host does not repeat its first login, so the command repeats
    /// it if the destination has worked for an earlier remote side of that host, or if a watch has
    /// already started without it.
    async fn start(
        &mut self,
        mut first: Option<Result<IdleLogin, Error>>,
        login_request: LoginRequest,
    ) -> Result<Login, Error> {
        let is_running_watch = self.is_watch && first.is_none();
        let mut retries = if login_request.is_first { self.retries } else { 0 };
        if login_request.is_first {
            // A lost remote side of the source host can still be sending to the earlier port.
            self.request.port = self.chosen_port;
        }
        let login = loop {
            let error = match self.log_in(first.take(), &login_request).await {
                Ok(login) => break login,
                Err(error) => error,
            };
            self.pause(Duration::ZERO);
            let can_work = self.was_reached || (is_running_watch && error.is_silence());
            if retries == 0 || !can_work {
                return Err(error);
            }
            retries -= 1;
            (self.events)(Event::Lost { host: &self.target, error: &error });
        };

        self.was_reached = true;
        if login_request.is_first {
            // The other hosts dial this port, so later remote sides take it over.
            self.request.port = login.started.addr.port();
        }
        Ok(login)
    }

    async fn log_in(
        &mut self,
        first: Option<Result<IdleLogin, Error>>,
        login_request: &LoginRequest,
    ) -> Result<Login, Error> {
        sleep_until(self.next_login).await;
        let request = self.request_for(login_request)?;
        let waiting = match first {
            Some(first) => first?,
            None => self.logins.reach(&self.target, &mut self.history).await?,
        };
        self.logins.ask(&self.target, waiting, request, &[]).await
    }

    /// Delays the login after one that has `lasted` this long.
    fn pause(&mut self, lasted: Duration) {
        self.next_login = Instant::now() + self.backoff.after(lasted);
    }

    /// The source host chooses only what it needs to reach the destination.
    fn request_for(&self, login_request: &LoginRequest) -> Result<Request, Error> {
        let DestinationTerms { source_name, permits, file } = &*self.terms.borrow();
        let mut permits = permits.clone();
        for (permit, removed) in permits.items.iter_mut().zip(&self.removed) {
            permit.removed = *removed;
        }

        Ok(Request {
            probe: login_request.probe,
            source: Some(SourceHost { name: source_name.clone(), ip: login_request.ip }),
            file: file.clone(),
            items: permits.items.len() as u64,
            job: Bincode::encode(&permits).map_err(Error::failed)?,
            ..self.request.clone()
        })
    }
}

/// Returns `None` if the command, which has the sender of the `terms`, ends before `work`.
async fn until_end<T>(
    mut terms: watch::Receiver<DestinationTerms>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        () = async { while terms.changed().await.is_ok() {} } => None,
        outcome = Box::pin(work) => Some(outcome),
    }
}

/// Keeps a remote side from giving up, while the source host needs a password or an upload.
async fn keep_waiting(waiting: Option<&mut IdleLogin>) -> Infallible {
    if let Some(IdleLogin { channel, .. }) = waiting {
        // After a failure, the request fails too, and reports the cause.
        while channel.keep_alive().await.is_ok() {
            sleep(KEEP_ALIVE).await;
        }
    }
    std::future::pending().await
}

/// Passes frames in both directions, until the source host closes its stream. Fails if the
/// destination is lost.
async fn join(channel: SshChannel, stream: &mut DuplexStream) -> io::Result<()> {
    let SshChannel { frames, mut writer } = channel;
    let (from_source, to_source) = tokio::io::split(stream);
    let mut from_source = BufReader::with_capacity(pipe::BUFFER, from_source);
    tokio::select! {
        ended = pass_frames(frames, to_source) => ended,
        // If ssh has ended, the other direction ends too. It must not stop inside a frame.
        Ok(_) = tokio::io::copy_buf(&mut from_source, &mut writer) => Ok(()),
    }
}

/// Passes only whole frames, so that the reason for a loss can follow them.
async fn pass_frames(
    mut frames: FrameReader<BoxedReader>,
    mut source: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut encoded = Vec::new();
    while let Some((kind, body)) = frames.next(SILENCE + LOST_DELAY).await? {
        encoded.clear();
        pipe::encode(kind, &body, &mut encoded)?;
        if source.write_all(&encoded).await.is_err() {
            return Ok(());
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

/// Waits for a write to the source host. If that host is lost, the broker reports it.
async fn tell(writing: impl Future<Output = io::Result<()>>) {
    if let Err(e) = timeout(SILENCE, writing).await.map_err(io::Error::from).flatten() {
        tracing::debug!(target: "octopii::ssh::host", "cannot write to the source host: {e}");
    }
}
