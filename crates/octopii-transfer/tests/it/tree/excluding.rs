//! Patterns for files to leave out.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use octopii_testkit::simulated;
use octopii_transfer::Exclude;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{chmod, counts, put};
use crate::nodes::{Node, names, quick};
use crate::recording::RecordingVfs;
use crate::sending::{Adjust, Sending, tree_plan};

/// Editors on Windows write such lists, and `$(cat list)` removes the last line feed.
#[simulated]
async fn list_with_crlf_and_bom_keeps_its_patterns() {
    let (a, b) = (Node::new(1), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    for path in ["a.key", "a.log", "a.pem", "sent", ".octopii-trees/lock"] {
        put(&a.tree(), path, b"");
    }
    let mut options = tree_plan("tree").with(|it| it.set_delete(true));
    options = options.excluding("\u{feff}*.key\r\n*.log\r\n.octopii-*\r\n*.pem\r");
    let send = async || a.transfer.send_tree(b.addr(), a.tree(), options.clone()).await.unwrap();
    // An excluded name is no failure, even if it could not be sent.
    assert_eq!(counts(&send().await), (1, 0, 1, 0));
    ["tree/b.key", "tree/b.pem", "tree/gone"].iter().for_each(|path| put(&b.inbox(), path, b""));
    send().await;
    assert_eq!(names(&b.inbox().join("tree")), ["b.key", "b.pem", "sent"]);
}

/// The type of the entry is unknown. As a file it would be excluded, but the receiver has it as an
/// included directory.
#[simulated]
async fn unreadable_directory_is_not_taken_for_an_excluded_file() {
    let vfs = RecordingVfs::default();
    vfs.set_unprivileged();
    let (a, b) = (Node::with(1, vfs.shared(), quick()), Node::new(2));
    b.open_trees(|inbox| inbox.delete(true));
    put(&a.tree(), "photos/2024/a.jpg", b"");
    let mut options = tree_plan("tree").with(|it| it.set_delete(true));
    options = options.excluding("*\n!*/\n!*.jpg");
    let send = async || a.transfer.send_tree(b.addr(), a.tree(), options.clone()).await.unwrap();
    assert_eq!(send().await.stored, 1);
    chmod(&a.tree().join("photos"), 0o600);
    let report = send().await;
    for root in [a.tree(), b.inbox().join("tree")] {
        chmod(&root.join("photos"), 0o700);
    }
    assert_eq!((report.failed, report.removed), (1, 0));
    assert_eq!(names(&b.inbox().join("tree/photos/2024")), ["a.jpg"]);
}

const DIRECTORIES: [&str; 4] = ["a", "ab", "b.c", "1"];
const FILES: [&str; 12] =
    ["b", "ba", "a.c", ".c", "A2", "a ", "*", "[a]", "!a", "#a", "-", "\u{e4}"];

/// Parts of the names in patterns.
const PIECES: [&str; 24] = [
    "a",
    "a",
    "b",
    "b",
    ".c",
    "1",
    "*",
    "*",
    "*",
    "?",
    "[ab]",
    "[!a]",
    "[^a-b]",
    "[]-]",
    "[0-9A-Z]",
    "[[:digit:]]",
    "[[:upper:]a]",
    "\\*",
    "\\[a]",
    "\\!",
    "\\#",
    "\\ ",
    "\u{e4}",
    "{a,b}",
];

fn random_pattern(rng: &mut StdRng) -> String {
    let name = |rng: &mut StdRng| match rng.random_range(0..12) {
        0 | 1 => "**".to_owned(),
        2 => "***".to_owned(),
        3..6 => (*DIRECTORIES.choose(rng).unwrap()).to_owned(),
        n => (0..1 + n % 2).map(|_| *PIECES.choose(rng).unwrap()).collect(),
    };
    let names: Vec<String> =
        (0..*[1, 1, 2, 2, 3].choose(rng).unwrap()).map(|_| name(rng)).collect();
    let start = ["", "", "", "/", "!", "!/", "#"].choose(rng).unwrap();
    let end = ["", "", "", "/", "  "].choose(rng).unwrap();
    format!("{start}{}{end}{}", names.join("/"), ["\n", "\r\n"].choose(rng).unwrap())
}

fn git(dir: &Path) -> Command {
    let mut git = Command::new("git");
    git.env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env("GIT_CONFIG_NOSYSTEM", "1");
    git.current_dir(dir).args(["-c", "core.ignoreCase=false"]);
    git
}

#[test]
#[ignore = "needs git: just system-tests"]
fn random_patterns_match_like_git_check_ignore() {
    let home = tempfile::tempdir().unwrap();
    let (repository, list) = (home.path().join("repository"), home.path().join("paths"));
    assert!(git(home.path()).args(["init", "-q", "repository"]).status().unwrap().success());
    let mut dirs = vec![String::new()];
    for depth in 0..3 {
        let deepest = dirs.iter().filter(|dir| dir.matches('/').count() == depth);
        let below = deepest.flat_map(|dir| {
            DIRECTORIES[..4 - depth].iter().map(move |name| format!("{dir}{name}/"))
        });
        dirs.extend(below.collect::<Vec<_>>());
    }
    let mut paths: Vec<_> =
        dirs.iter().flat_map(|dir| FILES.map(|name| format!("{dir}{name}"))).collect();
    paths.iter().for_each(|path| put(&repository, path, b""));
    paths.extend(dirs[1..].iter().map(|dir| dir.trim_end_matches('/').to_owned()));
    fs::write(&list, paths.join("\0") + "\0").unwrap();
    let is_directory = |path: &Path| DIRECTORIES.iter().any(|name| path.ends_with(name));

    let (mut rng, mut partial) = (StdRng::seed_from_u64(24), 0);
    for _ in 0..300 {
        let bom = if rng.random_ratio(1, 4) { "\u{feff}" } else { "" };
        let lines: String = (0..rng.random_range(1..5)).map(|_| random_pattern(&mut rng)).collect();
        let text = format!("{bom}{lines}");
        fs::write(repository.join(".gitignore"), &text).unwrap();
        let mut check = git(&repository);
        check
            .args(["check-ignore", "--no-index", "--stdin", "-z"])
            .stdin(fs::File::open(&list).unwrap());
        let output = check.output().unwrap();
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
        let expected: BTreeSet<_> =
            std::str::from_utf8(&output.stdout).unwrap().split_terminator('\0').collect();

        let mut exclude = Exclude::default();
        exclude.add(&text);
        exclude.check().unwrap_or_else(|error| panic!("{text:?}: {error}"));
        for path in &paths {
            let mut above = Path::new(path).ancestors().filter(|path| !path.as_os_str().is_empty());
            let is_excluded = above.any(|path| exclude.matches(path, is_directory(path)));
            assert_eq!(is_excluded, expected.contains(path.as_str()), "{path:?} with {text:?}");
        }
        partial += usize::from(!expected.is_empty() && expected.len() < paths.len());
    }
    assert!(partial > 100, "only {partial} lists have excluded a part of the paths");
}
