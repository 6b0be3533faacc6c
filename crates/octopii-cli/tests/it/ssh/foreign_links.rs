//! Root follows no symlink of another user who does not own its target.

use std::os::unix::fs::{MetadataExt, chown, lchown};

use super::mistakes::usage_error;
use super::*;
use crate::free_addresses;

const USER: u32 = 4242;

/// Lets another user put a link to the directory `etc` beside `path` in its place.
fn plant(scene: &Scene, path: &str) {
    let link = scene.path(path);
    if link.exists() {
        fs::rename(&link, link.with_extension("old")).unwrap();
    }
    symlink("etc", &link).unwrap();
    lchown(&link, Some(USER), None).unwrap();
}

fn with_secrets() -> Scene {
    let scene = Scene::new(&["web1", "web2"]);
    for home in [".", "hosts/web1"] {
        scene.put(format!("{home}/etc/secret"), "index.html");
        plant(&scene, &format!("{home}/planted"));
    }
    scene.put("hosts/web2/page", "");
    scene
}

#[test]
#[ignore = "needs root: just system-tests"]
fn a_typed_path_through_the_link_of_another_user_is_refused() {
    let scene = with_secrets();
    let lines = [
        "send planted/secret web2:in/",
        "send site web1:planted/",
        "send site web1:planted/live --release",
        "send site web2: --exclude-from planted/secret",
        "send site web2: --files-from planted/secret",
        "send --from web1 planted/secret web2:in/",
        "send --from web1 pl*/secret web2:in/",
        "send --from web2 page web1:planted/",
        "get web1:planted/secret in/",
        "get web1:etc/secret planted/new/",
        "ls web1:planted",
    ];
    let mut refused = Vec::from_iter(lines.map(|line| scene.line(line)));
    refused.push(scene.line("send planted web2: --watch"));
    for line in ["recv planted --bind 127.0.0.1:0", "share planted --bind 127.0.0.1:0"] {
        refused.push(scene.home.run(&Vec::from_iter(line.split(' '))));
    }
    for output in refused {
        let error = usage_error(&output);
        assert!(error.contains("planted belongs to user 4242"), "{error}");
        assert!(error.contains("--insecure-links"), "{error}");
    }
    // Neither a further source nor a wildcard leads there.
    for line in ["get web1:etc web1:planted/secret more/", "get web1:p*/secret more/"] {
        let output = scene.line(line);
        assert!(!output.status.success() && stderr(&output).contains("user 4242"), "{output:?}");
    }
    assert_eq!(scene.names("more"), "etc");
    assert_eq!([scene.names("etc"), scene.names("hosts/web1/etc")], ["secret"; 2]);
    assert!(!scene.path("in").exists() && !scene.path("hosts/web2/in").exists());

    for line in lines {
        succeeded(&scene.line(&format!("{line} --insecure-links")));
    }
    chown(scene.path("etc"), Some(USER), None).unwrap();
    assert_eq!(scene.warnings(&["send", "planted/secret", "web2:in/"]), [""; 0]);
}

#[test]
#[ignore = "needs root: just system-tests"]
fn copy_links_fails_at_the_link_of_another_user() {
    let scene = with_secrets();
    scene.put("site/etc/secret", "");
    plant(&scene, "site/planted");
    assert_eq!(scene.line("send -L site web2:").status.code(), Some(1));
    assert_eq!(scene.names("hosts/web2/site"), "css etc index.html");
    succeeded(&scene.line("send -L site web2: --insecure-links"));
    assert_eq!(scene.names("hosts/web2/site/planted"), "secret");
}

#[test]
#[ignore = "needs root: just system-tests"]
fn no_file_is_linked_from_behind_the_link_of_another_user() {
    let scene = with_secrets();
    succeeded(&scene.line("send site web1:etc/"));
    let names = || scene.path("hosts/web1/etc/site/index.html").metadata().unwrap().nlink();
    let output = scene.line("send site web1:monday/ --link-dest ../../planted/site");
    assert!(stderr(&output).contains("user 4242"), "{output:?}");
    assert_eq!(names(), 1);
    succeeded(
        &scene.line("send site web1:friday/ --link-dest ../../planted/site --insecure-links"),
    );
    assert_eq!(names(), 2);
}

#[test]
#[ignore = "needs root: just system-tests"]
fn a_link_that_appears_after_the_start_is_not_followed() {
    let scene = with_secrets();
    let addresses = free_addresses(2);
    let inbox = addresses[0].to_string();
    let share = addresses[1].to_string();
    scene.put("public/page", "");
    let _receiver = scene.home.start(&["recv", "in", "--bind", &inbox]);
    let _share = scene.home.start(&["share", "public", "--bind", &share]);
    plant(&scene, "in");
    plant(&scene, "public");
    for line in [
        format!("send login {inbox}"),
        format!("send site {inbox}"),
        format!("get {share}:public/secret stolen"),
    ] {
        assert_eq!(scene.line(&line).status.code(), Some(1), "{line}");
    }
    assert_eq!(scene.names("etc"), "secret");
    assert!(!scene.path("stolen").exists());

    // The link appears during the login, after the command has checked its sources.
    scene.put("own/secret", "harmless");
    let swap = format!("mv own own.old; ln -s etc own; chown -h {USER} own");
    scene.put("hosts/web2/profile", format!("(cd \"$base\"; {swap})"));
    assert_eq!(scene.line("send own/secret web2:").status.code(), Some(1));
    assert!(!scene.path("hosts/web2/secret").exists());
}
