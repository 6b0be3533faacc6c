//! A writer as the destination of a chunk.
//!
//! Written bytes cannot be taken back. A block therefore stays in memory until it is verified. A
//! later attempt skips the bytes that the pipe has taken, and adds nothing before their digest has
//! matched.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fmt, io};

use bytes::{Buf, Bytes};
use octopii_sha256::internal::{HashState, Sha256};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::protocol::{CHECKPOINT, RepairSpan, ResumeKey, ResumePoint};
use crate::{Digest, FailureCode, TransferError};

/// Maximum size of the blocks that wait behind a damaged one, in bytes.
const MAX_HELD: usize = 64 << 20;

/// A writer that receives one chunk, such as standard output. See
/// [`ReceivePolicy::pipe`](crate::ReceivePolicy::pipe).
///
/// The writer gets verified bytes in order, and is shut down after the last one. It runs on
/// Octopii's threads. A slow writer slows the sender down, and causes no timeout.
///
/// After an interruption, pass the same pipe to the next attempt. The writer gets no byte twice. If
/// the content has changed in the written part, the attempt fails. Clones are handles to the same
/// pipe.
#[derive(Clone)]
pub struct Pipe {
    /// A transfer holds the lock from its offer to its end.
    output: Arc<Mutex<PipeOutput>>,
    written: Arc<AtomicU64>,
    is_writing: Arc<AtomicBool>,
}

/// Resume key, size and block size of an offer.
type PipeResumeId = (ResumeKey, Option<u64>, u32);

struct PipeOutput {
    /// Never locked. The mutex lets the writer be `Send` only.
    writer: parking_lot::Mutex<Pin<Box<dyn AsyncWrite + Send>>>,
    /// Length and digest of the verified content that is written or in `unwritten`.
    taken: ResumePoint,
    unwritten: VecDeque<Bytes>,
    /// Latest position at which a sender can resume without hashing, with the state of the hash
    /// there.
    checkpoint: Option<(PipeResumeId, u64, HashState)>,
    /// Whether `taken` is the whole content.
    is_complete: bool,
    is_shut_down: bool,
    /// First error of the writer.
    error: Option<TransferError>,
}

impl Pipe {
    /// Creates a pipe to `writer`.
    pub fn new(writer: impl AsyncWrite + Send + 'static) -> Self {
        let output = PipeOutput {
            writer: parking_lot::Mutex::new(Box::pin(writer)),
            taken: ResumePoint::nothing(),
            unwritten: VecDeque::new(),
            checkpoint: None,
            is_complete: false,
            is_shut_down: false,
            error: None,
        };
        Self {
            output: Arc::new(Mutex::new(output)),
            written: Arc::default(),
            is_writing: Arc::default(),
        }
    }

    /// Returns the number of bytes that the writer has accepted.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Waits until no transfer uses the pipe. Until then, further offers are refused as busy.
    /// Cancel-safe.
    pub async fn released(&self) {
        drop(self.output.lock().await);
    }

    /// Returns whether a transfer waits for the writer.
    pub(crate) fn is_writing(&self) -> bool {
        self.is_writing.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Pipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pipe").field("written", &self.written()).finish_non_exhaustive()
    }
}

/// A [`Pipe`] that one transfer uses.
pub(crate) struct OpenPipe {
    pipe: Pipe,
    output: OwnedMutexGuard<PipeOutput>,
    /// Describes the content, if the sender can resume it.
    about: Option<PipeResumeId>,
    /// Stored blocks by their offsets. They may be unverified.
    held: BTreeMap<u64, Bytes>,
    held_bytes: usize,
    /// End of the content that this transfer has passed on or skipped.
    offset: u64,
    /// Hash of the skipped content, until it has reached the end of the taken content.
    skipped: Option<Sha256>,
}

impl OpenPipe {
    /// Locks the pipe. Also returns the offset at which the sender starts, and the hash of the
    /// content before it.
    pub(crate) fn open(
        pipe: Pipe,
        about: Option<PipeResumeId>,
    ) -> Result<(Self, u64, Sha256), TransferError> {
        let Ok(output) = Arc::clone(&pipe.output).try_lock_owned() else {
            let message =
                "another transfer is writing to the output of the receiver; try again later";
            return Err(TransferError::unacceptable(FailureCode::Busy, message));
        };
        if let Some(error) = &output.error {
            return Err(error.clone());
        }
        pipe.is_writing.store(false, Ordering::Relaxed);
        let checkpoint = output.checkpoint.filter(|(earlier, ..)| Some(*earlier) == about);
        let resumed = checkpoint.and_then(|(_, at, chain)| Some((at, Sha256::resume(chain, at)?)));
        let (offset, hasher) = resumed.unwrap_or_else(|| (0, Sha256::resumable()));
        let skipped = (output.taken.bytes > 0).then(|| hasher.clone());
        let open =
            Self { pipe, output, about, held: BTreeMap::new(), held_bytes: 0, offset, skipped };
        Ok((open, offset, hasher))
    }

    /// Stores a block in memory.
    pub(crate) fn hold(&mut self, offset: u64, parts: &[Bytes]) -> Result<(), TransferError> {
        // One large write costs less than one for each part.
        let block = Bytes::from(parts.concat());
        self.held_bytes += block.len();
        self.held_bytes -= self.held.insert(offset, block).map_or(0, |damaged| damaged.len());
        if self.held_bytes > MAX_HELD {
            let message = format!(
                "a block was damaged in transit, and the receiver's buffer of {MAX_HELD} bytes \
                 filled up before the block was sent again"
            );
            return Err(TransferError::DigestMismatch(message));
        }
        Ok(())
    }

    /// Returns a block that is stored in memory.
    pub(crate) fn held(&self, span: RepairSpan) -> Vec<u8> {
        self.held.get(&span.offset).map(|block| block.to_vec()).unwrap_or_default()
    }

    /// Takes the blocks up to the end of the verified content. `chains` has the hash states at the
    /// ends of whole blocks, by their offsets. Hashes skipped blocks, so it blocks the thread.
    pub(crate) fn take(
        &mut self,
        verified: ResumePoint,
        chains: BTreeMap<u64, HashState>,
    ) -> Result<(), TransferError> {
        let output = &mut *self.output;
        // Only attempts that end while the writer stalls leave bytes here.
        if output.unwritten.iter().map(Bytes::len).sum::<usize>() > 2 * MAX_HELD {
            return Err(TransferError::unacceptable(
                FailureCode::Io,
                "no program is reading the output of the receiver",
            ));
        }
        let unverified = self.held.split_off(&verified.bytes);
        for mut part in std::mem::replace(&mut self.held, unverified).into_values() {
            self.held_bytes -= part.len();
            if let Some(hasher) = &mut self.skipped {
                let known = part
                    .split_to((output.taken.bytes - self.offset).min(part.len() as u64) as usize);
                hasher.update(&known);
                self.offset += known.len() as u64;
                if self.offset == output.taken.bytes {
                    if Digest(hasher.digest()) != output.taken.prefix {
                        return Err(other_content());
                    }
                    self.skipped = None;
                }
            }
            if !part.is_empty() {
                if output.is_complete {
                    return Err(other_content());
                }
                self.offset += part.len() as u64;
                output.unwritten.push_back(part);
            }
        }
        if self.skipped.is_none() {
            output.taken = verified;
        }
        if let Some(about @ (.., block_size)) = self.about {
            let ends =
                chains.into_iter().map(|(at, chain)| (about, at + u64::from(block_size), chain));
            output.checkpoint =
                ends.rev().find(|(_, end, _)| end.is_multiple_of(CHECKPOINT)).or(output.checkpoint);
        }
        Ok(())
    }

    /// Records the end of the content, if the pipe has taken exactly the content with this digest.
    pub(crate) fn complete(&mut self, digest: Digest) -> Result<(), TransferError> {
        let output = &mut *self.output;
        if output.taken.prefix != digest {
            return Err(other_content());
        }
        output.is_complete = true;
        Ok(())
    }

    /// Writes and flushes the taken blocks. After the last one, shuts the writer down. Cancel-safe.
    pub(crate) async fn write(&mut self) -> Result<(), TransferError> {
        let output = &mut *self.output;
        self.pipe.is_writing.store(true, Ordering::Relaxed);
        let written = output.write(&self.pipe.written).await;
        self.pipe.is_writing.store(false, Ordering::Relaxed);
        written.map_err(|error| {
            let message = match error.kind() {
                io::ErrorKind::BrokenPipe => {
                    "the program that reads the output has closed it before the end of the transfer"
                        .to_owned()
                }
                _ => format!("the output cannot be written: {error}"),
            };
            output.error.insert(TransferError::unacceptable(FailureCode::Io, message)).clone()
        })
    }
}

impl PipeOutput {
    /// Cancel-safe.
    async fn write(&mut self, written: &AtomicU64) -> io::Result<()> {
        if self.is_shut_down {
            return Ok(());
        }
        let writer = self.writer.get_mut();
        while let Some(part) = self.unwritten.front_mut() {
            let count = writer.write(part).await?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            part.advance(count);
            written.fetch_add(count as u64, Ordering::Relaxed);
            self.unwritten.pop_front_if(|part| part.is_empty());
        }
        writer.flush().await?;
        if self.is_complete {
            writer.shutdown().await?;
            self.is_shut_down = true;
        }
        Ok(())
    }
}

impl fmt::Debug for OpenPipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenPipe").field("offset", &self.offset).finish_non_exhaustive()
    }
}

fn other_content() -> TransferError {
    let message = "the content differs from what an earlier attempt has already written to the \
         receiver's output: discard that output, and start again";
    TransferError::unacceptable(FailureCode::Rejected, message)
}
