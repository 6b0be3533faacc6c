//! `send --from`. The tests of `octopii-ssh` show what a destination refuses, and `tests/files/ssh`
//! has the firewalls.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;

use super::resuming::start;
use super::*;

/// Hosts with UDP between them, and without.
const SOURCE: &str = "gpu@127.0.0.1";
const NEAR: &str = "web@127.0.0.1";
const FAR: &str = "web1";

/// Moves `site` to the source host.
fn scene() -> Scene {
    let scene = Scene::new(&[SOURCE, NEAR, FAR]);
    fs::rename(scene.path("site"), scene.path(source("site"))).unwrap();
    scene
}

fn source(path: &str) -> String {
    format!("hosts/{SOURCE}/{path}")
}

fn line(words: &str) -> String {
    format!("send --from {SOURCE} {words}")
}

fn command(scene: &Scene, words: &str) -> Command {
    scene.command(&line(words).split(' ').collect::<Vec<_>>())
}

fn send(scene: &Scene, words: &str) -> Output {
    command(scene, words).output().unwrap()
}

fn has_ended(scene: &Scene) -> bool {
    ![SOURCE, NEAR, FAR].iter().flat_map(|host| scene.logins(host)).any(is_running)
}

#[test]
fn the_data_goes_directly_or_through_the_command() {
    let scene = scene();
    scene.put(source("big"), noise(9 << 20));
    let printed = objects(&send(&scene, &format!("--json ~/site big {NEAR}:in {FAR}:in")));
    for (host, via) in [(NEAR, "udp"), (FAR, "ssh")] {
        let peer = format!("{host}:in");
        let path = printed.iter().find(|it| it["event"] == "path" && it["peer"] == peer).unwrap();
        assert!(path["via"] == via && path["from"] == SOURCE, "{path}");
        assert_eq!(scene.text(format!("hosts/{host}/in/site/css/main.css")), "css");
        assert!(fs::read(scene.path(format!("hosts/{host}/in/big"))).unwrap() == noise(9 << 20));
        assert_eq!(scene.logins(host).len(), 1);
    }
    assert!(has_ended(&scene));
}

#[test]
fn it_prints_what_a_local_send_prints() {
    let scene = scene();
    scene.put(source("notes"), "notes");
    symlink("/etc", scene.path(source("site/outside"))).unwrap();
    scene.put(source("old.tmp"), "");
    for name in ["site", "notes", "old.tmp"] {
        symlink(scene.path(source(name)), scene.path(name)).unwrap();
    }

    let comparable = |output: Output| {
        let mut printed: Vec<Value> =
            stdout(&output).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        printed.retain(|object| object["event"] != "path");
        for object in printed.iter_mut().map(|object| object.as_object_mut().unwrap()) {
            object.remove("seconds");
        }
        printed.sort_by_key(Value::to_string);
        (output.status.code(), printed, stderr(&output))
    };
    for options in ["-v", "-n", "--strict", "-c --delete"] {
        let words = format!("--json {options} --exclude=*.tmp site notes old.tmp {FAR}:in");
        let local = scene.run(&format!("send {words}").split(' ').collect::<Vec<_>>());
        fs::remove_dir_all(scene.path("hosts/web1/in")).ok();
        let remote = send(&scene, &words);
        fs::remove_dir_all(scene.path("hosts/web1/in")).ok();
        assert_eq!(comparable(remote), comparable(local), "{options}");
    }
}

#[test]
fn options_work_with_the_files_of_the_users_machine() {
    let scene = scene();
    scene.put(source("site/secret.key"), "");
    scene.put("hosts/web1/www/kept.key", "kept");
    scene.put("hosts/web1/www/stale", "");
    scene.put("rules", "*.key\n");
    let mirror = "--delete --exclude-from rules --as www site web1:";
    succeeded(&send(&scene, &format!("-n {mirror}")));
    failed(&send(&scene, &format!("--max-delete 0 {mirror}")), 1, "web1:");
    assert!(scene.path("hosts/web1/www/stale").exists());
    succeeded(&send(&scene, mirror));
    let exists = |name| scene.path("hosts/web1/www").join(name).exists();
    assert!(
        exists("kept.key") && exists("index.html") && !exists("stale") && !exists("secret.key")
    );

    scene.put("list", "css/main.css\n");
    succeeded(&send(&scene, "--files-from list site web1:listed"));
    assert_eq!(scene.text("hosts/web1/listed/site/css/main.css"), "css");
    assert!(!scene.path("hosts/web1/listed/site/index.html").exists());
    scene.put("list", "absent\n");
    failed(&send(&scene, "--files-from list site web1:none"), 1, "does not contain it");
    assert!(!scene.path("hosts/web1/none").exists());

    let inode = |path: &str| scene.path(path).symlink_metadata().unwrap().ino();
    fs::hard_link(scene.path(source("site/index.html")), scene.path(source("site/same"))).unwrap();
    succeeded(&send(&scene, "-a --as monday site web1:"));
    assert_eq!(inode("hosts/web1/monday/same"), inode("hosts/web1/monday/index.html"));
    succeeded(&send(&scene, "-a --as tuesday --link-dest ../monday site web1:"));
    assert_eq!(inode("hosts/web1/monday/css/main.css"), inode("hosts/web1/tuesday/css/main.css"));

    scene.put("hosts/web1/start.html", "old");
    succeeded(&send(&scene, "site/index.html web1:start.html"));
    assert_eq!(scene.text("hosts/web1/start.html"), "index");
}

#[test]
fn the_source_host_expands_wildcards() {
    let scene = scene();
    for name in ["runs/1/a.pt", "runs/2/b.pt", "runs/2/.c.pt", "runs/2/d.txt", "runs/note"] {
        scene.put(source(name), name);
    }
    succeeded(&send(&scene, "~/runs/*/*.pt web1:models"));
    let names = scene.path("hosts/web1/models").read_dir().unwrap();
    let mut names: Vec<_> = names.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["a.pt", "b.pt"]);

    failed(&send(&scene, "runs/*.none web1:"), 1, "runs/*.none: nothing matches");
    scene.put(source("runs/2/a.pt"), "");
    failed(&send(&scene, "runs/*/a.pt web1:"), 1, "would both arrive as a.pt");
}

#[test]
fn wrong_lines_start_no_login() {
    let scene = scene();
    for (words, expected) in [
        ("--stdin name web1:", "--stdin does not work with --from"),
        ("--release site web1:", "--release does not work with --from"),
        ("--keep site web1:", "--keep does not work with --from"),
        ("site 127.0.0.1:4700", "and then the ssh destinations"),
        ("site", "and then the ssh destinations"),
        (". web1:", "--as NAME"),
        ("~/ web1:", "--as NAME"),
    ] {
        let output = send(&scene, words);
        assert!(output.status.code() == Some(2), "{words}: {output:?}");
        assert!(stderr(&output).contains(expected), "{words}: {output:?}");
    }
    for host in ["", "gpu1:/data", "/data"] {
        assert_eq!(scene.run(&["send", "--from", host, "site", "web1:"]).status.code(), Some(2));
    }

    let output = scene.run(&["send", "--delete", "gpu1:/data", "gpu1:logs", "web1:"]);
    failed(&output, 1, "send -e 'sh login' --delete --from gpu1 /data logs web1:`");
    assert!(scene.logins(SOURCE).is_empty() && scene.logins(FAR).is_empty());
}

#[test]
fn failures_name_their_host_and_create_nothing() {
    let scene = scene();
    failed(&send(&scene, "absent web1:new"), 1, &format!("{SOURCE}: absent: No such file"));
    failed(&scene.run(&["send", "--from", "web9", "site", "web1:new"]), 4, "log in to web9");
    assert!(!scene.path("hosts/web1/new").exists() && has_ended(&scene));

    failed(&send(&scene, "site web9:"), 4, "cannot log in to web9");
    let output = send(&scene, "site web9: web1:");
    assert!(output.status.code() == Some(1) && stdout(&output).contains("web9:  failed"));
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
}

#[test]
fn one_machine_under_two_names_keeps_its_source() {
    let scene = scene();
    for to in ["", "site/css"] {
        let output = send(&scene, &format!("--delete site web1:../{SOURCE}/{to}"));
        failed(&output, 1, "both sides are on one machine");
    }
    succeeded(&send(&scene, &format!("site {SOURCE}:copy")));
    assert_eq!(scene.text(source("site/css/main.css")), "css");
    assert_eq!(scene.text(source("copy/site/css/main.css")), "css");
}

#[test]
fn a_lost_source_host_resumes_and_a_stopped_command_ends_all_hosts() {
    let scene = scene();
    scene.put(source("big"), noise(12 << 20));
    let (mut running, partial) = start(&scene, &line("big web1:../../dst/"));
    scene.end_login(SOURCE);
    eventually_blocking("a new login", || scene.logins(FAR).len() == 2);
    signal(running.id(), Signal::TERM);
    assert_eq!(running.wait().unwrap().code(), Some(130));
    assert!(has_ended(&scene));

    succeeded(&send(&scene, "big web1:../../dst/"));
    assert!(fs::read(scene.path("dst/big")).unwrap() == noise(12 << 20));
    assert_eq!(scene.path("dst/big").metadata().unwrap().ino(), partial.metadata().unwrap().ino());
}

#[test]
fn max_delete_counts_across_logins() {
    let scene = scene();
    scene.put("hosts/web1/site/stale", "");
    // The first login of the source host reports nothing more once the destination has its files.
    scene.put_program(
        "bin/lose",
        r#"while [ -e ../web1/site/stale ]; do dd bs=64k count=1 of=piece status=none; [ -s piece ] || exit
           [ ! -e ../web1/site/stale ] || cat piece; done; sleep 1; : >../web1/site/later; kill $1"#,
    );
    scene.put(
        source("profile"),
        "[ -e lost ] || { : >lost; mkfifo output; lose $$ <output & exec >output; }",
    );
    let output = send(&scene, &format!("--delete --max-delete 1 site web@127.0.0.1:../{FAR}"));
    failed(&output, 1, "nothing was removed");
    assert!(scene.path("hosts/web1/site/later").exists() && scene.logins(SOURCE).len() == 2);
}

#[test]
fn a_watch_runs_on_the_source_host() {
    let scene = scene();
    let mut watch = command(&scene, "--watch site web1:").stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("in sync")));
    scene.put(source("site/new"), "new");
    eventually_blocking("the change arrives", || scene.text("hosts/web1/site/new") == "new");
    signal(watch.id(), Signal::TERM);
    assert!(watch.wait().unwrap().success() && has_ended(&scene));
}

/// Starts a copy of `site` and a large file, and returns when the file is under way.
fn start_two(scene: &Scene, more_hosts: &str) -> std::process::Child {
    scene.put(source("big"), noise(12 << 20));
    start(scene, &line(&format!("site big web1:../../dst/{more_hosts}"))).0
}

#[test]
fn a_destination_that_comes_late_gets_the_earlier_sources() {
    let scene = scene();
    scene.put(format!("hosts/{NEAR}/profile"), "rm profile; exit 255");
    let mut running = start_two(&scene, &format!(" {NEAR}:"));
    scene.end_login(SOURCE);
    let page = format!("hosts/{NEAR}/site/index.html");
    eventually_blocking("the first source arrives", || scene.text(&page) == "index");
    signal(running.id(), Signal::TERM);
    running.wait().unwrap();
}

#[test]
fn logins_are_repeated_after_the_loss_of_both_hosts() {
    let scene = scene();
    let mut running = start_two(&scene, "");
    scene.put("hosts/web1/profile", "rm profile; exit 255");
    scene.end_login(SOURCE);
    eventually_blocking("a third login", || scene.logins(FAR).len() == 3);
    signal(running.id(), Signal::TERM);
    assert_eq!(running.wait().unwrap().code(), Some(130));
}

#[test]
fn a_destination_that_is_lost_for_good_delays_no_further_source() {
    let scene = scene();
    scene.put(source("big"), noise(6 << 20));
    scene.put(source("later"), "");
    let words = format!("--retries 0 --limit-rate 2M site big later {NEAR}:../../dst/ web1:");
    let mut command = command(&scene, &words);
    let running = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Each host logs in at its own pace, so only this host's files show that it has joined.
    eventually_blocking("the host has joined", || scene.path("hosts/web1/site").exists());
    scene.end_login(FAR);

    let output = running.wait_with_output().unwrap();
    assert!(output.status.code() == Some(1) && scene.path("dst/later").exists(), "{output:?}");
    assert!(stdout(&output).contains("later  web1:  failed: lost the ssh"), "{output:?}");
}
