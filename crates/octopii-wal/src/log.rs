//! The log: opening, topics, batches and closing.

pub(crate) mod append_future;
pub(crate) mod batch;
pub(crate) mod cursor;
pub(crate) mod handle;
pub(crate) mod limits;
pub(crate) mod ticket;
pub(crate) mod topic;

use std::io;
use std::path::Path;
use std::sync::Arc;

use octopii_vfs::internal::create_dir_all_durable;

use crate::commit::committer;
use crate::commit::reclaim::LaggingTopic;
use crate::commit::shared::SharedLog;
use crate::commit::writer::SegmentWriter;
use crate::error::{Error, OpenError};
use crate::format::record::HEADER_LEN;
use crate::log::batch::Batch;
use crate::log::handle::LogHandle;
use crate::log::limits::{NAME_LENGTHS, check_length};
use crate::log::ticket::Ticket;
use crate::log::topic::Topic;
use crate::options::{Committer, Durability, MAX_ENTRY, Options, SEGMENT_SIZES};
use crate::recovery;
use crate::recovery::scan::SegmentFile;
use crate::state::backpressure::SpaceRequest;
use crate::state::spares::SpareFiles;
use crate::state::{LogState, Segment};

const LOCK_FILE: &str = "lock";

/// A write-ahead log in its own directory. Clones share the log; dropping the last one closes it.
///
/// # Costs
///
/// - Disk: 32 bytes per entry, plus padding to 4 KiB per commit. In total, the log takes about
///   twice its live entries, plus six segments and up to eight spare files.
/// - Writes: in the long run at most twice the appended bytes, because the log moves live entries
///   out of old segments.
/// - Memory: 8 bytes per entry of the active segment, which is at most 22 MiB with the default
///   size, plus about 100 bytes per topic in each sealed segment. All metadata and cursors are in
///   memory too. Pending operations take at most [`Options::max_pending_bytes`] plus two of the
///   largest batches.
/// - Opening: reads a few pages of each sealed segment, and the last segment completely. A segment
///   with a damaged footer is scanned, and loses nothing.
/// - Files: one open file per segment and per spare file.
///
/// # A full disk
///
/// Each segment reserves 8 to 64 KiB for purges, truncations, metadata and cursors. A purge that
/// frees a segment therefore succeeds on a full disk. If only several purges together free a
/// segment, put them into one batch. With [`Durability::Interval`] or [`Durability::None`], the log
/// may still need space for a new segment after a power cut.
#[derive(Debug, Clone)]
pub struct WriteAheadLog {
    handle: Arc<LogHandle>,
    /// Topic of the log's owner, if this handle is only lent; see [`Self::protecting`].
    protected: Option<&'static str>,
}

/// Counters since the log was opened, and current sizes. Returned by [`WriteAheadLog::stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stats {
    /// Commits. One commit writes all operations that wait for the disk.
    pub commits: u64,
    /// Syncs of segment files.
    pub syncs: u64,
    /// Bytes written in frames, including padding.
    pub bytes_written: u64,
    /// Bytes of operations that wait to be written.
    pub pending_bytes: u64,
    /// Current number of segment files.
    pub segments: u64,
    /// Files of former segments that the log keeps for reuse.
    pub spares: u64,
}

impl WriteAheadLog {
    /// Opens the log in `dir` and recovers its content. Creates the directory if it is missing.
    ///
    /// All acknowledged operations are recovered. All recovered operations are durable when this
    /// returns.
    ///
    /// # Errors
    /// [`OpenError::Locked`] if the log is already open, [`OpenError::Damaged`] if acknowledged
    /// data is damaged. [`OpenError`] lists the other errors.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<Self, OpenError> {
        Self::open_dir(dir.as_ref(), options)
    }

    fn open_dir(dir: &Path, options: Options) -> Result<Self, OpenError> {
        check(&options)?;
        let vfs = Arc::clone(&options.vfs);
        create_dir_all_durable(&*vfs, dir).map_err(OpenError::io("create", dir))?;
        let dir = vfs.canonicalize(dir).map_err(OpenError::io("resolve", dir))?;
        let guard = vfs.lock(&dir.join(LOCK_FILE)).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => OpenError::Locked { dir: dir.clone() },
            _ => OpenError::io("lock", &dir.join(LOCK_FILE))(e),
        })?;

        let files = recovery::list(&*vfs, &dir, |path, sequence| {
            SegmentFile::open(&*vfs, path, sequence).map(Some)
        })?;
        let threads = match options.committer {
            Committer::Thread => recovery::threads(),
            Committer::Caller => 1,
        };
        let recovered = recovery::recover(files, threads)?;
        // Write the tail again. After a process crash it may exist only in the page cache. After a
        // failed sync the system may consider the cached pages clean and never write them. The
        // bytes are the same, so a power cut during this write cannot tear them.
        if let Some(last) = recovered.segments.last() {
            last.file
                .rewrite(recovered.unsynced_from..last.end)
                .map_err(OpenError::io("write again", &last.file.path))?;
            // Erase an incomplete frame, because it would look like an interrupted write behind new
            // frames. Complete frames behind a lost one stay: after a failed sync, the system reads
            // zeroes here, but the disk still has the frames.
            if let Some(incomplete_end) = recovered.incomplete_end {
                last.file
                    .zero(last.end..incomplete_end)
                    .map_err(OpenError::io("clear an incomplete write in", &last.file.path))?;
            }
            last.file.file.sync_data().map_err(OpenError::io("sync", &last.file.path))?;
        }
        for obsolete in &recovered.obsolete {
            vfs.remove_file(&obsolete.path).map_err(OpenError::io("remove", &obsolete.path))?;
        }
        // Make names durable that a killed process left to the system. An unused segment states the
        // end of its predecessor and must not return after a power cut. A spare must not return as
        // the segment that it was.
        vfs.sync_dir(&dir).map_err(OpenError::io("sync", &dir))?;

        let spares = SpareFiles::find(&*vfs, &dir, options.segment_size)?;
        let size = options.segment_size;
        let position = recovered.position;
        let incomplete =
            if recovered.incomplete_end.is_some() { recovered.segments.last() } else { None };
        let writer = SegmentWriter::new(vfs, dir.clone(), size, options.seed, position, spares)
            .resume(incomplete);
        let segments = recovered.segments.into_iter().map(|s| {
            let segment = Segment { file: s.file.file, header: s.header, has_footer: s.has_footer };
            (s.file.sequence, segment)
        });
        let mut state = LogState::new(recovered.topics, segments.collect());
        state.last_topic_id = recovered.last_topic_id;
        let committer = options.committer;
        let shared = Arc::new(SharedLog::new(dir.clone(), options, state, writer, guard));
        shared.write_footers().map_err(|failure| {
            OpenError::io("write the footer of a segment in", &dir)(failure.into_reason())
        })?;
        // A crash may have interrupted the log between a purge and the removal of the freed
        // segments.
        shared.retire_obsolete();
        let thread = match committer {
            Committer::Caller => None,
            Committer::Thread => {
                Some(committer::spawn(&shared).map_err(OpenError::io("start a thread for", &dir))?)
            }
        };
        Ok(Self { handle: LogHandle::new(shared, thread), protected: None })
    }

    /// Returns a handle that can neither change or remove `topic`, nor close the log.
    #[doc(hidden)]
    #[must_use]
    pub fn protecting(&self, topic: &'static str) -> Self {
        Self { handle: Arc::clone(&self.handle), protected: Some(topic) }
    }

    /// Returns the durability of acknowledged operations.
    pub fn durability(&self) -> Durability {
        self.handle.shared.options.durability
    }

    /// Opens the topic `name`, 1 to 255 bytes long. Creates it if it does not exist.
    pub fn topic(&self, name: &str) -> Result<Topic, Error> {
        check_length("the topic's name", name.len(), NAME_LENGTHS)?;
        let is_protected = self.protected == Some(name);
        if let Some((name, id)) = self.handle.shared.state().names.get_key_value(name) {
            return Ok(Topic::new(Arc::clone(&self.handle), *id, Arc::clone(name), is_protected));
        }
        let mut found = None;
        // Later operations on the topic are durable only after its creation, so no wait is
        // necessary.
        drop(self.handle.submit(&SpaceRequest::NONE, |state| {
            found = Some(state.define_topic(name));
            Ok(None)
        })?);
        let (id, name) = found.ok_or(Error::Closed)?;
        Ok(Topic::new(Arc::clone(&self.handle), id, name, is_protected))
    }

    /// Removes the topic `name` with its entries, metadata and cursors. Does nothing if it does not
    /// exist. The removal is visible at once, and durable when the ticket completes. After a crash,
    /// the topic is either whole or gone.
    ///
    /// Its open [`Topic`]s and [`Cursor`](crate::Cursor)s then fail with [`Error::TopicRemoved`],
    /// even if a new topic gets the same name. Their methods that cannot fail describe an empty
    /// topic.
    ///
    /// The first removal changes the format of the log: Octopii 0.1.4 and earlier then refuse to
    /// open it. That removal starts a new segment, so on a full disk, first purge the topic and wait
    /// for a [`sync`](Self::sync).
    ///
    /// # Errors
    /// [`Error::ProtectedTopic`] for the topic of a node's consensus. Otherwise, this blocks and
    /// fails like [`Topic::purge`]. After [`Error::StorageFull`], the topic exists again.
    pub fn remove_topic(&self, name: &str) -> Result<Ticket, Error> {
        if self.protected == Some(name) {
            return Err(Error::ProtectedTopic { topic: name.to_owned() });
        }

        let request = match self.handle.shared.state().names.get(name) {
            Some(id) => SpaceRequest::of_topic(*id, HEADER_LEN, false),
            None => SpaceRequest::NONE,
        };
        self.handle.submit(&request, |state| {
            state.remove_topic(name);
            Ok(None)
        })
    }

    /// Returns the names of all topics, sorted.
    pub fn topics(&self) -> Vec<String> {
        self.handle.shared.state().names.keys().map(|name| name.to_string()).collect()
    }

    /// Creates an empty batch for [`Self::commit`].
    pub fn batch(&self) -> Batch {
        Batch::default()
    }

    /// Applies all changes of a batch, or none if it returns an error. After a crash either all of
    /// them survive or none.
    ///
    /// Like [`Topic::append`], this blocks only while the limit on pending bytes is reached. The
    /// ticket completes when the changes are durable.
    pub fn commit(&self, mut batch: Batch) -> Result<Ticket, Error> {
        batch.acknowledging.iter_mut().for_each(|ack| ack.is_submitted = true);
        batch.check(&self.handle)?;
        self.handle.submit(&batch.space_request(), |state| batch.run(state))
    }

    /// Returns a ticket for all operations so far. It completes after a sync, with every
    /// [`Durability`].
    pub fn sync(&self) -> Result<Ticket, Error> {
        let shared = &self.handle.shared;
        let mut state = shared.state();
        if let Some(error) = shared.refusal(&state) {
            return Err(error);
        }
        // The sync has its own sequence number: operations written without a sync do not complete
        // it.
        state.last += 1;
        state.sync_wanted = state.last;
        let lsn = state.last;
        let epoch = Arc::clone(&state.epoch);
        drop(state);
        Ok(Ticket::new(Arc::clone(shared), epoch, lsn, None, false))
    }

    /// Returns counters and sizes.
    pub fn stats(&self) -> Stats {
        let shared = &self.handle.shared;
        let (work, spares) = {
            let commit = shared.writer();
            (commit.writer.work, commit.writer.spares())
        };
        let state = shared.state();
        Stats {
            commits: work.commits,
            syncs: work.syncs,
            bytes_written: work.bytes,
            pending_bytes: state.pending_bytes as u64,
            segments: state.segments.len() as u64,
            spares: spares as u64,
        }
    }

    /// Returns the topics with entries in sealed segments, the oldest entries first. These topics
    /// keep the log from shrinking. The log of a node omits the node's own topic.
    ///
    /// The effect is limited: if the segments take more than twice the size of their live entries,
    /// the log moves the remaining entries of the oldest segment.
    ///
    /// Each commit moves only about 8 MiB, so larger entries can delay the removal of a segment.
    /// Purge the entries that you no longer need from the listed topics.
    pub fn lagging_topics(&self) -> Vec<LaggingTopic> {
        let mut topics = self.handle.shared.state().lagging_topics();
        topics.retain(|lagging| self.protected != Some(&lagging.topic));
        topics
    }

    /// Returns the canonical path of the log's directory.
    pub fn dir(&self) -> &Path {
        &self.handle.shared.dir
    }

    pub(crate) fn handle(&self) -> &Arc<LogHandle> {
        &self.handle
    }

    /// Removes the files that the log keeps for reuse, to free their disk space. Blocks while a
    /// commit is in progress.
    pub fn remove_spare_files(&self) {
        self.handle.shared.writer().writer.release_spares();
    }

    /// Makes all operations durable, stops the log for all handles and topics, and unlocks the
    /// directory.
    ///
    /// Dropping the last handle does the same, but discards errors. Closing a closed log succeeds.
    ///
    /// The log of a node is only synced, because consensus needs it until the node shuts down.
    pub fn close(&self) -> Result<(), Error> {
        if self.protected.is_none() {
            return self.handle.close();
        }
        match self.sync().and_then(Ticket::wait) {
            Err(Error::Closed) => Ok(()),
            synced => synced,
        }
    }
}

fn check(options: &Options) -> Result<(), OpenError> {
    let size = options.segment_size;
    let entry = options.max_entry;
    if !SEGMENT_SIZES.contains(&size) {
        let allowed = format!("{} to {}", SEGMENT_SIZES.start(), SEGMENT_SIZES.end());
        return Err(OpenError::InvalidOption { option: "segment_size", value: size, allowed });
    }
    if entry > MAX_ENTRY {
        let allowed = format!("up to {MAX_ENTRY}");
        return Err(OpenError::InvalidOption { option: "max_entry", value: entry as u64, allowed });
    }
    Ok(())
}
