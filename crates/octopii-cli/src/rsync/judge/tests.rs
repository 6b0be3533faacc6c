//! A host that sends what the command has not asked for. No real sender does, so these tests call the judge.

use octopii::transfer::judge::Inode;
use octopii_vfs::Attributes;

use super::*;

fn destination(words: &str) -> (tempfile::TempDir, Destination) {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::parse(&words.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap();
    let scope = Scope::new(&options, &options.paths[..1], None).unwrap();
    let to = Destination::new(&options, dir.path().into(), scope, Arc::new(drop)).unwrap();
    (dir, to)
}

/// Returns what a pull with these words makes of an entry of the host.
fn rule(words: &str, path: &str, kind: EntryKind, special: Option<SpecialFile>) -> &'static str {
    let (dir, to) = destination(words);
    let inode = &Inode { mode: 0o755, modified: Default::default(), owner: None, attributes: Vec::new() };
    judge(&to, dir.path(), (path, kind, special), b"/", inode)
}

fn judge(
    to: &Destination,
    dir: &Path,
    (path, kind, special): (&str, EntryKind, Option<SpecialFile>),
    target: &[u8],
    inode: &Inode,
) -> &'static str {
    let mut status = Status::from(Attributes { kind, len: 0, mode: 0, modified: inode.modified, id: (0, 0) });
    status.special = special;
    let (entry, path, has_content, link) =
        (path.len() as u64, path.as_ref(), &|_: &_, _: &_| false, &|_: &_| false);
    let listed =
        Listed { entry, path, status, target, inode, found: None, has_content, link, suggest: &|_, _, _| () };
    match to.rule(&RealVfs.open_dir(dir).unwrap(), &listed) {
        Err(_) => "refused",
        Ok(Ruling::Skip) => "skipped",
        Ok(Ruling::Enter(_, true)) => "pruned",
        Ok(Ruling::Enter(_, false)) => "entered",
        Ok(Ruling::Link(..)) => "linked",
        Ok(_) => "stored",
    }
}

#[test]
fn host_cannot_write_or_remove_more_than_was_asked() {
    use EntryKind::{Directory, File};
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
        assert_eq!(rule(words, path, kind, None), expected, "{words}: {path}");
    }
}

#[test]
fn host_cannot_create_what_the_options_do_not_copy() {
    let (disk, pipe) = (Some(SpecialFile::BlockDevice(8, 0)), Some(SpecialFile::Pipe));
    for (words, kind, special, expected) in [
        ("-rl src/ dst", EntryKind::Link, None, "stored"),
        ("-r src/ dst", EntryKind::Link, None, "skipped"),
        ("-a --safe-links src/ dst", EntryKind::Link, None, "skipped"),
        ("-r --specials src/ dst", EntryKind::Special, pipe, "stored"),
        ("-r --specials src/ dst", EntryKind::Special, disk, "skipped"),
        ("-r --devices src/ dst", EntryKind::Special, pipe, "skipped"),
    ] {
        assert_eq!(rule(words, "x", kind, special), expected, "{words}");
    }
}

#[test]
fn host_cannot_move_a_symbolic_link_up_as_a_hard_link() {
    let (dir, to) = destination("-aH --safe-links src/ dst");
    let attributes = vec![("octopii.inode".into(), vec![7; 16])];
    let inode = &Inode { mode: 0o777, modified: Default::default(), owner: None, attributes };
    let rule = |path, kind, target| judge(&to, dir.path(), (path, kind, None), target, inode);
    assert_eq!(rule("a/inside", EntryKind::Link, b"../x"), "stored");
    assert_eq!(rule("b/inside", EntryKind::Link, b"../x"), "linked");
    assert_eq!(rule("outside", EntryKind::Link, b"x"), "stored");
    assert_eq!(rule("file", EntryKind::File, b""), "stored");
}

#[test]
fn owners_and_attributes_follow_only_the_options_and_map_by_name() {
    let (name, id) = (1..100).find_map(|id: u32| super::super::names::account('u', &id.to_string())).unwrap();
    let acl = |id: u32| [[2, 0, 0, 0], [2, 0, 6, 0], id.to_le_bytes()].concat();
    let attributes = [
        ("octopii.names", format!("u70000:{name}\ng70000:no such group\n").into_bytes()),
        ("security.capability", vec![1]),
        ("system.posix_acl_default", acl(70_000)),
    ];
    let attributes = attributes.map(|(name, value)| (name.into(), value)).into();
    let inode =
        Inode { mode: 0o6777, modified: Default::default(), owner: Some((70_000, 70_000)), attributes };
    let wanted = |words: &str| {
        let options = Options::parse(&words.split(' ').map(Into::into).collect::<Vec<_>>()).unwrap();
        let mut rules = Rules::new(&options).unwrap();
        // As root.
        rules.groups = None;
        let place =
            metadata::Place { kind: EntryKind::File, found_mode: None, new_mode: 0o755, is_bare: false };
        let wanted = rules.wanted(&inode, place);
        let changes = rules.changes(&wanted, 0, || Ok(Vec::new())).unwrap();
        (wanted.mode, wanted.owner, changes.into_iter().filter_map(|(_, value)| value).collect::<Vec<_>>())
    };
    assert_eq!(wanted("-r"), (0o755, [None, None], vec![]));
    assert_eq!(wanted("-aX"), (0o6777, [Some(id), Some(70_000)], vec![vec![1]]));
    assert_eq!(wanted("-rA"), (0o6777, [None, None], vec![acl(id)]));
    assert_eq!(wanted("-roA --numeric-ids"), (0o6777, [Some(70_000), None], vec![acl(70_000)]));
}
