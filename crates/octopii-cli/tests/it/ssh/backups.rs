//! What backup tools need: files in use, errors that they can read, and the options of their
//! scripts. `tests/rsync/surroundings` has the cases that need root.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};

use super::rsync::{WAYS, rsync};
use super::*;

/// Size of a file that changes during its copy. The sender cannot read all of it in advance.
const IN_USE: usize = 12 << 20;

fn status(scene: &Scene, path: &str) -> fs::Metadata {
    scene.path(path).metadata().unwrap()
}

/// Runs a command while the first byte of `vm/disk` keeps changing.
fn beside_writer(scene: &Scene, line: &str) -> Output {
    let file = fs::File::options().write(true).open(scene.path("vm/disk")).unwrap();
    beside(scene, line, |step| file.write_all_at(&[step as u8], 0).unwrap())
}

/// Runs a command while another thread keeps calling `change`, with the number of the call.
fn beside(scene: &Scene, line: &str, change: impl Fn(u64) + Sync) -> Output {
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for step in (0..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                change(step);
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let output = scene.run(&Vec::from_iter(line.split(' ')));
        has_ended.store(true, Ordering::Relaxed);
        output
    })
}

/// Runs `octopii rsync` slowly, and calls `action` with its process id when 8 MiB have arrived.
pub(super) fn midway(scene: &Scene, line: &str, action: impl FnOnce(u32)) -> Output {
    let mut command = scene.command(&["rsync", "--progress", "--bwlimit=5m"]);
    command.args(line.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.spawn().unwrap();
    let mut updates = BufReader::new(running.stdout.take().unwrap()).split(b'\r');
    let arrived = |update: Vec<u8>| -> Option<u64> {
        String::from_utf8(update).ok()?.split_whitespace().next()?.replace(',', "").parse().ok()
    };

    assert!(
        updates.any(|update| arrived(update.unwrap()) >= Some(8 << 20)),
        "{line} has ended too early"
    );
    action(running.id());

    updates.for_each(drop);
    running.wait_with_output().unwrap()
}

/// Runs a command while `vm/disk` keeps losing its last byte.
fn beside_truncation(scene: &Scene, line: &str) -> Output {
    let file = fs::File::options().write(true).open(scene.path("vm/disk")).unwrap();
    let len = file.metadata().unwrap().len();
    beside(scene, line, |step| file.set_len(len - step).unwrap())
}

#[test]
fn a_file_that_keeps_shrinking_arrives_padded_with_zeroes() {
    let content = noise(IN_USE);
    for (line, code) in [
        ("rsync -a --bwlimit=10m vm copy/", 23),
        ("rsync -ac --inplace --bwlimit=10m vm web1:../../copy/", 23),
        ("rsync -aS --bwlimit=10m web1:../../vm copy/", 23),
        ("send --limit-rate 10M --allow-changing vm web1:../../copy", 0),
        ("send --limit-rate 10M --allow-changing vm/disk web1:../../copy/vm/", 0),
        ("get --limit-rate 10M --allow-changing web1:../../vm/disk copy/vm/", 0),
    ] {
        let scene = Scene::new(&["web1"]);
        scene.put("vm/disk", &content);
        scene.put("copy/vm/disk", "old");

        let output = beside_truncation(&scene, line);

        let printed = stdout(&output) + &stderr(&output);
        assert!(
            output.status.code() == Some(code) && printed.contains("can mix versions"),
            "{line}: {printed}"
        );
        let copy = fs::read(scene.path("copy/vm/disk")).unwrap();
        let kept = status(&scene, "vm/disk").len() as usize;
        assert!(copy[..kept] == content[..kept], "{line}");
        let rest = (kept..copy.len()).skip_while(|at| content.get(*at) == Some(&copy[*at]));
        assert!(rest.map(|at| copy[at]).all(|byte| byte == 0), "{line}");
    }
}

#[test]
fn by_default_send_and_get_store_no_file_that_keeps_shrinking() {
    let scene = Scene::new(&["web1"]);
    scene.put("vm/disk", noise(IN_USE));
    for line in ["send vm web1:../../copy", "get web1:../../vm/disk copy/vm/"] {
        let output = beside_truncation(&scene, &format!("{line} --limit-rate 10M"));
        assert!(
            output.status.code() == Some(1) && stderr(&output).contains("--allow-changing"),
            "{output:?}"
        );
        assert!(!scene.path("copy/vm/disk").exists());
    }
}

#[test]
fn files_in_use_end_with_a_warning_unless_something_else_has_failed() {
    for ((from, to), weight) in pairs(&WAYS, &["warning", "error"]) {
        let more = if weight == "error" { format!(" {from}missing") } else { String::new() };
        let scene = Scene::new(&["web1"]);
        scene.put("vm/disk", noise(IN_USE));

        let line = format!("rsync -a --log-file=log --bwlimit=10m {from}vm{more} {to}copy/");
        let output = beside_writer(&scene, &line);

        let printed = stderr(&output);
        assert!(
            output.status.code() == Some(23) && printed.contains("can mix versions"),
            "{printed}"
        );
        let summary = printed.lines().last().unwrap();
        assert!(
            summary.starts_with(&format!("rsync {weight}: ")) && summary.contains("(code 23)"),
            "{printed}"
        );
        // rsync-time-backup searches the log for these words.
        let has_error =
            ["rsync:", "rsync error:"].iter().any(|words| scene.text("log").contains(words));
        assert_eq!(has_error, weight == "error", "{line}");
    }
}

/// So does the journal of a database.
#[test]
fn a_file_that_changes_and_then_disappears_has_vanished() {
    let scene = Scene::new(&[]);
    scene.put("vm/journal", noise(24 << 20));
    let file = fs::File::options().write(true).open(scene.path("vm/journal")).unwrap();

    let output = midway(&scene, "-a vm/ copy/", |_| {
        fs::remove_file(scene.path("vm/journal")).unwrap();
        file.set_len(0).unwrap();
    });

    assert!(
        output.status.code() == Some(24) && stderr(&output).contains("file has vanished"),
        "{output:?}"
    );
}

#[test]
fn a_file_in_use_arrives_with_a_warning_and_another_time() {
    let content = noise(IN_USE);
    for (line, code) in [
        ("rsync -a --bwlimit=10m --remove-source-files vm copy/", 23),
        ("rsync -a --bwlimit=10m web1:../../vm copy/", 23),
        ("send --limit-rate 10M --allow-changing vm web1:../../copy", 0),
        ("send --limit-rate 10M --allow-changing vm/disk web1:../../copy/vm/", 0),
        ("get --limit-rate 10M --allow-changing web1:../../vm copy/", 0),
        ("get --limit-rate 10M --allow-changing web1:../../vm/disk copy/vm/", 0),
    ] {
        let scene = Scene::new(&["web1"]);
        scene.put("vm/disk", &content);
        let began = status(&scene, "vm/disk").mtime();
        let output = beside_writer(&scene, line);
        let printed = stdout(&output) + &stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        assert!(
            printed.lines().any(|line| line.contains("disk") && line.contains("can mix versions")),
            "{line}: {printed}"
        );
        assert!(fs::read(scene.path("copy/vm/disk")).unwrap()[1..] == content[1..]);
        let time = status(&scene, "copy/vm/disk").mtime();
        assert!((began - 5..=status(&scene, "vm/disk").mtime() - 5).contains(&time), "{line}");
    }
}

#[test]
fn by_default_send_and_get_store_no_mix_and_name_the_option() {
    let scene = Scene::new(&["web1"]);
    scene.put("vm/disk", noise(IN_USE));
    for line in [
        "send vm web1:../../copy",
        "send vm/disk web1:../../copy/vm/",
        "get web1:../../vm/disk copy/vm/",
    ] {
        let output = beside_writer(&scene, &format!("{line} --limit-rate 10M"));
        assert!(
            output.status.code() == Some(1) && stderr(&output).contains("--allow-changing"),
            "{line}: {}",
            stderr(&output)
        );
        assert!(!scene.path("copy/vm/disk").exists());
    }
}

#[test]
fn errors_have_the_form_that_tools_read_and_warnings_do_not() {
    let scene = Scene::new(&[]);
    for (words, first, last) in [
        ("missing", "(2)", "(see previous errors) (code 23)"),
        ("--append site", "use --append-verify (code 4)", "not supported (code 4)"),
        ("--fake-super site", "(code 4)", "not supported (code 4)"),
    ] {
        let printed = stderr(&rsync(&scene, &format!("-a {words} --log-file log copy")));
        let [error, summary] = Vec::from_iter(printed.lines())[..] else { panic!("{printed}") };
        assert!(error.starts_with("rsync: ") && error.ends_with(first), "{error}");
        assert!(summary.starts_with("rsync error: ") && summary.contains(last), "{summary}");
        assert!(scene.text("log").contains(error) && scene.text("log").contains(summary));
    }
    succeeded(&rsync(&scene, "-a --link-dest=none --log-file=second site copy"));
    assert!(scene.text("second").contains("warning") && !scene.text("second").contains("rsync:"));
    let version = succeeded(&rsync(&scene, "--version"));
    assert!(version.split_once("\n\n").unwrap().0.contains(" ACLs, xattrs,"));
}

#[test]
fn a_login_without_a_shell_gets_words_and_one_with_a_shell_runs_no_garbled_line() {
    let scene = Scene::new(&["web1"]);
    scene.put_program("plain", r#"shift; PATH=$PWD/bin:$PATH; exec "$@""#);
    succeeded(&rsync(&scene, "-a -e./plain site web1:copy"));
    assert_eq!(scene.text("copy/site/index.html"), "index");
    scene.put_program("joining", r#"shift; exec sh -c "$*""#);
    let output = scene.run(&[
        "rsync",
        "-a",
        "-e./joining",
        "--rsync-path=cd hosts && touch ran && none/octopii",
        "site",
        "web1:",
    ]);
    failed(&output, 12, "none/octopii");
    assert!(scene.path("hosts/ran").exists() && !scene.path("ran").exists());
}

#[test]
fn the_timeout_covers_the_login() {
    let scene = Scene::new(&[]);
    scene.put_program("silent", "exec sleep 600");
    failed(&rsync(&scene, "-a --timeout=1 -e./silent site web1:"), 30, "--timeout");
}

#[test]
fn the_host_expands_its_home_and_spares_its_own_files() {
    let scene = Scene::new(&["web1"]);
    let own = ["hosts/web1/.cache/octopii/upload", "hosts/web1/.local/state/octopii/identity"];
    own.iter().chain(&["hosts/web1/.cache/other"]).for_each(|path| scene.put(path, "old"));
    let printed = succeeded(&rsync(&scene, "-ai --delete site/ web1:"));
    assert_eq!(
        Vec::from_iter(printed.lines().filter(|line| line.starts_with('*'))),
        ["*deleting   .cache/other"]
    );
    assert_eq!(own.map(|path| scene.text(path)), ["old"; 2]);
    scene.put("hosts/web1/www/stale", "old");
    succeeded(&rsync(&scene, "-a --delete --link-dest=~ --backup-dir=~/old site/ web1:www"));
    assert_eq!(scene.text("hosts/web1/old/stale"), "old");
    assert_eq!(status(&scene, "hosts/web1/www/index.html").nlink(), 2);
}

#[test]
fn inplace_keeps_the_inode_and_a_separate_backup() {
    for (from, to) in WAYS {
        let scene = Scene::new(&["web1"]);
        let mut old = b"old".to_vec();
        scene.put("copy/f", &old);
        let held = fs::File::open(scene.path("copy/f")).unwrap();
        for len in [3_000_001, 5 << 20, 2 << 20, 70_000, 0] {
            let mut new = noise(len);
            new[len / 3..len / 2].fill(0);
            scene.put("vm/f", &new);
            succeeded(&rsync(&scene, &format!("-ab --inplace {from}vm/ {to}copy/")));
            assert!(
                fs::read(scene.path("copy/f")).unwrap() == new
                    && fs::read(scene.path("copy/f~")).unwrap() == old,
                "{len}"
            );
            assert_eq!(status(&scene, "copy/f").ino(), held.metadata().unwrap().ino());
            assert_eq!(
                status(&scene, "copy/f").modified().unwrap(),
                status(&scene, "vm/f").modified().unwrap()
            );
            assert_eq!(fs::read_dir(scene.path("copy")).unwrap().count(), 2);
            old = new;
        }
    }
}

#[test]
fn inplace_reaches_other_names_but_no_snapshot_or_release() {
    for (option, marker, expected) in [
        ("-H", "none", "index"),
        ("--link-dest=../old", "none", "v1"),
        ("--remove-source-files", "none", "v1"),
        ("-H", "octopii-release", "v1"),
    ] {
        let scene = Scene::new(&[]);
        scene.put(marker, "");
        scene.put("old/index.html", "v1");
        fs::create_dir(scene.path("new")).unwrap();
        fs::hard_link(scene.path("old/index.html"), scene.path("new/index.html")).unwrap();
        succeeded(&rsync(&scene, &format!("-a --inplace {option} site/ new/")));
        assert_eq!(
            [scene.text("new/index.html"), scene.text("old/index.html")],
            ["index", expected],
            "{option} {marker}"
        );
    }
}

#[test]
fn sparse_turns_zeroes_into_holes() {
    let scene = Scene::new(&[]);
    for len in [900_000, 9_000_000] {
        let mut content = vec![0; len];
        content[5000] = 1;
        scene.put("vm/f", &content);
        succeeded(&rsync(&scene, "-aS vm/ copy/"));
        assert!(fs::read(scene.path("copy/f")).unwrap() == content);
        assert!(status(&scene, "copy/f").blocks() < 512);
    }
}

#[test]
fn cvs_rules_come_last_and_literal_rules_keep_their_place() {
    let scene = Scene::new(&[]);
    for path in ["a.o", "b.o", ".git/HEAD", "d/own", "own", "env", "d/x", "d/y", "e/d/x", "ed/x"] {
        scene.put(format!("s/{path}"), "");
    }
    scene.put("s/d/.cvsignore", "own .cvsignore");
    let line =
        "rsync -rnC --out-format=%n -f+_a.o -f+_/d/x -f-_d/x -f+_x -f-_d/? -f+_y -f-_own/ s/ copy/";
    let output =
        scene.command(&Vec::from_iter(line.split(' '))).env("CVSIGNORE", "env").output().unwrap();
    assert_eq!(
        Vec::from_iter(succeeded(&output).lines().filter(|line| !line.ends_with('/'))),
        ["a.o", "own", "d/x", "ed/x"]
    );
}

#[test]
fn names_that_differ_in_case_leave_the_time_of_their_directory() {
    let scene = Scene::new(&[]);
    ["s/Pod/a", "s/pod/b"].iter().for_each(|path| scene.put(path, ""));
    fs::File::open(scene.path("s")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    succeeded(&rsync(&scene, "-aH s/ copy/"));
    assert_eq!(succeeded(&rsync(&scene, "-aHi s/ copy/")), "");
}
