//! Functions for the fuzz targets.

use bytes::Bytes;

use super::protocol::{self, ManifestEntry, PackedFile, PageFormat, Tag, TreeHeader};
use crate::protocol::framing::HEADER_LEN;

/// Decodes one message including its header.
///
/// Panics if a decoded value exceeds a limit, or if encoding it again gives another result.
pub fn decode_tree_message(bytes: &[u8], checksum: bool) {
    // The records of a receiver have no header.
    if let Ok(owner) = super::receiver::hidden_files::owner::OwnerRecord::decode(bytes) {
        let again = super::receiver::hidden_files::owner::OwnerRecord::decode(&owner.encode());
        assert_eq!(again.map(|again| again.encode()), Ok(owner.encode()));
    }
    if let Ok(record) = super::receiver::hidden_files::history::CopyRecord::decode(bytes) {
        assert_eq!(record.encode(), bytes);
    }
    let Some((header, body)) = bytes.split_first_chunk::<HEADER_LEN>() else { return };
    let Ok(TreeHeader { tag, len }) = TreeHeader::decode(*header) else { return };
    let Some(body) = body.get(..len) else { return };
    let message = &bytes[..HEADER_LEN + len];
    match tag {
        Tag::Open => {
            if let Ok(open) = protocol::decode_open(body) {
                assert_eq!(&protocol::opening(&open)[1..], message);
            }
        }
        Tag::Ready => {
            if let Ok(ready) = protocol::decode_ready(body) {
                assert_eq!(&protocol::ready(&ready)[..], message);
            }
        }
        Tag::Page | Tag::ExtendedPage => {
            let format = if tag == Tag::Page {
                PageFormat::Plain { checksum }
            } else {
                PageFormat::Extended
            };
            if let Ok(entries) = protocol::decode_page(body, format) {
                let mut encoded = Vec::new();
                entries.iter().for_each(|entry| protocol::put_entry(&mut encoded, entry, format));
                assert_eq!(&protocol::page(entries.len(), &encoded, format)[..], message);
                assert!(entries.iter().all(|entry| entry.cost() <= 128 << 10));
                entries.iter().for_each(check_names);
            }
        }
        Tag::Verdicts => {
            if let Ok((first, verdicts)) = protocol::decode_verdicts(body) {
                let again = protocol::verdicts(first, &verdicts);
                assert_eq!(
                    protocol::decode_verdicts(&again[HEADER_LEN..]).ok(),
                    Some((first, verdicts))
                );
            }
        }
        Tag::Pack => {
            let body = Bytes::copy_from_slice(body);
            if let Ok(packed) = protocol::decode_pack(&body) {
                let mut again = protocol::begin_pack();
                for PackedFile { entry, content } in &packed {
                    let content = content.as_ref().map(|(digest, bytes)| (*digest, &bytes[..]));
                    protocol::put_packed(&mut again, *entry, content);
                }
                let again = protocol::finish_pack(again, packed.len());
                assert_eq!(protocol::decode_pack(&again.slice(HEADER_LEN..)).ok(), Some(packed));
            }
        }
        Tag::Results => {
            if let Ok(outcomes) = protocol::decode_results(body) {
                let again = protocol::results(&outcomes);
                assert_eq!(protocol::decode_results(&again[HEADER_LEN..]).ok(), Some(outcomes));
            }
        }
        Tag::Saved => {
            if let Ok(version) = protocol::decode_new_version(&Bytes::copy_from_slice(body)) {
                assert_eq!(&protocol::new_version(&version)[..], message);
            }
        }
        Tag::End => {
            if let Ok((entries, manifest, true)) = protocol::decode_end(body) {
                assert_eq!(&protocol::end(entries, manifest)[..], message);
            }
        }
        Tag::Done => {
            if let Ok((counts, manifest)) = protocol::decode_done(body) {
                assert_eq!(&protocol::done(&counts, manifest)[..], message);
            }
        }
        Tag::Refuse | Tag::Fail => {
            if let Ok(refusal) = protocol::decode_refusal(body) {
                assert!(!refusal.message.contains(char::is_control));
            }
        }
        Tag::Removed => {
            if let Ok(outcomes) = protocol::decode_removed(body) {
                let again = protocol::removed(&outcomes);
                let decoded =
                    again.iter().map(|message| protocol::decode_removed(&message[HEADER_LEN..]));
                let decoded = decoded.collect::<Result<Vec<_>, _>>().map(|parts| parts.concat());
                assert_eq!(decoded.ok(), Some(outcomes));
            }
        }
        Tag::Compressed => {
            if let Ok((len, frame)) = protocol::decode_compressed(&Bytes::copy_from_slice(body)) {
                assert!(frame.len() < len && len <= protocol::MAX_PACK);
                let whole = vec![0; HEADER_LEN + len];
                assert_eq!(&protocol::compressed_pack(&whole, &frame)[..], message);
            }
        }
        Tag::Unpack => {
            if let Ok(unpack) = protocol::decode_unpack(body) {
                assert_eq!(&protocol::unpack(&unpack)[..], message);
            }
        }
        Tag::Unlisted => {
            if let Ok(paths) = protocol::decode_unlisted(body) {
                let (again, count) = protocol::unlisted(paths.iter().cloned());
                assert_eq!(
                    protocol::decode_unlisted(&again[HEADER_LEN..]).as_deref(),
                    Ok(&paths[..count])
                );
            }
        }
        Tag::Absent => {
            if let Ok(answers) = protocol::decode_absent(body, len) {
                assert_eq!(&protocol::absent(&answers)[..], message);
            }
        }
        Tag::Exclude => {
            if let Some(place) = protocol::decode_greeting(body) {
                let again = protocol::greeting(&place);
                assert_eq!(protocol::decode_greeting(&again[HEADER_LEN..]), Some(place));
            }
            if let Ok(patterns) = protocol::decode_exclude(body) {
                let again = protocol::exclude(&patterns);
                assert_eq!(
                    protocol::decode_exclude(&again[HEADER_LEN..]).ok(),
                    Some(patterns.clone())
                );
                patterns.matches(std::path::Path::new("a/b.c/d"), false);
            }
        }
        Tag::Warning => {
            if let Ok(warning) = protocol::decode_warning(body) {
                let again = protocol::warning(&warning);
                assert_eq!(protocol::decode_warning(&again[HEADER_LEN..]).ok(), Some(warning));
            }
        }
        Tag::Welcome => {
            if let Ok(welcome) = protocol::decode_welcome(body) {
                let again = protocol::welcome(welcome);
                assert_eq!(protocol::decode_welcome(&again[HEADER_LEN..]), Ok(welcome));
            }
        }
        Tag::Source => {
            if let Ok(source) = protocol::decode_source(body) {
                assert_eq!(&protocol::source(&source)[..], message);
            }
        }
        Tag::Digests => {
            if let Ok(records) = protocol::decode_digests(body) {
                assert_eq!(&protocol::digests(&records)[..], message);
            }
        }
        Tag::Corrected => {
            if let Ok(entry) = protocol::decode_corrected(body) {
                assert_eq!(&protocol::corrected(entry)[..], message);
            }
        }
        Tag::Advice => {
            assert!(
                !crate::protocol::decode_warning(body)
                    .unwrap_or_default()
                    .contains(char::is_control)
            );
        }
        Tag::Queued => {
            if let Ok(queued) = protocol::decode_queued(body) {
                let encoded = protocol::queued(queued);
                assert_eq!(
                    protocol::decode_queued(&encoded[encoded.len() - 8..]).ok(),
                    Some(queued)
                );
            }
        }
        Tag::Alive => {
            if let Ok(works) = protocol::decode_alive(body) {
                assert_eq!(&protocol::alive(works)[..], message);
            }
        }
    }
}

/// Checks that a valid name is a single path component, and that names are displayed without
/// control characters.
fn check_names(entry: &ManifestEntry) {
    use std::os::unix::ffi::OsStrExt;
    let (ManifestEntry::File { name, .. }
    | ManifestEntry::Directory { name, .. }
    | ManifestEntry::Begin { name, .. }
    | ManifestEntry::Kept { name }
    | ManifestEntry::Link { name, .. }
    | ManifestEntry::HardLink { name, .. }
    | ManifestEntry::Special { name, .. }
    | ManifestEntry::LeftOut { name, .. }) = entry
    else {
        return;
    };
    let path = std::path::Path::new(std::ffi::OsStr::from_bytes(name));
    assert!(!crate::display_path(path).contains(char::is_control));
    if super::path::check_entry_name(name).is_ok() {
        let mut components = path.components();
        assert!(
            matches!(components.next(), Some(std::path::Component::Normal(own)) if own.as_bytes() == name)
        );
        assert!(components.next().is_none());
    }
    let ManifestEntry::Link { target, .. } = entry else { return };
    let targets = [target.clone(), super::path::direct_target(target)];
    for target in targets.iter().filter(|target| super::path::stays_inside(target, 3)) {
        assert!(!target.starts_with(b"/"));
        // From three directories below the root, no component of the target leaves the root.
        let mut depth = 3i32;
        for part in target.split(|b| *b == b'/') {
            depth += match part {
                b".." => -1,
                b"" | b"." => 0,
                _ => 1,
            };
            assert!(depth >= 0);
        }
    }
}
