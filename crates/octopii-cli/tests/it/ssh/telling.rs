//! No argument does nothing silently, and the messages of a command lead to the remedy.

use super::*;

impl Scene {
    pub(super) fn line(&self, line: &str) -> Output {
        self.run(&words(line))
    }

    /// Runs a command to which permissions apply, also if the test runs as root.
    fn unprivileged(&self, args: &[&str]) -> Output {
        if !rustix::process::geteuid().is_root() {
            return self.run(args);
        }
        let launch = ["--bounding-set=-all", "--inh-caps=-all", env!("CARGO_BIN_EXE_octopii")];
        self.home.program("setpriv", &launch).args(args).args(["-e", "sh login"]).output().unwrap()
    }

    /// Lets permissions apply to the login at `web1`, also if the test runs as root.
    pub(super) fn drop_privileges(&self) {
        if rustix::process::geteuid().is_root() {
            self.put(
                "hosts/web1/profile",
                r#"exec setpriv --bounding-set=-all --inh-caps=-all sh -c "$2""#,
            );
        }
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn surprising_arguments_cause_one_warning() {
    let scene = Scene::new(&["web1"]);
    symlink("site", scene.path("current")).unwrap();
    symlink("monday", scene.path("hosts/web1/latest")).unwrap();
    for line in [
        "send site web1:monday",
        "send site web1:tuesday --link-dest ../../monday/site",
        "send -a current/ web1:",
        "send login web1:conf.d/",
    ] {
        assert_eq!(scene.warnings(&words(line)), [""; 0], "{line}");
    }
    for (line, warning) in [
        ("send site web1:friday --link-dest ../../monday", "--link-dest links nothing"),
        ("send login web1: --link-dest monday", "--link-dest has no effect"),
        ("send -a current web1:", "current: a symlink that you name"),
        ("get -a web1:latest", "latest: a symlink that you name"),
        ("send login web1: --delete", "--delete has no effect"),
    ] {
        scene.warns(&words(line), warning);
    }
}

#[test]
fn wildcards_of_get_and_ls_pass_over_an_unreadable_directory() {
    let scene = Scene::new(&["web1"]);
    scene.drop_privileges();
    for name in ["a/a.log", "private/p.log", "z/z.log"] {
        scene.put(format!("hosts/web1/log/{name}"), "");
    }
    scene.set_mode("hosts/web1/log/private", 0o000);
    let fetched = scene.line("get web1:log/*/*.log in/");
    let listed = scene.line("ls web1:log/*/*.log");
    scene.set_mode("hosts/web1/log/private", 0o700);
    assert_eq!(scene.names("in"), "a.log z.log");
    assert!(stdout(&listed).contains("  z/z.log"), "{listed:?}");
    for output in [fetched, listed] {
        assert!(
            output.status.code() == Some(1) && stderr(&output).contains("log/private"),
            "{output:?}"
        );
    }
    assert!(succeeded(&scene.line("ls web1:log/a/*.log")).ends_with("  a.log\n"));
}

#[test]
fn both_streams_name_each_failure() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/login/inner", "");
    scene.put("hosts/web1/site/index.html/inner", "");
    let output = scene.line("send login site web1: web9:");
    for subject in ["login: ", "web1:  site/index.html: ", "web9:  "] {
        assert!(stderr(&output).contains(&format!("octopii: failed: {subject}")), "{output:?}");
    }
    assert!(stdout(&output).contains("web1:  failed: index.html"), "{output:?}");
}

#[test]
fn a_repeated_warning_is_counted() {
    let scene = Scene::new(&["web1"]);
    scene.put(
        "hosts/web1/profile",
        "for n in 1 2 3; do echo 'octopii: warning: look out' >&2; done",
    );
    assert_eq!(
        scene.warnings(&words("send login web1:")),
        ["web1: look out", "web1: look out (2 more times)"]
    );
}

#[test]
fn a_habit_of_scp_gets_the_line_that_works() {
    let scene = Scene::new(&[]);
    for (typed, code, suggested) in [
        ("send -rP 2222 site web1:", 1, "send -e 'ssh -p 2222' -r site web1:"),
        ("get -i key -J gate web1:*.log .", 2, "get -e 'ssh -i key -J gate' 'web1:*.log' ."),
        ("cp site web1: --exclude css", 2, "send --exclude css site web1:"),
        ("send web1:log .", 1, "get web1:log ."),
        ("get site web1:", 2, "send site web1:"),
        ("send site web1/srv", 1, "send site web1:/srv"),
        ("ls web1", 2, "ls web1:"),
    ] {
        // Without a `PATH`, no mistake can start the real ssh.
        let output = scene
            .home
            .command(&words(typed))
            .env_remove("OCTOPII_SSH")
            .env("PATH", "")
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(stderr(&output).contains(&format!("`octopii {suggested}`")), "{output:?}");
    }
    let mut sending =
        Running::spawn(&mut scene.home.command(&words("send site --listen 127.0.0.1:0")));
    let output = scene.run(&["get", sending.line()["ticket"].as_str().unwrap()]);
    assert!(stderr(&output).contains("octopii recv"), "{output:?}");
}

#[test]
fn no_suggestion_writes_to_a_possible_source() {
    let scene = Scene::new(&[]);
    scene.put("notes", "");
    scene.put("todo", "");
    for typed in [
        "send db1:a db2:b vault:",
        "cp db1:a db2:b vault:",
        "cp notes db2:b vault:",
        "send -P 2222 notes db2:b vault:",
        "send db1:a db1:b",
        "fetch db1:a db2:b",
        "get notes web1:notes",
        "pull site web1:www/",
        "send web1:www/ site",
        "send web1:www/ .",
        "put web1:notes .",
        "upload notes todo",
    ] {
        let output = scene.home.command(&words(typed)).env("PATH", "").output().unwrap();
        assert!(!output.status.success(), "{typed}");
        assert!(!stderr(&output).contains("did you mean `octopii"), "{typed}: {output:?}");
    }
}

#[test]
fn missing_source_says_that_nothing_was_sent() {
    let scene = Scene::new(&["web1"]);
    failed(&scene.line("send site missing web1:"), 1, "Nothing was sent");
    assert_eq!(scene.logins("web1"), [] as [u32; 0]);
}

#[test]
fn a_missing_permission_is_foreseen_and_does_not_blame_the_disk() {
    let scene = Scene::new(&["web1"]);
    scene.drop_privileges();
    fs::create_dir(scene.path("hosts/web1/www")).unwrap();
    scene.set_mode("hosts/web1/www", 0o555);
    for line in ["send site web1:www", "send -n site web1:www", "send -n site web1:www/new"] {
        let output = scene.line(line);
        failed(&output, 1, "Permission denied");
        assert!(!stderr(&output).contains("input/output"), "{output:?}");
    }
    // The receiver makes its own copy writable.
    succeeded(&scene.line("send -n site web1: --as www"));
}

#[test]
#[ignore = "needs script: just system-tests"]
fn the_bar_of_a_verbose_directory_names_its_file_and_rate() {
    let scene = Scene::new(&["web1"]);
    scene.put("videos/film", noise(6 << 20));
    for line in ["send videos web1:", "get web1:videos back/"] {
        let line =
            format!("stty cols 80 rows 24; bin/octopii {line} -v -e 'sh login' --limit-rate 2M");
        let mut terminal = scene.home.program("script", &["-qefc", &line, "/dev/null"]);
        let screen =
            succeeded(&terminal.env("TERM", "xterm").stdin(Stdio::null()).output().unwrap());
        for part in ["[=", "B/s", "B  film", "stored film"] {
            assert!(screen.contains(part), "{part}: {screen:?}");
        }
    }
}

#[test]
fn an_error_of_the_destination_names_its_path() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/logs/today", "log");
    scene.put("Downloads/logs/other", "");
    scene.put("locked/other", "");
    let address = crate::free_addresses(1)[0].to_string();
    let _share = scene.home.start(&["share", "hosts/web1/logs", "--bind", &address]);

    for source in ["web1:logs", &format!("{address}:logs")] {
        let skipped = succeeded(&scene.run(&["get", source, "Downloads", "--existing", "skip"]));
        assert!(skipped.contains("skipped: Downloads/logs: "), "{skipped}");

        scene.set_mode("locked", 0o555);
        let directory = scene.unprivileged(&["get", source, "locked"]);
        let file = scene.unprivileged(&["get", &format!("{source}/today"), "locked/"]);
        scene.set_mode("locked", 0o755);
        for words in ["locked: ", "Permission denied"] {
            failed(&directory, 1, words);
        }
        failed(&file, 1, "locked/today: ");
    }
}

#[test]
fn a_refusal_of_the_only_source_names_it() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/login/inner", "");
    scene.put("hosts/web1/site", "");
    failed(&scene.line("send login web1:"), 1, "octopii: login: web1: refused");
    failed(&scene.line("send site web1:"), 1, "octopii: site: web1: refused");
    failed(
        &scene.line("get -q web1:login -"),
        1,
        "octopii: login: a directory cannot be written to a pipe",
    );
}

#[test]
fn lists_and_patterns_mean_the_same_however_they_were_saved() {
    let scene = Scene::empty(&["web1"]);
    for path in ["site/a.html", "site/ü.key", "hosts/web1/site/a.html", "hosts/web1/site/ü.key"] {
        scene.put(path, "");
    }
    let utf16 =
        |text: &str, order: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(order));
    let text = "\u{feff}ü.key\r\n";
    let contents = [text.into(), utf16(text, u16::to_le_bytes), utf16(text, u16::to_be_bytes)];
    let commands = [
        ("send site web1:in/", "hosts/web1/in/site"),
        ("get web1:site in/", "in/site"),
        ("rsync -r site/ copy/", "copy"),
    ];
    for (content, name) in pairs(&contents.each_ref(), &["list", "-"]) {
        scene.put("list", content);
        for (command, copy) in commands {
            for (option, expected) in [("--files-from", "ü.key"), ("--exclude-from", "a.html")] {
                let mut command = scene.command(&words(&format!("{command} {option}={name}")));
                command.stdin(fs::File::open(scene.path("list")).unwrap());
                succeeded(&command.output().unwrap());
                assert_eq!(scene.names(copy), expected, "{command:?}");
                fs::remove_dir_all(scene.path(copy)).unwrap();
            }
        }
    }

    // Without the mark, the patterns would leave nothing out.
    scene.put("list", utf16("ü.key\n", u16::to_le_bytes));
    for (command, _) in commands {
        let output = scene.line(&format!("{command} --exclude-from=list"));
        assert!(!output.status.success() && stderr(&output).contains("UTF-16"), "{output:?}");
    }

    let output = scene.line("send site web1:in/ --files-from=list");
    assert!(!output.status.success() && stderr(&output).contains("UTF-16"), "{output:?}");

    scene.put("hosts/web1/short/a", "");
    scene.put("hosts/web1/short/b", "");
    scene.put("list", "a\0b\0");
    succeeded(&scene.line("get web1:short --files-from list"));
    assert_eq!(scene.names("short"), "a b");
}

#[test]
fn an_ignore_file_in_utf16_is_named_and_stops_no_backup() {
    let scene = Scene::new(&["web1"]);
    let rules = Vec::from_iter("\u{feff}*.log\r\n".encode_utf16().flat_map(u16::to_le_bytes));
    for dir in ["here", "hosts/web1/there", "hosts/web1/old"] {
        scene.put(format!("{dir}/.gitignore"), &rules);
    }
    for paths in ["here/ web1:new", "web1:there/ new", "--delete site/ web1:old"] {
        let output = scene.line(&format!("rsync -r --filter=:-_.gitignore {paths}"));
        succeeded(&output);
        assert_eq!(stderr(&output).matches("UTF-16").count(), 1, "{paths}: {output:?}");
    }
}
