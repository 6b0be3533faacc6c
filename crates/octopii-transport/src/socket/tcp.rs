//! TCP connections that carry the datagrams of one QUIC connection each, and the choice between UDP
//! and TCP.

use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadHalf, WriteHalf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::pipe::{FrameKind, FrameReader, Pipe};
use super::{canonical, with_port};

/// What carries the connections that an endpoint dials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Transport {
    /// UDP, or TCP to the same port number while UDP does not work. This is the default.
    #[default]
    Auto,
    /// Only UDP.
    Udp,
    /// Only TCP. The peer must listen on it.
    Tcp,
}

/// Time for which a dial tries only UDP.
pub const HEAD_START: Duration = Duration::from_millis(300);

/// Time for one path after a refusal on the other. The two ports can lead to different nodes.
const LAST_CHANCE: Duration = Duration::from_secs(1);

/// Time for the last datagrams of a connection, before its TCP connection is closed.
pub(crate) const LINGER: Duration = Duration::from_millis(250);

/// Begins the first frame of the dialling side. Its own port follows.
const HELLO: &[u8] = b"octopii/tcp/1";

/// An open TCP connection, or a stream that takes its place.
#[derive(Debug)]
pub(crate) struct TunnelStream<R = OwnedReadHalf, W = OwnedWriteHalf> {
    frames: FrameReader<R>,
    writer: W,
    /// The frame that the dialling side has yet to send.
    hello: Option<Vec<u8>>,
}

impl FromStr for Transport {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text {
            "auto" => Ok(Self::Auto),
            "udp" => Ok(Self::Udp),
            "tcp" => Ok(Self::Tcp),
            _ => Err("the transport must be \"auto\", \"udp\" or \"tcp\""),
        }
    }
}

impl Transport {
    /// Returns the first success. `udp` must end by itself. `tcp` begins after `head_start`, or
    /// when `udp` has failed. It is repeated while its error `is_silence`, because the peer may be
    /// starting.
    pub(crate) async fn race<T, E, F: Future<Output = Result<T, E>>>(
        self,
        head_start: Duration,
        udp: impl Future<Output = Result<T, E>>,
        tcp: impl Fn() -> F,
        is_silence: fn(&E) -> bool,
    ) -> Result<T, E> {
        match self {
            Self::Udp => return udp.await,
            Self::Tcp => return tcp().await,
            Self::Auto => {}
        }
        let fallback = async {
            let mut pause = head_start;
            loop {
                sleep(pause).await;
                pause = match tcp().await {
                    Err(error) if is_silence(&error) => HEAD_START.max(2 * pause),
                    Err(error) => {
                        sleep(LAST_CHANCE).await;
                        return Err(error);
                    }
                    done => return done,
                };
            }
        };
        let begun = Instant::now();
        let over_udp = tokio::select! {
            biased;
            done = udp => match done {
                Ok(found) => return Ok(found),
                Err(error) => error,
            },
            done = fallback => return done,
        };
        // While UDP was silent, TCP has had its time.
        if is_silence(&over_udp) && begun.elapsed() > head_start {
            return Err(over_udp);
        }
        match timeout(LAST_CHANCE, Box::pin(tcp())).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(over_tcp)) if is_silence(&over_udp) => Err(over_tcp),
            Ok(Err(_)) | Err(_) => Err(over_udp),
        }
    }
}

fn open(addr: SocketAddr) -> io::Result<TcpSocket> {
    if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Needs a runtime.
pub(crate) fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = open(addr)?;
    if addr.is_ipv6() {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    // The connections of the previous run must not block a restart.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(1024)
}

/// Connects to `to`, from the IP address of `own`.
pub(crate) async fn connect(own: SocketAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = open(to)?;
    let own = canonical(own);
    if !own.ip().is_unspecified() {
        socket.bind(with_port(own, 0))?;
    }
    socket.connect(to).await
}

impl TunnelStream {
    /// Connects to `to`, from the IP address of `own`. The port of `own` is the one at which this
    /// side is reached.
    pub(crate) async fn dial(own: SocketAddr, to: SocketAddr) -> io::Result<Self> {
        Self::new(connect(own, to).await?, Some([HELLO, &own.port().to_le_bytes()].concat()))
    }

    /// Waits for the first frame of an accepted connection. Returns the port that the other side
    /// states as its own.
    pub(crate) async fn accept(stream: TcpStream) -> io::Result<(Self, u16)> {
        let mut stream = Self::new(stream, None)?;
        let hello = stream
            .frames
            .next(Duration::MAX)
            .await?
            .filter(|(kind, _)| *kind == FrameKind::Message);
        let port = hello.and_then(|(_, body)| body.strip_prefix(HELLO)?.first_chunk().copied());
        Ok((stream, port.map(u16::from_le_bytes).ok_or_else(foreign)?))
    }

    fn new(stream: TcpStream, hello: Option<Vec<u8>>) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        Ok(Self { frames: FrameReader::new(reader), writer, hello })
    }
}

impl TunnelStream<ReadHalf<DuplexStream>, WriteHalf<DuplexStream>> {
    /// Uses a stream that needs no first frame.
    pub(crate) fn within(io: DuplexStream) -> Self {
        let (reader, writer) = tokio::io::split(io);
        Self { frames: FrameReader::new(reader), writer, hello: None }
    }
}

impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> TunnelStream<R, W> {
    /// Returns a future that moves the datagrams of `pipe`, until the connection ends or `admits`
    /// refuses the length of one. The pipe accepts datagrams from this call on.
    pub(crate) fn carry(
        self,
        pipe: &Pipe,
        mut admits: impl FnMut(usize) -> bool,
    ) -> impl Future<Output = io::Result<()>> {
        // QUIC notices a silent peer.
        let moving = pipe.connect(self.frames, self.writer, Duration::MAX, move |kind, body| {
            if kind == FrameKind::Datagram && admits(body.len()) { Ok(()) } else { Err(foreign()) }
        });
        let greeted = self.hello.map_or(Ok(()), |hello| pipe.push(FrameKind::Message, &hello));
        async { greeted.and(moving.await) }
    }
}

fn foreign() -> io::Error {
    io::Error::other("the other side does not follow Octopii's protocol")
}
