//! Owner of a received directory: the source and the node that created it.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use octopii_transport::{NodeId, PeerIdentity, PeerRole};
use octopii_vfs::internal::staging_name;
use octopii_vfs::{Timestamp, VfsDir};

use crate::directory::protocol::TreeOrigin;
use crate::old_data::upgrade_owner_record;
use crate::protocol::framing::{BodyReader, Malformed, WireField, flags, put};
use crate::protocol::name::is_own_name;
use crate::{Digest, TransferId};

const VERSION: u8 = 3;
const FLAG_COMPLETE: u8 = 1;
const FLAG_DOUBTFUL: u8 = 2;

/// Number of samples in a record.
const SAMPLES: usize = 8;
/// Number of entries in which a sample is searched. Others can have appeared before it.
const SEARCHED: usize = 64;

/// Record of a received directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OwnerRecord {
    /// Inode of the directory. Some file systems change it with each mount, and many use it again.
    pub(crate) inode: u64,
    /// Creation time of the directory. The default if the file system does not record it.
    pub(crate) created: Timestamp,
    /// Without a creation time: hashes of name, size and time of the directory and its first
    /// entries, after the last complete transfer. Unused ones are 0.
    pub(crate) samples: [u64; SAMPLES],
    /// Whether only the inode has shown once that this is the recorded directory. Nothing is
    /// removed from it.
    pub(crate) is_doubtful: bool,
    pub(crate) source: [u8; 32],
    pub(crate) origin: TreeOrigin,
    /// Node that created the directory. Unlike the source, its identity is verified.
    pub(crate) node: NodeId,
    pub(crate) complete: bool,
    /// Id of the latest transfer. If the sender loses the last acknowledgement, it repeats the
    /// transfer with this id.
    pub(crate) transfer: Option<TransferId>,
}

/// Request of a sender to write to a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteRequest {
    /// Id of the transfer, the same for each attempt.
    pub(crate) transfer: TransferId,
    /// Source of the directory, chosen by the sender.
    pub(crate) source: [u8; 32],
    /// Origin of the directory, also chosen by the sender.
    pub(crate) origin: TreeOrigin,
    /// Identity of the sender, from its verified certificate.
    pub(crate) peer: PeerIdentity,
    /// Whether the receiver removes files that the source does not have.
    pub(crate) delete: bool,
    /// Whether the receiver only reports what it would write.
    pub(crate) dry_run: bool,
    /// Whether the receiver's policy keeps a complete directory of the same source.
    pub(crate) is_fresh: bool,
    /// Whether the sender is the receiving user, as over ssh. Its node id then depends on how the
    /// host is spelled.
    pub(crate) is_own_user: bool,
    /// Whether the receiver's policy treats an empty directory like a missing one.
    pub(crate) uses_empty: bool,
    /// Whether the directory must not get a numeric suffix.
    pub(crate) needs_exact_name: bool,
}

impl OwnerRecord {
    /// Creates the record for a new directory. [`observe`](Self::observe) completes it.
    pub(crate) fn new(claim: &WriteRequest) -> Self {
        Self {
            inode: 0,
            created: Timestamp::default(),
            samples: [0; SAMPLES],
            is_doubtful: false,
            source: claim.source,
            origin: claim.origin,
            node: claim.peer.node_id,
            complete: false,
            transfer: None,
        }
    }

    pub(crate) fn has_creation_time(&self) -> bool {
        self.created != Timestamp::default()
    }

    /// Returns whether the records differ at most in the latest transfer and its completeness.
    pub(crate) fn differs_only_in_progress(&self, other: &Self) -> bool {
        Self { complete: other.complete, transfer: other.transfer, ..*self } == *other
    }

    /// Notes how to recognize the directory at `path` later. Blocks.
    pub(crate) fn observe(&mut self, base: &dyn VfsDir, path: &Path) -> io::Result<()> {
        self.inode = base.attributes(path)?.id.1;
        self.created = base.created(path)?.unwrap_or_default();
        Ok(())
    }

    /// Notes the first entries of the directory, if it has no creation time. Call it when a
    /// transfer has ended. Blocks.
    pub(crate) fn take_samples(&mut self, base: &dyn VfsDir, path: &Path) {
        if !self.has_creation_time() {
            let found = samples(base, path, SAMPLES);
            self.samples = std::array::from_fn(|at| found.get(at).copied().unwrap_or(0));
        }
    }

    /// Returns the record if it describes the directory at `path`, and not an earlier one with its
    /// name. Blocks.
    pub(crate) fn confirm(self, base: &dyn VfsDir, path: &Path) -> io::Result<Option<Self>> {
        let created = base.created(path)?.unwrap_or_default();
        if created != Timestamp::default() && self.has_creation_time() {
            return Ok((created == self.created).then_some(self));
        }

        let is_in_progress = !self.complete && base.attributes(&path.join(staging_name())).is_ok();
        if is_in_progress {
            return Ok(Some(self));
        }

        let found = samples(base, path, SEARCHED);
        if found.iter().any(|sample| self.samples.contains(sample)) {
            return Ok(Some(self));
        }

        // Many file systems use an inode again, so it is weak evidence.
        let (_, inode) = base.attributes(path)?.id;
        if inode != self.inode {
            return Ok(None);
        }
        Ok(Some(Self { is_doubtful: true, ..self }))
    }

    /// Checks that the sender may update the directory. The source must be the same, and the sender
    /// must be the node that created the directory, or an operator. The error says what differs.
    pub(crate) fn check_sender(&self, claim: &WriteRequest) -> Result<(), &'static str> {
        let is_trusted = self.node == claim.peer.node_id || claim.peer.role == PeerRole::Operator;
        let has_origins = self.origin.is_known() && claim.origin.is_known();
        let may_resume = claim.is_own_user && has_origins && !self.complete;
        if !is_trusted && !may_resume {
            return Err("it came from another node");
        }

        if has_origins && !self.origin.is_same_machine(&claim.origin) {
            return Err("it came from another machine");
        }

        let has_same_path = has_origins && self.origin.path == claim.origin.path;
        if self.source != claim.source && !has_same_path {
            return Err("it came from another source");
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let flags = flags(&[(self.complete, FLAG_COMPLETE), (self.is_doubtful, FLAG_DOUBTFUL)]);
        let transfer = self.transfer.map_or(0, |transfer| transfer.0);
        let mut out = Vec::new();
        put(&mut out, &[&VERSION, &flags, &self.inode, &self.created]);
        put(&mut out, &[&self.source, &self.node, &transfer]);
        self.origin.put(&mut out);
        out.extend(self.samples.iter().flat_map(|sample| sample.to_le_bytes()));
        out
    }

    /// Decodes a record of any version.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let bytes = upgrade_owner_record(bytes);
        let mut r = BodyReader(&bytes);
        let version = r.u8()?;
        let flags = r.u8()?;
        if version != VERSION || flags & !(FLAG_COMPLETE | FLAG_DOUBTFUL) != 0 {
            return Err(Malformed("the record has an unknown version"));
        }
        let inode = r.u64()?;
        let created = r.time()?;
        let source = r.array()?;
        let node = r.u64()?;
        let transfer = Some(r.u128()?).filter(|id| *id != 0).map(TransferId);
        let origin = TreeOrigin::read(&mut r)?;
        let mut samples = [0; SAMPLES];
        for sample in &mut samples {
            *sample = r.u64()?;
        }
        r.end()?;
        let complete = flags & FLAG_COMPLETE != 0;
        let is_doubtful = flags & FLAG_DOUBTFUL != 0;
        Ok(Self { inode, created, samples, is_doubtful, source, origin, node, complete, transfer })
    }
}

/// Returns up to `count` samples of a directory and its first entries. What cannot be read is no
/// evidence, and has no sample.
fn samples(base: &dyn VfsDir, dir: &Path, count: usize) -> Vec<u64> {
    let names = base.list(dir).unwrap_or_default().filter(|name| !is_own_name(name.as_bytes()));
    let paths = std::iter::once(dir.to_owned()).chain(names.map(|name| dir.join(name)));
    paths.take(count).filter_map(|path| sample(base, &path)).collect()
}

/// Returns a hash of the name, the size and the time of an entry.
fn sample(base: &dyn VfsDir, path: &Path) -> Option<u64> {
    let found = base.attributes(path).ok()?;
    if found.modified == Timestamp::default() {
        return None;
    }

    let mut bytes = [path.as_os_str().as_bytes(), &found.len.to_le_bytes()].concat();
    found.modified.put(&mut bytes);
    Digest::of(&bytes).0.first_chunk().copied().map(u64::from_le_bytes)
}
