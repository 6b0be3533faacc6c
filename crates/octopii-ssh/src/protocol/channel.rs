//! Messages on an ssh connection, beside the datagrams of its pipe.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use octopii_transport::internal::pipe::{self, FrameKind, FrameReader, Pipe};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep};

use super::message::{Message, Request};

/// Interval of the frames on a connection that has nothing else to carry.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Maximum size of a job, in bytes.
pub(crate) const MAX_JOB: usize = 256 << 20;

/// The receiving half of a login.
pub type BoxedReader = Box<dyn AsyncRead + Send + Unpin>;
/// The sending half of a login.
pub type BoxedWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// Both directions of an ssh connection.
pub(crate) struct SshChannel {
    pub(crate) frames: FrameReader<BoxedReader>,
    pub(crate) writer: BoxedWriter,
}

/// Queues a message behind the datagrams.
pub(crate) fn queue(pipe: &Pipe, message: &Message) -> io::Result<()> {
    pipe.push(FrameKind::Message, &serde_json::to_vec(message)?)
}

impl SshChannel {
    pub(crate) fn new(
        reader: impl AsyncRead + Send + Unpin + 'static,
        writer: impl AsyncWrite + Send + Unpin + 'static,
    ) -> Self {
        Self { frames: FrameReader::new(Box::new(reader)), writer: Box::new(writer) }
    }

    /// Returns a future that moves the frames of `pipe`, until the other side closes the channel or
    /// sends nothing for `silence`.
    ///
    /// `received` counts the bytes from that side on all paths. On a full link, its data over UDP
    /// can hold up ssh for half a minute, which is no silence.
    pub(crate) fn carry(
        self,
        pipe: &Pipe,
        silence: Duration,
        received: impl Fn() -> u64,
        mut on_message: impl FnMut(Message) -> io::Result<()>,
    ) -> impl Future<Output = io::Result<()>> {
        let moving =
            pipe.connect(self.frames, self.writer, silence, move |kind, body| match kind {
                FrameKind::Message => on_message(serde_json::from_slice(body)?),
                FrameKind::Datagram | FrameKind::Plain | FrameKind::Padding => Ok(()),
                FrameKind::Job => Err(unexpected()),
            });
        async move {
            tokio::select! {
                biased;
                ended = moving => ended,
                never = note_arrivals(pipe, silence / 4, received) => match never {},
            }
        }
    }

    /// Sends a message, and further encoded `frames` in the same write.
    pub(crate) async fn send(&mut self, message: &Message, frames: &[u8]) -> io::Result<()> {
        let mut encoded = Vec::new();
        if let Message::Start(request) = message {
            request
                .job
                .chunks(u16::MAX.into())
                .try_for_each(|it| pipe::encode(FrameKind::Job, it, &mut encoded))?;
        }
        pipe::encode(FrameKind::Message, &serde_json::to_vec(message)?, &mut encoded)?;
        encoded.extend_from_slice(frames);
        self.writer.write_all(&encoded).await
    }

    /// Sends a frame without meaning, so that the other side keeps waiting.
    pub(crate) async fn keep_alive(&mut self) -> io::Result<()> {
        let mut encoded = Vec::new();
        pipe::encode(FrameKind::Padding, &[], &mut encoded)?;
        self.writer.write_all(&encoded).await
    }

    /// Receives the answer to a request, or `None` if the host asks for patience. The caller limits
    /// the time.
    pub(crate) async fn receive_answer(&mut self) -> io::Result<Option<Message>> {
        match self.frames.next(Duration::MAX).await? {
            Some((FrameKind::Message, body)) => Ok(Some(serde_json::from_slice(&body)?)),
            Some((FrameKind::Padding, _)) => Ok(None),
            Some(_) => Err(unexpected()),
            None => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Receives a request, before the first datagram.
    pub(crate) async fn receive(&mut self, limit: Duration) -> io::Result<Message> {
        let mut job = Vec::new();
        let body = loop {
            match self.frames.next(limit).await? {
                Some((FrameKind::Job, body)) if !body.is_empty() && job.len() < MAX_JOB => {
                    job.extend(body);
                }
                Some((FrameKind::Message, body)) => break body,
                Some((FrameKind::Padding, _)) => {}
                Some(_) => return Err(unexpected()),
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        };
        Ok(match serde_json::from_slice(&body)? {
            Message::Start(request) => Message::Start(Request { job, ..request }),
            message => message,
        })
    }
}

/// Tells `pipe` of each `interval` in which the number of `received` bytes has grown.
async fn note_arrivals(pipe: &Pipe, interval: Duration, received: impl Fn() -> u64) -> Infallible {
    loop {
        let start = Instant::now();
        let before = received();
        sleep(interval).await;
        if received() > before {
            pipe.note_peer_was_heard(start);
        }
    }
}

/// Enlarges the buffer of a pipe of the kernel, so that the processes at its ends wait less for
/// each other.
#[cfg(target_os = "linux")]
pub(crate) fn enlarge(end: impl std::os::fd::AsFd) {
    // It can be a socket, or the user can be at the limit for pipes.
    if let Err(e) = rustix::pipe::fcntl_setpipe_size(end, pipe::BUFFER) {
        tracing::debug!(target: "octopii::ssh::channel", "cannot enlarge a pipe's buffer: {e}");
    }
}

/// Other systems choose the size themselves.
#[cfg(not(target_os = "linux"))]
pub(crate) fn enlarge(_: impl std::os::fd::AsFd) {}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("the other side has sent an unexpected message")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a silent ssh counts as lost, if UDP delivers for this long.
    async fn seconds_until_lost(seconds_of_udp: u64) -> u64 {
        let (reader, _silent) = tokio::io::duplex(1);
        let channel = SshChannel::new(reader, tokio::io::sink());
        let start = Instant::now();
        let received = || start.elapsed().as_secs().min(seconds_of_udp);
        let silence = Duration::from_secs(20);
        let error = channel.carry(&Pipe::default(), silence, received, |_| Ok(())).await;
        assert_eq!(error.unwrap_err().to_string(), "no answer for 20s");
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_ssh_is_not_lost_while_udp_delivers() {
        assert_eq!(seconds_until_lost(0).await, 20);
        assert_eq!(seconds_until_lost(3).await, 20);
        assert_eq!(seconds_until_lost(102).await, 120);
    }
}
