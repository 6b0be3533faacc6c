//! What a session tells its caller while it runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::Error;
use super::paths::address::HostPath;
use super::upload::binary::FileDigest;

/// Gets the events of a session, in the task where they happen.
pub type EventCallback = Arc<dyn Fn(Event<'_>) + Send + Sync>;

/// News of one host. A `login` is `[user@]host`. Lines of text are safe for a terminal.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "each variant describes its fields")]
pub enum Event<'a> {
    /// ssh has started. From now on, the warnings of a host arrive through it, as log messages.
    LoggingIn,
    /// A login can ask a question on the terminal, until [`Asked`](Self::Asked) follows.
    Asking,
    /// That login has succeeded or failed.
    Asked,
    /// A question is on the terminal, until [`QuestionClosed`](Self::QuestionClosed) follows.
    QuestionOpened,
    /// That question has been answered or withdrawn.
    QuestionClosed,
    /// The host has not answered for ten seconds, and the login goes on waiting.
    Silent { login: &'a str },
    /// The host has no suitable Octopii, so the upload of `binary` begins. It takes `size` bytes,
    /// which are fewer without its symbols, or if it is compressed.
    Uploading { login: &'a str, binary: FileDigest, size: u64 },
    /// ssh has taken this number of bytes of the upload.
    UploadProgress { login: &'a str, sent: u64, size: u64 },
    /// The upload has succeeded or failed.
    UploadEnded { login: &'a str },
    /// The job begins in the ssh connection, while UDP is still being tested.
    /// [`Routed`](Self::Routed) follows, unless the job ends first.
    Undecided { host: &'a HostPath },
    /// The data of the host takes this route from now on.
    Routed { host: &'a HostPath, route: Route },
    /// The host is ready. The node knows it under `addr` for the whole session.
    Ready { host: &'a HostPath, addr: SocketAddr },
    /// One of several hosts has not become ready. The others go on.
    Failed { host: &'a HostPath, error: &'a Error },
    /// A lost host is unreachable. The logins go on for up to `limit`.
    Outage { login: &'a str, limit: Duration },
    /// The ssh connection was lost, and another login begins.
    Lost { host: &'a HostPath, error: &'a Error },
    /// ssh, the login shell or the user's command on the host has printed a line, which may ask the
    /// user to do something. Unless `line` is empty, it begins with a space.
    Output { login: &'a str, line: &'a str },
    /// The session begins to close.
    Closing,
}

/// The way of the data between the command and a host.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum Route {
    /// Over UDP, to this address.
    Udp(SocketAddr),
    /// Over UDP to this address, which gets through again.
    UdpAgain(SocketAddr),
    /// Over TCP, to this address.
    Tcp(SocketAddr),
    /// Through ssh from the start.
    Ssh,
    /// Through ssh, because UDP no longer gets through.
    SshAfterLoss,
    /// Through ssh, because UDP is throttled.
    SshAfterThrottle,
}

/// Reports [`Event::Asking`], and [`Event::Asked`] when it is dropped.
pub(crate) struct PromptGuard<'a>(&'a EventCallback);

impl<'a> PromptGuard<'a> {
    pub(crate) fn begin(events: &'a EventCallback) -> Self {
        events(Event::Asking);
        Self(events)
    }
}

impl Drop for PromptGuard<'_> {
    fn drop(&mut self) {
        (self.0)(Event::Asked);
    }
}

/// Reports [`Event::QuestionOpened`], and [`Event::QuestionClosed`] when it is dropped.
pub(crate) struct QuestionGuard(EventCallback);

impl QuestionGuard {
    pub(crate) fn begin(events: &EventCallback) -> Self {
        events(Event::QuestionOpened);
        Self(Arc::clone(events))
    }
}

impl Drop for QuestionGuard {
    fn drop(&mut self) {
        (self.0)(Event::QuestionClosed);
    }
}
