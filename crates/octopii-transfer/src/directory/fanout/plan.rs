//! Selects the files that several peers receive together. Contains decisions only: no clock and no
//! network.
//!
//! A file waits until all peers have requested the entries below it. A peer that delays the others
//! gets its files directly from then on.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::directory::protocol::chunk::is_small;
use crate::directory::sender::pack::{FileRequest, RECORD_COST};

/// Maximum total size of the files in a chunk, in bytes. The last file can exceed it. Several
/// chunks are in memory at the same time.
const MAX_CHUNK: u64 = 16 << 20;
/// Maximum number of files in a chunk. So many empty files are just worth a chunk.
const MAX_FILES: usize = 8 << 10;
/// Size of a chunk that does not wait for further requests, in bytes.
const FULL: u64 = 4 << 20;
/// Minimum size of a chunk in bytes. Less is not worth the round trips of relaying.
pub const MIN_CHUNK: u64 = 512 << 10;

/// A file with the peers that have requested it.
#[derive(Debug)]
pub(super) struct SharedFile {
    pub(super) file: FileRequest,
    pub(super) by: BTreeSet<usize>,
}

/// Files to send now.
#[derive(Debug, Default)]
pub(super) struct ReadyFiles {
    /// Files to send to one peer each.
    pub(super) direct: BTreeMap<usize, Vec<FileRequest>>,
    /// Large files for several peers.
    pub(super) large: Vec<SharedFile>,
    /// Small files for several peers, in the order of their entries. Each list fills a chunk.
    pub(super) chunks: Vec<Vec<SharedFile>>,
}

/// Peers and requests of a group.
#[derive(Debug, Default)]
pub(super) struct GroupRequestTable {
    peers: BTreeMap<usize, GroupPeer>,
    requests: BTreeMap<FileRequest, GroupFileRequest>,
}

#[derive(Debug, Default)]
struct GroupPeer {
    /// The peer has requested all files below this entry that it needs.
    requested_below: u64,
    /// The peer has delayed others.
    is_slow: bool,
}

#[derive(Debug)]
struct GroupFileRequest {
    since: Instant,
    by: BTreeSet<usize>,
}

fn cost(file: &FileRequest) -> u64 {
    file.size + RECORD_COST
}

impl GroupRequestTable {
    /// Starts to wait for the requests of a peer.
    pub(super) fn start(&mut self, peer: usize) {
        self.peers.entry(peer).or_default().requested_below = 0;
    }

    /// Removes the requests of a peer, and does not wait for more until it starts again.
    pub(super) fn stop(&mut self, peer: usize) {
        self.peers.entry(peer).or_default().requested_below = u64::MAX;
        self.requests.retain(|_, request| {
            request.by.remove(&peer);
            !request.by.is_empty()
        });
    }

    pub(super) fn leave(&mut self, peer: usize) {
        self.stop(peer);
        self.peers.remove(&peer);
    }

    /// Adds requests. The peer has requested all files below the entry `below` that it needs.
    pub(super) fn request(
        &mut self,
        peer: usize,
        files: Vec<FileRequest>,
        below: u64,
        now: Instant,
    ) {
        self.peers.entry(peer).or_default().requested_below = below;
        for file in files {
            let request = self
                .requests
                .entry(file)
                .or_insert_with(|| GroupFileRequest { since: now, by: BTreeSet::new() });
            request.by.insert(peer);
        }
    }

    /// Records that a peer has delayed others.
    pub(super) fn set_slow(&mut self, peer: usize) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.is_slow = true;
        }
    }

    /// Returns whether a peer still gets its files together with the others.
    pub(super) fn is_sharing(&self, peer: usize) -> bool {
        self.peers.get(&peer).is_some_and(|peer| !peer.is_slow)
    }

    /// Returns whether no file waits.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Removes and returns the files that need not wait any longer, with at most `free` chunks.
    ///
    /// Files that were requested before `overdue` no longer wait for the requests of other peers.
    /// If `is_quiet`, no requests have come for a while, and small chunks do not wait either.
    pub(super) fn take_ready(
        &mut self,
        overdue: Option<Instant>,
        is_quiet: bool,
        free: usize,
    ) -> ReadyFiles {
        let overdue = self.requests.iter().filter(|(_, request)| Some(request.since) <= overdue);
        if let Some(entry) = overdue.map(|(file, _)| file.entry).max() {
            let late = self.peers.values_mut().filter(|peer| peer.requested_below <= entry);
            late.for_each(|peer| peer.is_slow = true);
        }
        let mut sharing: BTreeMap<_, _> =
            self.peers.iter().filter(|(_, peer)| !peer.is_slow).collect();
        if sharing.len() < 2 {
            sharing.clear();
        }
        let mut ready = ReadyFiles::default();
        self.requests.retain(|file, GroupFileRequest { by, .. }| {
            by.retain(|peer| {
                let shares = sharing.contains_key(peer);
                if !shares {
                    ready.send_directly(*peer, file);
                }
                shares
            });
            !by.is_empty()
        });
        let known_below =
            sharing.values().map(|peer| peer.requested_below).min().unwrap_or(u64::MAX);
        let is_ready = |file: &FileRequest, request: &mut GroupFileRequest| {
            !is_small(file.size) && (file.entry < known_below || request.by.len() == sharing.len())
        };
        for (file, GroupFileRequest { by, .. }) in self.requests.extract_if(.., is_ready) {
            match by.len() {
                1 => by.iter().for_each(|peer| ready.send_directly(*peer, &file)),
                _ => ready.large.push(SharedFile { file, by }),
            }
        }
        while ready.chunks.len() < free {
            let files = self.take_small(known_below, is_quiet);
            if files.is_empty() {
                break;
            }
            ready.divide(files);
        }
        ready
    }

    /// Removes and returns small files for one chunk, in the order of their entries.
    fn take_small(&mut self, known_below: u64, is_quiet: bool) -> Vec<SharedFile> {
        let is_known = |file: &FileRequest| is_small(file.size) && file.entry < known_below;
        let known: u64 = self.requests.keys().filter(|file| is_known(file)).map(cost).sum();
        if known < FULL && !is_quiet && known_below < u64::MAX {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut files = 0;
        let taken = self.requests.extract_if(.., |file, _| {
            let fits = is_known(file) && bytes < MAX_CHUNK && files < MAX_FILES;
            if fits {
                bytes += cost(file);
                files += 1;
            }
            fits
        });
        taken.map(|(file, GroupFileRequest { by, .. })| SharedFile { file, by }).collect()
    }
}

impl ReadyFiles {
    fn send_directly(&mut self, peer: usize, file: &FileRequest) {
        self.direct.entry(peer).or_default().push(file.clone());
    }

    /// Adds small files, in a chunk or directly. A peer that needs less than half of a chunk gets
    /// its files directly.
    fn divide(&mut self, files: Vec<SharedFile>) {
        let mut peers: BTreeSet<usize> =
            files.iter().flat_map(|file| file.by.iter().copied()).collect();
        let is_shared =
            |file: &SharedFile, peers: &BTreeSet<usize>| file.by.intersection(peers).count() > 1;
        loop {
            let mut total = 0;
            let mut needs = peers.iter().map(|peer| (*peer, 0)).collect::<BTreeMap<_, _>>();
            for SharedFile { file, by } in files.iter().filter(|file| is_shared(file, &peers)) {
                total += cost(file);
                for peer in by {
                    needs.entry(*peer).and_modify(|needs| *needs += cost(file));
                }
            }
            if total < MIN_CHUNK {
                peers.clear();
                break;
            }
            // Remove one peer at a time, because each removal changes the chunk.
            let least = needs.into_iter().min_by_key(|(_, needs)| *needs);
            match least.filter(|(_, needs)| needs * 2 < total) {
                Some((peer, _)) => drop(peers.remove(&peer)),
                None => break,
            }
        }
        let mut chunk = Vec::new();
        for mut shared in files {
            let goes = is_shared(&shared, &peers);
            shared.by.retain(|peer| {
                let shares = goes && peers.contains(peer);
                if !shares {
                    self.send_directly(*peer, &shared.file);
                }
                shares
            });
            if goes {
                chunk.push(shared);
            }
        }
        if !chunk.is_empty() {
            self.chunks.push(chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use octopii_vfs::Timestamp;

    use super::*;

    const FILE: u64 = 1 << 20;

    fn file(entry: u64) -> FileRequest {
        let modified = Timestamp { seconds: 1, nanoseconds: 2 };
        FileRequest {
            entry,
            path: entry.to_string().into(),
            size: FILE,
            mode: 0o644,
            modified,
            digest: None,
            sample: None,
            is_announced: false,
            on_change: crate::sender::changing::OnChange::Fail,
        }
    }

    /// Entries of shared files with their peers, and peers with their direct entries.
    type Entries = (Vec<(u64, Vec<usize>)>, Vec<(usize, Vec<u64>)>);

    fn list(ready: &ReadyFiles) -> Entries {
        let shared = ready.large.iter().chain(ready.chunks.iter().flatten());
        let shared = shared.map(|shared| (shared.file.entry, shared.by.iter().copied().collect()));
        let direct = ready.direct.iter();
        let direct =
            direct.map(|(peer, files)| (*peer, files.iter().map(|file| file.entry).collect()));
        (shared.collect(), direct.collect())
    }

    /// Divides files of this size. Each element lists the peers that need one file.
    fn divide(size: u64, files: &[&[usize]]) -> Entries {
        let shared = |(entry, by): (u64, &&[usize])| SharedFile {
            file: FileRequest { size, ..file(entry) },
            by: by.iter().copied().collect(),
        };
        let mut ready = ReadyFiles::default();
        ready.divide((0..).zip(files).map(shared).collect());
        list(&ready)
    }

    #[test]
    fn peers_with_similar_needs_share_a_chunk() {
        let both = vec![1, 2];
        let shared = vec![(0, both.clone()), (1, both.clone()), (2, both.clone())];
        assert_eq!(divide(FILE, &[&[1, 2], &[1, 2], &[1, 2]]), (shared.clone(), Vec::new()));
        // Only peer 1 needs the last file, and peer 3 needs less than half.
        let direct = vec![(1, vec![3]), (3, vec![0])];
        assert_eq!(divide(FILE, &[&[1, 2, 3], &[1, 2], &[1, 2], &[1]]), (shared.clone(), direct));
        // Peers 3 to 5 need other files.
        let direct = vec![(3, vec![3]), (4, vec![3]), (5, vec![4])];
        assert_eq!(divide(FILE, &[&[1, 2], &[1, 2], &[1, 2], &[3, 4], &[5]]), (shared, direct));
    }

    #[test]
    fn small_chunks_are_not_relayed() {
        let size = MIN_CHUNK - RECORD_COST;
        assert_eq!(divide(size - 1, &[&[1, 2]]), (Vec::new(), vec![(1, vec![0]), (2, vec![0])]));
        assert_eq!(divide(size, &[&[1, 2]]), (vec![(0, vec![1, 2])], Vec::new()));
    }

    #[test]
    fn files_wait_for_missing_requests() {
        let (mut plan, now) = (GroupRequestTable::default(), Instant::now());
        let entries = |ready: ReadyFiles| {
            list(&ready).0.into_iter().map(|(entry, _)| entry).collect::<Vec<_>>()
        };
        plan.start(1);
        plan.start(2);
        plan.request(1, (0..8).map(file).collect(), 8, now);
        assert!(entries(plan.take_ready(None, true, 1)).is_empty());
        plan.request(2, (0..8).map(file).collect(), 4, now);
        assert!(entries(plan.take_ready(None, false, 0)).is_empty());
        assert_eq!(entries(plan.take_ready(None, false, 1)), [0, 1, 2, 3]);
        // One file is too little, until there are no new requests.
        plan.request(2, Vec::new(), 5, now);
        assert!(entries(plan.take_ready(None, false, 1)).is_empty());
        assert_eq!(entries(plan.take_ready(None, true, 1)), [4]);
        // With all requests, nothing waits. A chunk has at most 16 MiB.
        plan.request(1, (8..28).map(file).collect(), u64::MAX, now);
        plan.request(2, (8..28).map(file).collect(), u64::MAX, now);
        assert_eq!(entries(plan.take_ready(None, false, 1)).len(), 16);
        assert_eq!(entries(plan.take_ready(None, false, 1)).len(), 7);
        assert!(plan.is_empty());
    }

    #[test]
    fn late_peer_gets_its_files_directly() {
        let (mut plan, now) = (GroupRequestTable::default(), Instant::now());
        (1..4).for_each(|peer| plan.start(peer));
        let large = FileRequest { size: FILE + 1, ..file(5) };
        plan.request(1, vec![large.clone()], 6, now);
        plan.request(2, vec![large.clone()], 6, now);
        assert_eq!(list(&plan.take_ready(None, true, 1)), (Vec::new(), Vec::new()));
        assert_eq!(
            list(&plan.take_ready(Some(now), false, 1)),
            (vec![(5, vec![1, 2])], Vec::new())
        );
        plan.request(3, vec![large], 6, now);
        assert_eq!(list(&plan.take_ready(Some(now), false, 1)), (Vec::new(), vec![(3, vec![5])]));
        // The last remaining peer does not wait.
        plan.leave(2);
        plan.request(1, vec![file(7)], 8, now);
        assert_eq!(list(&plan.take_ready(Some(now), false, 1)), (Vec::new(), vec![(1, vec![7])]));
    }
}
