//! Fine differences from an older version: their bytes on the network, false matches, and their
//! messages.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use octopii_testkit::simulated;
use octopii_transfer::{ChunkSource, Digest, Existing, InboxPolicy};
use octopii_vfs::{FileHandle, FileLayer, OpenMode, RealVfs, Vfs, VfsFile, VfsLayer};

use crate::nodes::{BLOCK, Node, content, quick, quick_or_soak, read};
use crate::older_versions::nodes;
use crate::raw::{ACCEPT, ACK, AGAIN, FAIL, Raw, done, message, opening, repair};
use crate::sending::{Adjust, Sending, plan_for};

const SIGN: u8 = 24;
const SIGNATURES: u8 = 25;
const DIFFERENCE: u8 = 26;
const PAGES: u8 = 27;
const PATCH: u8 = 28;

/// Replaces the file `f`. Returns the content bytes that were sent, and the bytes of all packets in
/// both directions.
async fn send((a, b): (Node, Node), new: &[u8], compress: Option<i32>) -> (usize, usize) {
    let source = ChunkSource::File(a.source("f", new));
    let options = plan_for("file").with(|it| it.set_compress(compress));
    let receipt = a.transfer.send(b.addr(), &source, options).await.unwrap();
    assert!(read(&b.inbox().join("f")) == new);
    let stats = a.endpoint.connect(b.addr()).await.unwrap().stats();
    (receipt.sent_bytes as usize, (stats.bytes_sent + stats.bytes_received) as usize)
}

#[simulated]
async fn scattered_rows_cost_less_than_a_page_each() {
    let old = content(10 * BLOCK);
    let mut new = old.clone();
    new.chunks_mut(100_000).for_each(|rows| rows[777..877].fill(7));
    let (_, on_network) = send(nodes(&old), &new, None).await;
    assert!(on_network < 105 * 2500, "{on_network}");
}

#[simulated]
async fn appended_log_costs_its_new_bytes_and_is_compressed() {
    let lines =
        |range: std::ops::Range<u32>| range.map(|n| format!("request {n} took {} ms\n", n % 977));
    let (old, added): (String, String) =
        (lines(0..200_000).collect(), lines(200_000..202_000).collect());
    let new = [old.as_bytes(), added.as_bytes()].concat();
    let (sent, _) = send(nodes(old.as_bytes()), &new, None).await;
    assert!((added.len()..added.len() + 2048).contains(&sent), "{sent} of {}", added.len());
    let (sent, _) = send(nodes(old.as_bytes()), &new, Some(3)).await;
    assert!(sent < added.len() / 3, "{sent} of {}", added.len());
}

/// The CRC-32C of such a record does not depend on its content.
#[simulated]
async fn records_that_end_in_their_crc_are_told_apart() {
    let seal = |record: &mut [u8]| {
        let (content, crc) = record.split_at_mut(1020);
        crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
    };
    let mut old = content(4 * BLOCK);
    old.chunks_mut(1024).for_each(seal);
    let mut new = old.clone();
    new[1100] ^= 1;
    seal(&mut new[1024..2048]);
    let (sent, _) = send(nodes(&old), &new, None).await;
    assert!((1..4096).contains(&sent), "{sent}");
}

/// The first read of each of these offsets in the file `f` returns a flipped bit.
#[derive(Debug, Clone)]
struct Misread(Arc<Mutex<Vec<usize>>>);

#[derive(Debug)]
struct MisreadFile(FileHandle, Misread);

impl VfsLayer for Misread {
    fn inner(&self) -> &dyn Vfs {
        &RealVfs
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let file = RealVfs.open(path, mode)?;
        Ok(if path.ends_with("f") { Arc::new(MisreadFile(file, self.clone())) } else { file })
    }
}

impl FileLayer for MisreadFile {
    fn inner(&self) -> &dyn VfsFile {
        &*self.0
    }

    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let len = self.0.read_at(out, offset)?;
        let (start, mut offsets) = (offset as usize, self.1.0.lock().unwrap());
        offsets
            .extract_if(.., |at| (start..start + len).contains(at))
            .for_each(|at| out[at - start] ^= 1);
        Ok(len)
    }
}

/// Three pieces of the older version have the hash of other content. One is the first damage, one
/// waits behind it, and one comes after the repairs.
#[simulated]
async fn false_match_is_repaired_and_costs_one_piece() {
    let old = content(quick_or_soak(28, 64) * BLOCK);
    let offsets = vec![5000, BLOCK + 77, old.len() - 4 * BLOCK];
    let mut new = old[..old.len() - 1].to_vec();
    offsets.iter().for_each(|at| new[*at] ^= 1);
    let misread = Misread(Arc::new(Mutex::new(offsets)));
    let b = Node::with(2, Arc::new(misread.clone()), quick());
    b.transfer.receive("file", InboxPolicy::new(b.inbox()).existing(Existing::Replace));
    std::fs::create_dir(b.inbox()).unwrap();
    std::fs::write(b.inbox().join("f"), &old).unwrap();
    let (sent, _) = send((Node::new(1), b), &new, None).await;
    assert!(misread.0.lock().unwrap().is_empty());
    assert!((3 * 4096..4 * 4096).contains(&sent), "{sent}");
}

/// Opens a transfer of `size` bytes with differences.
async fn begin(a: &Node, b: &Node, id: u128, size: usize, old: &[u8]) -> Raw {
    let mut raw = Raw::open(&a.endpoint, b.addr()).await;
    let mut offer = opening(id, "file", Some(size as u64), BLOCK as u32);
    *offer.last_mut().unwrap() = 16;
    raw.write(&offer).await;
    let acceptance = [&[16][..], &[0; 8], &(old.len() as u64).to_le_bytes()].concat();
    assert_eq!(raw.read().await, (ACCEPT, acceptance));
    raw
}

/// A request with the seed 9 for pieces of 256 bytes.
fn sign(ranges: &[u8]) -> Vec<u8> {
    message(SIGN, &[&9u64.to_le_bytes()[..], &[8, 0], ranges].concat())
}

#[simulated]
async fn messages_have_the_documented_bytes_and_patches_are_verified() {
    let old = content(2 * BLOCK);
    let new = [&old[5..25], b"new"].concat();
    let (a, b) = nodes(&old);
    let mut raw = begin(&a, &b, 1, new.len(), &old).await;
    raw.write(&sign(&[5, 20])).await;
    let hash = xxhash_rust::xxh3::xxh3_64_with_seed(&old[5..25], 9).to_le_bytes();
    assert_eq!(raw.read().await, (SIGNATURES, [&[11, 40], &hash[..6]].concat()));
    // The reference is wrong by one byte.
    raw.write(&message(
        DIFFERENCE,
        &[&[0; 8][..], &[2, 82, 12, 12], b"new", &Digest::of(&new).0].concat(),
    ))
    .await;
    let span = [&[0; 8][..], &23u32.to_le_bytes()].concat();
    let hash = xxhash_rust::xxh3::xxh3_64(&[&old[6..26], b"new"].concat());
    assert_eq!(raw.read().await, (PAGES, [&span[..], &hash.to_le_bytes()].concat()));
    // The patch keeps the wrong bytes.
    raw.write(&message(PATCH, &[&[0; 8][..], &[1, 94, 0]].concat())).await;
    assert_eq!(raw.read().await, (AGAIN, span));
    raw.write(&[repair(0, &new), done(23, Digest::of(&new))].concat()).await;
    assert_eq!(raw.read().await.0, ACK);
    assert_eq!(read(&b.inbox().join("f")), new);
}

#[simulated]
async fn hostile_requests_are_refused() {
    let old = content(2 * BLOCK);
    let cases = [
        ("behind the older version", sign(&[0x80, 0x80, 0x80, 1, 1])),
        ("an empty range", sign(&[5, 0])),
        ("endless requests", sign(&[0, 1]).repeat(100)),
        ("a patch without a request", message(PATCH, &[&[0; 8][..], &[1, 5]].concat())),
    ];
    let (a, b) = nodes(&old);
    for (id, (what, messages)) in (0..).zip(cases) {
        let mut raw = begin(&a, &b, id, 100, &old).await;
        raw.write(&messages).await;
        let mut answer = raw.read().await;
        while answer.0 == SIGNATURES {
            answer = raw.read().await;
        }
        assert_eq!((answer.0, answer.1[0]), (FAIL, 7), "{what}");
    }
    assert!(read(&b.inbox().join("f")) == old);
}
