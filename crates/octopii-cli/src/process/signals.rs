//! Signals that stop or reload a running command.

use std::future::Future;
use std::io::Read;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;

use crate::exit::Failure;

/// Receives SIGHUP, the request to reload files.
pub(crate) struct Reload(Signal);

pub(crate) fn reload_signal() -> Result<Reload, Failure> {
    listen(SignalKind::hangup()).map(Reload)
}

/// Returns a future that completes on SIGHUP. If the signal is ignored, as under `nohup`, it stays ignored.
///
/// Without `/proc`, as on macOS, the signal keeps its inherited effect, and the future never completes.
pub(crate) fn hangup_signal() -> Result<impl Future<Output = ()>, Failure> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let hangup = ignored.is_some_and(|signals| signals & 1 == 0).then(reload_signal).transpose()?;
    Ok(async move {
        match hangup {
            Some(mut hangup) => hangup.requested().await,
            None => std::future::pending().await,
        }
    })
}

impl Reload {
    /// Waits for the next request. Cancel safe.
    pub(crate) async fn requested(&mut self) {
        if self.0.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|e| Failure::failed(format!("cannot listen for signals: {e}")))
}

/// Returns a future that completes on Ctrl-C or SIGTERM. With `until_eof` it also completes at the end of
/// standard input.
pub(crate) fn stop_signal(until_eof: bool) -> Result<impl Future<Output = ()>, Failure> {
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let (eof, at_eof) = oneshot::channel::<()>();
    if until_eof {
        // Use a separate thread, because a read from standard input cannot be cancelled.
        std::thread::spawn(move || {
            let mut nothing = [0; 1024];
            while matches!(std::io::stdin().read(&mut nothing), Ok(n) if n > 0) {}
            drop(eof);
        });
    }
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = at_eof, if until_eof => {}
        }
    })
}
