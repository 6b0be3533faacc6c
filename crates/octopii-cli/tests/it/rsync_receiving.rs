//! What `octopii rsync` does at the destination. The expected lines are those of rsync 3.5.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use crate::{Home, pairs, stderr, stdout, succeeded};

/// Runs `script`, and then gives all files one old time. `put PATH…` writes files that contain
/// their paths.
fn prepared(script: &str) -> Home {
    let home = Home::new();
    let put = r#"umask 022; mkdir s d; put() { for p; do mkdir -p "$(dirname "$p")"; echo "$p" >"$p"; done; }"#;
    shell(&home, &format!("{put}; {script}; find . -exec touch -h -t 201701010000 {{}} +"));
    home
}

fn shell(home: &Home, script: &str) -> String {
    succeeded(&home.program("sh", &["-ec", script]).output().unwrap())
}

fn rsync(home: &Home, words: &str) -> (i32, String) {
    let output = home.run(&["rsync"].into_iter().chain(words.split(' ')).collect::<Vec<_>>());
    eprintln!("{words}: {}", stderr(&output));
    (output.status.code().unwrap(), stdout(&output))
}

fn tree(home: &Home) -> String {
    shell(home, "cd d; find . ! -name . | LC_ALL=C sort | cut -c3- | xargs").trim().to_owned()
}

fn status(home: &Home, path: &str) -> fs::Metadata {
    home.path().join(path).symlink_metadata().unwrap()
}

#[test]
fn lines_have_the_flags_and_the_order_of_rsync() {
    let home = prepared("put s/a/f s/a.b/f s/z s/m; ln -s z s/l; mkfifo s/p");
    let new = ["cL l -> z", ">f m", "cS p", ">f z", "cd a.b/", ">f a.b/f", "cd a/", ">f a/f"];
    let new: String = new.map(|line| format!("{}+++++++++{}\n", &line[..2], &line[2..])).concat();
    assert_eq!(rsync(&home, "-ain s/ d/"), (0, new.clone()));
    assert_eq!(tree(&home), "");
    assert_eq!(rsync(&home, "-ai s/ d/"), (0, new));
    assert_eq!(rsync(&home, "-ai s/ d/"), (0, String::new()));
    shell(&home, "chmod 600 s/m; echo more >>s/z; ln -sfn m s/l; touch s/a");
    let lines =
        ".d..t...... ./\ncLc.t...... l -> m\n.f...p..... m\n>f.st...... z\n.d..t...... a/\n";
    assert_eq!(rsync(&home, "-ai s/ d/"), (0, lines.into()));
}

#[test]
fn changed_link_has_a_capital_time_flag_only_without_times() {
    let home = prepared("ln -s new s/l; ln -s old d/l");
    assert_eq!(rsync(&home, "-ainJ s/ d/"), (0, "cLc.t...... l -> new\n".into()));
    assert_eq!(rsync(&home, "-rlin s/ d/"), (0, "cLc.T...... l -> new\n".into()));
}

#[test]
fn moved_link_goes_and_its_target_stays_unless_it_is_moved_too() {
    let home = prepared("put s/m out; ln -s m s/a; ln -s m s/z; ln -s ../out s/far");
    assert_eq!(rsync(&home, "-aL --remove-source-files s/ d/").0, 0);
    assert_eq!(shell(&home, "ls -A s; cat d/a d/m d/z d/far out"), "s/m\ns/m\ns/m\nout\nout\n");
}

#[test]
fn existing_entries_keep_what_is_not_copied() {
    let home = prepared(
        "put s/f s/a/g d/f d/a/g; chmod 4777 s/f s/a/g; chmod 600 d/f d/a/g; chmod 710 d d/a",
    );
    assert_eq!(rsync(&home, "-rI s/ d/").0, 0);
    let modes = |paths: [&str; 4]| paths.map(|path| status(&home, path).mode() & 0o7777);
    assert_eq!(modes(["d", "d/a", "d/f", "d/a/g"]), [0o710, 0o710, 0o600, 0o600]);
    assert_eq!(shell(&home, "cat d/f"), "s/f\n");
    let before = status(&home, "d").mtime();
    assert_eq!(rsync(&home, "-a s/a d/").0, 0);
    assert_eq!(modes(["d", "d/a", "d/f", "d/a/g"]), [0o710, 0o755, 0o600, 0o4777]);
    assert_eq!(status(&home, "d").mtime(), before);
}

#[test]
fn skipped_files_stay_at_both_ends() {
    for option in ["-u", "--ignore-existing", "--max-size=1", "--min-size=1k", "--append-verify"] {
        let home = prepared("put s/f d/f");
        shell(&home, "touch d/f");
        assert_eq!(
            rsync(&home, &format!("-ai --remove-source-files {option} s/ d/")),
            (0, String::new())
        );
        assert_eq!(shell(&home, "cat s/f d/f"), "s/f\nd/f\n", "{option}");
    }
}

#[test]
fn source_that_is_the_destination_stays() {
    let home = prepared("put d/f");
    assert_eq!(rsync(&home, "-ai --delete d/ d/"), (0, String::new()));
    assert_eq!(rsync(&home, "-a --remove-source-files d/ d/").0, 23);
    assert_eq!(tree(&home), "f");
}

#[test]
fn removal_respects_rules_and_limit() {
    for (words, code, left) in [
        ("--delete s d/", 0, "s x"),
        ("--delete-before s d/", 0, "s x"),
        ("--delete -n s d/", 0, "s s/a s/b s/o s/o/k s/o/l x"),
        ("--force s d/", 0, "s s/a s/b s/o s/o/k s/o/l x"),
        ("--delete --exclude=k s d/", 0, "s s/o s/o/k x"),
        ("--delete-excluded --exclude=k s d/", 0, "s x"),
        ("--delete --max-delete=4 s d/", 25, "s s/a x"),
    ] {
        let home = prepared("put d/x d/s/a d/s/b d/s/o/k d/s/o/l");
        assert_eq!(
            (rsync(&home, &format!("-a {words}")).0, &*tree(&home)),
            (code, left),
            "{words}"
        );
    }
}

#[test]
fn only_force_replaces_a_directory_with_content() {
    let home = prepared("put s/f s/g d/f/inner; mkdir d/g");
    assert_eq!((rsync(&home, "-a s/ d/").0, &*tree(&home)), (23, "f f/inner g"));
    assert_eq!((rsync(&home, "-a --force s/ d/").0, &*tree(&home)), (0, "f g"));
}

#[test]
fn hard_link_gets_its_content_if_the_first_name_is_skipped() {
    let home = prepared("put s/a d/a; ln s/a s/b; ln s/a s/c");
    assert_eq!(rsync(&home, "-aH --ignore-existing s/ d/").0, 0);
    assert_eq!(shell(&home, "cat d/a d/b"), "d/a\ns/a\n");
    assert_eq!(status(&home, "d/b").ino(), status(&home, "d/c").ino());
}

#[test]
fn new_name_of_a_hard_link_joins_the_existing_file() {
    let trees = [
        ("", "a", "b"),
        ("", "a", "x/b"),
        ("mkdir s/new", "new/a", "x/b"),
        ("mkdir d/a", "a", "b"),
        ("ln -s b d/a", "a", "b"),
        ("mkdir far; rmdir d/x; ln -s ../far d/x", "a", "x/b"),
    ];
    let option_sets = ["-rtHOKi", "-rtHOKic", "-rtHOKi --delete-before", "-rtHOKi --delay-updates"];
    for ((setup, new, old), options) in pairs(&trees, &option_sets) {
        let (old_copy, new_copy) = (format!("d/{old}"), format!("d/{new}"));
        let files =
            format!("put s/{old}; ln s/{old} s/{new}; cp s/{old} d/{old}; chmod 600 d/{old}");
        let home = prepared(&format!("mkdir s/x d/x\n{setup}\n{files}"));
        let (before, line) =
            (status(&home, &old_copy).ino(), format!("hf+++++++++ {new} => {old}\n"));
        for dry_run in [" -n", ""] {
            let (code, lines) = rsync(&home, &format!("{options}{dry_run} s/ d/"));
            assert_eq!(
                (code, lines.replace("cd+++++++++ new/\n", "")),
                (0, line.clone()),
                "{setup}"
            );
        }
        let found =
            [old_copy, new_copy].map(|it| status(&home, &it)).map(|it| (it.ino(), it.mode()));
        assert_eq!(found, [(before, 0o100_600); 2], "{setup} {options}");
    }
}

#[test]
fn existing_name_of_a_hard_link_is_updated_as_if_it_were_the_first() {
    let home = prepared("put s/b d/b; echo more >>s/b; ln s/b s/a; chmod 600 d/b");
    let copies = || shell(&home, "cmp s/a d/a; test d/a -ef d/b; ls -l d/a | cut -c-10");
    assert_eq!((rsync(&home, "-rtH s/ d/").0, &*copies()), (0, "-rw-------\n"));
    shell(&home, "rm d/a");
    assert_eq!(rsync(&home, "-aHOi s/ d/"), (0, "hf+++++++++ a => b\n.f...p..... b\n".into()));
    assert_eq!(copies(), "-rw-r--r--\n");
    // A name that the options skip supplies nothing, and neither does one in an older snapshot that
    // would change.
    for option in ["--ignore-existing", "--exclude=b", "--link-dest=../old"] {
        shell(&home, "rm -rf d/a old; mkdir old; chmod 600 d/b; ln d/b old/b");
        assert_eq!(rsync(&home, &format!("-aH {option} s/ d/")).0, 0);
        let modes = ["d/a", "old/b"].map(|path| status(&home, path).mode() & 0o777);
        assert_eq!(modes, [0o644, 0o600], "{option}");
    }
}

#[test]
fn new_name_of_a_hard_link_shares_the_file_of_an_older_snapshot() {
    let names = [("a", "m"), ("a", "x/y/m"), ("x/a", "x/y/m")];
    let option_sets =
        ["-aHOi s/ next/", "-aHOi s/ next", "-aHOic s/ next/", "-aHOi --delete-before s/ next/"];
    for ((new, old), options) in pairs(&names, &option_sets) {
        let home = prepared(&format!("put s/{old}; cp -R s old; ln s/{old} s/{new}"));
        for dry_run in [" -n", ""] {
            let (code, lines) = rsync(&home, &format!("{options}{dry_run} --link-dest=../old"));
            let files: Vec<_> = lines.lines().filter(|line| line[1..].starts_with('f')).collect();
            assert_eq!(
                (code, files),
                (0, vec![&*format!("hf+++++++++ {new} => {old}")]),
                "{options}"
            );
        }
        shell(&home, &format!("test next/{new} -ef old/{old}; test next/{old} -ef old/{old}"));
    }
}

#[test]
fn names_that_are_up_to_date_stay_beside_an_older_snapshot() {
    for (setup, lines) in [
        ("cp s/m d/m; ln d/m d/a", 0),
        ("ln old/m d/m; echo stale >d/a", 1),
        ("ln old/m d/m; ln old/m old/a; echo stale >d/a", 0),
    ] {
        let home = prepared(&format!("put s/m; cp -R s old; ln s/m s/a; {setup}"));
        let (code, output) = rsync(&home, "-aHOi --link-dest=../old s/ d");
        assert_eq!((code, &*tree(&home)), (0, "a m"), "{setup}");
        assert_eq!(output.lines().count(), lines, "{setup}: {output}");
        shell(&home, "test d/a -ef d/m; cmp s/a d/a");
    }
}

#[test]
fn rule_file_excludes_a_listed_file_but_not_its_directories() {
    for (options, expected) in [("-arF", "a a/b"), ("-arFm", "")] {
        let list = "echo a/b/f >list; echo c/g >>list";
        let home = prepared(&format!(
            "put s/a/b/f s/c/g; echo '- *' >s/a/b/.rsync-filter; {list}; rmdir d"
        ));
        assert_eq!(rsync(&home, &format!("{options} --exclude=g --files-from=list s d")).0, 0);
        shell(&home, "mkdir -p d");
        assert_eq!(tree(&home), expected);
    }
}

#[test]
fn link_to_an_older_snapshot_replaces_a_directory() {
    let home = prepared("put s/f s/g d/g/inner; mkdir d/f; cp -R s old");
    assert_eq!((rsync(&home, "-a --link-dest=../old s/ d/").0, &*tree(&home)), (23, "f g g/inner"));
    assert_eq!(rsync(&home, "-a --force --link-dest=../old s/ d/").0, 0);
    shell(&home, "test d/f -ef old/f; test d/g -ef old/g");
}

#[test]
#[ignore = "needs namespaces: just system-tests"]
fn full_disk_makes_plain_delete_remove_first() {
    let mount = "mount -t tmpfs -o size=4m small d";
    let home = prepared("true");
    for (count, size) in [(1, "3M"), (6, "512K")] {
        let fill = |name| {
            format!("for n in $(seq {count}); do head -c {size} /dev/urandom >{name}$n; done")
        };
        shell(&home, &format!("rm -f s/*; {}", fill("s/new")));
        for (option, expected) in [
            ("--delete", "0 0 equal"),
            ("--delete -H", "0 0 equal"),
            ("--delete --max-delete=0", "11 1"),
            ("--delete -b", "11 1"),
            ("--delete-delay", "11 1"),
            ("--delete-after", "11 1"),
            ("--delete --delay-updates", "11 1"),
            ("--delete --no-times", "11 1"),
            ("--force", "11 1"),
        ] {
            // Prints the exit code, the number of files `old1`, and whether the copy is complete.
            let report = "echo $? $(ls d | grep -cx old1) $(diff -r s d >&2 && echo equal)";
            let script =
                format!("{mount}; {}; \"$0\" rsync -a {option} s/ d/; {report}", fill("d/old"));
            let mut run = home
                .program("unshare", &["-m", "sh", "-c", &script, env!("CARGO_BIN_EXE_octopii")]);
            assert_eq!(
                succeeded(&run.output().unwrap()).trim(),
                expected,
                "{option} with {count} files"
            );
        }
    }
}

#[test]
fn older_snapshot_never_changes() {
    let home = prepared("put s/a s/b; cp -R s old; chmod 600 s/b");
    assert_eq!(rsync(&home, "-ai --link-dest=../old s/ d/"), (0, "cf...p..... b\n".into()));
    assert_eq!([status(&home, "d/a").nlink(), status(&home, "d/b").nlink()], [2, 1]);
    shell(&home, "chmod 600 s/a");
    assert_eq!(rsync(&home, "-a --link-dest=../old s/ d/").0, 0);
    let modes = ["old/a", "old/b", "d/a", "d/b"].map(|path| status(&home, path).mode() & 0o777);
    assert_eq!(modes, [0o644, 0o644, 0o600, 0o600]);
}

#[test]
fn parallel_runs_share_a_destination_and_leave_nothing_hidden() {
    let home = prepared("put s/a; dd if=/dev/urandom of=s/big bs=1100k count=1 2>/dev/null");
    let start = |words: &[&str]| home.command(words).stdin(Stdio::null()).spawn().unwrap();
    // Two of them are the same command.
    let runs =
        ["s/", "s/", "s"].map(|source| start(&["rsync", "-aI", "--bwlimit=4m", source, "d/"]));
    assert_eq!(runs.map(|mut run| run.wait().unwrap().code()), [Some(0); 3]);
    assert_eq!(tree(&home), "a big s s/a s/big");
    shell(&home, "cmp s/big d/big; cmp s/big d/s/big");
}
