//! `octopii release` and `send --release`.

mod undo_on_hosts;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::process::{Output, Stdio};

use octopii_testkit::eventually_blocking;
use rustix::process::Signal;
use serde_json::Value;

use crate::ssh::{add_hosts, logins};
use crate::{Home, Running, failed, free_addresses, signal, stderr, stdout, succeeded};

fn build(home: &Home, page: &str) {
    fs::create_dir_all(home.path().join("build")).unwrap();
    fs::write(home.path().join("build/page"), page).unwrap();
}

fn page(home: &Home, dir: &str) -> String {
    fs::read_to_string(home.path().join(dir).join("page")).unwrap()
}

fn first(output: &Output) -> Value {
    serde_json::from_str(succeeded(output).lines().next().unwrap()).unwrap()
}

/// Reads the standard error of a command, which must be a pipe, up to a line with `text`.
fn wait_for_log(command: &mut Running, text: &str) {
    let mut log = BufReader::new(command.child.stderr.as_mut().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains(text)), "the command has ended without {text:?}");
}

#[test]
fn a_follower_switches_only_to_checked_versions() {
    let (home, addr) = (Home::new(), free_addresses(1)[0].to_string());
    let member = format!("1={addr}");
    let mut node =
        home.start(&["node", "--data-dir", "n", "--id", "1", "--bind", &addr, "--member", &member]);
    assert_eq!(node.line()["event"], "ready");
    let command = |line: &str| {
        let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
        command.env("OCTOPII_NODES", &addr);
        command
    };
    let run = |line: &str| command(line).output().unwrap();
    let put = |page: &str, options: &str| {
        build(&home, page);
        first(&run(&format!("release put site build --json{options}")))["version"].as_u64().unwrap()
    };
    fs::create_dir(home.path().join("empty")).unwrap();
    failed(&run("release put site empty"), 1, "has no files");
    failed(&run("release status site"), 5, "there is no release site");
    let one = put("one", "");
    failed(&run("release follow site build"), 1, "contains other files");
    let hooks = ["--check", "test -s page", "--exec", "cat page >>../../../../reloads"];
    let mut follower = Running::spawn(command("release follow site live --label web").args(hooks));
    assert_eq!(follower.line()["version"], one);

    let two = put("two", " --stage --wait 60s");
    assert_eq!(page(&home, "live/current"), "one");
    failed(&run(&format!("release use site {two} --if-current 0")), 6, "nothing was changed");
    failed(&run("release use site 99999"), 5, "has no version 99999");
    succeeded(&run(&format!("release use site {two} --wait 60s")));
    assert_eq!(page(&home, "live/current"), "two");
    assert_eq!(first(&run("release undo site --wait 60s --json"))["version"], one);

    let broken = put("", " --stage");
    failed(&run(&format!("release use site {broken} --wait 60s")), 1, "web (version");
    assert_eq!(page(&home, "live/current"), "one");
    assert_eq!(fs::read_to_string(home.path().join("reloads")).unwrap(), "onetwoone");
    let status = first(&run("release status site --json"));
    assert!(
        status["followers"][0]["error"].as_str().unwrap().contains("check has failed"),
        "{status}"
    );
    let slow = command("release follow site slow --once --hook-timeout 100ms --check")
        .arg("sleep 60")
        .output();
    failed(&slow.unwrap(), 1, "--hook-timeout");

    succeeded(&run(&format!("release get site copy --version {two}")));
    assert_eq!(page(&home, "copy"), "two");
    assert_eq!(succeeded(&run("release verify site")).matches("intact").count(), 3);
    succeeded(&run("cluster backup file --releases mirror"));
    assert_eq!(page(&home, &format!("mirror/site/versions/{two}/files")), "two");
    failed(&run(&format!("release rm site {broken}")), 1, "is the current one");
    assert_eq!(first(&run("release list --json"))["current"], broken);
    succeeded(&run("release rm site --all"));
    assert_eq!(succeeded(&run("release list")), "");
}

#[test]
fn a_follower_leaves_at_sigterm_and_takes_a_new_certificate_at_sighup() {
    let (home, addr) = (Home::new(), free_addresses(1)[0].to_string());
    let command = |line: &str| {
        let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
        command.env("OCTOPII_NODES", &addr);
        command
    };
    let run = |line: &str| command(line).output().unwrap();
    let member = format!("1={addr}");
    let start = || {
        let mut node = home.start(&[
            "node",
            "--data-dir",
            "n",
            "--id",
            "1",
            "--bind",
            &addr,
            "--member",
            &member,
        ]);
        assert_eq!(node.line()["event"], "ready");
        node
    };
    let mut node = start();
    build(&home, "one");
    let issue = "cluster issue --authority state/local-authority.pem --role client --id 100";
    for name in ["site", "other"] {
        succeeded(&run(&format!("{issue} --follow {name} --out {name}.pem")));
    }
    let follow = || {
        let mut following = command("release follow site live --identity site.pem");
        following.env("OCTOPII_LOG", "octopii::advice=info");
        let follower = Running::spawn(following.stderr(Stdio::piped()));
        succeeded(&run("release put site build --wait 60s"));
        follower
    };
    let mut follower = follow();
    signal(follower.child.id(), Signal::TERM);
    assert!(follower.child.wait().unwrap().success());
    assert_eq!(first(&run("release status site --json"))["followers"], serde_json::json!([]));

    // Only the new certificate lacks the right, and only a new connection uses it.
    let mut follower = follow();
    fs::rename(home.path().join("other.pem"), home.path().join("site.pem")).unwrap();
    signal(follower.child.id(), Signal::HUP);
    wait_for_log(&mut follower, "the identity in site.pem is in use");
    node.kill();
    let _node = start();
    let status = eventually_blocking("the follower ends", || follower.child.try_wait().unwrap());
    assert_eq!(status.code(), Some(1));
}

#[test]
fn no_host_switches_unless_all_have_the_version() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2"]);
    let send = |second| {
        let hook = "cat page >>\"$HOME/reloads\"";
        home.run(&[
            "send",
            "-e",
            "sh login",
            "build",
            "web1:site",
            second,
            "--release",
            "--exec-after",
            hook,
        ])
    };
    build(&home, "one");
    succeeded(&send("web2:site"));
    build(&home, "two");
    // The home directory has foreign content.
    let refused = send("web2:.");
    failed(&refused, 1, "no host has switched");
    assert!(stdout(&refused).contains("contains other files"), "{}", stdout(&refused));
    assert_eq!(page(&home, "hosts/web1/site/current"), "one");
    succeeded(&send("web2:site"));
    assert_eq!(succeeded(&send("web2:site")).matches("unchanged").count(), 2);
    for host in ["hosts/web1", "hosts/web2"] {
        assert_eq!(page(&home, &format!("{host}/site/current")), "two");
        assert_eq!(fs::read_to_string(home.path().join(host).join("reloads")).unwrap(), "onetwo");
    }
}

#[test]
fn a_hook_shows_its_output_and_its_server_outlives_the_command() {
    let home = Home::new();
    add_hosts(&home, &["web1"]);
    build(&home, "one");
    let hook = "echo started; printf %02000d 0 | tr 0 @; echo; sleep 1; cd; (for i in $(seq 600); do [ -e go ] || sleep 0.1; done
                for line in 1 2 3; do echo $line || exit; sleep 0.1; done; touch alive) &";
    let sent = home.run(&[
        "send",
        "-e",
        "sh login",
        "build",
        "web1:site",
        "--release",
        "--exec-after",
        hook,
    ]);
    succeeded(&sent);
    fs::write(home.path().join("hosts/web1/go"), "").unwrap();
    let output = stderr(&sent);
    assert!(
        output.starts_with("web1: started\nweb1: @") && output.matches('@').count() == 2000,
        "{output}"
    );
    eventually_blocking("the server finishes", || home.path().join("hosts/web1/alive").exists());
}

#[test]
fn a_rollout_halts_shows_in_the_status_and_is_undone() {
    let home = Home::new();
    let addr = free_addresses(1)[0].to_string();
    let mut node = home.start(&[
        "node",
        "--data-dir",
        "n",
        "--id",
        "1",
        "--bind",
        &addr,
        "--member",
        &format!("1={addr}"),
    ]);
    assert_eq!(node.line()["event"], "ready");
    let command = |line: &str| {
        let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
        command.env("OCTOPII_NODES", &addr).env("USER", "ci");
        command
    };
    let run = |line: &str| command(line).output().unwrap();
    let follow = |name| {
        Running::spawn(
            command(&format!("release follow site {name} --label {name} --keep 2 --exec"))
                .arg("test -s page"),
        )
    };
    let _followers = [follow("web1"), follow("web2")];
    build(&home, "one");
    let one = first(&run("release put site build --json --wait 60s --expect 2"))["version"].clone();
    failed(&run("release put site build --wait 1s --expect 3"), 1, "only 2 of the 3 expected");
    assert!(
        stderr(&run("release put site build --batch 0%")).contains("percentage from 1% to 100%")
    );

    build(&home, "");
    failed(
        &run("release put site build --batch 50% --note oops --wait 60s"),
        1,
        "has halted (web1: ",
    );
    let status = succeeded(&run("release status site"));
    for text in
        ["has halted", "cause: web1", "undo site --batch 1`", "waits for its turn", "ci@", "oops"]
    {
        assert!(status.contains(text), "{status}");
    }
    let status = first(&run("release status site --json"));
    assert_eq!((&status["current"], &status["rollout"]["state"]), (&one, &Value::from("halted")));
    assert_eq!(first(&run("release undo site --batch 1 --wait 60s --json"))["version"], one);
    assert_eq!([page(&home, "web1/current"), page(&home, "web2/current")], ["one", "one"]);

    build(&home, "two");
    let page = home.path().join("build/page").canonicalize().unwrap();
    std::os::unix::fs::symlink(page, home.path().join("build/link")).unwrap();
    let published = run("release put site build --batch 1 --undo-on-failure --wait 60s");
    assert!(succeeded(&published).contains("has reached 2 followers"));
    assert!(stderr(&published).contains("the symlink link -> /"), "{}", stderr(&published));
}

#[test]
fn hosts_switch_in_batches_and_go_back_after_a_failure() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2", "web3"]);
    let send = |options: &[&str]| {
        // The lock fails a second command at the same time, also during the rollback.
        let hook = "mkdir ~/../lock && sleep 0.1 && rmdir ~/../lock && ! grep -q ${HOME##*/} page";
        let hosts =
            ["send", "-e", "sh login", "build", "web1:site", "web2:site", "web3:site", "--release"];
        home.run(&[&hosts[..], &["--batch", "1", "--exec-after", hook], options].concat())
    };
    let pages =
        || ["web1", "web2", "web3"].map(|host| page(&home, &format!("hosts/{host}/site/current")));
    build(&home, "one");
    succeeded(&send(&[]));
    build(&home, "web2");
    failed(&send(&[]), 1, "1 of 3 hosts failed, so 1 have not switched");
    assert_eq!(pages(), ["web2", "web2", "one"]);
    // The host that the earlier command has switched goes back too.
    failed(&send(&["--undo-on-failure"]), 1, "all hosts are on their earlier version");
    assert_eq!(pages(), ["one"; 3]);

    fs::remove_file(home.path().join("build/page")).unwrap();
    fs::write(home.path().join("outside"), "two").unwrap();
    std::os::unix::fs::symlink("../outside", home.path().join("build/page")).unwrap();
    failed(&send(&[]), 1, "build/page -> ../outside leads out of the source");
    assert_eq!(pages(), ["one"; 3]);
    succeeded(&send(&["--copy-unsafe-links"]));
    assert_eq!(pages(), ["two"; 3]);
}

#[test]
fn hosts_get_no_version_that_is_incomplete_or_more_open_than_its_source() {
    let home = Home::new();
    add_hosts(&home, &["web1"]);
    let send = || home.run(&["send", "-q", "-e", "sh login", "build", "web1:site", "--release"]);
    build(&home, "one");
    succeeded(&send());

    build(&home, "two");
    let socket = home.path().join("build/socket");
    drop(UnixListener::bind(&socket).unwrap());
    failed(&send(), 1, "build/socket: a release cannot contain");
    fs::remove_file(socket).unwrap();

    fs::set_permissions(home.path().join("build"), fs::Permissions::from_mode(0o700)).unwrap();
    failed(&send(), 1, "run `chmod go+rx build`");
    assert_eq!(page(&home, "hosts/web1/site/current"), "one");
}

#[test]
fn hosts_roll_back_while_the_output_is_blocked() {
    let home = Home::new();
    add_hosts(&home, &["web1"]);
    let hook = "echo $(cat page) >>~/runs; grep -q one page";
    let line = ["send", "-q", "-e", "sh login", "build", "web1:site", "--release"];
    let line = [&line[..], &["--undo-on-failure", "--exec-after", hook]].concat();
    build(&home, "one");
    succeeded(&home.run(&line));

    let (mut reader, mut full) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&full, true).unwrap();
    while full.write(&[b' '; 4096]).is_ok() {}
    rustix::io::ioctl_fionbio(&full, false).unwrap();
    build(&home, "two");
    let mut sender = home.command(&line).stdout(full).stderr(Stdio::null()).spawn().unwrap();
    let runs = || fs::read_to_string(home.path().join("hosts/web1/runs")).unwrap();
    eventually_blocking("the rollback", || runs() == "one\ntwo\none\n");

    let mut printed = String::new();
    reader.read_to_string(&mut printed).unwrap();
    assert!(printed.contains("failed: has switched") && printed.contains("is back at version 1"));
    assert_eq!(sender.wait().unwrap().code(), Some(1));
}

/// Stops a sender whose standard error is a pipe, and waits until it has handled the signal.
fn terminate(sender: &mut Running) {
    signal(sender.child.id(), Signal::TERM);
    wait_for_log(sender, "waiting for the commands");
}

#[test]
fn a_stopped_sender_cuts_no_command_in_half() {
    for stop in [terminate, Running::kill] {
        let home = Home::new();
        add_hosts(&home, &["web1", "web2"]);
        build(&home, "one");
        let hook = "cd; touch begun; until [ -e go ]; do sleep 0.05; done; echo output; sleep 0.5; touch ended";
        let line = [
            "send",
            "-e",
            "sh login",
            "build",
            "web1:site",
            "web2:site",
            "--release",
            "--batch",
            "1",
        ];
        let mut sender =
            Running::spawn(home.command(&line).args(["--exec-after", hook]).stderr(Stdio::piped()));
        let host = home.path().join("hosts/web1");
        eventually_blocking("the command begins", || host.join("begun").exists());
        stop(&mut sender);
        fs::write(host.join("go"), "").unwrap();
        eventually_blocking("the command ends", || host.join("ended").exists());
        assert!(!sender.child.wait().unwrap().success());
        assert!(!home.path().join("hosts/web2/site/current").exists());
    }
}

/// Sends the build `two` to two hosts, and calls `disturb` while the second one runs its command,
/// which then ends with `result`. The sender runs under `env` with these `signal_options`.
fn disturb_last_batch(
    signal_options: &[&str],
    result: &str,
    disturb: fn(&Home, &mut Running),
) -> (Option<i32>, [String; 2]) {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2"]);
    let line = ["send", "-e", "sh login", "build", "web1:site", "web2:site", "--release"];
    build(&home, "one");
    succeeded(&home.run(&line));

    build(&home, "two");
    // A hook that has lost its login can outlive the directory of the test.
    let hook = format!(
        "[ $(cat page)${{HOME##*/}} = twoweb2 ] || exit 0; cd; touch begun; until [ -e go ] || [ ! -e begun ]; do sleep 0.05; done; {result}"
    );
    let options = ["--batch", "1", "--undo-on-failure", "--exec-after", &hook];
    let mut command = home.program("env", signal_options);
    command.arg(env!("CARGO_BIN_EXE_octopii")).args(line).args(options);
    let mut sender = Running::spawn(command.stderr(Stdio::piped()));
    eventually_blocking("the last batch begins", || home.path().join("hosts/web2/begun").exists());
    disturb(&home, &mut sender);
    fs::write(home.path().join("hosts/web2/go"), "").unwrap();
    let code = sender.child.wait().unwrap().code();
    (code, ["web1", "web2"].map(|host| page(&home, &format!("hosts/{host}/site/current"))))
}

#[test]
fn a_signal_does_not_prevent_the_rollback() {
    let (code, pages) = disturb_last_batch(&[], "false", |_, sender| terminate(sender));
    assert_eq!((code, pages), (Some(1), ["one", "one"].map(str::to_owned)));
}

/// Both the shell and the kernel signal a command whose terminal closes.
#[cfg(target_os = "linux")]
#[test]
fn a_closed_terminal_does_not_prevent_the_rollback() {
    let (code, pages) = disturb_last_batch(&["--default-signal=HUP"], "false", |_, sender| {
        signal(sender.child.id(), Signal::HUP);
        wait_for_log(sender, "waiting for the commands");
        drop(sender.child.stderr.take());
        signal(sender.child.id(), Signal::HUP);
    });
    assert_eq!((code, pages), (Some(1), ["one", "one"].map(str::to_owned)));
}

#[cfg(target_os = "linux")]
#[test]
fn a_closed_terminal_stops_nothing_under_nohup() {
    let (code, pages) = disturb_last_batch(&["--ignore-signal=HUP"], "true", |_, sender| {
        let status = fs::read_to_string(format!("/proc/{}/status", sender.child.id())).unwrap();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:\t")).unwrap();
        assert_eq!(u64::from_str_radix(ignored, 16).unwrap() & 1, 1, "SIGHUP has a handler");
        signal(sender.child.id(), Signal::HUP);
    });
    assert_eq!((code, pages), (Some(0), ["two", "two"].map(str::to_owned)));
}

#[test]
fn a_lost_login_is_no_failure_of_the_version() {
    let (code, pages) = disturb_last_batch(&[], "true", |home, _| {
        for host in ["web1", "web2"] {
            signal(logins(home, host)[1], Signal::KILL);
        }
        eventually_blocking("a new login", || logins(home, "web2").len() > 2);
    });
    assert_eq!((code, pages), (Some(0), ["two", "two"].map(str::to_owned)));
}

#[test]
fn a_host_may_lose_its_login_while_another_one_receives_the_version() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2"]);
    build(&home, "one");
    fs::write(home.path().join("build/large"), crate::noise(3 << 20)).unwrap();
    let line =
        ["send", "-e", "sh login", "--release", "--exec-after", "true", "build", "web1:site"];
    succeeded(&home.run(&line));

    let more = ["web2:site", "--undo-on-failure", "--limit-rate", "1M"];
    let mut sender = Running::spawn(home.command(&line).args(more));
    let versions = home.path().join("hosts/web2/site/versions");
    let has_begun = || versions.read_dir().is_ok_and(|mut names| names.next().is_some());
    eventually_blocking("the upload begins", has_begun);
    crate::signal_if_running(logins(&home, "web1")[1], Signal::KILL);
    assert!(sender.child.wait().unwrap().success());
    assert_eq!(page(&home, "hosts/web2/site/current"), "one");
}

#[test]
fn a_rollback_waits_for_no_silent_host_and_includes_it_when_it_returns() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2"]);
    let line = ["send", "-e", "sh login", "build", "web1:site", "web2:site", "--release"];
    let pages = || ["web1", "web2"].map(|host| page(&home, &format!("hosts/{host}/site/current")));
    let on_hosts = |path: &str| home.path().join("hosts").join(path);
    build(&home, "one");
    succeeded(&home.run(&line));

    build(&home, "two");
    let hook =
        "grep -q one page && exit; cd; touch begun; until [ -e ../go ]; do sleep 0.05; done; false";
    let options = ["--undo-on-failure", "--exec-after", hook];
    let mut sender = Running::spawn(home.command(&line).args(options).stderr(Stdio::piped()));
    let have_begun = || on_hosts("web1/begun").exists() && on_hosts("web2/begun").exists();
    eventually_blocking("both commands begin", have_begun);
    fs::write(on_hosts("web2/profile"), "until [ -e awake ]; do sleep 0.05; done").unwrap();
    signal(logins(&home, "web2")[1], Signal::KILL);
    fs::write(on_hosts("go"), "").unwrap();
    eventually_blocking("web1 is back", || pages() == ["one", "two"]);

    fs::write(on_hosts("web2/awake"), "").unwrap();
    assert_eq!(sender.child.wait().unwrap().code(), Some(1));
    assert_eq!(pages(), ["one", "one"]);
}

#[test]
fn a_host_without_a_turn_goes_back_only_if_its_command_has_failed() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2", "web3"]);
    let send = |options: &[&str]| {
        let hosts =
            ["send", "-e", "sh login", "build", "web1:site", "web2:site", "web3:site", "--release"];
        home.run(&[&hosts[..], &["--exec-after", "! grep -q ${HOME##*/} page"], options].concat())
    };
    build(&home, "one");
    succeeded(&send(&[]));
    build(&home, "web1 web2");
    failed(&send(&[]), 1, "2 of 3 hosts have not completed");
    failed(&send(&["--batch", "1", "--undo-on-failure"]), 1, "1 have not rolled back");
    let pages =
        ["web1", "web2", "web3"].map(|host| page(&home, &format!("hosts/{host}/site/current")));
    assert_eq!(pages, ["one", "one", "web1 web2"]);
}
