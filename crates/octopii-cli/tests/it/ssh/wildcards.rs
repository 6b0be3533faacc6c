//! A wildcard on another machine has the matches of a shell, or the command fails.

use super::*;
use crate::free_addresses;

/// Has the logs of two applications. One of them is behind a link.
fn with_linked_directory() -> Scene {
    let scene = Scene::new(&["web1", "web2"]);
    scene.put("hosts/web1/apps/shop/shop.log", "shop");
    scene.put("hosts/web1/disk/blog/blog.log", "blog");
    for (link, target) in
        [("blog", "../disk/blog"), ("gone", "nowhere"), ("a.log", "shop/shop.log")]
    {
        symlink(target, scene.path("hosts/web1/apps").join(link)).unwrap();
    }
    scene
}

#[test]
fn a_wildcard_over_ssh_follows_a_link_to_a_directory() {
    let scene = with_linked_directory();
    succeeded(&scene.line("get web1:apps/*/*.log in/"));
    assert_eq!(scene.names("in"), "blog.log shop.log");
    succeeded(&scene.line("get web1:apps/*/ dirs/"));
    assert_eq!([scene.names("dirs"), scene.text("dirs/blog/blog.log")], ["blog shop", "blog"]);
    succeeded(&scene.line("send --from web1 apps/*/*.log web2:in/"));
    assert_eq!(scene.names("hosts/web2/in"), "blog.log shop.log");

    let listed = succeeded(&scene.line("ls web1:apps/*/*.log"));
    let names = listed.lines().map(|line| line.rsplit(' ').next().unwrap());
    assert_eq!(Vec::from_iter(names), ["blog/blog.log", "shop/shop.log"]);
}

#[test]
fn a_wildcard_fails_at_a_link_in_a_share() {
    let scene = with_linked_directory();
    let address = free_addresses(1)[0].to_string();
    let _share = scene.home.start(&["share", "hosts/web1/apps", "--bind", &address]);
    for line in [format!("get -q {address}:apps/*/*.log in/"), format!("ls {address}:apps/*/*")] {
        let output = scene.line(&line);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(stderr(&output).contains("the symlink \"apps/blog\""), "{output:?}");
    }
    assert_eq!(scene.names("in"), "shop.log");
    assert_eq!(scene.line(&format!("get {address}:apps/blog/blog.log in/")).status.code(), Some(1));
}

#[test]
fn a_source_host_fails_at_a_directory_that_it_cannot_search() {
    let scene = Scene::new(&["web1", "web2"]);
    scene.drop_privileges();
    for dir in ["open", "private"] {
        scene.put(format!("hosts/web1/log/{dir}/app/{dir}.log"), "");
    }
    scene.set_mode("hosts/web1/log/private", 0o000);
    let outputs = ["log/*/app/*.log", "log/*/app"]
        .map(|pattern| scene.line(&format!("send --from web1 {pattern} web2:")));
    scene.set_mode("hosts/web1/log/private", 0o700);
    for output in outputs {
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(stderr(&output).contains("log/private"), "{output:?}");
    }
}

#[test]
fn a_wildcard_matches_shares_in_any_order() {
    let scene = with_linked_directory();
    let address = free_addresses(1)[0].to_string();
    let _share = scene.home.start(&["share", "site", "hosts/web1/disk", "--bind", &address]);
    succeeded(&scene.line(&format!("get {address}:* in/")));
    assert_eq!(scene.names("in"), "disk site");
}

#[test]
fn a_pattern_excludes_a_match_that_cannot_be_read() {
    let scene = Scene::new(&["web1", "web2"]);
    scene.drop_privileges();
    for path in ["file", "lost+found/file"] {
        scene.put(format!("hosts/web1/data/{path}"), "");
    }
    scene.set_mode("hosts/web1/data/lost+found", 0o000);
    let outputs = ["get web1:data/* in/", "send --from web1 data/* web2:"]
        .map(|line| scene.line(&format!("{line} --exclude lost+found/")));
    scene.set_mode("hosts/web1/data/lost+found", 0o700);
    outputs.iter().for_each(|output| drop(succeeded(output)));
}

#[test]
fn patterns_protect_a_source_that_becomes_a_directory() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/first", noise(3_000_000));
    for path in ["hosts/web1/next", "in/next/own.env"] {
        scene.put(path, "");
    }
    let line =
        "get --limit-rate 1M --existing replace --delete --exclude *.env web1:first web1:next in";
    let mut command = scene.command(&Vec::from_iter(line.split(' ')));
    let fetcher = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    eventually_blocking("the first file has begun", || scene.names("in") != "next");
    fs::remove_file(scene.path("hosts/web1/next")).unwrap();
    for name in ["page", "secret.env"] {
        scene.put(format!("hosts/web1/next/{name}"), "");
    }
    let output = fetcher.wait_with_output().unwrap();
    let names = scene.names("in/next");
    assert!(names.contains("own.env") && !names.contains("secret"), "{names}: {output:?}");
}

#[test]
fn a_file_that_becomes_a_directory_is_not_sent() {
    let scene = Scene::new(&["web1"]);
    scene.put("next", "");
    scene.put("hosts/web1/profile", "until [ -e awake ]; do sleep 0.05; done");
    let mut command = scene.command(&["send", "--exclude", "*.env", "site", "next", "web1:in/"]);
    let sender = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    eventually_blocking("the plan is made", || !scene.logins("web1").is_empty());
    fs::remove_file(scene.path("next")).unwrap();
    scene.put("next/secret.env", "");
    scene.put("hosts/web1/awake", "");
    let output = sender.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(scene.names("hosts/web1/in"), "site");
}
