//! What the command prints about hosts that are late or fail. The scenario `send` of the simulator
//! checks their pace.

use super::*;

/// Keeps the logins to `host` silent until the file `awake` exists there.
fn silence(scene: &Scene, host: &str) {
    scene.put(format!("hosts/{host}/profile"), "until [ -e awake ]; do sleep 0.05; done");
}

fn scene() -> Scene {
    let scene = Scene::new(&["web1", "web2", "late"]);
    scene.put("notes", "notes");
    scene
}

#[test]
fn timeout_limits_the_wait_for_a_silent_host() {
    let scene = scene();
    silence(&scene, "late");
    let output = scene.run(&["send", "--timeout", "1", "notes", "late:"]);
    scene.put("hosts/late/awake", "");
    assert_eq!(output.status.code(), Some(4), "{output:?}");
}

#[test]
fn summary_counts_for_each_host() {
    let scene = scene();
    fs::create_dir(scene.path("hosts/web2/notes")).unwrap();
    let line = ["send", "notes", "site", "web1:", "web2:", "unknown:"];

    let output = scene.run(&line);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    for count in ["web1:  2 of 2 sent\n", "web2:  1 of 2 sent, 1 failed\n", "unknown:  0 of 2"] {
        assert!(stdout(&output).contains(count), "{count}: {output:?}");
    }

    let printed = stdout(&scene.run(&[&line[..], &["--json"]].concat()));
    let summary = printed.lines().find(|line| line.contains(r#""summary""#)).unwrap();
    let hosts = &serde_json::from_str::<Value>(summary).unwrap()["destinations"];
    assert!(hosts[0]["sent"] == 2 && hosts[1]["failed"] == 1, "{hosts}");
    assert!(hosts[2]["peer"] == "unknown:" && hosts[2]["reached"] == false, "{hosts}");
}

#[test]
fn warning_names_a_file_that_changes_before_a_late_host_gets_it() {
    let scene = scene();
    silence(&scene, "late");
    let mut command = scene.command(&["send", "notes", "web1:", "late:"]);
    let sender = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    eventually_blocking("web1 has the file", || scene.path("hosts/web1/notes").exists());
    scene.put("notes", "another version");
    scene.put("hosts/late/awake", "");
    let output = sender.wait_with_output().unwrap();
    assert!(stderr(&output).contains("notes has changed between its transfers"), "{output:?}");
}

#[test]
fn watch_names_the_host_that_it_starts_without() {
    let scene = scene();
    silence(&scene, "late");
    let mut command = scene.command(&["send", "--watch", "site", "web1:", "late:"]);
    command.stderr(fs::File::create(scene.path("warnings")).unwrap());
    let _watching = Running::spawn(&mut command);
    let has_site = |host: &str| scene.path(format!("hosts/{host}/site/index.html")).exists();

    eventually_blocking("web1 has the site", || has_site("web1"));
    eventually_blocking("a warning", || scene.text("warnings").contains("an answer from late"));
    scene.put("hosts/late/awake", "");
    eventually_blocking("the late host catches up", || has_site("late"));
}

#[test]
fn stopped_watch_names_the_host_that_it_never_reached() {
    let scene = scene();
    silence(&scene, "late");
    let mut command = scene.command(&["send", "--watch", "site", "web1:", "late:"]);
    command.stderr(fs::File::create(scene.path("warnings")).unwrap());
    let mut sender = Running::spawn(&mut command);

    eventually_blocking("web1 has the site", || scene.path("hosts/web1/site/index.html").exists());
    signal(sender.child.id(), Signal::TERM);
    assert!(sender.child.wait().unwrap().success());

    let warnings = scene.text("warnings");
    assert!(warnings.contains("has stopped before it could connect to late:\n"), "{warnings}");
}

#[test]
fn watch_ends_if_a_late_host_refuses_the_login() {
    let scene = scene();
    let refusal = "until [ -e awake ]; do sleep 0.05; done; echo 'Permission denied' >&2; exit 255";
    scene.put("hosts/late/profile", refusal);
    let mut sender =
        Running::spawn(&mut scene.command(&["send", "--watch", "site", "web1:", "late:"]));

    eventually_blocking("web1 has the site", || scene.path("hosts/web1/site/index.html").exists());
    scene.put("hosts/late/awake", "");
    assert_eq!(sender.child.wait().unwrap().code(), Some(1));
}

#[test]
fn watch_outlives_its_source_host_while_a_destination_is_down() {
    let scene = Scene::new(&["source", "web1", "late"]);
    scene.put("hosts/source/site/page", "first");
    let down = "until [ -e awake ]; do sleep 0.05; done; [ -e up ] || exit 255";
    scene.put("hosts/late/profile", down);
    let line = ["send", "--watch", "--from", "source", "site", "web1:", "late:"];
    let _watching = Running::spawn(&mut scene.command(&line));
    let has = |host: &str, name: &str| scene.path(format!("hosts/{host}/site/{name}")).exists();
    eventually_blocking("web1 has the site", || has("web1", "page"));

    // After the loss of the source host, the dead host fails before the healthy one is ready.
    silence(&scene, "web1");
    scene.end_login("source");
    eventually_blocking("a new login", || scene.logins("web1").len() > 1);
    scene.put("hosts/late/awake", "");
    eventually_blocking("the dead host is tried again", || scene.logins("late").len() > 2);

    scene.put("hosts/source/site/new", "");
    scene.put("hosts/web1/awake", "");
    scene.put("hosts/late/up", "");
    eventually_blocking("both catch up", || has("web1", "new") && has("late", "new"));
}

#[test]
fn connect_timeout_of_the_user_wins() {
    let scene = scene();
    scene.put_program(
        "bin/ssh",
        r#"[ "$1" = -G ] && exec cat settings; echo "$@" >words; exit 255"#,
    );
    for (setting, is_replaced) in [("none", true), ("90", false)] {
        scene.put("settings", format!("hostname web1\nconnecttimeout {setting}\n"));
        let line = ["send", "--timeout", "7", "notes", "web1:"];
        scene.command_through("bin/ssh", &line).output().unwrap();
        assert_eq!(scene.text("words").contains("-oConnectTimeout=7 "), is_replaced);
    }
}

/// Sends `file` to two hosts. The second login waits for the first copy, and runs `change`.
fn send_while_changing(change: &str, options: &[&str]) -> Output {
    let scene = Scene::new(&["web1", "web2"]);
    scene.put("file", "first\n");
    let wait = "until [ -e ../web1/file ]; do sleep 0.05; done";
    scene.put("hosts/web2/profile", format!("{wait}; (cd \"$base\"; {change})"));
    let output = scene.run(&[&["send", "-q", "file", "web1:", "web2:"], options].concat());
    assert_ne!(scene.text("hosts/web1/file"), scene.text("hosts/web2/file"));
    output
}

#[test]
fn hosts_with_different_versions_are_a_failure_unless_the_file_has_only_grown() {
    for change in ["echo other >file", "echo the second >file", "printf fir >file"] {
        failed(&send_while_changing(change, &[]), 1, "different versions");
    }
    succeeded(&send_while_changing("echo more >>file", &[]));
    succeeded(&send_while_changing("echo more >>file", &["--quorum", "2"]));
    succeeded(&send_while_changing("echo other >file", &["--allow-changing"]));
}
