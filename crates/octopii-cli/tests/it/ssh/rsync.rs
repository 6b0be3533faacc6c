//! `octopii rsync`: its command line, paths, output and exit codes, locally and with a host.

use super::*;

/// The prefixes of source and destination in a local copy, a push and a pull. `web1` has the home
/// `hosts/web1`.
pub(super) const WAYS: [(&str, &str); 3] = [("", ""), ("", "web1:../../"), ("web1:../../", "")];

fn scene() -> Scene {
    Scene::new(&["web1"])
}

pub(super) fn rsync(scene: &Scene, line: &str) -> Output {
    scene.run(&["rsync"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

#[test]
fn a_slash_and_the_destination_decide_the_place() {
    for (from, to) in WAYS {
        let scene = scene();
        for (source, destination, copy) in [
            ("site", "a", "a/site/index.html"),
            ("site/", "b", "b/index.html"),
            ("site/index.html", "c", "c"),
            ("site/index.html", "d/", "d/index.html"),
            ("site/index.html", "a", "a/index.html"),
        ] {
            let output = rsync(&scene, &format!("{from}{source} {to}{destination} -a"));
            assert_eq!((succeeded(&output), stderr(&output)), Default::default());
            assert_eq!(scene.text(copy), "index", "{from}{source} {to}{destination}");
        }
    }
}

#[test]
fn changes_are_printed_once_and_a_dry_run_makes_none() {
    for (from, to) in WAYS {
        let (scene, arrow) = (scene(), if to.is_empty() { '>' } else { '<' });
        scene.put("www/stale", "");
        let line = format!("-rci --delete {from}site/ {to}www");
        let expected = format!(
            "{arrow}f+++++++++ index.html\ncd+++++++++ css/\n{arrow}f+++++++++ css/main.css\n*deleting   stale\n"
        );
        assert_eq!(succeeded(&rsync(&scene, &format!("-n {line}"))), expected);
        assert!(scene.path("www/stale").exists() && !scene.path("www/css").exists());
        assert_eq!(succeeded(&rsync(&scene, &line)), expected);
        assert_eq!(succeeded(&rsync(&scene, &line)), "");
    }
}

#[test]
fn symlink_without_its_option_is_named_and_skipped() {
    for (from, to) in WAYS {
        let scene = scene();
        symlink("index.html", scene.path("site/start")).unwrap();
        let output = succeeded(&rsync(&scene, &format!("-r {from}site/ {to}www")));
        assert_eq!(output, "skipping non-regular file \"start\"\n");
        assert_eq!(scene.text("www/index.html"), "index");
        assert!(scene.path("www/start").symlink_metadata().is_err());
    }
}

#[test]
fn exit_codes_are_those_of_rsync() {
    for (from, to) in WAYS {
        let scene = scene();
        failed(&rsync(&scene, &format!("-a {from}typo {to}a/")), 23, "typo");
        assert!(!scene.path("a").exists());
        failed(&rsync(&scene, &format!("-a {from}typo {from}site {to}a/")), 23, "typo");
        assert_eq!(scene.text("a/site/index.html"), "index");
        failed(&rsync(&scene, &format!("-a {from}site {to}x/y/")), 11, "--mkpath");
        failed(&rsync(&scene, &format!("-a {from}site/index.html {to}x/y")), 3, "--mkpath");
        succeeded(&rsync(&scene, &format!("-a --mkpath {from}site {to}x/y/")));
        failed(&rsync(&scene, &format!("-a {from}site {to}a/site/index.html")), 3, "index.html");
        failed(
            &rsync(&scene, &format!("-a --delete --max-delete=1 {from}site/css/ {to}a/")),
            25,
            "--max-delete",
        );
    }
    failed(&rsync(&scene(), "-a site nowhere:"), 255, "nowhere");
}

/// An empty path is refused too, because it must not stand for the current directory.
#[test]
fn other_options_are_refused_before_a_login() {
    let scene = scene();
    for (words, code, named) in [
        ("--fake-super", 4, "--fake-super"),
        ("-avUz", 4, " -U"),
        ("--write-batch=x", 4, "--write-batch"),
        ("--no-such", 4, "--no-such"),
        ("--rsync-path=wrapper", 4, "--rsync-path"),
        ("--delete --no-delete", 4, "--no-delete"),
        ("", 1, "empty"),
        ("--out-format=%C", 4, "%C"),
        ("web1::module", 4, "daemon"),
        ("--max-size=big", 1, "--max-size"),
        ("--delete=1", 1, "--delete"),
        ("web1:site", 1, "one machine"),
    ] {
        failed(&rsync(&scene, &format!("-a site {words} web1:www")), code, named);
    }
    assert!(scene.logins("web1").is_empty());
}

#[test]
fn the_host_expands_only_wildcards_and_the_home() {
    let scene = scene();
    let odd = "it's $(touch x) `touch x`;\n{a,b}";
    for name in ["1.log", "2.log", "3.txt"] {
        scene.put(format!("hosts/web1/{odd}/{name}"), name);
    }
    succeeded(&scene.run(&["rsync", &format!("web1:~/{odd}/*.log"), "logs"]));
    assert_eq!(scene.text("logs/1.log") + &scene.text("logs/2.log"), "1.log2.log");
    assert!(!scene.path("logs/3.txt").exists() && !scene.path("hosts/web1/x").exists());
    succeeded(&rsync(&scene, "site/index.html web1:"));
    assert_eq!(scene.text("hosts/web1/index.html"), "index");
}

#[test]
fn rsync_path_puts_its_words_before_octopii() {
    let scene = scene();
    succeeded(&scene.run(&[
        "rsync",
        "--rsync-path=mkdir x && cd x && /opt/rsync",
        "site/index.html",
        "web1:",
    ]));
    assert_eq!(scene.text("hosts/web1/x/index.html"), "index");
    failed(
        &scene.run(&["rsync", "--rsync-path=sudo -iu app rsync", "site", "web1:"]),
        4,
        "sudo -i",
    );
}

#[test]
fn sudo_that_wants_a_password_is_not_taken_for_a_failed_login() {
    let scene = scene();
    scene.put_program("bin/sudo", "echo 'sudo: a password is required' >&2; exit 1");
    let run = |host| scene.run(&["rsync", "--rsync-path=sudo rsync", "site/index.html", host]);
    failed(&run("web1:"), 255, "a password is required; check that --rsync-path works");
    failed(&run("web9:"), 255, "cannot log in to web9");
}

#[test]
fn an_empty_list_creates_a_directory_and_partial_files_stay_in_place() {
    let scene = scene();
    succeeded(&rsync(&scene, "-r --delete --files-from=/dev/null site www/"));
    assert_eq!(fs::read_dir(scene.path("www")).unwrap().count(), 0);
    scene.put("site/.p/new", "");
    scene.put("www/.p/old", "");
    let output = rsync(&scene, "-ri --delete --partial-dir=.p --msgs2stderr site/ www");
    assert!(succeeded(&output).is_empty() && stderr(&output).contains("index.html"));
    assert!(scene.path("www/.p/old").exists() && !scene.path("www/.p/new").exists());
}

#[test]
fn a_frozen_host_ends_a_run_with_a_timeout() {
    for (from, to) in &WAYS[1..] {
        let scene = scene();
        scene.put("site/css/z", noise(3 << 20));
        let mut command = scene.command(&["rsync", "-r", "--timeout=2", "--bwlimit=200k"]);
        command.args([format!("{from}site/"), format!("{to}www")]).stderr(Stdio::null());
        let mut running = command.spawn().unwrap();
        eventually_blocking("the host runs", || {
            scene.path("www").exists() || !is_running(running.id())
        });
        // On a busy machine, the time limit can end the login first.
        let host = eventually_blocking("the login", || scene.logins("web1").first().copied());
        signal_if_running(host, Signal::STOP);
        eventually_blocking("the command ends", || !is_running(running.id()));
        signal_if_running(host, Signal::KILL);
        assert_eq!(running.wait().unwrap().code(), Some(30));
    }
}

#[test]
fn a_list_can_exceed_a_message() {
    let scene = scene();
    scene.put("list", "# a comment\n".repeat(20_000) + "css/main.css\n");
    succeeded(&rsync(&scene, "--files-from=list web1:../../site copy"));
    assert!(scene.text("copy/css/main.css") == "css" && !scene.path("copy/index.html").exists());
}

#[test]
fn a_link_named_rsync_lists_counts_and_logs() {
    let scene = scene();
    symlink(env!("CARGO_BIN_EXE_octopii"), scene.path("rsync")).unwrap();
    let run = |line: &str| {
        let mut command = scene
            .home
            .program(scene.path("rsync").to_str().unwrap(), &line.split(' ').collect::<Vec<_>>());
        succeeded(&command.env("RSYNC_RSH", "sh login").env("TZ", "UTC").output().unwrap())
    };
    let version = run("--version");
    assert!(version.starts_with("rsync  version 3.") && version.contains("Octopii"), "{version}");
    assert!(run("--help").contains("--link-dest"));
    scene.put("hosts/web1/a\nb", [0; 1234]);
    let file = fs::File::open(scene.path("hosts/web1/a\nb")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    file.set_permissions(fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(run("web1:a?b"), "-rw-r-----          1,234 1970/01/01 00:00:00 a\\#012b\n");
    let printed = run("-th --stats --log-file log --out-format=%o|%-8n|%6'l|%M web1:a?b copy");
    assert!(printed.starts_with("recv|a\\#012b     | 1,234|1970/01/01-00:00:00\n"), "{printed}");
    assert!(
        printed
            .contains("\nNumber of regular files transferred: 1\nTotal file size: 1.23K bytes\n"),
        "{printed}"
    );
    assert!(scene.text("log").contains("] >f+++++++++ a\\#012b\n"));
    assert!(run("-rP site www").contains("100%"));
}

#[test]
fn a_lost_login_continues_without_repeated_lines() {
    for (from, to) in &WAYS[1..] {
        let (scene, content) = (scene(), noise(3 << 20));
        scene.put("site/css/z", &content);
        let mut command = scene.command(&["rsync", "-rt", "--out-format=%n", "--bwlimit=1m"]);
        command
            .args([format!("{from}site/"), format!("{to}www")])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let running = command.spawn().unwrap();
        eventually_blocking("the transfer begins", || scene.path("www/css").exists());
        scene.end_login("web1");
        let printed = succeeded(&running.wait_with_output().unwrap());
        let lines: Vec<_> = printed.lines().collect();
        assert!(
            lines.contains(&"css/z")
                && (1..lines.len()).all(|at| !lines[..at].contains(&lines[at])),
            "{printed}"
        );
        assert!(
            fs::read(scene.path("www/css/z")).unwrap() == content
                && scene.logins("web1").len() == 2
        );
    }
}

#[test]
fn a_run_that_could_lose_files_does_not_log_in_again() {
    for words in [
        "--remove-source-files --delete web1:../../site/ www",
        "--delete --max-delete=1 site/ web1:../../www",
        "--backup site/ web1:../../www",
    ] {
        let scene = scene();
        scene.put("site/css/z", noise(3 << 20));
        let mut command = scene.command(&["rsync", "-r", "--bwlimit=200k"]);
        let running = command.args(words.split(' ')).stderr(Stdio::piped()).spawn().unwrap();
        eventually_blocking("the transfer begins", || scene.path("www/css").exists());
        scene.end_login("web1");
        assert_eq!(running.wait_with_output().unwrap().status.code(), Some(12), "{words}");
        assert!(scene.logins("web1").len() == 1 && scene.path("site/css/z").exists(), "{words}");
    }
}

#[test]
fn a_source_is_removed_only_if_it_has_a_copy_elsewhere() {
    for (from, to) in WAYS {
        let scene = scene();
        for path in ["old/new", "old/blocked", "www/blocked/inner"] {
            scene.put(path, "1");
        }
        scene.put("old/skipped", "too large");
        let line = format!("-a --remove-source-files --max-size=1 {from}old/ {to}");
        let output = rsync(&scene, &format!("{line}old/"));
        assert_eq!(
            (output.status.code(), stderr(&output).matches("are the same file").count()),
            (Some(23), 2)
        );
        assert_eq!(scene.text("old/new"), "1");
        failed(&rsync(&scene, &format!("{line}www/")), 23, "blocked");
        let left = ["old/new", "www/new", "old/skipped", "old/blocked"]
            .map(|path| scene.path(path).exists());
        assert_eq!(left, [false, true, true, true]);
    }
}

/// `old` stays because the rule files that the destination had before the run decide about
/// removals.
#[test]
fn rules_and_errors_of_the_source_limit_removals() {
    for (from, to) in WAYS {
        let scene = scene();
        for (path, text) in [
            ("site/.rsync-filter", "P new"),
            ("www/.rsync-filter", "P old"),
            ("www/old", ""),
            ("www/stale", ""),
        ] {
            scene.put(path, text);
        }
        failed(
            &rsync(&scene, &format!("-r --delete --exclude=.r* {from}site/ {from}typo/ {to}www")),
            23,
            "typo",
        );
        assert!(scene.path("www/stale").exists());
        succeeded(&rsync(&scene, &format!("-rIF --delete {from}site/ {to}www")));
        assert!(scene.path("www/old").exists() && !scene.path("www/stale").exists());
    }
}

#[test]
fn an_empty_directory_takes_a_new_name_but_replaces_no_file() {
    let scene = scene();
    fs::create_dir(scene.path("empty")).unwrap();
    failed(&rsync(&scene, "-a empty site/index.html"), 3, "index.html");
    assert_eq!(scene.text("site/index.html"), "index");
    assert_eq!(succeeded(&rsync(&scene, "-ai empty new")), "cd+++++++++ empty/\n");
    assert!(scene.path("new").is_dir() && !scene.path("new/empty").exists());
}

#[test]
fn the_variable_selects_the_transport() {
    let scene = Scene::new(&[WITH_UDP, "web1"]);
    let run = |transport: &str, host: &str| {
        let mut command = scene.command(&["rsync", "-r", "site/", &format!("{host}:{transport}")]);
        command.env("OCTOPII_TRANSPORT", transport).output().unwrap()
    };
    for (transport, host) in [("tcp", WITH_UDP), ("ssh", "web1")] {
        succeeded(&run(transport, host));
        assert_eq!(scene.text(format!("hosts/{host}/{transport}/index.html")), "index");
    }
    for (transport, code, cause) in
        [("tcp", 255, "TCP does not reach web1"), ("quic", 1, "OCTOPII_TRANSPORT is")]
    {
        let output = run(transport, "web1");
        assert!(
            output.status.code() == Some(code) && stderr(&output).contains(cause),
            "{output:?}"
        );
    }
}
