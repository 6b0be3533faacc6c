//! The sender against a receiver in memory, which counts the work that it is asked for.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Semaphore;

use super::*;
use crate::Digest;
use crate::protocol::blocks::difference::BlockDifference;
use crate::protocol::blocks::signatures::{Piece, PieceCutter, SignRequest, signatures};
use crate::protocol::framing::HEADER_LEN;
use crate::protocol::{DATA_PREFIX, Tag};

const MIB: usize = 1 << 20;

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut content = vec![0; len];
    octopii_testkit::Rng::new(seed).fill(&mut content);
    content
}

#[derive(Debug, Default)]
struct Cost {
    /// Bytes of the encoded blocks.
    blocks: usize,
    /// Bytes of the requests and answers.
    signatures: usize,
    /// Bytes that the receiver has read for its answers.
    signed: usize,
}

/// Encodes and decodes `new`. Both versions begin with `from` zeroes, which the receiver already
/// has.
async fn encode(from: u64, old: &[u8], new: &[u8]) -> Cost {
    encode_late(from, old, new, 0).await
}

/// The same, but the node has no memory for the search until `late` bytes are sent.
async fn encode_late(from: u64, old: &[u8], new: &[u8], late: usize) -> Cost {
    let memory = Arc::new(Semaphore::new(usize::from(late == 0)));
    let memory_claim = SearchMemoryClaim { memory: Arc::clone(&memory), mib: 1, period: None };
    let older_len = from + old.len() as u64;
    let (encoder, mut requests) = DifferenceEncoder::new(older_len);
    let ((source, blocks), (encoded, mut sent)) =
        (mpsc::channel(new.len() / MIB + 1), mpsc::channel(1));
    for (content, offset) in new.chunks(MIB).zip((from..).step_by(MIB)) {
        source
            .try_send(Block::new(offset, Bytes::copy_from_slice(content), Digest([0; 32])))
            .unwrap();
    }
    drop(source);
    // The costs depend on the order in which the steps finish, which threads would change.
    let executor = Executor::simulated(tokio::runtime::Handle::current());
    executor.spawn(Arc::clone(&encoder).encode_all(
        executor.clone(),
        memory_claim,
        from,
        blocks,
        encoded,
    ));
    let (mut cost, mut decoded, mut open) = (Cost::default(), 0, None::<PieceCutter>);
    loop {
        tokio::select! {
            biased;
            Some(message) = requests.recv() => {
                let request = SignRequest::decode(&message[HEADER_LEN..], older_len).unwrap();
                let mut pieces = Vec::new();
                let mut found = |at, bytes: &[u8]| pieces.push(Piece::of(at, bytes, request.seed));
                for range in request.ranges.iter().filter(|range| range.end > from) {
                    let (start, size) = (range.start.max(from), request.size);
                    let continued = open.take_if(|open| request.is_open && open.continues(size, start));
                    let mut cutter = continued.unwrap_or_else(|| PieceCutter::new(size, start));
                    cutter.push(&old[(start - from) as usize..(range.end - from) as usize], &mut found);
                    cost.signed += (range.end - start) as usize;
                    match request.is_open && range.end < older_len {
                        true => open = Some(cutter),
                        false => cutter.finish(&mut found),
                    }
                }
                let answer = signatures(&pieces);
                cost.signatures += message.len() + answer.len();
                encoder.answer(&answer[HEADER_LEN..]).unwrap();
            }
            block = sent.recv() => {
                let Some(block) = block else { break };
                let (offset, mut content) = (block.offset, block.content.to_vec());
                let (start, rest) = block.message();
                let message = [start, rest.concat()].concat();
                cost.blocks += message.len();
                if message[0] == Tag::Difference as u8 {
                    let body = Bytes::from(message).slice(HEADER_LEN + DATA_PREFIX..);
                    let difference = BlockDifference::decode(offset, body, older_len).unwrap();
                    content = vec![1; difference.len()];
                    let read = |out: &mut [u8], at| {
                        out.copy_from_slice(&old[(at - from) as usize..][..out.len()]);
                        Some(())
                    };
                    difference.compose(&mut content, read).unwrap();
                }
                assert!(content == new[decoded..][..content.len()]);
                decoded += content.len();
                memory.add_permits(usize::from(decoded == late));
            }
        }
    }
    assert_eq!(decoded, new.len());
    cost
}

#[tokio::test]
async fn content_without_matches_is_only_sampled() {
    let (old, new) = (noise(1, 96 * MIB), noise(2, 96 * MIB));
    let cost = encode(0, &old, &new).await;
    assert!(cost.signed < 40 * MIB && cost.signatures < new.len() / 2000, "{cost:?}");
}

#[tokio::test]
async fn search_begins_when_its_memory_is_free() {
    let old = noise(1, 16 * MIB);
    let cost = encode_late(0, &old, &[b"new", &old[..]].concat(), 3 * MIB).await;
    // Two more blocks can be in the queue.
    assert!((3 * MIB..5 * MIB + 10_000).contains(&cost.blocks), "{cost:?}");
}

/// The list of pieces has a limit, and the end of both versions is far behind it.
#[tokio::test]
async fn matches_are_found_at_any_offset_of_any_length() {
    let old = noise(1, 200 * MIB);
    let cost = encode(40 << 30, &old, &[b"new", &old[..]].concat()).await;
    assert!(cost.blocks + cost.signatures < 50_000, "{cost:?}");
    assert!(cost.signatures < 200 * 27, "{cost:?}");
}

/// The older version has nothing before its first match that the new beginning could contain.
#[tokio::test]
async fn insertion_at_the_start_needs_no_refinement() {
    let old = noise(1, 32 * MIB);
    let cost = encode(0, &old, &[&noise(2, MIB), &old[..]].concat()).await;
    assert!(cost.blocks < MIB + 3000 && cost.signatures < 7000, "{cost:?}");
}

#[tokio::test]
async fn long_changes_cost_their_new_bytes() {
    let (old, added) = (noise(1, 64 * MIB), noise(2, 27 * MIB + 5));
    let cases: [(&str, &[&[u8]], usize); 5] = [
        ("a new beginning", &[&added, &old[..9 * MIB]], added.len()),
        ("another beginning", &[&added, &old[55 * MIB + 3..]], added.len()),
        ("a removed beginning", &[&old[50 * MIB + 9..]], 0),
        ("a removed middle", &[&old[..3 * MIB], &old[50 * MIB + 9..]], 0),
        ("exchanged parts", &[&old[52 * MIB..], &old[..12 * MIB]], 0),
    ];
    for (what, parts, changed) in cases {
        let cost = encode(0, &old, &parts.concat()).await;
        assert!(cost.blocks < changed + 10_000 && cost.signatures < 100_000, "{what}: {cost:?}");
    }
}

/// Most of the content is new, in runs of 200 KiB. The finest pieces for all of it would cost 2 %.
#[tokio::test]
async fn refinement_stops_when_it_does_not_pay() {
    let (old, other) = (noise(1, 48 * MIB), noise(2, 48 * MIB));
    let mut new = old.clone();
    for at in (0..new.len()).step_by(256 << 10) {
        new[at..][..200 << 10].copy_from_slice(&other[at..][..200 << 10]);
    }
    let cost = encode(0, &old, &new).await;
    assert!(cost.blocks < new.len() / 100 * 81 && cost.signatures < new.len() / 80, "{cost:?}");
}

/// Every long piece and every sample has changes.
#[tokio::test]
async fn dense_changes_are_refined() {
    let old = noise(1, 32 * MIB);
    let mut new = old.clone();
    new.iter_mut().step_by(15_000).for_each(|byte| *byte ^= 1);
    new.chunks_mut(MIB).for_each(|block| block[..40 << 10].reverse());
    let cost = encode(0, &old, &new).await;
    assert!(cost.blocks + cost.signatures < new.len() / 7, "{cost:?}");
}

#[tokio::test]
async fn random_edits_are_decoded_and_cost_little() {
    for seed in octopii_testkit::seeds::sweep(3, 12) {
        let mut random = StdRng::seed_from_u64(seed);
        let old = noise(seed, random.random_range(MIB..10 * MIB));
        let (mut new, mut most) = (old.clone(), 1000);
        for n in 0..random.random_range(0..40) {
            let [removed, added] =
                [(); 2].map(|()| random.random_range(0..1 << 14) >> random.random_range(0..14));
            let at = random.random_range(0..new.len() - removed);
            let added = if random.random() {
                noise(seed << 8 | n | 1 << 32, added)
            } else {
                vec![0; added]
            };
            most += added.len() + 3000;
            new = [&new[..at], &added, &new[at + removed..]].concat();
        }
        let cost = encode(0, &old, &new).await;
        assert!(cost.blocks < most, "{seed}: {cost:?} of {most}");
    }
}
