//! The standard error of ssh: its own messages, and the lines of the remote side.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use octopii_transfer::display_text;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::ChildStderr;

use crate::event::{Event, EventCallback, QuestionGuard};
use crate::foreign_messages;
use crate::machine::login::DropEvidence;
use crate::paths::advice::ADVICE;
use crate::protocol::message::{REMOTE_OUTPUT, REMOVED, WARNING};

/// Maximum number and length of the kept lines.
const MAX_LINES: usize = 40;
pub(super) const MAX_LINE: u64 = 1024;

/// Maximum number of directories with a count of removals.
const MAX_COUNTS: u32 = 1 << 20;

/// Number of lines in an error. ssh prints the cause last.
const LINES_IN_ERROR: usize = 3;

/// The messages of one login. Clones share them.
#[derive(Clone)]
pub(super) struct SshMessages {
    state: Arc<Mutex<MessageState>>,
    events: EventCallback,
}

#[derive(Default)]
struct MessageState {
    lines: VecDeque<String>,
    are_shown: bool,
    removed: BTreeMap<u32, u64>,
    /// Present while the login itself asks on the terminal.
    question: Option<QuestionGuard>,
}

impl SshMessages {
    pub(super) fn new(events: &EventCallback) -> Self {
        Self { state: Arc::default(), events: Arc::clone(events) }
    }

    /// Reports the messages so far and all later ones, or stops reporting them.
    pub(super) fn show(&self, are_shown: bool) {
        let mut state = self.state.lock();
        if are_shown && !state.are_shown {
            state.lines.iter().for_each(|line| (self.events)(Event::Prompt(line)));
        }
        state.are_shown = are_shown;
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
        if lines.iter().any(|line| foreign_messages::is_refused_login(line)) {
            DropEvidence::None
        } else if lines.iter().any(|line| foreign_messages::is_dropped_connection(line)) {
            DropEvidence::Stated
        } else if !is_quiet && lines.iter().all(|line| foreign_messages::is_closed_connection(line))
        {
            DropEvidence::NoOtherCause
        } else {
            DropEvidence::None
        }
    }

    pub(super) fn take_removed(&self) -> BTreeMap<u32, u64> {
        std::mem::take(&mut self.state.lock().removed)
    }

    pub(super) async fn read(self, stderr: ChildStderr, login: String) {
        (self.events)(Event::LoggingIn);
        let mut stderr = BufReader::new(stderr);
        let mut bytes = Vec::new();
        let mut is_at_start = true;
        while let Ok(1..) = (&mut stderr).take(MAX_LINE).read_until(b'\n', &mut bytes).await {
            let line = display_text(String::from_utf8_lossy(&bytes).trim());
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

            tracing::info!(target: "octopii::ssh::process", "ssh: {line}");
            if let Some((permit, count)) = removed {
                let mut state = self.state.lock();
                let known = state.removed.entry(permit).or_default();
                *known = count.max(*known);
            } else {
                self.add(line);
            }
        }
    }

    fn add(&self, line: String) {
        let mut state = self.state.lock();
        if state.are_shown {
            // The message belongs to the question of its own login, as after a wrong password.
            state.question = None;
            (self.events)(Event::Prompt(&line));
        }

        if state.lines.len() == MAX_LINES {
            state.lines.pop_front();
        }
        let is_noise = line.is_empty() || foreign_messages::is_new_host_key(&line);
        if !is_noise && state.lines.back() != Some(&line) {
            state.lines.push_back(line);
        }
    }
}

fn parse_removed(line: &str) -> Option<(u32, u64)> {
    let (permit, count) = line.strip_prefix(REMOVED)?.split_once(' ')?;
    let permit = permit.parse().ok().filter(|permit| *permit < MAX_COUNTS)?;
    Some((permit, count.parse().ok()?))
}
