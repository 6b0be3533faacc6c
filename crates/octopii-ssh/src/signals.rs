//! Signals that stop a running command, or its remote side.

pub(crate) mod inherited;
pub(crate) mod watchdog;

use std::io::{self, Read};
use std::pin::Pin;

use futures_util::future::{BoxFuture, Either, select};
use octopii_files::internal::FileNode;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

/// The request to end the command. Do not wait for it again after it has arrived.
pub struct StopSignal(pub BoxFuture<'static, ()>);

/// The request to stop has arrived before the end of some work. The text tells the user what
/// remains.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Stopped(String);

/// The system has refused a handler for a signal.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for signals: {0}")]
pub struct ListenError(io::Error);

impl StopSignal {
    /// Listens for Ctrl-C, SIGTERM and the SIGHUP of a closed terminal. They no longer end the
    /// process by themselves, so the watchdog does if the command cannot react.
    ///
    /// SIGHUP stays ignored under `nohup`. Without `/proc`, as on macOS, it keeps its inherited
    /// effect.
    pub fn listen() -> Result<Self, ListenError> {
        let stop = Self::listen_except_hangup()?;
        let Some(mut hangup) = inherited::listen_for_hangup().map_err(ListenError)? else {
            return Ok(stop);
        };
        watchdog::expect_reaction_to_hangup();
        Ok(stop.or(Box::pin(async move { hangup.recv().await.unwrap_or_default() })))
    }

    /// Like [`listen`](Self::listen), for a service that reloads at SIGHUP, or for a second signal.
    ///
    /// SIGHUP is never a second signal. A closed terminal can send it twice, and does not mean that
    /// the user gives up on a rollback.
    pub fn listen_except_hangup() -> Result<Self, ListenError> {
        watchdog::expect_reaction().map_err(ListenError)?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let interrupt = Self(Box::pin(async move { interrupt.recv().await.unwrap_or_default() }));
        Ok(interrupt.or(Box::pin(async move { terminate.recv().await.unwrap_or_default() })))
    }

    /// Returns a request that never arrives. Signals keep their effect.
    pub fn never() -> Self {
        Self(Box::pin(std::future::pending()))
    }

    /// Also stops at the end of standard input. Fails if the system refuses a thread.
    pub fn or_end_of_input(self) -> io::Result<Self> {
        let (eof, at_eof) = oneshot::channel::<()>();
        // Use a separate thread, because a read from standard input cannot be cancelled.
        std::thread::Builder::new().spawn(move || {
            let mut nothing = [0; 1024];
            while matches!(io::stdin().read(&mut nothing), Ok(n) if n > 0) {}
            drop(eof);
        })?;
        Ok(self.or(Box::pin(async { at_eof.await.unwrap_or_default() })))
    }

    fn or(self, other: BoxFuture<'static, ()>) -> Self {
        Self(Box::pin(async {
            select(self.0, other).await;
            watchdog::record_reaction();
        }))
    }

    /// Waits for `work`. If the request arrives first, fails with `message`.
    ///
    /// The request takes precedence: Ctrl-C also ends child processes, and the errors that follow
    /// are not the cause.
    pub async fn guard<T>(
        &mut self,
        message: &str,
        work: Pin<&mut dyn Future<Output = T>>,
    ) -> Result<T, Stopped> {
        match select(&mut self.0, work).await {
            Either::Left(_) => Err(Stopped(message.to_owned())),
            Either::Right((outcome, _)) => Ok(outcome),
        }
    }

    /// Like [`guard`](Self::guard), for transfers of `node`. The request stops them at once, and
    /// shuts the node down.
    ///
    /// `transfer` is only borrowed: dropping it first would cancel it, and the receiver would
    /// remove its partial file.
    pub async fn guard_transfer<T>(
        &mut self,
        node: &FileNode,
        message: &str,
        transfer: Pin<&mut dyn Future<Output = T>>,
    ) -> Result<T, Stopped> {
        let outcome = self.guard(message, transfer).await;
        if outcome.is_err() {
            abort(node).await;
        }
        outcome
    }

    /// Waits for `work` of a command for which the request is the regular end.
    pub async fn end<E>(
        &mut self,
        work: Pin<&mut dyn Future<Output = Result<(), E>>>,
    ) -> Result<(), E> {
        self.guard("", work).await.unwrap_or(Ok(()))
    }
}

/// Stops the transfers of `node` without a drain, and shuts it down.
fn abort(node: &FileNode) -> BoxFuture<'_, ()> {
    node.abort_transfers();
    Box::pin(node.shutdown())
}

/// Listens for one signal.
pub fn listen(kind: SignalKind) -> Result<Signal, ListenError> {
    signal(kind).map_err(ListenError)
}

/// Installs the handlers that every command needs. Call this within a runtime.
pub fn prepare_signals() -> Result<(), ListenError> {
    // If SIGCHLD were inherited as ignored, the kernel would discard the exit codes of children.
    drop(listen(SignalKind::child())?);

    // A write beyond `ulimit -f` must fail with an error, where SIGXFSZ would kill the process.
    let too_large = SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw());
    if inherited::was_ignored(too_large) == Some(true) {
        return Ok(());
    }
    // The handler stays for the life of the process. The programs that it starts do not get it.
    listen(too_large).map(drop)
}
