//! The rules of the receiving end, without a transfer.

use octopii_transfer::internal::rules::{Action, Inode, Metadata, SetMetadata};
use octopii_vfs::{Attributes, Timestamp};

use super::choice::{ContentChoice, ExistingCopies};
use super::compare::{ComparedEntry, EntryComparer};
use super::entry::EntryLookup;
use super::itemize::ItemizedLine;
use super::metadata::MetadataContext;
use super::skip::{SkipReason, should_skip};
use super::*;
use crate::change::flags::{ChangedAttributes, UpdateKind};

/// A directory in which no file has the digest of the source.
struct Plain(DirHandle);

impl EntryLookup for Plain {
    fn base(&self) -> &DirHandle {
        &self.0
    }

    fn has_digest(&self, _: &DirHandle, _: &Path) -> bool {
        false
    }

    fn metadata(&self, _: &Inode, _: Arc<dyn SetMetadata>) -> Metadata {
        panic!("these tests look at choices, not at their actions")
    }
}

static SOURCE: Inode = Inode {
    mode: 0o755,
    modified: Timestamp { seconds: 100, nanoseconds: 0 },
    owner: None,
    attributes: Vec::new(),
};

fn options(words: &str) -> Options {
    Options::parse(&words.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap()
}

/// Returns the rules of root.
fn rules(words: &str) -> MetadataRules {
    let mut rules = MetadataRules::new(&options(words)).unwrap();
    rules.groups = None;
    rules
}

fn entry(path: &str, class: EntryClass) -> EntryAtDestination<'_> {
    EntryAtDestination {
        number: path.len() as u64,
        path: path.as_ref(),
        class,
        len: 10,
        target: b"/",
        special: None,
        inode: &SOURCE,
        occupant: None,
    }
}

fn status(kind: EntryKind, len: u64, seconds: i64, mode: u32) -> Status {
    Status::from(Attributes {
        kind,
        len,
        mode,
        modified: Timestamp { seconds, nanoseconds: 0 },
        id: (0, 0),
    })
}

fn destination(words: &str) -> (tempfile::TempDir, Destination) {
    let dir = tempfile::tempdir().unwrap();
    let options = options(words);
    let scope = TransferScope::new(&options, &options.paths[..1], None).unwrap();
    let to = Destination::new(&options, dir.path().into(), scope, Arc::new(drop)).unwrap();
    (dir, to)
}

/// Returns what a pull with these words makes of an entry of the host. No real sender lists what
/// was not requested.
fn rule(words: &str, path: &str, class: EntryClass) -> &'static str {
    let (_dir, to) = destination(words);
    decide(&to, entry(path, class))
}

fn decide(to: &Destination, entry: EntryAtDestination<'_>) -> &'static str {
    match to.decide_entry(entry, &Plain(RealVfs.open_dir(&to.dir).unwrap())) {
        Err(_) => "refused",
        Ok(EntryDecision::Final(Action::Skip)) => "skipped",
        Ok(EntryDecision::Final(Action::Enter { prunes: true, .. })) => "pruned",
        Ok(EntryDecision::Final(Action::Enter { prunes: false, .. })) => "entered",
        Ok(EntryDecision::Final(Action::LinkToEarlier { .. })) => "linked",
        Ok(EntryDecision::Final(other)) => panic!("{other:?}"),
        Ok(EntryDecision::Tentative(mut decision)) => {
            assert_eq!(decision.choice(), ContentChoice::Store);
            decision.confirm();
            "stored"
        }
    }
}

#[test]
fn options_skip_entries() {
    use EntryClass::{Directory, File, Link};
    let file = |seconds| Some(status(EntryKind::File, 10, seconds, 0o755));
    let directory = Some(status(EntryKind::Directory, 0, 200, 0o755));
    for (words, class, occupant, expected) in [
        ("-a", File, file(200), None),
        ("--existing", File, None, Some(SkipReason::New)),
        ("--existing", File, directory, None),
        ("--existing", Link, None, Some(SkipReason::New)),
        ("--ignore-existing", File, file(0), Some(SkipReason::Exists)),
        ("--ignore-existing", Directory, file(0), Some(SkipReason::Exists)),
        ("--ignore-existing", Directory, directory, None),
        ("--max-size=10 --min-size=10", File, None, None),
        ("--max-size=9", File, None, Some(SkipReason::TooLarge)),
        ("--min-size=11", File, None, Some(SkipReason::TooSmall)),
        ("-u", File, file(100), None),
        ("-u", File, file(101), Some(SkipReason::NewerAtDestination)),
        ("-u --modify-window=1", File, file(101), None),
        ("-u", File, directory, None),
    ] {
        assert_eq!(
            should_skip(&rules(words), &EntryAtDestination { occupant, ..entry("x", class) }),
            expected,
            "{words}"
        );
        assert_eq!(
            should_skip(&rules(words), &entry("", Directory)),
            None,
            "the root with {words}"
        );
    }
}

#[test]
fn options_select_the_differences_of_a_file() {
    let lookup = Plain(RealVfs.open_dir("/".as_ref()).unwrap());
    for (words, len, seconds, mode, expected) in [
        ("-a", 10, 100, 0o755, None),
        ("-aii", 10, 100, 0o755, Some(".f         ")),
        ("-a", 11, 100, 0o755, Some(">f.s.......")),
        ("-a", 10, 101, 0o755, Some(">f..t......")),
        ("-r", 10, 101, 0o755, Some(">f..T......")),
        ("-a --modify-window=1", 10, 101, 0o755, None),
        ("-a --size-only", 10, 101, 0o755, Some(".f..t......")),
        ("-aI", 10, 100, 0o755, Some(">f.........")),
        ("-ac", 10, 100, 0o755, Some(">fc........")),
        ("-a", 10, 100, 0o700, Some(".f...p.....")),
        ("-tE", 10, 100, 0o700, None),
        ("-tE", 10, 100, 0o600, Some(".f...p.....")),
    ] {
        let rules = &rules(words);
        let entry = &entry("x", EntryClass::File);
        let wanted = &rules.wanted(
            &SOURCE,
            MetadataContext {
                class: EntryClass::File,
                found_mode: Some(mode),
                new_mode: 0,
                ignores_source: false,
            },
        );
        let found = status(EntryKind::File, len, seconds, mode);
        let compared = EntryComparer { rules, entry, wanted, lookup: &lookup }
            .compare(&lookup.0, entry.path, found);
        let update = if compared.has_content { UpdateKind::Kept } else { UpdateKind::Transferred };
        let item = ItemizedLine { update, baseline: Some(compared), linked_to: None }
            .item(rules, entry, wanted, true);
        assert_eq!(item.map(|item| item.flags.to_string()).as_deref(), expected, "{words}");
    }
}

#[test]
fn snapshots_are_preferred_and_never_changed() {
    use ContentChoice::{Keep, KeepShared, LinkToSnapshot, Store};
    let equal = |inode, links| {
        let mut status = status(EntryKind::File, 10, 100, 0o755);
        status.attributes.id = (0, inode);
        status.links = links;
        Some(ComparedEntry { status, has_content: true, changes: ChangedAttributes::default() })
    };
    let other_mode = |inode, links| {
        equal(inode, links).map(|it| ComparedEntry {
            changes: ChangedAttributes { mode: true, ..it.changes },
            ..it
        })
    };
    let outdated =
        |inode, links| equal(inode, links).map(|it| ComparedEntry { has_content: false, ..it });
    for (existing, in_snapshot, has_link_dest, expected) in [
        (None, None, false, &[Store][..]),
        (outdated(1, 1), None, false, &[Store]),
        (equal(1, 1), None, false, &[Keep, Store]),
        (other_mode(1, 2), None, false, &[Keep, Store]),
        (other_mode(1, 1), None, true, &[Keep, Store]),
        (other_mode(1, 2), other_mode(1, 2), true, &[Store]),
        (None, other_mode(2, 1), true, &[Store]),
        (None, equal(2, 1), true, &[LinkToSnapshot, Store]),
        (outdated(1, 1), equal(2, 1), true, &[LinkToSnapshot, Store]),
        (equal(1, 1), equal(2, 1), true, &[LinkToSnapshot, Keep, Store]),
        (equal(1, 2), equal(1, 2), true, &[KeepShared, LinkToSnapshot, Keep, Store]),
    ] {
        let copies = ExistingCopies { existing, in_snapshot, has_link_dest };
        assert_eq!(Vec::from_iter(copies.choices()), expected, "{copies:?}");
    }
}

#[test]
fn host_cannot_write_or_remove_more_than_was_asked() {
    use EntryClass::{Directory, File};
    for (words, path, kind, expected) in [
        ("-a src dst", "src/f", File, "stored"),
        ("-a src dst", ".profile", File, "refused"),
        ("-a --exclude=*.key src/ dst", "a/b.key", File, "refused"),
        ("-a --delete src/ dst", "", Directory, "pruned"),
        ("-a --delete src dst", "", Directory, "entered"),
        ("-a --delete src dst", "src", Directory, "pruned"),
        ("-a --force src dst", "src", Directory, "entered"),
        ("-aR --delete a/b dst", "a", Directory, "entered"),
        ("-aR --delete a/b dst", "a", File, "refused"),
        ("-d --delete src/ dst", "a", Directory, "entered"),
    ] {
        assert_eq!(rule(words, path, kind), expected, "{words}: {path}");
    }
}

#[test]
fn host_cannot_create_what_the_options_do_not_copy() {
    for (words, kind, expected) in [
        ("-rl src/ dst", EntryClass::Link, "stored"),
        ("-r src/ dst", EntryClass::Link, "skipped"),
        ("-a --safe-links src/ dst", EntryClass::Link, "skipped"),
        ("-r --specials src/ dst", EntryClass::Special, "stored"),
        ("-r --specials src/ dst", EntryClass::Device, "skipped"),
        ("-r --devices src/ dst", EntryClass::Special, "skipped"),
    ] {
        assert_eq!(rule(words, "x", kind), expected, "{words}");
    }
}

#[test]
fn host_cannot_move_a_symbolic_link_up_as_a_hard_link() {
    let (_dir, to) = destination("-aH --safe-links src/ dst");
    let attributes = vec![("octopii.inode".into(), vec![7; 16])];
    let inode = &Inode { mode: 0o777, modified: Default::default(), owner: None, attributes };
    let rule =
        |path, kind, target| decide(&to, EntryAtDestination { target, inode, ..entry(path, kind) });
    assert_eq!(rule("a/inside", EntryClass::Link, b"../x"), "stored");
    assert_eq!(rule("b/inside", EntryClass::Link, b"../x"), "linked");
    assert_eq!(rule("outside", EntryClass::Link, b"x"), "stored");
    assert_eq!(rule("file", EntryClass::File, b""), "stored");
}

#[test]
fn owners_and_attributes_follow_only_the_options_and_map_by_name() {
    let (name, id) =
        (1..100).find_map(|id: u32| crate::names::account('u', &id.to_string())).unwrap();
    let acl = |id: u32| [[2, 0, 0, 0], [2, 0, 6, 0], id.to_le_bytes()].concat();
    let attributes = [
        ("octopii.names", format!("u70000:{name}\ng70000:no such group\n").into_bytes()),
        ("security.capability", vec![1]),
        ("system.posix_acl_default", acl(70_000)),
    ];
    let attributes = attributes.map(|(name, value)| (name.into(), value)).into();
    let inode = Inode {
        mode: 0o6777,
        modified: Default::default(),
        owner: Some((70_000, 70_000)),
        attributes,
    };
    let wanted = |words: &str| {
        let rules = rules(words);
        let wanted = rules.wanted(
            &inode,
            MetadataContext {
                class: EntryClass::File,
                found_mode: None,
                new_mode: 0o755,
                ignores_source: false,
            },
        );
        let attributes =
            rules.attributes(&wanted, 0).map(|it| it.values.into_owned()).unwrap_or_default();
        (
            wanted.mode,
            [wanted.user, wanted.group],
            attributes.into_iter().map(|(_, value)| value).collect::<Vec<_>>(),
        )
    };
    assert_eq!(wanted("-r"), (0o755, [None, None], vec![]));
    assert_eq!(wanted("-aX"), (0o6777, [Some(id), Some(70_000)], vec![vec![1]]));
    assert_eq!(wanted("-rA"), (0o6777, [None, None], vec![acl(id)]));
    assert_eq!(wanted("-roA --numeric-ids"), (0o6777, [Some(70_000), None], vec![acl(70_000)]));
}
