//! The two ends of a bulk connection.

use std::io;

use bytes::{Bytes, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::memory::MemoryReader;
use super::records::RecordCipher;
use crate::socket::pipe::plain::{PlainReader, PlainWriter};
use crate::socket::read_buffers::ReadBuffers;

/// Bytes per read from TCP. They are still in the processor's cache when the application copies
/// them.
const READ: usize = 256 << 10;

/// Size of the socket's buffer beside calls. Linux doubles it, to the bytes that QUIC would have in
/// flight.
const SHORT_QUEUE: usize = 128 << 10;

#[derive(Debug)]
pub(super) enum BulkWriter {
    Tcp(Box<TcpWriter>),
    /// `None` after the end.
    Memory(Option<mpsc::UnboundedSender<Bytes>>),
    Pipe(PlainWriter),
}

#[derive(Debug)]
pub(super) struct TcpWriter {
    socket: TcpStream,
    records: RecordCipher,
    sealed: Vec<u8>,
    /// Bytes of `sealed` that the socket has taken.
    written: usize,
}

#[derive(Debug)]
pub(super) enum BulkReader {
    Tcp(Box<TcpReader>),
    Memory(MemoryReader),
    Pipe(PlainReader),
}

#[derive(Debug)]
pub(super) struct TcpReader {
    socket: TcpStream,
    records: RecordCipher,
    buffer: BytesMut,
    buffers: ReadBuffers,
}

impl BulkWriter {
    pub(super) fn tcp(socket: TcpStream, records: RecordCipher) -> Self {
        Self::Tcp(Box::new(TcpWriter { socket, records, sealed: Vec::new(), written: 0 }))
    }

    /// Adds a piece for the next [`flush`](Self::flush).
    pub(super) fn push(&mut self, piece: &Bytes) -> io::Result<()> {
        match self {
            Self::Tcp(tcp) => tcp.records.seal(piece, &mut tcp.sealed),
            Self::Memory(Some(queue)) => queue.send(piece.clone()).map_err(io::Error::other),
            Self::Memory(None) => Err(io::ErrorKind::BrokenPipe.into()),
            Self::Pipe(plain) => {
                plain.push(piece);
                Ok(())
            }
        }
    }

    /// Adds the end of the connection for the next [`flush`](Self::flush).
    pub(super) fn push_end(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(tcp) => tcp.records.seal_end(&mut tcp.sealed)?,
            Self::Memory(queue) => *queue = None,
            Self::Pipe(plain) => plain.push_end(),
        }
        Ok(())
    }

    pub(super) fn needs_flush(&self) -> bool {
        match self {
            Self::Tcp(tcp) => !tcp.sealed.is_empty(),
            Self::Memory(_) => false,
            Self::Pipe(plain) => plain.needs_flush(),
        }
    }

    /// Cancel-safe.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(tcp) => tcp.flush().await,
            Self::Memory(_) => Ok(()),
            Self::Pipe(plain) => plain.flush().await,
        }
    }

    /// Limits the bytes in flight. TCP would otherwise fill the queues of the path, and calls would
    /// wait in them.
    pub(super) fn keep_queue_short(&self) -> io::Result<()> {
        let Self::Tcp(tcp) = self else { return Ok(()) };
        SockRef::from(&tcp.socket).set_send_buffer_size(SHORT_QUEUE)
    }
}

impl TcpWriter {
    async fn flush(&mut self) -> io::Result<()> {
        while self.written < self.sealed.len() {
            match self.socket.write(&self.sealed[self.written..]).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                len => self.written += len,
            }
        }
        self.sealed.clear();
        self.written = 0;
        Ok(())
    }
}

impl BulkReader {
    pub(super) fn tcp(socket: TcpStream, records: RecordCipher) -> Self {
        Self::Tcp(Box::new(TcpReader {
            socket,
            records,
            buffer: BytesMut::new(),
            buffers: ReadBuffers::default(),
        }))
    }

    /// Returns at least one byte, or `None` at the end.
    pub(super) async fn read(&mut self) -> io::Result<Option<Bytes>> {
        match self {
            Self::Tcp(tcp) => tcp.read().await,
            Self::Memory(memory) => Ok(memory.read().await),
            Self::Pipe(plain) => Ok(plain.read().await),
        }
    }
}

impl TcpReader {
    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        while !self.records.is_closed() {
            self.buffers.make_room(&mut self.buffer, READ);
            if self.socket.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let content = self.records.open(&mut self.buffer)?;
            if !content.is_empty() {
                return Ok(Some(content));
            }
        }
        Ok(None)
    }
}
