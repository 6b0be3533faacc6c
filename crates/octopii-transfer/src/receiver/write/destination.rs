//! Open destination of an incoming chunk. All functions block the thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use octopii_sha256::internal::Sha256;

use crate::protocol::{AckLevel, OfferExtension, ResumePoint};
use crate::receiver::partial::journal::{Journal, JournalEntry, JournalHeader, ResumedContent};
use crate::receiver::partial::partial_file::PartialFile;
use crate::receiver::partial::shared_syncs;
use crate::receiver::pipe::{OpenPipe, Pipe};
use crate::receiver::write::archived::ArchivedMetadata;
use crate::receiver::write::existing_file::{ExistingFile, FailedSyncs, OfferedFile};
use crate::receiver::write::finished_chunk::FinishedChunk;
use crate::receiver::write::layout::StagedFileLayout;
use crate::receiver::write::metadata::FileMetadata;
use crate::receiver::write::storage::{
    AnnouncedContent, ChunkStorage, StorageResources, StorageTarget, no_memory, reserve_space,
    too_large,
};
use crate::receiver::write::verifier::BlockVerifier;
use crate::{Destination, Digest, Existing, Location, TransferError, decode_name};

/// An open destination. Verification and storage are separate, so that one block can be verified
/// while another is written.
#[derive(Debug)]
pub(crate) struct OpenDestination {
    pub(crate) checker: BlockVerifier,
    pub(crate) store: ChunkStorage,
    /// Journal of the partial file, if the transfer can be resumed.
    pub(crate) journal: Option<Journal>,
    /// Content from an earlier transfer.
    pub(crate) earlier: Arc<ResumedContent>,
    pub(crate) have: ResumePoint,
    pub(crate) block_size: u32,
    /// Level of the acknowledgement.
    pub(crate) level: AckLevel,
    /// What the offer says about a file. With its sample, an equal file can stand in for this one.
    pub(crate) offered: Option<OfferExtension>,
    /// Further metadata of a file, in an archive transfer.
    pub(crate) archived: Option<Arc<ArchivedMetadata>>,
}

impl OpenDestination {
    /// Opens the destination. With `resume`, continues from the partial file of an earlier
    /// transfer.
    ///
    /// Returns `None` if another transfer uses the partial file, or a useless one has just been
    /// removed.
    pub(crate) fn open(
        with: &StorageResources,
        to: &Destination,
        announced: AnnouncedContent,
        resume: Option<JournalHeader>,
        level: AckLevel,
    ) -> Result<Option<Box<Self>>, TransferError> {
        let AnnouncedContent { size, block_size, .. } = announced;
        let hasher = if resume.is_some() { Sha256::resumable() } else { Sha256::new() };
        let mut checker = BlockVerifier::new(hasher, 0, block_size);
        let mut journal = None;
        let mut earlier = Arc::<ResumedContent>::default();
        let mut have = ResumePoint::nothing();
        let target = match to {
            Destination::File { dir, name, existing } => {
                let name = decode_name(name);
                let cover = |file| with.layout.cover(file);
                let mut temporary = match resume {
                    None => PartialFile::create(&with.vfs, dir)?.behind(cover)?,
                    Some(about) => {
                        let identity = with.partial_identity(about, name.as_ref());
                        let Some((temporary, its_journal, content)) =
                            PartialFile::open_resumable(&with.vfs, dir, &identity, cover)?
                        else {
                            return Ok(None);
                        };
                        journal = Some(its_journal);
                        earlier = Arc::new(content);
                        if let Some((known, hasher)) = earlier.have() {
                            checker = BlockVerifier::new(hasher, known.bytes, block_size);
                            have = known;
                        }
                        checker.chains = Some(BTreeMap::new());
                        temporary
                    }
                };
                // At the level `received`, the sender has its acknowledgement before the file has
                // its name.
                if level != AckLevel::Received {
                    temporary.abort = with.abort.clone();
                }
                let is_small = size.is_some_and(|size| size <= shared_syncs::MAX_SIZE);
                let can_share_sync = is_small && have.bytes == 0 && level == AckLevel::Durable;
                let member = with.sync_member.as_ref().filter(|_| can_share_sync);
                temporary.group = member.and_then(|member| member.join(&*with.vfs, dir));
                let is_sparse = announced.stored.is_some()
                    && !matches!(with.layout, StagedFileLayout::Behind(_));
                let sparse_len = is_sparse.then_some(have.bytes);
                if let Some(end) = sparse_len {
                    // Holes are not written, so the file must not contain older content there.
                    temporary.cut(end)?;
                }
                let reserved = reserve_space(with, &temporary, announced, have.bytes)?;
                let min_free_space = (!reserved).then_some(with.min_free_space);
                StorageTarget::File {
                    temporary: Box::new(temporary),
                    name,
                    existing: *existing,
                    latest_numbers: Arc::clone(&with.latest_numbers),
                    attributes: announced.attributes,
                    scratch: Vec::new(),
                    crcs: BTreeMap::new(),
                    min_free_space,
                    sparse_len,
                }
            }
            Destination::Memory { limit } => Self::in_memory(with, size, *limit)?,
        };
        let store = ChunkStorage { target, cached: false, written: 0 };
        Ok(Some(Box::new(Self {
            checker,
            store,
            journal,
            earlier,
            have,
            block_size,
            level,
            offered: None,
            archived: None,
        })))
    }

    /// Reserves memory for content of this `size`, or for the `limit` if the size is unknown.
    fn in_memory(
        with: &StorageResources,
        size: Option<u64>,
        limit: u64,
    ) -> Result<StorageTarget, TransferError> {
        let bytes = size.unwrap_or(limit);
        if bytes > limit {
            return Err(too_large(limit));
        }
        let reservation =
            with.memory.reserve(bytes).ok_or_else(|| no_memory(bytes, &with.memory))?;
        Ok(StorageTarget::Memory { buffer: Vec::new(), limit, announced: size, reservation })
    }

    /// Opens a pipe for at most `limit` bytes. With `resume`, continues near the end of its earlier
    /// content.
    pub(crate) fn of_pipe(
        pipe: Pipe,
        limit: u64,
        size: Option<u64>,
        block_size: u32,
        resume: Option<JournalHeader>,
    ) -> Result<Box<Self>, TransferError> {
        if size.is_some_and(|size| size > limit) {
            return Err(too_large(limit));
        }
        let (pipe, bytes, hasher) =
            OpenPipe::open(pipe, resume.map(|about| (about.key, size, block_size)))?;
        let have = ResumePoint { bytes, prefix: Digest(hasher.digest()) };
        let mut checker = BlockVerifier::new(hasher, bytes, block_size);
        checker.chains = Some(BTreeMap::new());
        let store = ChunkStorage {
            target: StorageTarget::Pipe { pipe: Box::new(pipe), limit },
            cached: false,
            written: 0,
        };
        Ok(Box::new(Self {
            checker,
            store,
            journal: None,
            earlier: Arc::default(),
            have,
            block_size,
            level: AckLevel::Verified,
            offered: None,
            archived: None,
        }))
    }

    /// Passes the verified blocks to the pipe. All of them must be stored.
    pub(crate) fn fill_pipe(&mut self) -> Result<(), TransferError> {
        let verified = ResumePoint {
            bytes: self.checker.offset(),
            prefix: Digest(self.checker.hasher.digest()),
        };
        let chains = self.checker.chains.as_mut();
        self.store.pipe().map_or(Ok(()), |pipe| {
            pipe.take(verified, chains.map(std::mem::take).unwrap_or_default())
        })
    }

    /// Returns the digest of the whole content, if it is equal to the sender's.
    pub(crate) fn verify(&self, expected: Digest) -> Result<Digest, TransferError> {
        let digest = Digest(self.checker.hasher.digest());
        if digest != expected {
            let message = format!("the sender's SHA-256 is {expected}, the receiver's {digest}");
            return Err(TransferError::DigestMismatch(message));
        }
        Ok(digest)
    }

    /// Verifies the whole content and publishes the chunk.
    ///
    /// A file gets its metadata, then its final name. At the level `durable`, it is synced in
    /// between. If an equal file has taken the name meanwhile, that file is the result.
    pub(crate) fn finish(
        mut self,
        expected: Digest,
        failed_syncs: &FailedSyncs,
    ) -> Result<FinishedChunk, TransferError> {
        let size = self.checker.offset();
        let verified = self.verify(expected);
        self.store.set_keep(false);
        let digest = verified?;
        match self.store.target {
            StorageTarget::File {
                temporary, name, existing, latest_numbers, attributes, ..
            } => {
                let level = self.level.max(AckLevel::Verified);
                let offered = OfferExtension { attributes, ..self.offered.unwrap_or_default() };
                let metadata = FileMetadata::offered(offered, self.archived);
                let vfs = Arc::clone(temporary.vfs());
                let path = temporary.dir().join(&name);
                if existing == Existing::Replace {
                    metadata.advise(&*vfs, &path);
                    metadata.apply_to_replacement(&*vfs, &**temporary.file(), &path)?;
                } else {
                    metadata.apply(&**temporary.file(), &path)?;
                }

                let dir = temporary.dir().to_owned();
                let find_equal = || {
                    let extension = self.offered?;
                    let archived = metadata.archived.clone();
                    let file =
                        OfferedFile { dir: &dir, name: &name, existing, size, extension, archived };
                    let similar = ExistingFile::search(&vfs, &latest_numbers, file, failed_syncs)?;
                    similar.confirm(digest, level, failed_syncs)
                };
                let is_durable = level == AckLevel::Durable;
                let path = temporary.publish(
                    &name,
                    existing,
                    &latest_numbers,
                    is_durable,
                    &find_equal,
                    &|file| failed_syncs.insert_file(file),
                )?;
                let location = Location::File(path);
                Ok(FinishedChunk { location, digest, level, size, reservation: None })
            }
            StorageTarget::Pipe { .. } => Ok(FinishedChunk {
                location: Location::Memory(Bytes::new()),
                digest,
                level: self.level,
                size,
                reservation: None,
            }),
            StorageTarget::Memory { buffer, reservation, .. } => {
                let location = Location::Memory(buffer.into());
                let level = AckLevel::Verified;
                Ok(FinishedChunk { location, digest, level, size, reservation: Some(reservation) })
            }
        }
    }

    /// Returns whether syncs during the transfer are useful: for a durable file, or for resuming.
    pub(crate) fn is_synced_early(&self) -> bool {
        self.level == AckLevel::Durable || self.journal.is_some()
    }

    /// Keeps the partial file for a later transfer of the same content, if that can resume. Returns
    /// whether the file was kept.
    pub(crate) fn keep(mut self, stored: u64) -> bool {
        let Some(mut journal) = self.journal.take() else { return false };
        let entries = self.new_journal_entries(&journal, stored);
        let synced = match self.store.file() {
            Some(file) => file.file().sync_data().and_then(|()| journal.append(&entries)),
            None => return false,
        };
        match synced {
            Ok(()) if journal.is_worth_keeping(0) => self.store.set_keep(true),
            Ok(()) => {}
            // A later sync would not report the lost content again.
            Err(e) => {
                tracing::warn!("cannot keep the partial file of an interrupted transfer: {e}");
                self.store.set_keep(false);
            }
        }
        self.store.file().is_some_and(PartialFile::is_kept)
    }

    /// Returns the journal entries for the blocks up to `stored` that are not in the journal yet.
    pub(crate) fn new_journal_entries(
        &mut self,
        journal: &Journal,
        stored: u64,
    ) -> Vec<JournalEntry> {
        let block_size = self.block_size;
        let (chains, crcs) = match (&mut self.checker.chains, &mut self.store.target) {
            (Some(chains), StorageTarget::File { crcs, .. }) => (chains, crcs),
            _ => return Vec::new(),
        };
        if journal.is_full() {
            chains.clear();
            crcs.clear();
            return Vec::new();
        }

        let block_at = |at| Some(JournalEntry { chain: *chains.get(&at)?, crc: *crcs.get(&at)? });
        let step = u64::from(journal.block_size());
        let entry_at = |start: u64| {
            let mut rest = (start..start + step).step_by(block_size as usize).skip(1);
            rest.try_fold(block_at(start)?, |entry, at| Some(entry.join(block_at(at)?, block_size)))
        };

        let mut entries = Vec::new();
        let mut at = journal.bytes();
        while at + step <= stored
            && let Some(entry) = entry_at(at)
        {
            entries.push(entry);
            at += step;
        }
        *chains = chains.split_off(&at);
        *crcs = crcs.split_off(&at);
        entries
    }
}
