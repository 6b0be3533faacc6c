//! After a signal, a command removes and replaces nothing more.

use std::os::unix::process::CommandExt;

use rustix::process::{Pid, kill_process_group};

use super::resuming::{hidden, stop};
use super::rsync::WAYS;
use super::*;

/// Sends the signal while the last part of a file is arriving. A command that lets its node drain
/// would finish.
fn changes_nothing_after_a_signal(line: &str, copy: &str) {
    const SIZE: usize = 12 << 20;
    let scene = Scene::new(&["web1"]);
    scene.put("src/video", noise(SIZE));
    scene.put(format!("{copy}/video"), "old");
    scene.put(format!("{copy}/thesis"), "precious");
    let mut command = scene.command(&line.split(' ').collect::<Vec<_>>());
    let running = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let has_most = |path: &PathBuf| path.metadata().is_ok_and(|found| found.len() >= 8 << 20);
    eventually_blocking(line, || hidden(&scene.path(copy)).iter().any(has_most));

    stop(&scene, running);
    assert_eq!(scene.text(format!("{copy}/thesis")), "precious", "{line}");
    assert_eq!(scene.text(format!("{copy}/video")), "old", "{line}");
    assert!(hidden(&scene.path(copy)).iter().any(has_most), "{line}: the partial file stays");
}

#[test]
fn rsync_changes_nothing_after_a_signal() {
    for (from, to) in WAYS {
        changes_nothing_after_a_signal(
            &format!("rsync -a --delete --bwlimit=3m {from}src/ {to}dst"),
            "dst",
        );
    }
}

#[test]
fn get_changes_nothing_after_a_signal() {
    let get = "get --existing=replace --limit-rate=3M";
    changes_nothing_after_a_signal(&format!("{get} --delete web1:../../src/ dst"), "dst");
    changes_nothing_after_a_signal(&format!("{get} web1:../../src/video dst/"), "dst");
}

#[test]
fn ctrl_c_causes_no_further_login() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/src/video", noise(12 << 20));
    fs::create_dir(scene.path("dst")).unwrap();
    let mut command = scene.command(&["get", "--limit-rate=1M", "web1:src", "dst/"]);
    command.process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = command.spawn().unwrap();
    let has_begun = |path: &PathBuf| path.metadata().is_ok_and(|found| found.len() >= 1 << 20);
    eventually_blocking("content arrives", || hidden(&scene.path("dst")).iter().any(has_begun));

    kill_process_group(Pid::from_child(&running), Signal::INT).unwrap();
    let output = running.wait_with_output().unwrap();
    assert!(stderr(&output).contains("stopped"), "{output:?}");
    assert!(!stdout(&output).contains("logging in again"), "{output:?}");
}

/// Stops a command during a login that handles SIGTERM with `trap`. Returns the id of that login.
fn stop_during_login(scene: &Scene, line: &str, trap: &str) -> u32 {
    let wait = "while [ -e profile ]; do sleep 0.05; done";
    let profile = format!("exec 2>/dev/null; trap '{trap}' TERM; : >asking; {wait}");
    scene.put("hosts/web1/profile", profile);
    let mut command = scene.command(&line.split(' ').collect::<Vec<_>>());
    let mut running = command.stderr(Stdio::null()).spawn().unwrap();
    eventually_blocking("the login asks", || scene.path("hosts/web1/asking").exists());

    signal(running.id(), Signal::TERM);
    eventually_blocking("the command ends", || !is_running(running.id()));
    let interrupted = if line.starts_with("rsync") { 20 } else { 130 };
    assert_eq!(running.wait().unwrap().code(), Some(interrupted), "{line}");
    scene.logins("web1")[0]
}

#[test]
fn cancelled_login_ends_before_the_command() {
    for line in ["send site web1:", "send --from web1 site web2:", "rsync -a site web1:"] {
        let scene = Scene::new(&["web1", "web2"]);
        let login = stop_during_login(&scene, line, "sleep 0.2; exit");
        assert!(!is_running(login), "{line}");
    }
}

#[test]
fn login_that_ignores_the_signal_does_not_hold_the_command() {
    let scene = Scene::new(&["web1"]);
    let login = stop_during_login(&scene, "send site web1:", "");
    assert!(is_running(login));
    signal(login, Signal::KILL);
}

#[test]
fn send_and_its_watch_change_nothing_after_a_signal() {
    changes_nothing_after_a_signal("send --limit-rate=3M --delete src web1:", "hosts/web1/src");
    changes_nothing_after_a_signal(
        "send --limit-rate=3M --delete --watch src web1:",
        "hosts/web1/src",
    );
}

#[test]
fn each_file_that_was_replaced_before_a_signal_has_its_line() {
    let scene = Scene::new(&[]);
    for n in 0..1000 {
        scene.put(format!("src/{n:03}"), "newer");
        scene.put(format!("dst/{n:03}"), "old");
    }
    let mut command = scene.command(&["rsync", "-r", "--out-format=%n", "src/", "dst"]);
    let running = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let is_replaced = |name: &str| scene.text(format!("dst/{name}")) == "newer";
    eventually_blocking("the first replacement", || is_replaced("000"));
    signal(running.id(), Signal::INT);

    let printed = stdout(&running.wait_with_output().unwrap());
    let replaced: Vec<_> =
        (0..1000).map(|n| format!("{n:03}")).filter(|name| is_replaced(name)).collect();
    assert_eq!(printed.lines().collect::<Vec<_>>(), replaced);
}

#[test]
fn sources_stay_after_a_signal() {
    let scene = Scene::new(&[]);
    scene.put("site/z", noise(3 << 20));
    let mut command =
        scene.command(&["rsync", "-a", "--remove-source-files", "--bwlimit=1m", "site/", "dst"]);
    let mut running = command.stderr(Stdio::null()).spawn().unwrap();
    eventually_blocking("the first file arrives", || scene.path("dst/index.html").exists());
    signal(running.id(), Signal::INT);
    assert_eq!(running.wait().unwrap().code(), Some(20));
    assert!(scene.path("site/index.html").exists() && scene.path("site/z").exists());
}
