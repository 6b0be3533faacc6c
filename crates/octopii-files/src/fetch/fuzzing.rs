//! Entry point for fuzzing the messages of a fetch. Not a part of the API.

use octopii_rpc::{Bincode, Codec};
use octopii_transfer::{Digest, EntryError, FailedEntry, FailureReason, TransferId, TreeReport};

use super::message::{FetchRequest, Requested};
use super::pull::{
    Changes, PullEvent, PullOptions, PullRequest, Selected, WatchRequest, parse_patterns,
};
use super::summary::{SenderReport, Summary};

/// Decodes the bytes as each message, and converts it as its receiver does. Returns whether one was
/// valid.
///
/// # Panics
///
/// If a result exceeds its limits.
pub fn decode_fetch_message(bytes: &[u8]) -> bool {
    let pull = Bincode::decode(bytes).is_ok_and(|request: PullRequest| {
        request.to_plan().map(|plan| plan.exclude().matches("a/b.c".as_ref(), true)).is_ok()
    });
    let watch = Bincode::decode(bytes)
        .is_ok_and(|request: WatchRequest| parse_patterns(&request.exclude).is_ok());
    let changes = Bincode::decode(bytes).ok().and_then(|changes: Changes| changes.to_dirs().ok());
    if let Some(dirs) = &changes {
        let again = Changes::of(dirs).to_dirs();
        assert!(again.is_ok_and(|again| dirs.iter().all(|(path, _)| again.affects(path))));
    }
    let Ok(PullEvent::Sent(summary)) = Bincode::decode(bytes) else {
        return pull || watch || changes.is_some();
    };
    let mut report = report();
    SenderReport::complete(Some(summary.decode()), &mut report, true);
    assert!(
        report.failed >= report.omitted.max(1) && report.failures.len() as u64 <= report.failed
    );
    assert!(report.failures.iter().all(|entry| !entry.error.message.contains(char::is_control)));
    assert!(report.warnings.iter().all(|warning| !warning.message.contains(char::is_control)));
    true
}

/// Returns a valid message of each kind.
pub fn fetch_messages() -> Vec<Vec<u8>> {
    let mut dirs = octopii_vfs::internal::ChangedDirs::default();
    dirs.add("a/b".as_ref());
    dirs.add_all_below("c".as_ref());
    let (path, exclude) = ("logs/old".to_owned(), "*.tmp\n!/a/**/[b-d]\n".to_owned());
    let content = Requested::Path(path.clone());
    let fetch =
        FetchRequest { transfer: [7; 16], content, compress: Some(3), rate_limit: Some(1000) };
    let mut listed = octopii_transfer::Exclude::default();
    listed.select([("a/b".into(), octopii_transfer::Depth::All)]);
    let changed = Some(Changes::of(&dirs));
    let options = PullOptions {
        delete: true,
        exclude: exclude.clone(),
        selected: Selected::of(&listed),
        changed,
        ..PullOptions::default()
    };
    let messages = [
        Bincode::encode(&PullRequest { fetch, options }),
        Bincode::encode(&WatchRequest { path, exclude }),
        Bincode::encode(&Changes::of(&dirs)),
        Bincode::encode(&PullEvent::Sent(Summary::encode(&report().into(), false))),
    ];
    messages.into_iter().flatten().collect()
}

pub(super) fn report() -> TreeReport {
    let error = EntryError::new(FailureReason::Unreadable, "cannot be read");
    TreeReport {
        id: TransferId(1),
        name: "logs".into(),
        stored: 1,
        stored_bytes: 1,
        resumed_bytes: 0,
        sent_bytes: 1,
        unchanged: 0,
        retries: 0,
        stored_before: 0,
        stored_bytes_before: 0,
        removed_before: 0,
        directories: 1,
        removed: 0,
        failed: 1,
        omitted: 0,
        failures: vec![FailedEntry { path: "a".into(), error }],
        warnings: Vec::new(),
        manifest: Digest([0; 32]),
        duration: std::time::Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_with_any_changed_byte_stay_within_their_limits() {
        assert_eq!(fetch_messages().len(), 4);
        for message in fetch_messages() {
            assert!(decode_fetch_message(&message));
            for (at, byte) in
                (0..message.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte)))
            {
                let mut changed = message.clone();
                changed[at] = byte;
                decode_fetch_message(&changed);
            }
        }
    }

    /// Later options follow the released ones. A peer that would ignore them could remove or
    /// replace the wrong files.
    #[test]
    fn a_request_with_further_options_is_refused() {
        let mut request = fetch_messages().remove(0);
        Bincode::decode::<PullRequest>(&request).unwrap();
        request.push(1);
        Bincode::decode::<PullRequest>(&request).unwrap_err();
    }

    #[test]
    fn a_request_keeps_its_options_through_a_plan() {
        let message = fetch_messages().remove(0);
        let request: PullRequest = Bincode::decode(&message).unwrap();
        for set in 0..7 {
            let mut request = request.clone();
            let PullOptions {
                no_resume, checksum, delete, dry_run, no_links, strict, archive, ..
            } = &mut request.options;
            *[no_resume, checksum, delete, dry_run, no_links, strict, archive][set] ^= true;
            let plan = request.to_plan().unwrap();
            let again = PullRequest::new(plan.id().unwrap(), request.fetch.content.clone(), &plan);
            assert_eq!(Bincode::encode(&again), Bincode::encode(&request), "option {set}");
        }
    }

    #[test]
    fn oversized_lists_are_refused() {
        for (count, len, is_valid) in
            [(1, 4096, true), (1, 4097, false), (3000, 8, true), (5000, 0, false)]
        {
            let dirs = vec![(serde_bytes::ByteBuf::from(vec![b'a'; len]), 0_u8); count];
            let changes: Changes = Bincode::decode(&Bincode::encode(&dirs).unwrap()).unwrap();
            assert_eq!(changes.to_dirs().is_ok(), is_valid, "{count} of {len}");
        }
        parse_patterns(&"#".repeat(9000)).unwrap_err();
    }
}
