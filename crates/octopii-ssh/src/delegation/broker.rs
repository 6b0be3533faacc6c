//! The command's side of `send --from`. It runs no node, only ssh.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::destination::{DestinationLogins, DestinationTerms, PendingLogin};
use super::message::{LoginRequest, SourceHostConfig};
use crate::error::Error;
use crate::event::{Event, EventCallback};
use crate::login::authority::{SessionAuthority, node_id};
use crate::login::backoff::{LONGEST_PAUSE, LOST_DELAY, LoginBackoff};
use crate::login::history::LoginHistory;
use crate::login::{IdleLogin, LoginManager, SessionPlan};
use crate::machine::login::LoginProcess;
use crate::paths::address::HostPath;
use crate::protocol::channel::unexpected;
use crate::protocol::message::{Message, SILENCE};
use crate::protocol::permits::Permits;
use crate::protocol::streams::{StreamAcceptor, StreamMultiplexer, read_value, write_value};

/// Holds the logins to the source host and the destinations. End it with [`close`](Self::close).
pub struct LoginBroker {
    logins: Arc<LoginManager>,
    events: EventCallback,
    source: HostPath,
    config: SourceHostConfig,
    login: Option<SourceHostProcess>,
    /// Number of consecutive logins to the source host that have failed, or were lost soon.
    failures: u32,
    backoff: LoginBackoff,
    history: LoginHistory,
    terms: watch::Sender<DestinationTerms>,
    /// For each destination, the queue of its task.
    login_requests: Arc<[mpsc::Sender<PendingLogin>]>,
    destinations: JoinSet<()>,
}

/// A running remote side on the source host.
struct SourceHostProcess {
    process: Box<dyn LoginProcess>,
    carrying: JoinSet<io::Result<()>>,
    begun: Instant,
}

impl LoginBroker {
    /// Begins to log in to the `hosts`. They change nothing before the source host asks for them.
    /// Needs a runtime.
    pub fn start(
        source: HostPath,
        hosts: &SessionPlan,
        events: EventCallback,
    ) -> Result<Self, Error> {
        let hosts_at_once = hosts.hosts_at_once()?;
        let authority = SessionAuthority::generate()?;
        let client = node_id("source", source.login().as_bytes());
        // Only one process on a host can have the port, and a destination needs it more.
        let is_destination = hosts.paths.iter().any(|other| other.host == source.host);
        let config = SourceHostConfig {
            identity: authority.issue(client)?.to_pem(),
            destinations: hosts.paths.iter().cloned().map(Into::into).collect(),
            hosts_at_once,
            transport: hosts.transport,
            data_port: hosts.data_port,
            source_port: if is_destination { 0 } else { hosts.data_port },
            retries: hosts.retries,
            is_watch: hosts.is_watch,
            links: hosts.links,
        };

        // All logins share the terminal, and the upload.
        let mut all = hosts.clone();
        all.paths.push(source.clone());
        let logins = Arc::new(LoginManager::new(&all, Arc::clone(&events)));

        let terms = watch::Sender::default();
        let places = Arc::new(Semaphore::new(hosts_at_once));
        let mut login_requests = Vec::new();
        let mut destinations = JoinSet::new();
        for host in hosts.paths.iter().cloned().zip(hosts.requests(&authority, client)?) {
            let destination = DestinationLogins::new(
                Arc::clone(&logins),
                Arc::clone(&events),
                host,
                hosts,
                terms.subscribe(),
            );
            // The source host asks for the destinations in their order too.
            let first_place = Arc::clone(&places).try_acquire_owned().ok();
            let (queue, queued) = mpsc::channel(1);
            login_requests.push(queue);
            destinations.spawn(destination.run(queued, first_place, Arc::clone(&places)));
        }

        Ok(Self {
            logins,
            events,
            source,
            config,
            login: None,
            failures: 0,
            backoff: LoginBackoff::default(),
            history: LoginHistory::default(),
            terms,
            login_requests: login_requests.into(),
            destinations,
        })
    }

    /// Sets what the destinations accept. Until then, they accept nothing. `file` is the name of
    /// the only file to send, as in [`SessionPlan::file`].
    pub fn permit(&self, permits: Permits, file: Option<OsString>) {
        self.terms.send_modify(|terms| {
            terms.permits = permits;
            terms.file = file;
        });
    }

    /// Logs in to the source host, and returns the stream to its job.
    pub fn connect(&mut self) -> BoxFuture<'_, Result<DuplexStream, Error>> {
        Box::pin(async move {
            let IdleLogin { process, mut channel, settings } =
                self.logins.reach(&self.source, &mut self.history).await?;
            let name = settings.host_name.unwrap_or_else(|| self.source.host.clone());
            self.terms.send_modify(|terms| terms.source_name = name);

            let (streams, mut job) = StreamMultiplexer::new();
            // The stream of a lost login can end after the next one has begun.
            let (acceptor, accepted) = StreamAcceptor::new(4 * self.login_requests.len());
            let login_requests = Arc::clone(&self.login_requests);
            let mut carrying = JoinSet::new();
            carrying.spawn(async move {
                channel.send(&Message::Delegate, &[]).await?;
                tokio::select! {
                    ended = streams.carry(channel, SILENCE + LOST_DELAY, Some(acceptor)) => ended,
                    Err(error) = dispatch(accepted, &login_requests) => Err(error),
                }
            });
            self.login = Some(SourceHostProcess { process, carrying, begun: Instant::now() });

            if let Err(e) = write_value(&mut job, &self.config).await {
                tracing::debug!(target: "octopii::ssh::host", "cannot send the job to the source \
                    host: {e}");
            }
            Ok(job)
        })
    }

    /// Logs in again, after the stream of the job has failed with `error`. Fails when the retries
    /// are used up. They start afresh if the lost job `has_advanced`.
    pub fn reconnect(
        &mut self,
        error: io::Error,
        has_advanced: bool,
    ) -> BoxFuture<'_, Result<DuplexStream, Error>> {
        Box::pin(async move {
            let mut lasted = self.login.as_ref().map(|it| it.begun.elapsed()).unwrap_or_default();
            if has_advanced || lasted > LONGEST_PAUSE {
                self.failures = 0;
            }

            let mut loss = self.explain(error).await;
            loop {
                sleep(self.backoff.after(lasted)).await;
                if self.failures >= self.config.retries {
                    let login = self.source.login();
                    let message = format!("{login}: {loss}; repeat the command to continue");
                    return Err(Error::new(loss.kind(), message));
                }
                self.failures += 1;
                (self.events)(Event::Lost { host: &self.source, error: &loss });

                let begun = Instant::now();
                loss = match self.connect().await {
                    Ok(job) => return Ok(job),
                    Err(failure) => failure,
                };
                lasted = begun.elapsed();
            }
        })
    }

    /// Ends the login to the source host, and returns why its job has failed with `error`.
    async fn explain(&mut self, error: io::Error) -> Error {
        let Some(SourceHostProcess { process, mut carrying, .. }) = self.login.take() else {
            return Error::lost(error);
        };
        // If the connection has ended the stream, it knows the cause.
        let cause = match timeout(LOST_DELAY, carrying.join_next()).await {
            Ok(Some(Ok(Err(cause)))) => cause,
            _ => error,
        };
        carrying.shutdown().await;
        Error::lost(process.end().await.reason(&cause))
    }

    /// Closes all logins, and waits until the remote sides have ended.
    pub fn close(self) -> BoxFuture<'static, ()> {
        let Self { logins, login, terms, login_requests, destinations, .. } = self;
        Box::pin(async move {
            drop((terms, login_requests));
            if let Some(SourceHostProcess { process, mut carrying, .. }) = login {
                carrying.shutdown().await;
                process.end().await;
            }
            destinations.join_all().await;
            logins.close().await;
        })
    }
}

/// Passes each stream of the source host to the destination that it asks for.
async fn dispatch(
    mut accepted: mpsc::Receiver<DuplexStream>,
    login_requests: &[mpsc::Sender<PendingLogin>],
) -> io::Result<()> {
    // The acceptor limits their number.
    let mut queueing = JoinSet::new();
    while let Some(mut stream) = accepted.recv().await {
        // A source host that is stopping closes a stream before its request.
        let Ok(login_request) = read_value::<LoginRequest>(&mut stream).await else { continue };
        let queue = login_requests.get(login_request.index).ok_or_else(unexpected)?.clone();
        // A dead destination can still have the request of an earlier login of the source host in
        // its queue. The other destinations must not wait for that.
        queueing.spawn(async move { queue.send((login_request, stream)).await.is_ok() });
        while let Some(was_queued) = queueing.try_join_next() {
            if !was_queued? {
                return Err(unexpected());
            }
        }
    }
    Ok(())
}
