//! Prints the events of a session with ssh hosts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use octopii_ssh::internal::{Event, EventCallback, FileDigest, WARNING};
use parking_lot::Mutex;
use serde_json::json;

use super::log::{ADVICE, HAS_LOGIN, SHORT_WAIT, STDERR};
use super::progress::{Bar, ProgressBars};
use super::warnings::WARNINGS;
use super::{Output, bytes, path_line};

/// The progress bars of the running uploads.
struct ProgramUploadBars {
    bars: ProgressBars,
    by_login: Mutex<BTreeMap<String, Bar>>,
}

impl Output {
    /// Returns the callback that prints the events of a session.
    pub(crate) fn ssh_events(self) -> EventCallback {
        self.ssh_events_with_bars(ProgressBars::new(self))
    }

    /// Like [`ssh_events`](Self::ssh_events), but shows uploads on these bars.
    pub(crate) fn ssh_events_with_bars(self, bars: ProgressBars) -> EventCallback {
        let uploads = ProgramUploadBars { bars, by_login: Mutex::default() };
        Arc::new(move |event| print(self, &uploads, event))
    }

    /// Like [`ssh_events`](Self::ssh_events), for the session of the `source` host of `send --from`.
    pub(crate) fn ssh_events_from(self, source: String) -> EventCallback {
        let others = self.ssh_events();
        Arc::new(move |event| match event {
            Event::Routed { host, route } => {
                path_line::print(self, host.to_string(), Some(source.clone()), route);
            }
            other => others(other),
        })
    }
}

fn print(output: Output, uploads: &ProgramUploadBars, event: Event<'_>) {
    match event {
        Event::LoggingIn => HAS_LOGIN.store(true, Ordering::Relaxed),
        Event::Asking => super::screen::pause(),
        Event::Asked => super::screen::resume(),
        Event::QuestionOpened => {
            super::screen::begin_question();
            STDERR.drain(SHORT_WAIT);
        }
        Event::QuestionClosed => super::screen::end_question(),
        Event::Silent { login } if !output.is_quiet() => {
            tracing::warn!(target: ADVICE, "still waiting for an answer from {login}");
        }
        Event::Silent { .. } => {}
        Event::Outage { login, limit } => STDERR.line(format_args!(
            "{WARNING}{login} is unreachable: logging in again for up to {} s",
            limit.as_secs()
        )),
        Event::Uploading { login, binary, size } => print_upload(output, login, binary, size),
        Event::UploadProgress { login, sent, size } => uploads.show(login, sent, size),
        Event::UploadEnded { login } => uploads.clear(login),
        Event::Undecided { host } => path_line::hold(output, host.to_string()),
        Event::Routed { host, route } => path_line::print(output, host.to_string(), None, route),
        Event::Closing => path_line::close(),
        Event::Ready { host, addr } => WARNINGS.lock().name_host(addr, host.login()),
        Event::Failed { host, error } => {
            let object =
                json!({ "peer": host.to_string(), "success": false, "error": error.to_string() });
            output.quiet(false).result(format_args!("{host}  failed: {error}"), &object);
            output.repeat_failure(format_args!("{host}  {error}"));
        }
        Event::Lost { host, error } => output.result(
            format_args!("{host}  {}; logging in again", error.to_string().trim_end_matches('.')),
            &json!({ "event": "ssh_lost", "peer": host.to_string(), "error": error.to_string() }),
        ),
        Event::Output { login, line } => STDERR.line(format_args!("{login}:{line}")),
    }
}

fn print_upload(output: Output, login: &str, binary: FileDigest, size: u64) {
    let amount = bytes(size);
    let object = json!({
        "event": "upload",
        "host": login,
        "bytes": binary.size,
        "sent_bytes": size,
        "sha256": binary.digest.to_string(),
    });
    let version = env!("CARGO_PKG_VERSION");
    output.result(
        format_args!("{login}  has no suitable Octopii: uploading version {version} ({amount})"),
        &object,
    );
}

impl ProgramUploadBars {
    fn show(&self, login: &str, sent: u64, size: u64) {
        let mut by_login = self.by_login.lock();
        let bar = by_login.entry(login.to_owned()).or_insert_with(|| self.bars.add(login));
        // ssh takes the first megabytes at once, so a rate would be far too high.
        let status =
            if sent < size { format!("{:>3}%", 100 * sent / size) } else { "finishing".to_owned() };
        bar.set(sent, size, status);
        bar.set_note(format!("uploading Octopii ({})", bytes(size)));
    }

    fn clear(&self, login: &str) {
        if let Some(bar) = self.by_login.lock().remove(login) {
            bar.clear();
        }
    }
}
