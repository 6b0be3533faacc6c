//! The standard error of ssh: its own messages, and the lines of the remote side.
//!
//! The user sees each message at once, as with ssh itself. Only the cause of a failure waits for the
//! error that quotes it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use octopii_transfer::display_text;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::ChildStderr;
use tokio::time::timeout;

use crate::event::{Event, EventCallback, QuestionGuard};
use crate::foreign_messages;
use crate::machine::login::DropEvidence;
use crate::paths::advice::ADVICE;
use crate::protocol::message::{OWN_LINE, REMOTE_OUTPUT, REMOVED, WARNING};

/// Maximum number and length of the kept lines.
const MAX_LINES: usize = 40;
const MAX_KEPT: usize = 1024;

/// Length at which a line is cut in two. Links for single sign-on are long.
pub(super) const MAX_LINE: u64 = 8192;

/// Maximum number of directories with a count of removals.
const MAX_COUNTS: u32 = 1 << 20;

/// Number of lines in an error. ssh prints the cause last.
const LINES_IN_ERROR: usize = 3;

/// Time after which a line without an end is shown. It can be a question.
const LINE_TIMEOUT: Duration = Duration::from_millis(500);

/// The messages of one login. Clones share them.
#[derive(Clone)]
pub(super) struct SshMessages {
    state: Arc<Mutex<MessageState>>,
    events: EventCallback,
}

#[derive(Default)]
struct MessageState {
    lines: VecDeque<String>,
    removed: BTreeMap<u32, u64>,
    /// Present while the login itself asks on the terminal.
    question: Option<QuestionGuard>,
}

impl SshMessages {
    pub(super) fn new(events: &EventCallback) -> Self {
        Self { state: Arc::default(), events: Arc::clone(events) }
    }

    pub(super) fn set_question(&self, question: Option<QuestionGuard>) {
        self.state.lock().question = question;
    }

    pub(super) fn clear(&self) {
        self.state.lock().lines.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().lines.is_empty()
    }

    /// Returns the last messages, on one line.
    pub(super) fn last_lines(&self) -> String {
        let lines = &self.state.lock().lines;
        let last = lines.iter().skip(lines.len().saturating_sub(LINES_IN_ERROR));
        let mut shown: Vec<_> = last.map(String::as_str).collect();
        // That line would be the command that removes the known key.
        if let Some(alarm) = lines.iter().find(|line| foreign_messages::is_changed_host_key(line)) {
            shown[0] = alarm.trim_matches(['@', ' ']);
        }
        shown.join(" / ")
    }

    /// Returns whether the server has closed the connection, without a refusal.
    pub(super) fn end_with_closure(&self) -> bool {
        let last = self.last_lines();
        foreign_messages::is_closed_connection(&last) && !foreign_messages::is_refused_login(&last)
    }

    /// Returns what the messages of a failed login say about a drop. A quiet ssh names no cause of
    /// any failure.
    pub(super) fn drop_evidence(&self, is_quiet: bool) -> DropEvidence {
        let lines = &self.state.lock().lines;
        // Earlier lines can be the banner of a jump host.
        let has_no_other_cause =
            lines.back().is_none_or(|it| foreign_messages::is_closed_connection(it))
                && !lines.iter().any(|line| foreign_messages::is_unreached_host(line));
        if lines.iter().any(|line| foreign_messages::is_refused_login(line)) {
            DropEvidence::None
        } else if lines.iter().any(|line| foreign_messages::is_dropped_connection(line)) {
            DropEvidence::Stated
        } else if !is_quiet && has_no_other_cause {
            DropEvidence::NoOtherCause
        } else {
            DropEvidence::None
        }
    }

    /// Returns whether a failed login has ended before a server could judge the user.
    pub(super) fn state_outage(&self, is_direct: bool) -> bool {
        let lines = self.state.lock().lines.make_contiguous().join("\n");
        foreign_messages::is_outage(&lines, is_direct)
    }

    pub(super) fn take_removed(&self) -> BTreeMap<u32, u64> {
        std::mem::take(&mut self.state.lock().removed)
    }

    pub(super) async fn read(self, stderr: ChildStderr, login: String) {
        (self.events)(Event::LoggingIn);
        let mut stderr = BufReader::new(stderr);
        let mut bytes = Vec::new();
        let mut is_at_start = true;
        let mut is_own = false;
        while let Ok(true) = read_line(&mut stderr, &mut bytes).await {
            let line = display_text(String::from_utf8_lossy(&bytes).trim_end().replace('\t', " "));
            is_own = if is_at_start { line.starts_with(OWN_LINE) } else { is_own };
            // A log message can quote the text of a peer, so the rest of a long one is no report.
            let removed = parse_removed(&line).filter(|_| is_at_start);
            is_at_start = bytes.ends_with(b"\n");
            // The rest of a long line of output keeps its mark.
            let is_cut = bytes.starts_with(REMOTE_OUTPUT.as_bytes()) && !bytes.ends_with(b"\n");
            bytes.truncate(if is_cut { REMOTE_OUTPUT.len() } else { 0 });
            if let Some(warning) = line.strip_prefix(WARNING) {
                tracing::warn!(target: ADVICE, "{login}: {warning}");
                continue;
            }
            if let Some(output) = line.strip_prefix(REMOTE_OUTPUT.trim_end()) {
                (self.events)(Event::Output { login: &login, line: output });
                continue;
            }

            if is_own || foreign_messages::is_failure(&line) {
                tracing::info!(target: "octopii::ssh::process", "ssh: {line}");
            } else {
                self.show(&login, &line);
            }
            if let Some((permit, count)) = removed {
                let mut state = self.state.lock();
                let known = state.removed.entry(permit).or_default();
                *known = count.max(*known);
            } else {
                self.keep(line.trim_start());
            }
        }
    }

    fn show(&self, login: &str, line: &str) {
        // The message belongs to the question of its own login, as after a wrong password.
        self.set_question(None);
        (self.events)(Event::Output { login, line: format!(" {line}").trim_end() });
    }

    /// Keeps a line for an error.
    fn keep(&self, line: &str) {
        let lines = &mut self.state.lock().lines;
        let is_repeated = lines.back().is_some_and(|last| last == line);
        if line.is_empty() || is_repeated || foreign_messages::is_remark(line) {
            return;
        }
        if lines.len() == MAX_LINES {
            lines.pop_front();
        }
        lines.push_back(line[..line.floor_char_boundary(MAX_KEPT)].to_owned());
    }
}

/// Appends a line, or as much of it as fits or has come in time. Returns false at the end.
async fn read_line(stderr: &mut BufReader<ChildStderr>, line: &mut Vec<u8>) -> io::Result<bool> {
    if stderr.fill_buf().await?.is_empty() {
        return Ok(false);
    }
    let mut rest = stderr.take(MAX_LINE);
    // The remote side ends each line, so only the link can delay that.
    while timeout(LINE_TIMEOUT, rest.read_until(b'\n', line)).await.ok().transpose()?.is_none() {
        if !line.starts_with(OWN_LINE.as_bytes()) {
            break;
        }
    }
    Ok(true)
}

fn parse_removed(line: &str) -> Option<(u32, u64)> {
    let (permit, count) = line.strip_prefix(REMOVED)?.split_once(' ')?;
    let permit = permit.parse().ok().filter(|permit| *permit < MAX_COUNTS)?;
    Some((permit, count.parse().ok()?))
}
