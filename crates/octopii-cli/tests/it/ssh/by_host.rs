//! `get --by-host` collects from many hosts.

use super::*;

fn scene() -> Scene {
    let scene = Scene::empty(&["web1", "web2", "bare"]);
    for host in ["web1", "web2"] {
        scene.put(format!("hosts/{host}/log/app/access.log"), host);
        scene.put(format!("hosts/{host}/motd"), host);
    }
    scene
}

#[test]
fn each_host_fills_its_own_directory() {
    let scene = scene();
    let printed =
        succeeded(&scene.line("get --by-host web1:log/app web2:log/*/*.log web1:motd in"));
    assert_eq!([scene.names("in/web1"), scene.names("in/web2")], ["app motd", "access.log"]);
    assert_eq!(scene.text("in/web1/app/access.log"), "web1");
    assert_eq!(scene.text("in/web2/access.log"), "web2");
    assert!(printed.contains("2 of 2 fetched") && printed.contains("1 of 1 fetched"), "{printed}");
}

#[test]
fn bad_hosts_stop_no_other_and_are_counted() {
    let scene = scene();
    let output = scene.line("get --json --by-host unknown:log/app bare:log/app web2:log/app in/");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!([scene.names("in"), scene.text("in/web2/app/access.log")], ["web2", "web2"]);

    let printed = stdout(&output);
    let summary = printed.lines().find(|line| line.contains(r#""summary""#)).unwrap();
    let summary: Value = serde_json::from_str(summary).unwrap();
    let hosts = summary["destinations"].as_array().unwrap().iter();
    let counts = hosts.map(|it| format!("{} {} {}", it["reached"], it["sent"], it["failed"]));
    assert_eq!(Vec::from_iter(counts), ["false 0 1", "true 0 1", "true 1 0"]);
}

#[test]
fn a_silent_host_delays_no_other() {
    let scene = scene();
    scene.put("hosts/web1/profile", "until [ -e awake ]; do sleep 0.05; done");
    let mut command = scene.command(&["get", "--by-host", "web1:motd", "web2:motd", "in"]);
    let fetcher = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    eventually_blocking("web2 has sent its file", || scene.path("in/web2/motd").exists());
    scene.put("hosts/web1/awake", "");
    succeeded(&fetcher.wait_with_output().unwrap());
    assert_eq!(scene.text("in/web1/motd"), "web1");
}

#[test]
fn delete_stays_inside_the_copy_of_each_host() {
    let scene = scene();
    let line = "get --by-host --delete web1:log/app web2:log/app in";
    succeeded(&scene.line(line));
    for path in ["in/web1/app/old", "in/web1/mine", "in/web3/app/access.log"] {
        scene.put(path, "");
    }
    succeeded(&scene.line(line));
    let left = ["in", "in/web1", "in/web1/app"].map(|dir| scene.names(dir));
    assert_eq!(left, ["web1 web2 web3", "app mine", "access.log"]);
}

#[test]
fn a_quiet_failure_names_its_host() {
    let output = scene().line("get -q --by-host web1:log/*/*.log bare:log/*/*.log in");
    assert!(stderr(&output).contains("bare:log/*/*.log: nothing matches"), "{output:?}");
}

#[test]
fn a_stopped_fetch_counts_the_unfinished_sources() {
    let scene = scene();
    fs::write(scene.path("hosts/web1/dump"), noise(8 << 20)).unwrap();
    let line = "get --by-host --limit-rate 1K web1:motd web1:dump in";
    let mut command = scene.command(&Vec::from_iter(line.split(' ')));
    let fetcher = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    eventually_blocking("the second file has begun", || {
        !resuming::hidden(&scene.path("in/web1")).is_empty() && scene.path("in/web1/motd").exists()
    });
    signal(fetcher.id(), Signal::INT);
    let output = fetcher.wait_with_output().unwrap();
    assert!(stdout(&output).contains(" of 2 fetched"), "{output:?}");
}
