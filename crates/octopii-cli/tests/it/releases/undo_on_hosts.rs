//! `release status` and `release undo` with ssh hosts, and `send --release --force`.

use std::path::PathBuf;

use super::*;

const HOSTS: [&str; 3] = ["web1", "web2", "web3"];
const ALL: &str = "web1:site web2:site web3:site";

/// Records the page at each run. Fails on a host that has the file `broken`, or that the page names.
const HOOK: &str = "echo $(cat page) >>~/runs; [ ! -e ~/broken ] && ! grep -q ${HOME##*/} page";

struct Fleet(Home);

impl Fleet {
    /// Deploys these pages to all hosts, one after the other.
    fn new(pages: &[&str]) -> Self {
        let fleet = Self(Home::new());
        add_hosts(&fleet.0, &HOSTS);
        for page in pages {
            succeeded(&fleet.send(page, ALL));
        }
        fleet
    }

    /// The word `HOOK` in the `line` stands for that option.
    fn command(&self, line: &str) -> std::process::Command {
        let expand = |word| if word == "HOOK" { vec!["--exec-after", HOOK] } else { vec![word] };
        let mut command = self.0.command(&Vec::from_iter(line.split(' ').flat_map(expand)));
        command.env("OCTOPII_SSH", "sh login");
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn send(&self, page: &str, rest: &str) -> Output {
        build(&self.0, page);
        self.run(&format!("send --release HOOK build {rest}"))
    }

    fn undo(&self, rest: &str) -> Output {
        self.run(&format!("release undo HOOK {rest}"))
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join("hosts").join(path)
    }

    fn pages(&self) -> [String; 3] {
        HOSTS.map(|host| page(&self.0, &format!("hosts/{host}/site/current")))
    }

    fn runs(&self) -> [String; 3] {
        let read = |host| fs::read_to_string(self.path(host).join("runs")).unwrap_or_default();
        HOSTS.map(|host| read(host).trim_end().replace('\n', " "))
    }

    fn digest(&self, version: u64) -> String {
        let status = first(&self.run("release status web1:site --json"));
        let versions = status["versions"].as_array().unwrap();
        let found = versions.iter().find(|it| it["version"] == version).unwrap();
        found["digest"].as_str().unwrap().to_owned()
    }
}

#[test]
fn undo_needs_no_build_and_returns_to_the_withdrawn_version_only_by_name() {
    let fleet = Fleet::new(&["one", "two", "bad"]);
    fs::remove_dir_all(fleet.0.path().join("build")).unwrap();
    let status = succeeded(&fleet.run(&format!("release status {ALL}")));
    assert_eq!(status.matches("version 3 is current\n").count(), 3);
    let marked = format!("{}  1      3 B   kept, target of undo", fleet.digest(2));
    assert_eq!(status.matches(&marked).count(), 3, "{status}");

    failed(
        &fleet.run(&format!("release undo {ALL}")),
        1,
        "web1:site was deployed with --exec-after",
    );
    assert_eq!(fleet.pages(), ["bad"; 3]);
    assert_eq!(succeeded(&fleet.undo(ALL)).matches("is back at version 2").count(), 3);
    assert_eq!(fleet.pages(), ["two"; 3]);

    let bad = fleet.digest(3);
    failed(&fleet.undo(ALL), 1, &format!("rolled back already, from {bad}"));
    let again = succeeded(&fleet.undo(&format!("{ALL} --to 2")));
    assert_eq!(again.matches("so no command was run there").count(), 3);
    assert_eq!(fleet.runs(), ["one two bad two"; 3]);
    succeeded(&fleet.undo(&format!("{ALL} --to {bad}")));
    assert_eq!(fleet.pages(), ["bad"; 3]);

    // The text of the command can contain secrets.
    let record = fs::read(fleet.path("web1/site/.octopii-deployments")).unwrap();
    assert!(!String::from_utf8_lossy(&record).contains("runs"));
}

#[test]
fn a_dead_host_or_a_wrong_path_changes_nothing_and_hides_no_status() {
    let fleet = Fleet::new(&["one", "bad"]);
    for (third, error) in [("web9:site", "web9:site  failed"), ("web3:sit/e", "has no release")] {
        let hosts = format!("web1:site web2:site {third}");
        let undo = fleet.undo(&hosts);
        failed(&undo, 1, "1 of 3 hosts failed, so no host has switched");
        assert!(stdout(&undo).contains(error), "{}", stdout(&undo));

        let status = fleet.run(&format!("release status {hosts}"));
        failed(&status, 1, "1 of 3 hosts failed");
        assert!(stdout(&status).contains(error), "{}", stdout(&status));
        assert_eq!(stdout(&status).matches("version 2 is current").count(), 2);
    }
    assert!(!fleet.path("web3/sit").exists());

    fs::create_dir(fleet.path("web1/empty")).unwrap();
    failed(&fleet.undo("web1:empty"), 1, "no host has switched");
    assert_eq!(fs::read_dir(fleet.path("web1/empty")).unwrap().count(), 0);
    assert_eq!(fleet.runs(), ["one bad"; 3]);
}

#[test]
fn undo_after_a_halt_moves_only_the_hosts_that_have_switched() {
    let fleet = Fleet::new(&["one", "two"]);
    let advice = format!("release undo {ALL} --to {} --batch 1 --exec-after", fleet.digest(2));
    failed(&fleet.send("web1", &format!("{ALL} --batch 1")), 1, &advice);
    let status = succeeded(&fleet.run("release status web1:site"));
    assert!(status.contains("version 3 is current, but its command has not succeeded"), "{status}");

    failed(&fleet.undo("web2:site web3:site"), 1, "none of these hosts runs it");
    // This host need not switch.
    fs::remove_file(fleet.path("web3/site/current/page")).unwrap();
    succeeded(&fleet.undo(ALL));
    failed(&fleet.undo(ALL), 1, "rolled back already");
    assert_eq!(fleet.runs(), ["one two web1 two", "one two", "one two"]);
}

#[test]
fn a_halted_rollout_of_a_kept_build_protects_the_other_hosts_too() {
    let fleet = Fleet::new(&["one", "two", "three"]);
    fs::write(fleet.path("web1/broken"), "").unwrap();
    failed(&fleet.send("one", &format!("{ALL} --batch 1")), 1, "2 have not switched");
    failed(&fleet.undo("web2:site web3:site"), 1, "none of these hosts runs it");
    assert_eq!(fleet.pages(), ["one", "three", "three"]);
}

#[test]
fn a_repeated_undo_completes_the_first_one() {
    let fleet = Fleet::new(&["one", "two", "bad"]);
    let line = format!("{ALL} --batch 1");
    fs::write(fleet.path("web2/broken"), "").unwrap();
    failed(&fleet.undo(&line), 1, &format!("repeat the command with `--to {}`", fleet.digest(2)));
    assert_eq!(fleet.pages(), ["two", "two", "bad"]);

    fs::remove_file(fleet.path("web2/broken")).unwrap();
    succeeded(&fleet.undo(&line));
    assert_eq!(fleet.runs(), ["one two bad two", "one two bad two two", "one two bad two"]);
}

#[test]
fn a_repair_of_the_current_version_keeps_the_way_back() {
    let fleet = Fleet::new(&["one", "bad"]);
    fs::remove_file(fleet.path("web1/site/current/page")).unwrap();
    succeeded(&fleet.send("bad", ALL));
    assert_eq!(first(&fleet.run("release status web1:site --json"))["current"], 3);
    // As when the damaged copy is pruned.
    fs::remove_file(fleet.path("web1/site/versions/2/manifest")).unwrap();
    succeeded(&fleet.undo(ALL));
    assert_eq!(fleet.pages(), ["one"; 3]);
}

#[test]
fn a_forgotten_command_gets_a_warning_and_runs_when_the_deployment_is_repeated() {
    let fleet = Fleet::new(&["one"]);
    build(&fleet.0, "two");
    let forgotten = fleet.run("send --release build web1:site");
    succeeded(&forgotten);
    assert!(stderr(&forgotten).contains("has no --exec-after"), "{}", stderr(&forgotten));
    for _ in 0..2 {
        succeeded(&fleet.send("two", "web1:site"));
    }
    assert_eq!(fleet.runs()[0], "one two");
}

#[test]
fn a_failed_deployment_never_returns_to_a_withdrawn_version() {
    let fleet = Fleet::new(&["one", "bad"]);
    fs::write(fleet.path("web1/broken"), "").unwrap();
    failed(&fleet.undo("web1:site"), 1, "repeat the command");
    fs::remove_file(fleet.path("web1/broken")).unwrap();
    assert!(!fleet.send("web1", "web1:site --undo-on-failure").status.success());
    assert_eq!(fleet.pages()[0], "one");
}

#[test]
fn neither_an_abandoned_upload_nor_an_unwritable_record_prevents_an_undo() {
    let fleet = Fleet::new(&["one", "two"]);
    failed(&fleet.send("web1", &format!("{ALL} --batch 1")), 1, "2 have not switched");
    succeeded(&fleet.send("two", ALL));
    succeeded(&fleet.undo("web1:site web2:site"));

    let record = fleet.path("web3/site/.octopii-deployments");
    fs::remove_file(&record).unwrap();
    fs::create_dir(record).unwrap();
    succeeded(&fleet.undo("web3:site --to 1"));
    assert_eq!(fleet.pages(), ["one"; 3]);
}

#[test]
fn no_host_switches_unless_all_have_the_same_intact_target() {
    let fleet = Fleet::new(&["one"]);
    succeeded(&fleet.send("two", "web1:site web2:site"));
    succeeded(&fleet.send("other", "web3:site"));
    succeeded(&fleet.send("bad", ALL));
    failed(&fleet.undo(ALL), 1, "disagree about the previous version");
    let two = fleet.digest(2);
    failed(
        &fleet.undo(&format!("{ALL} --to 2")),
        1,
        &format!("differs between the hosts: pass `--to {two}`"),
    );

    let lacking = fleet.undo(&format!("{ALL} --to {two}"));
    failed(&lacking, 1, "no host has switched");
    assert!(stdout(&lacking).contains("web3:site  failed: has no version with the digest"));
    fs::remove_file(fleet.path("web2/site/versions/1/files/page")).unwrap();
    let damaged = fleet.undo(&format!("{ALL} --to 1"));
    failed(&damaged, 1, "no host has switched");
    let error = stdout(&damaged);
    assert!(error.contains("is damaged") && error.contains("page"), "{error}");
    assert_eq!(fleet.pages(), ["bad"; 3]);
}

#[test]
fn undo_works_without_a_record_and_says_that_it_runs_no_command() {
    // 0.1.6 writes the same directory, except for this file.
    let fleet = Fleet::new(&["one", "bad"]);
    fs::remove_file(fleet.path("web1/site/.octopii-deployments")).unwrap();
    // Earlier releases have not even recorded the last good version.
    crate::fixture::unpack("data-dir-4", &fleet.path("web2"));
    for line in ["release undo web1:site", "release undo web2:sent --to 1"] {
        let undo = fleet.command(line).env("OCTOPII_TRANSPORT", "ssh").output().unwrap();
        assert!(succeeded(&undo).contains("is back at version 1"));
        assert!(stderr(&undo).contains("no command is run"), "{}", stderr(&undo));
    }
}

#[test]
fn options_for_a_cluster_and_for_hosts_do_not_mix() {
    let fleet = Fleet::new(&[]);
    for (line, error) in [
        ("release undo web1:site --wait 1m", "--wait is for the release of a cluster"),
        ("release undo web1:site --interrupt", "--interrupt is for"),
        ("release --node 127.0.0.1:1 status web1:site", "--node is for"),
        ("release undo site --to 1", "use `release use`"),
        ("release undo site HOOK", "--exec-after needs ssh destinations"),
        ("release status site --no-upload", "--no-upload needs"),
        ("release list --transport ssh", "--transport ssh needs"),
        ("release status site web1:site", "name either"),
        ("release undo site shop", "name either"),
        ("release undo web1:site --to abc", "the number of a version"),
    ] {
        let output = fleet.run(line);
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(stderr(&output).contains(error), "{}", stderr(&output));
    }
}

#[test]
fn force_runs_the_command_again_and_keeps_the_way_back() {
    let fleet = Fleet::new(&["one", "two"]);
    let forced = succeeded(&fleet.send("two", &format!("{ALL} --force")));
    assert_eq!(forced.matches("the command has run again").count(), 3);
    assert_eq!(fleet.runs(), ["one two two"; 3]);

    fs::write(fleet.path("web1/broken"), "").unwrap();
    for options in ["--batch 1", "--batch 1 --undo-on-failure"] {
        let halted = fleet.send("two", &format!("{ALL} --force {options}"));
        failed(&halted, 1, "no host has changed its version: repeat the command");
    }
    assert_eq!(fleet.runs(), ["one two two two two", "one two two", "one two two"]);
    assert_eq!(first(&fleet.run("release status web1:site --json"))["ready"], false);

    fs::remove_file(fleet.path("web1/broken")).unwrap();
    succeeded(&fleet.undo(ALL));
    assert_eq!(fleet.pages(), ["one"; 3]);
}

#[test]
fn a_forced_command_runs_once_across_a_lost_login_and_does_not_block_the_status() {
    // As with a real ssh, the process on the host outlives a login with this profile.
    let relay = r#"mkfifo out$$; exec 3<&0; sh -c "$2" <&3 >out$$ 2>/dev/null & exec cat out$$"#;
    // Without it, nobody learns the result of the command.
    for (profile, result, code) in [(relay, "true", 0), (relay, "false", 1), ("", "true", 1)] {
        let fleet = Fleet::new(&[]);
        succeeded(&fleet.send("one", "web1:site"));
        fs::write(fleet.path("web1/profile"), profile).unwrap();
        let hook = format!(
            "cd; echo forced >>runs; until [ -e go ] || [ ! -e runs ]; do sleep 0.05; done; {result}"
        );
        let mut command = fleet.command("send --release --force build web1:site --exec-after");
        let mut sender = Running::spawn(command.arg(hook));
        eventually_blocking("the command begins", || fleet.runs()[0] == "one forced");
        let login = *logins(&fleet.0, "web1").last().unwrap();
        succeeded(&fleet.run("release status web1:site"));

        let before = logins(&fleet.0, "web1").len();
        signal(login, Signal::KILL);
        eventually_blocking("a new login", || logins(&fleet.0, "web1").len() > before);
        fs::write(fleet.path("web1/go"), "").unwrap();
        assert_eq!(sender.child.wait().unwrap().code(), Some(code));
        assert_eq!(fleet.runs()[0], "one forced");
    }
}
