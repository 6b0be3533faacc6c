//! The line that names the path to an ssh host.
//!
//! A job begins while UDP is still being tested. Its line waits for that test, so that most jobs
//! have only one. But scripts expect the path before the first result, and nothing after the last.

use std::time::Duration;

use octopii_ssh::internal::Route;
use parking_lot::Mutex;
use serde_json::json;

use super::Output;

/// Time for which the line about a late move to UDP is held back. A job that has printed its last
/// result closes long before.
const LATE_MOVE_DELAY: Duration = Duration::from_millis(500);

/// Only a command with one host begins before its path is chosen.
static STATE: Mutex<PathLineState> = Mutex::new(PathLineState { held: None, has_named_ssh: false });

struct PathLineState {
    /// Is printed before the next result.
    held: Option<NetworkPathLine>,
    /// Whether a result has forced the line out before the choice.
    has_named_ssh: bool,
}

struct NetworkPathLine {
    output: Output,
    host: String,
    /// The source host of `send --from`.
    source: Option<String>,
    route: Route,
    /// Whether an earlier line has named ssh.
    is_move: bool,
}

/// Notes that the job has begun in the ssh connection.
pub(super) fn hold(output: Output, host: String) {
    let held =
        Some(NetworkPathLine { output, host, source: None, route: Route::Ssh, is_move: false });
    *STATE.lock() = PathLineState { held, has_named_ssh: false };
}

/// Prints the line that was held back, because a result follows.
pub(super) fn release() {
    // The lock keeps the results of other threads behind the line.
    let mut state = STATE.lock();
    if let Some(line) = state.held.take() {
        state.has_named_ssh = !line.is_move;
        line.print();
    }
}

/// Prints a choice or a change of the path.
pub(super) fn print(output: Output, host: String, source: Option<String>, route: Route) {
    let mut state = STATE.lock();
    state.held = None;
    let is_move = std::mem::take(&mut state.has_named_ssh);
    let line = NetworkPathLine { output, host, source, route, is_move };

    match route {
        Route::Ssh if is_move => {}
        Route::Udp(_) if is_move => {
            state.held = Some(line);
            let releasing = std::thread::Builder::new().spawn(|| {
                std::thread::sleep(LATE_MOVE_DELAY);
                release_move();
            });
            if let Err(e) = releasing {
                tracing::debug!(
                    "cannot start a thread, so the switch to UDP is printed only with the next \
                     result: {e}"
                );
            }
        }
        _ => line.print(),
    }
}

fn release_move() {
    let mut state = STATE.lock();
    if let Some(line) = state.held.take_if(|line| line.is_move) {
        line.print();
    }
}

/// Names the path of a job that has printed nothing. A late move has carried nothing, and is
/// dropped.
pub(super) fn close() {
    let mut state = STATE.lock();
    state.has_named_ssh = false;
    if let Some(line) = state.held.take()
        && !line.is_move
    {
        line.print();
    }
}

impl NetworkPathLine {
    fn print(self) {
        let Self { output, host, source, route, is_move } = self;
        let via = match route {
            Route::Udp(_) | Route::UdpAgain(_) => "udp",
            Route::Tcp(_) => "tcp",
            Route::Ssh | Route::SshAfterLoss | Route::SshAfterThrottle => "ssh",
        };
        let mut object = json!({ "event": "path", "peer": host, "via": via });

        let news = match &source {
            Some(source) => {
                object["from"] = json!(source);
                describe_from(source, route)
            }
            None => describe(route, is_move),
        };
        output.print_now(output.rendered(format_args!("{host}  {news}"), &object));
    }
}

fn describe(route: Route, is_move: bool) -> String {
    match route {
        Route::Udp(addr) if !is_move => format!("connected over UDP, to {addr}"),
        Route::Udp(addr) | Route::UdpAgain(addr) => format!("continuing over UDP, to {addr}"),
        Route::Tcp(addr) => format!("connected over TCP, to {addr}"),
        Route::Ssh => "connected through ssh, without UDP".into(),
        Route::SshAfterLoss => "UDP no longer gets through: continuing through ssh".into(),
        Route::SshAfterThrottle => "UDP is throttled: continuing through ssh".into(),
    }
}

/// Describes the path from the `source` host of `send --from`.
fn describe_from(source: &str, route: Route) -> String {
    const DETOUR: &str = "the data passes through this machine";
    match route {
        Route::Udp(addr) => format!("connected from {source} over UDP, to {addr}"),
        Route::UdpAgain(addr) => format!("continuing from {source} over UDP, to {addr}"),
        Route::Tcp(addr) => format!("connected from {source} over TCP, to {addr}"),
        Route::Ssh => format!("no direct connection from {source}: {DETOUR}"),
        Route::SshAfterLoss => format!("UDP from {source} no longer gets through: {DETOUR}"),
        Route::SshAfterThrottle => format!("UDP from {source} is throttled: {DETOUR}"),
    }
}
