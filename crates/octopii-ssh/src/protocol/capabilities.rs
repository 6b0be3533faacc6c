//! What the Octopii on a host can do. No other module infers that from the messages of the host.

use super::message::{Pong, Started};

/// The optional features of one remote side. `compat` has the fallbacks for a host that lacks one.
///
/// Features without a fallback are not among them: a host that lacks the
/// [protocol of its task](super::message::Task::protocol) gets an upload.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostCapabilities {
    /// Whether the destination can be the full path of a file. Since 0.1.2.
    pub(crate) accepts_file_path: bool,
    /// Whether the host listens on TCP if it is asked to. Since 0.1.2.
    pub(crate) supports_tcp: bool,
    /// Whether the host answers the probes that test UDP. Since 0.1.4.
    pub(crate) answers_probes: bool,
    /// Whether a connection that begins in the tunnel can move to UDP. Since 0.1.4.
    pub(crate) migrates_to_udp: bool,
    /// Whether the end of ssh also ends QUIC. Otherwise, the host waits for that. Since 0.1.4.
    pub(crate) ends_with_ssh: bool,
    /// Whether the host can try ssh for a while, and then return to UDP. Since 0.1.5. It is false
    /// before [`complete`](Self::complete).
    pub(crate) supports_trials: bool,
}

impl HostCapabilities {
    /// Returns the capabilities that the answer to the request shows.
    pub(crate) fn new(started: &Started) -> Self {
        Self {
            accepts_file_path: started.more.is_some(),
            supports_tcp: started.more.is_some(),
            answers_probes: started.moves,
            migrates_to_udp: started.moves,
            ends_with_ssh: started.moves,
            supports_trials: false,
        }
    }

    /// Adds the capabilities that only a pong shows, because [`Started`] can get no new field.
    pub(crate) fn complete(&mut self, pong: &Pong) {
        self.supports_trials = pong.sent.is_some();
    }
}
