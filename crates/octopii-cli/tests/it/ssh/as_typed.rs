//! The command does what was typed, or fails. It warns where a documented result can surprise.

use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;

use super::*;
use crate::free_addresses;

impl Scene {
    fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.path(path)).unwrap().permissions().mode() & 0o777
    }

    pub(super) fn set_mode(&self, path: &str, mode: u32) {
        fs::set_permissions(self.path(path), fs::Permissions::from_mode(mode)).unwrap();
    }

    pub(super) fn names(&self, dir: &str) -> String {
        let names = self.path(dir).read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort();
        names.join(" ")
    }

    /// Runs a command that succeeds, and returns its warnings.
    pub(super) fn warnings(&self, args: &[&str]) -> Vec<String> {
        let output = self.run(args);
        succeeded(&output);
        stderr(&output)
            .lines()
            .filter_map(|line| Some(line.strip_prefix("octopii: warning: ")?.to_owned()))
            .collect()
    }

    pub(super) fn warns(&self, args: &[&str], words: &str) {
        let warnings = self.warnings(args);
        assert!(matches!(&warnings[..], [only] if only.contains(words)), "{args:?}: {warnings:?}");
    }
}

#[test]
fn bundled_flags_of_rsync_copy_and_a_single_h_never_does() {
    let scene = Scene::new(&["web1"]);
    for wrong in [&["-av", "-h"][..], &["-avh", "--unknown"], &["-H"], &["--as", "x", "login"]] {
        let output = scene.run(&[&["send"], wrong, &["site", "web1:"]].concat());
        assert!(
            output.status.code() == Some(2) && !stderr(&output).contains("octopii-cli"),
            "{output:?}"
        );
    }
    for help in [&["send", "-h"][..], &["get", "-h"], &["send", "site", "web1:", "--help"]] {
        assert!(succeeded(&scene.run(help)).contains("Usage:"));
    }
    assert!(scene.logins("web1").is_empty());
    succeeded(&scene.run(&["send", "-avhHAX", "site", "web1:"]));
    succeeded(&scene.run(&["get", "-avh", "web1:site", "back/"]));
    assert_eq!(scene.text("back/site/index.html"), "index");
}

#[test]
fn a_file_is_sent_to_its_full_path() {
    let scene = Scene::new(&["web1"]);
    scene.put("app", "new");
    scene.put("hosts/web1/other", "old");
    scene.put("hosts/web1/srv/app/kept", "");
    for (to, copy) in [
        ("web1:etc/app", "etc/app"),
        ("web1:other", "other"),
        ("web1:srv/app", "srv/app/app"),
        ("web1:~/opt/app/", "opt/app/app"),
        ("web1:new", "new/app"),
    ] {
        succeeded(&scene.run(&["send", "app", to]));
        assert_eq!(scene.text(format!("hosts/web1/{copy}")), "new", "{to}");
    }
    assert_eq!(scene.logins("web1").len(), 5);
    succeeded(&scene.run(&["send", "app", "--as", "renamed", "web1:etc/renamed"]));
    assert_eq!(scene.text("hosts/web1/etc/renamed"), "new");
    failed(&scene.run(&["send", "app", "--as", "renamed", "web1:other"]), 1, "not a directory");
    failed(&scene.run(&["send", "app", "login", "web1:other"]), 1, "not a directory");
    failed(
        &scene.run(&["send", "app", "login", "web1:other", "--exclude", "app"]),
        1,
        "not a directory",
    );
}

#[test]
fn a_stream_keeps_the_mode_of_the_file_that_it_replaces() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/page", "old");
    scene.set_mode("hosts/web1/page", 0o654);
    for (name, mode) in [("page", 0o654), ("fresh", 0o600)] {
        succeeded(&scene.run(&["send", "--exec", "echo new", name, "web1:"]));
        let copy = format!("hosts/web1/{name}");
        assert_eq!((scene.text(&copy).trim(), scene.mode(&copy)), ("new", mode));
    }
}

#[test]
fn the_sources_of_a_host_need_one_login() {
    let scene = Scene::new(&["web1", "web2"]);
    for name in ["web1/a", "web1/logs/b.log", "web1/logs/c.txt", "web1/dir/d", "web2/e"] {
        scene.put(format!("hosts/{name}"), name);
    }
    let sources = ["web1:a", "web1:logs/*.log", "web1:logs/*.txt", "web1:dir", "web2:e"];
    let printed = objects(&scene.run(&[&["get", "--json"], &sources[..], &["in"]].concat()));
    let results = printed.iter().filter(|line| line["event"].is_null());
    assert_eq!(results.map(|line| line["peer"].as_str().unwrap()).collect::<Vec<_>>(), sources);
    assert_eq!(scene.names("in"), "a b.log c.txt dir e");
    assert_eq!([scene.logins("web1").len(), scene.logins("web2").len()], [1, 1]);

    let output = scene.run(&["get", "web1:a", "web1:missing", "web1:dir/d", "again"]);
    assert!(output.status.code() == Some(1) && stderr(&output).contains("1 of 3"), "{output:?}");
    assert_eq!(scene.names("again"), "a d");
}

#[test]
fn a_link_that_a_wildcard_matches_is_followed_like_a_typed_one() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/logs/b.log", "own");
    scene.put("hosts/web1/target", "linked");
    for link in ["logs/a.log", "logs/[c].log"] {
        symlink("../target", scene.path("hosts/web1").join(link)).unwrap();
    }
    succeeded(&scene.run(&["get", "web1:~/l*/*.log", "in"]));
    assert_eq!(
        ["a", "b", "[c]"].map(|name| scene.text(format!("in/{name}.log"))),
        ["linked", "own", "linked"]
    );
    assert_eq!(scene.logins("web1").len(), 1);
    symlink("target", scene.path("hosts/web1/current")).unwrap();
    assert_eq!(succeeded(&scene.run(&["get", "web1:cur*", "-"])), "linked");
}

#[test]
fn the_only_match_of_a_wildcard_does_not_replace_the_destination() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/sites/shop/page", "page");
    succeeded(&scene.run(&["get", "--delete", "web1:sites/*/", "site"]));
    assert_eq!(
        [scene.names("site"), scene.text("site/shop/page")],
        ["css index.html shop", "page"]
    );
}

#[test]
fn a_command_needs_no_state_directory() {
    let mut scene = Scene::new(&["web1"]);
    scene.use_stripped_program();
    fs::remove_dir_all(scene.path("state")).unwrap();
    scene.put("state", "no directory");
    for args in [["send", "login", "web1:"], ["get", "web1:login", "back/"]] {
        let output = scene.run(&args);
        succeeded(&output);
        assert_eq!(stderr(&output), "");
    }
}

#[test]
fn get_takes_several_sources_and_wildcards() {
    let scene = Scene::new(&["web1"]);
    for name in
        ["logs/a.log", "logs/b.log", "logs/.c.log", "logs/d.txt", "logs/[ab].txt", "old/a.log"]
    {
        scene.put(format!("hosts/web1/{name}"), name);
    }
    succeeded(&scene.run(&["get", "web1:logs/*.log", "web1:logs/[ab].txt", "new/all"]));
    assert_eq!(scene.names("new/all"), "[ab].txt a.log b.log");
    assert_eq!(
        [scene.mode("new"), scene.mode("new/all")],
        [scene.mode("site"); 2],
        "as mkdir creates them"
    );
    assert_eq!(succeeded(&scene.run(&["get", "web1:l*/d.*", "-"])), "logs/d.txt");
    failed(&scene.run(&["get", "-q", "web1:logs/*.log", "-"]), 1, "matches 2 entries");
    failed(&scene.run(&["get", "web1:logs/*/", "none/"]), 1, r#"nothing matches "logs/*/""#);
    failed(
        &scene.run(&["get", "web1:logs/*.log", "--exclude", "*.log", "none/"]),
        1,
        "every match is excluded",
    );

    let address = free_addresses(1)[0].to_string();
    let _sharing = scene.home.start(&["share", "hosts/web1/logs", "--bind", &address]);
    succeeded(&scene.run(&["get", &format!("{address}:logs/*"), "--exclude", "*.log", "texts"]));
    assert_eq!(scene.names("texts"), "[ab].txt d.txt");
    failed(&scene.run(&["get", &format!("{address}:logs/missing"), "none/below/"]), 1, "missing");
    assert!(!scene.path("none").exists());
}

#[test]
fn many_matches_keep_their_order_and_their_own_results() {
    let scene = Scene::new(&["web1"]);
    let names: Vec<_> = (10..50).map(|number| format!("f{number}")).collect();
    for name in &names {
        scene.put(format!("hosts/web1/many/{name}"), name);
    }
    scene.put("in/f20", "mine");
    let refused = scene.run(&["get", "--existing", "refuse", "web1:many/*", "in"]);
    let errors = stderr(&refused);
    assert_eq!(refused.status.code(), Some(1));
    assert!(
        errors.contains("f20: the destination exists") && errors.contains("1 of 40"),
        "{errors}"
    );
    let output = scene.run(&["get", "--existing", "keep-both", "web1:many/*", "in"]);
    let lines = succeeded(&output);
    assert!(
        names.iter().map(|name| lines.find(&format!("in/{name}")).unwrap()).is_sorted(),
        "{lines}"
    );
    assert!(stderr(&output).contains("f20 (1)"), "{}", stderr(&output));
    assert_eq!(
        ["f20", "f20 (1)", "f49"].map(|name| scene.text(format!("in/{name}"))),
        ["mine", "f20", "f49"]
    );

    let update = ["get", "-av", "--existing", "replace", "web1:many/*", "copy/"];
    succeeded(&scene.run(&update));
    for name in &names {
        scene.set_mode(&format!("hosts/web1/many/{name}"), 0o700);
    }
    assert_eq!(succeeded(&scene.run(&update)).matches("corrected f").count(), names.len());
}

#[test]
fn a_source_of_get_neither_stops_nor_replaces_another() {
    let scene = Scene::new(&["web1"]);
    for name in ["one/a", "two/a", "two/b"] {
        scene.put(format!("hosts/web1/{name}"), name);
    }
    let output = scene.run(&["get", "-q", "web1:missing", "web1:*/?", "in"]);
    let errors = stderr(&output);
    assert!(
        output.status.code() == Some(1) && errors.contains("missing") && errors.contains("two/a"),
        "{output:?}"
    );
    assert!(errors.contains("earlier source") && !errors.contains("a: \""), "{errors}");
    assert_eq!([scene.text("in/a"), scene.text("in/b")], ["one/a", "two/b"]);
}

#[test]
fn a_directory_is_restored_only_on_request() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/backup/site/index.html", "from the backup");
    scene.put("hosts/web1/bin/site", "program");
    succeeded(&scene.run(&["get", "web1:backup/site", "site"]));
    assert_eq!(
        [scene.text("site/index.html"), scene.text("site/site/index.html")],
        ["index", "from the backup"]
    );
    fs::remove_dir_all(scene.path("site/site")).unwrap();
    for source in ["web1:backup/site", "web1:bin/site"] {
        assert_eq!(scene.warnings(&["get", "--existing", "replace", source, "site"]), [""; 0]);
    }
    assert_eq!(
        [scene.text("site/index.html"), scene.text("site/site")],
        ["from the backup", "program"]
    );
}

#[test]
fn quiet_prints_each_failure_and_nothing_else() {
    let scene = Scene::new(&["web1"]);
    symlink("/gone", scene.path("stick")).unwrap();
    std::os::unix::net::UnixListener::bind(scene.path("site/socket")).unwrap();
    scene.put("notes", "");
    scene.put("hosts/web1/notes/inner", "");
    let output = scene.run(&["send", "-q", "stick", "notes", "site", "web1:", "web9:"]);
    let printed = stdout(&output);
    let subjects: Vec<_> =
        printed.lines().map(|line| line.split_once("  failed: ").unwrap().0).collect();
    assert_eq!((output.status.code(), subjects), (Some(1), vec!["web9:", "stick", "notes"]));
    assert_eq!(scene.text("hosts/web1/site/index.html"), "index");
    let output = scene.run(&["send", "-q", "--delete", "site/", "web1:"]);
    assert_eq!((succeeded(&output), stderr(&output)), (String::new(), String::new()));
    assert!(stdout(&scene.run(&["send", "-q", "--strict", "site", "web1:"])).contains("socket"));
}

#[test]
fn surprising_removals_cause_a_warning() {
    let scene = Scene::new(&["web1"]);
    scene.warns(&["send", "--delete", "site/", "web1:www"], "arrives as web1:www/site");
    scene.warns(&["get", "--delete", "web1:www/site/", "back/"], "arrives as back/site");
}

#[test]
fn warnings_of_a_host_arrive_unless_the_command_is_quiet() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/profile", "echo 'octopii: warning: look out' >&2");
    scene.warns(&["send", "login", "web1:"], "web1: look out");
    assert_eq!(scene.warnings(&["send", "-q", "login", "web1:"]), [""; 0]);
}

#[test]
fn entries_are_named_if_only_their_metadata_changes() {
    for (command, flags) in [(["send", "site", "web1:"], "-r"), (["get", "web1:site", "./"], "-a")]
    {
        let scene = Scene::new(&["web1"]);
        succeeded(&scene.run(&["send", "-a", "site", "web1:"]));
        scene.set_mode("site/index.html", 0o400);
        scene.set_mode("site/css", 0o711);
        let named = |more: &str, words: &str| {
            let printed = succeeded(&scene.run(&[&command[..], &[flags, more]].concat()));
            printed
                .lines()
                .filter_map(|line| Some(line.split_once(words)?.1))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(named("-n", "  would correct "), "css index.html");
        assert_eq!(named("-v", "  corrected "), "css index.html");
        assert_eq!(named("-v", "  corrected "), "");
        // A new entry explains the time of its directory.
        let source = if command[0] == "send" { "site" } else { "hosts/web1/site" };
        scene.put(format!("{source}/new/page"), "");
        fs::File::open(scene.path(source).join("css"))
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        assert_eq!(named("-v", "  corrected "), "css");
    }
}

#[test]
fn a_sent_file_is_named_if_only_its_mode_or_time_changes() {
    let scene = Scene::new(&["web1"]);
    scene.put("notes", "text");
    let prints =
        |flag, words| succeeded(&scene.run(&["send", flag, "notes", "web1:"])).contains(words);
    assert!(!prints("-v", "corrected"));
    scene.set_mode("notes", 0o600);
    assert!(prints("-n", "would correct notes") && scene.mode("hosts/web1/notes") != 0o600);
    assert!(prints("-v", "corrected notes") && !prints("-n", "would correct"));
    fs::File::open(scene.path("notes")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(prints("-an", "would correct notes"));
}

#[test]
fn a_fetched_file_is_named_if_only_its_mode_changes() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/notes", "text");
    let prints =
        |flag, words| succeeded(&scene.run(&["get", flag, "web1:notes", "."])).contains(words);
    assert!(!prints("-v", "corrected") && !prints("-n", "would correct"));
    scene.set_mode("hosts/web1/notes", 0o600);
    assert!(prints("-n", "would correct notes") && scene.mode("notes") != 0o600);
    assert!(prints("-v", "corrected notes") && scene.mode("notes") == 0o600);
    assert!(!prints("-an", "would correct"));
}

#[test]
fn a_dry_run_names_no_owner_that_the_receiver_cannot_set() {
    let (scene, address) = (Scene::new(&[]), free_addresses(1)[0].to_string());
    scene.set_mode(".", 0o777);
    // The other user needs a state directory of its own.
    fs::remove_dir_all(scene.path("state")).unwrap();
    fs::hard_link(scene.path("site/index.html"), scene.path("site/start.html")).unwrap();
    // Another user may not reach the binary by its path.
    let binary = fs::File::open(env!("CARGO_BIN_EXE_octopii")).unwrap();
    let without_root = |args: &[&str]| {
        let mut command =
            scene.home.program(&format!("/proc/self/fd/{}", binary.as_raw_fd()), args);
        if rustix::process::geteuid().is_root() {
            command.uid(65534).gid(65534);
        }
        command
    };
    let _receiver = Running::start(&mut without_root(&[
        "recv",
        "in",
        "--privileged",
        "--existing",
        "replace",
        "--bind",
        &address,
    ]));
    let send = |flags| {
        succeeded(
            &without_root(&["send", flags, "site", "/etc/passwd", &address]).output().unwrap(),
        )
    };
    send("-a");
    let printed = send("-an");
    assert!(
        !printed.contains("would correct") && printed.contains("would send 0 files"),
        "{printed}"
    );
}

#[test]
fn a_file_that_is_shared_alone_is_found_by_its_digest() {
    let (scene, address) = (Scene::new(&[]), free_addresses(1)[0].to_string());
    scene.put("site/secret", "secret");
    let _sharing = scene.home.start(&["share", "site/index.html", "--bind", &address]);
    let get = |text: &str| {
        let digest = octopii::transfer::Digest::of(text.as_bytes()).to_string();
        scene.run(&["get", "--sha256", &digest, &address, "-"])
    };
    assert_eq!(succeeded(&get("index")), "index");
    failed(&get("secret"), 1, "no shared file");
}

#[test]
fn a_pasted_ticket_needs_no_end_of_the_input() {
    let scene = Scene::new(&[]);
    let send = ["send", "site", "--listen", "127.0.0.1:0"];
    let mut sending = Running::spawn(&mut scene.home.command(&send));
    let ticket = sending.line()["ticket"].as_str().unwrap().to_owned();
    let mut receiving = Running::spawn(&mut scene.home.command(&["recv", "in", "-"]));
    writeln!(receiving.child.stdin.as_mut().unwrap(), "{}\n{}", &ticket[..30], &ticket[30..])
        .unwrap();
    eventually_blocking("the directory arrives", || scene.text("in/site/index.html") == "index");
}

/// The shutdown waits some seconds for a fetch in progress. Whether that is enough depends on the
/// machine.
#[test]
fn a_stopped_get_fails_only_without_its_file() {
    let (scene, address) = (Scene::new(&[]), free_addresses(1)[0].to_string());
    scene.put("big", noise(1 << 20));
    let _sharing = scene.home.start(&["share", "big", "--bind", &address]);
    let get = ["get", "--limit-rate", "1M", &format!("{address}:big"), "in/"];
    let mut getting = Running::spawn(&mut scene.command(&get));
    eventually_blocking("the fetch begins", || {
        scene.path("in").read_dir().is_ok_and(|mut names| names.next().is_some())
    });
    signal(getting.child.id(), Signal::TERM);
    let status = getting.child.wait().unwrap();
    assert_eq!(status.code(), Some(if scene.path("in/big").exists() { 0 } else { 130 }));
}

#[test]
fn destination_that_scp_would_read_differently_gets_a_warning() {
    let scene = Scene::new(&["web1"]);
    scene.warns(
        &["send", "login", "web1:tool"],
        "the copy is tool/login; to rename the file instead, use --as tool",
    );
    for quiet in ["web1:tool", "web1:other/", "web1:2026/12/"] {
        assert_eq!(scene.warnings(&["send", "login", quiet]), [""; 0]);
    }
}

#[test]
fn link_in_the_place_of_a_directory_is_named() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/real/old", "old");
    symlink("real", scene.path("hosts/web1/site")).unwrap();
    let output = scene.run(&["send", "site", "web1:"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(format!("{output:?}").contains("as a symbolic link"), "{output:?}");
}

#[test]
fn source_on_a_host_leads_to_get() {
    let scene = Scene::new(&["web1"]);
    failed(&scene.run(&["send", "web1:app.conf", "web1:copies/"]), 1, "use `octopii get`");
}
