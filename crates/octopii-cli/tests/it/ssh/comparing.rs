//! `--dry-run --exit-code` proves that copies are right.

use super::*;
use crate::free_addresses;

/// Each route, with the directories of its source and of its copy.
const ROUTES: [(&str, &str, &str); 3] = [
    ("send site notes web1:in/", ".", "hosts/web1/in"),
    ("get web1:site web1:notes in/", "hosts/web1", "in"),
    ("send --from web2 site notes web1:in/", "hosts/web2", "hosts/web1/in"),
];

/// Runs the shell `script` in a right copy on each route, and expects this exit code of the check.
fn check(script: &str, code: i32) {
    for (line, source, copy) in ROUTES {
        let scene = Scene::empty(&["web1", "web2"]);
        let shell = |dir: &str, script: &str| {
            let script = format!("set -e; cd {dir}; {script}");
            succeeded(&scene.home.program("sh", &["-c", &script]).output().unwrap());
        };
        shell(
            source,
            "mkdir -p site/empty; echo a >site/page; ln -s page site/home; echo a >notes",
        );
        succeeded(&scene.line(line));
        shell(copy, script);

        let output = scene.line(&format!("{line} --dry-run --exit-code --checksum --delete"));
        assert_eq!(output.status.code(), Some(code), "{line} after {script}: {output:?}");
    }
}

#[test]
fn another_time_is_no_difference() {
    check("touch -t 200001010000 site site/empty site/page notes", 0);
}

#[test]
fn other_content_is_a_difference() {
    for file in ["site/page", "notes"] {
        check(&format!("cp -p {file} old; echo b >{file}; touch -r old {file}"), 7);
    }
}

#[test]
fn a_narrower_mode_is_a_difference() {
    for path in ["site/page", "site/empty", "notes"] {
        check(&format!("chmod u-w {path}"), 7);
    }
}

#[test]
fn another_link_is_a_difference() {
    check("rm site/home; ln -s empty site/home", 7);
}

#[test]
fn a_missing_or_further_entry_is_a_difference() {
    for script in ["rmdir site/empty", "rm notes", "touch site/extra"] {
        check(script, 7);
    }
}

#[test]
fn the_error_names_the_hosts_that_differ_and_a_failure_has_its_own_code() {
    let scene = Scene::new(&["web1", "web2"]);
    succeeded(&scene.line("send site web1:"));
    let output = scene.line("send -n --exit-code site web1: web2:");
    assert_eq!(output.status.code(), Some(7), "{output:?}");
    assert!(stderr(&output).contains("copy for web2:") && !stderr(&output).contains("web1"));
    assert!(!scene.path("hosts/web2/site").exists());

    assert_eq!(scene.line("send -n --exit-code site web2: unknown:").status.code(), Some(1));
    for line in ["send --exit-code site web2:", "send -n --exit-code --quorum 1 site web1: web2:"] {
        assert_eq!(scene.line(line).status.code(), Some(2));
    }
}

#[test]
fn a_peer_that_keeps_both_compares_the_name_itself() {
    let scene = Scene::new(&[]);
    let [inbox, share] = [0, 1].map(|_| free_addresses(1)[0].to_string());
    let _receiver = scene.home.start(&["recv", "inbox", "--bind", &inbox]);
    let _share = scene.home.start(&["share", "site", "--bind", &share]);
    let send = format!("send site/index.html {inbox}");
    let get = format!("get {share}:site/index.html in/");
    for (line, copy) in [(send, "inbox/index.html"), (get, "in/index.html")] {
        let check = || scene.line(&format!("{line} -n --exit-code")).status.code();
        succeeded(&scene.line(&line));
        assert_eq!(check(), Some(0), "{line}");
        scene.set_mode(copy, 0o666);
        assert_eq!(check(), Some(7), "{line}");

        scene.put(copy, "wrong");
        succeeded(&scene.line(&line));
        assert_eq!(check(), Some(7), "{line}");
    }
}

#[test]
fn a_numbered_directory_is_not_the_copy() {
    let scene = Scene::new(&[]);
    scene.put("inbox/site/other", "");
    let inbox = free_addresses(1)[0].to_string();
    let _receiver = scene.home.start(&["recv", "inbox", "--bind", &inbox]);
    succeeded(&scene.line(&format!("send site {inbox}")));
    let output = scene.line(&format!("send -n --exit-code site {inbox}"));
    assert_eq!(output.status.code(), Some(7), "{output:?}");
}
