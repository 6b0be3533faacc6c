//! `octopii release` and `send --release`.

use std::fs;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::ssh::add_hosts;
use crate::{Home, Running, failed, free_addresses, stderr, stdout, succeeded};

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
    failed(&run("release follow site build"), 1, "has other content");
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
    assert!(status["followers"][0]["error"].as_str().unwrap().contains("check has failed"), "{status}");
    let slow =
        command("release follow site slow --once --hook-timeout 100ms --check").arg("sleep 60").output();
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
        let mut node =
            home.start(&["node", "--data-dir", "n", "--id", "1", "--bind", &addr, "--member", &member]);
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
        let follower = Running::spawn(&mut command("release follow site live --identity site.pem"));
        succeeded(&run("release put site build --wait 60s"));
        follower
    };
    let signal = |name, follower: &Running| {
        assert!(home.program("kill", &[name, &follower.child.id().to_string()]).status().unwrap().success());
    };
    let mut follower = follow();
    signal("-TERM", &follower);
    assert!(follower.child.wait().unwrap().success());
    assert_eq!(first(&run("release status site --json"))["followers"], serde_json::json!([]));

    // Only the new certificate lacks the right, and only a new connection uses it.
    let mut follower = follow();
    fs::rename(home.path().join("other.pem"), home.path().join("site.pem")).unwrap();
    signal("-HUP", &follower);
    succeeded(&run("release status site"));
    node.kill();
    let _node = start();
    let end = Instant::now() + Duration::from_secs(60);
    while follower.child.try_wait().unwrap().is_none() && Instant::now() < end {
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(follower.child.try_wait().unwrap().map(|it| it.code()), Some(Some(1)));
}

#[test]
fn no_host_switches_unless_all_have_the_version() {
    let home = Home::new();
    add_hosts(&home, &["web1", "web2"]);
    let send = |second| {
        let hook = "cat page >>\"$HOME/reloads\"";
        home.run(&["send", "-e", "sh login", "build", "web1:site", second, "--release", "--exec-after", hook])
    };
    build(&home, "one");
    succeeded(&send("web2:site"));
    build(&home, "two");
    // The home directory has foreign content.
    let refused = send("web2:.");
    failed(&refused, 1, "no host has switched");
    assert!(stdout(&refused).contains("has other content"), "{}", stdout(&refused));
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
    let sent = home.run(&["send", "-e", "sh login", "build", "web1:site", "--release", "--exec-after", hook]);
    succeeded(&sent);
    fs::write(home.path().join("hosts/web1/go"), "").unwrap();
    let output = stderr(&sent);
    assert!(output.starts_with("web1: started\nweb1: @") && output.matches('@').count() == 2000, "{output}");
    let end = Instant::now() + Duration::from_secs(30);
    while !home.path().join("hosts/web1/alive").exists() {
        assert!(Instant::now() < end, "the server has died");
        std::thread::sleep(Duration::from_millis(20));
    }
}
