//! Decoders of data from peers and disks, for the fuzzer in `tests/fuzz/`.

use std::cell::RefCell;

use bytes::Bytes;

use crate::digest::checksum;
use crate::directory::protocol as tree;
use crate::protocol::blocks::compression::{Compressor, Decompressor};
use crate::protocol::blocks::difference::{BlockDifference, BlockPart, PartSource};
use crate::protocol::blocks::signatures::{self, Piece, PieceSize, SignRequest};
use crate::protocol::blocks::zero_pages::ZeroPageMap;
use crate::protocol::framing::HEADER_LEN;
use crate::protocol::relay;
use crate::protocol::{self, ChunkHeader, ResumeKey, Tag};
use crate::receiver::partial::journal::{self, JournalHeader};
use crate::receiver::status::finished;
use crate::{Digest, TransferId};

/// Length of the older version that messages can refer to.
const OLDER_LEN: u64 = 1 << 32;

/// Decodes one message of a chunk stream. A decoded message must be within its limits, and must
/// survive encoding and decoding unchanged.
pub fn message(data: &[u8]) {
    let Some((header, body)) = data.split_first_chunk::<HEADER_LEN>() else { return };
    let Ok(header) = ChunkHeader::decode(*header) else { return };
    let Some(body) = body.get(..header.len) else { return };
    let same = |again: Vec<u8>| assert_eq!(again[HEADER_LEN..], *body, "{:?}", header.tag);
    match header.tag {
        Tag::Offer => {
            if let Ok(offer) = protocol::decode_offer(body) {
                assert!(
                    offer.block_size.is_power_of_two()
                        && protocol::CHECKPOINT.is_multiple_of(offer.block_size.into())
                );
                assert_eq!(
                    protocol::decode_offer(&protocol::offer(&offer)[HEADER_LEN..]),
                    Ok(offer)
                );
            }
        }
        Tag::Accept => {
            if let Ok(acceptance) = protocol::decode_accept(body) {
                assert!(
                    acceptance.exists || acceptance.have.bytes.is_multiple_of(protocol::CHECKPOINT)
                );
                same(protocol::accept(&acceptance));
            }
        }
        Tag::Refuse | Tag::Fail => {
            if let Ok(refusal) = protocol::decode_refusal(body) {
                assert!(!refusal.message.contains(char::is_control));
                assert_eq!(
                    protocol::decode_refusal(&protocol::refuse(&refusal)[HEADER_LEN..]),
                    Ok(refusal)
                );
            }
        }
        Tag::Done => {
            if let Ok((size, digest)) = protocol::decode_done(body) {
                same(protocol::done(size, digest));
            }
        }
        Tag::Progress => {
            if let Ok(verified) = protocol::decode_progress(body) {
                same(protocol::progress(verified));
            }
        }
        Tag::Ack => drop(protocol::decode_ack(body).map(|ack| same(protocol::ack(&ack)))),
        Tag::Warning => {
            assert!(!protocol::decode_warning(body).unwrap_or_default().contains(char::is_control));
        }
        Tag::Query => drop(protocol::decode_query(body).map(|id| same(protocol::query(id)))),
        Tag::Status => {
            if let Ok(status) = protocol::decode_status(body) {
                assert_eq!(
                    protocol::decode_status(&protocol::status(&status)[HEADER_LEN..]),
                    Ok(status)
                );
            }
        }
        Tag::Vouch => drop(relay::decode_vouch(body).map(|block| same(relay::vouch(&block)))),
        Tag::Supplier => {
            if let Ok(from) = relay::decode_supplier(body) {
                same(relay::supplier(&from));
            }
        }
        Tag::Need => drop(relay::decode_need(body).map(|need| same(relay::need(&need)))),
        Tag::Fetch => drop(relay::decode_fetch(body).map(|fetch| same(relay::fetch(fetch)))),
        Tag::Again => {
            if let Ok(span) = protocol::decode_again(body) {
                assert!(span.len > 0 && span.offset.checked_add(span.len.into()).is_some());
                same(protocol::again(span));
            }
        }
        // These messages contain only content.
        Tag::Data | Tag::Content | Tag::Repair | Tag::Compressed => {}
        Tag::Sparse => sparse(body),
        Tag::SparseContent => sparse(body),
        Tag::Sign => {
            if let Ok(request) = SignRequest::decode(body, OLDER_LEN) {
                assert!(
                    request
                        .ranges
                        .iter()
                        .all(|range| range.start < range.end && range.end <= OLDER_LEN)
                );
                assert_eq!(
                    SignRequest::decode(&request.encode()[HEADER_LEN..], OLDER_LEN),
                    Ok(request)
                );
            }
        }
        Tag::Signatures => {
            if let Ok(pieces) = signatures::decode_signatures(body, 100, OLDER_LEN) {
                assert!(pieces.len() <= 100);
                assert!(pieces.iter().all(|piece| piece.at + u64::from(piece.len) <= OLDER_LEN));
                let again = signatures::signatures(&pieces);
                assert_eq!(
                    signatures::decode_signatures(&again[HEADER_LEN..], 100, OLDER_LEN),
                    Ok(pieces)
                );
            }
        }
        Tag::Pages => {
            if let Ok((span, hashes)) = protocol::decode_pages(body) {
                same(protocol::pages(span, &hashes));
            }
        }
        Tag::Difference => difference(&body[..body.len() - protocol::DATA_SUFFIX]),
        Tag::Patch => difference(body),
    }
}

/// Decodes a block without its pages of zeroes: offset, length, map and content.
fn sparse(body: &[u8]) {
    let Some((len, rest)) = body.get(8..).and_then(<[u8]>::split_first_chunk) else { return };
    let len = u32::from_le_bytes(*len);
    let Some((map, content)) =
        ZeroPageMap::map_len(len).ok().and_then(|map| rest.split_at_checked(map))
    else {
        return;
    };
    let Ok(pages) = ZeroPageMap::decode(len, map) else { return };
    assert!(pages.map() == map && pages.len() == len as usize && pages.content_len() < pages.len());
    let Some(content) = content.get(..pages.content_len()) else { return };
    let whole = pages.fill(content.chunks(700).map(Bytes::copy_from_slice).collect()).concat();
    assert_eq!(whole.len(), pages.len());
    // A page that is marked as content can still contain only zeroes.
    let again = ZeroPageMap::of(&whole);
    assert!(again.is_some_and(|again| again.content_len() <= pages.content_len()));
}

/// Decodes and composes a difference: offset, table and literals.
fn difference(body: &[u8]) {
    let Some((offset, body)) = body.split_first_chunk() else { return };
    let offset = u64::from_le_bytes(*offset);
    let Ok(difference) = BlockDifference::decode(offset, Bytes::copy_from_slice(body), OLDER_LEN)
    else {
        return;
    };
    assert_within_limits(&difference.parts);
    let composed = difference.compose(&mut vec![0; difference.len()], |_, _| Some(()));
    assert_eq!(composed.is_none(), difference.is_compressed());
    let again = [&difference.table(offset)[..], &difference.literals].concat();
    assert_eq!(BlockDifference::decode(offset, again.into(), OLDER_LEN), Ok(difference));
}

fn assert_within_limits(parts: &[BlockPart]) {
    assert!(
        parts.iter().map(|part| u64::from(part.len)).sum::<u64>() <= protocol::MAX_BLOCK.into()
    );
    for part in parts {
        if let PartSource::Older(older) = part.source {
            assert!(older.saturating_add(part.len.into()) <= OLDER_LEN);
        }
    }
}

/// Decodes one message of a directory stream. The first byte selects the decoder.
pub fn tree_message(data: &[u8]) {
    let Some((which, body)) = data.split_first() else { return };
    match which % 11 {
        0 => drop(tree::decode_open(body)),
        1 => drop(tree::decode_ready(body)),
        2 => drop(tree::decode_refusal(body)),
        3 => {
            let plain = |checksum| tree::PageFormat::Plain { checksum };
            drop(
                [plain(true), plain(false), tree::PageFormat::Extended]
                    .map(|format| tree::decode_page(body, format)),
            );
        }
        4 => drop(tree::decode_verdicts(body)),
        5 => drop(tree::decode_pack(&Bytes::copy_from_slice(body))),
        6 => drop(tree::decode_results(body)),
        7 => drop(tree::decode_end(body)),
        8 => drop(tree::decode_unpack(body)),
        9 => drop(tree::decode_compressed(&Bytes::copy_from_slice(body))),
        _ => drop(tree::decode_done(body)),
    }
}

/// Decompresses a frame, and compresses and decompresses the same bytes. The first two bytes are
/// the expected length, less 1.
pub fn compressed(data: &[u8]) {
    thread_local! {
        static BOTH: RefCell<Option<(Compressor, Decompressor)>> =
            RefCell::new(Compressor::new(1).zip(Decompressor::new()));
    }
    let Some((len, data)) = data.split_first_chunk() else { return };
    let len = usize::from(u16::from_le_bytes(*len)) + 1;
    BOTH.with_borrow_mut(|both| {
        let Some((compressor, decompressor)) = both else { return };
        let whole = Bytes::copy_from_slice(data);
        let parts = [whole.slice(..data.len() / 2), whole.slice(data.len() / 2..)];
        let content = decompressor.decompress(&[whole], len);
        assert!(content.as_ref().is_none_or(|content| content.len() == len));
        assert_eq!(decompressor.decompress(&parts, len), content);
        if let Some(frame) = compressor.compress(data) {
            assert!(frame.len() < data.len());
            assert_eq!(decompressor.decompress(&[frame], data.len()).as_deref(), Some(data));
        }
    });
}

fn about() -> JournalHeader {
    JournalHeader { key: ResumeKey([7; 16]), size: Some(1 << 40), block_size: 4096 }
}

/// Decodes a journal and a record of a finished transfer.
///
/// The input consists of journal records, each after its length (2 bytes). This function adds the
/// valid checksums that random input never has.
pub fn journal(data: &[u8]) {
    let mut file = journal::encode_header(&about());
    let mut rest = data;
    while let Some((len, after)) = rest.split_first_chunk() {
        let (record, after) =
            after.split_at(usize::from(u16::from_le_bytes(*len)).min(after.len()));
        file.extend_from_slice(record);
        file.extend_from_slice(&checksum(&[&about().key.0, record]));
        rest = after;
    }
    for bytes in [&file[..], data] {
        if let Some((entries, end)) = journal::decode(bytes, &about()) {
            assert!(end <= bytes.len() && entries.len() <= bytes.len() / 36);
            let again = journal::encode_record(&about(), 0, &entries);
            let whole = [journal::encode_header(&about()), again].concat();
            assert_eq!(journal::decode(&whole, &about()), Some((entries, whole.len())));
        }
    }
    if let Some(record) = data.first_chunk() {
        // This record contains its own checksum.
        if let Some((_, outcome)) = finished::decode(record) {
            assert_eq!(outcome.acknowledgement().size, outcome.size);
        }
    }
}

/// Returns inputs to start with. The number selects the function: 0 for [`message`], 1 for
/// [`tree_message`], 2 for [`journal()`] and 3 for [`compressed`].
pub fn seeds() -> Vec<(u8, Vec<u8>)> {
    let digest = Digest::of(b"seed");
    let offer = protocol::OfferBody {
        id: TransferId(1),
        block_size: 4096,
        size: Some(5),
        purpose: "inbox".into(),
        name: Some("name".into()),
        meta: Bytes::from_static(b"meta"),
        relay: Some(relay::RelayKey(2)),
        resume: Some(ResumeKey([3; 16])),
        ack: Some(protocol::AckLevel::Received),
        compressed: false,
        stored: Some(3),
        extension: protocol::OfferExtension {
            attributes: Some((0o644, octopii_vfs::Timestamp { seconds: 1, nanoseconds: 2 })),
            sample: Some(digest),
            differences: true,
            no_replace: true,
            source_mode: true,
            only_compares: true,
        },
        inode: Some(protocol::inode::Inode {
            mode: 0o4755,
            modified: octopii_vfs::Timestamp::default(),
            owner: Some((1, 2)),
            attributes: vec![("user.a".into(), b"value".to_vec())],
        }),
    };
    let have = protocol::ResumePoint { bytes: protocol::CHECKPOINT, prefix: digest };
    let mut block = vec![0; 12_000];
    block[5000] = 1;
    let Some(pages) = ZeroPageMap::of(&block) else { return Vec::new() };
    let acceptance = protocol::Acceptance {
        shares: true,
        decompresses: true,
        exists: false,
        older_len: Some(9),
        older_sample: Some(digest),
        have,
    };
    let pieces = [7, 70_000].map(|at| Piece { at, len: 4000, hash: Some(1) });
    let parts =
        [(PartSource::Older(9), 4000), (PartSource::Zeroes, 128), (PartSource::Literal, 96)];
    let difference = BlockDifference::new(
        parts.map(|(source, len)| BlockPart { source, len }).to_vec(),
        &[1; 4224],
    );
    let packed = BlockDifference { literals: vec![1; 20].into(), ..difference.clone() };
    let encodings = relay::RelayEncodings { compressed: true, references: true };
    let messages = [
        SignRequest::new(1, PieceSize::MEDIUM, vec![5..9000, 70_000..80_000], OLDER_LEN).encode(),
        signatures::signatures(&pieces),
        [protocol::difference_start(9, &difference), vec![1; 96], digest.0.to_vec()].concat(),
        protocol::pages(protocol::RepairSpan { offset: 4096, len: 5000 }, &[1, 2]),
        [protocol::patch_start(9, &difference), vec![1; 96]].concat(),
        protocol::offer(&offer),
        protocol::accept(&acceptance),
        [protocol::sparse_start(9, &pages), vec![1; pages.content_len()], digest.0.to_vec()]
            .concat(),
        [protocol::sparse_content_start(9, &pages), vec![1; pages.content_len()]].concat(),
        [protocol::difference_start(9, &packed), vec![1; 20], digest.0.to_vec()].concat(),
        relay::vouch(&relay::BlockChecksum { offset: 4096, len: 4096, prefix: digest }),
        relay::need(&relay::SupplierChangeRequest {
            offset: 4096,
            why: crate::FailureCode::DigestMismatch,
        }),
        protocol::done(5, digest),
        protocol::progress(5),
        protocol::again(protocol::RepairSpan { offset: 4096, len: 4096 }),
        protocol::query(TransferId(1)),
        protocol::status(&protocol::TransferStatus::Receiving { verified: 1 }),
        relay::fetch(relay::FetchMessage { key: relay::RelayKey(2), offset: 4096, encodings }),
        relay::supplier(&relay::Supplier::Receiver {
            node: 3,
            addr: ([127, 0, 0, 1], 9).into(),
            encodings,
        }),
    ];
    let entry =
        journal::JournalEntry { chain: octopii_sha256::internal::HashState([5; 32]), crc: 6 };
    let record = journal::encode_record(&about(), 0, &[entry; 3]);
    let record = &record[..record.len() - 8];
    let journal = [&(record.len() as u16).to_le_bytes()[..], record].concat();
    let mut seeds: Vec<_> = messages.into_iter().map(|message| (0, message)).collect();
    seeds.extend((0..11).map(|which| (1, vec![which; 64])));
    seeds.push((2, [&journal[..], &journal].concat()));
    let text: Vec<u8> =
        (0..500).flat_map(|n: u32| format!("line {}\n", n * n).into_bytes()).collect();
    for content in [&text[..], &text[..40], &[0; 3000]] {
        let frame = Compressor::new(1).and_then(|mut compressor| compressor.compress(content));
        let len = (content.len() as u16 - 1).to_le_bytes();
        seeds.push((3, [&len[..], &frame.unwrap_or_default()].concat()));
    }
    seeds
}
