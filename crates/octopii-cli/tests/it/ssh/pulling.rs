//! `get` and `ls` with a host.

use super::*;

#[test]
fn a_pull_updates_the_same_directory_and_ls_lists() {
    for host in [WITH_UDP, "web1"] {
        let scene = Scene::new(&[host]);
        for content in ["first", "the second"] {
            scene.put(format!("hosts/{host}/etc/conf"), content);
            for (destination, copy) in [("backups/", "backups/etc/conf"), ("copy", "copy/conf")] {
                succeeded(&scene.run(&["get", &format!("{host}:etc"), destination]));
                assert_eq!(scene.text(copy), content);
            }
        }
        let listed = objects(&scene.run(&["ls", &format!("{host}:"), "--json"]));
        assert!(listed.iter().all(|entry| entry["name"].is_string()), "{listed:?}");
        assert!(listed.iter().any(|entry| entry["name"] == "etc"), "{listed:?}");
    }
}

#[test]
fn a_pulled_file_replaces_its_copy_or_goes_to_a_pipe() {
    let scene = Scene::new(&["vault"]);
    let name = OsStr::from_bytes(b"it's $(x) \\xff \xff");
    let from = [b"vault:~/dumps/", name.as_bytes()].concat();
    for content in ["first", "the second"] {
        scene.put(Path::new("hosts/vault/dumps").join(name), content);
        succeeded(&scene.command(&["get"]).arg(OsStr::from_bytes(&from)).output().unwrap());
        assert_eq!(scene.text(name), content);
        let piped =
            scene.command(&["get"]).arg(OsStr::from_bytes(&from)).arg("-").output().unwrap();
        assert_eq!(succeeded(&piped), content);
    }
}

#[test]
fn a_pull_changes_an_existing_directory_only_if_it_asks_for_a_directory() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/notes/index.html", "from the host");
    // The user may expect a file, and `site` as its place.
    succeeded(&scene.run(&["get", "web1:notes", "site"]));
    assert_eq!(scene.text("site/index.html"), "index");
    succeeded(&scene.run(&["get", "web1:notes/", "site"]));
    assert_eq!(
        (scene.text("site/index.html"), scene.text("site/css/main.css")),
        ("from the host".into(), "css".into())
    );
    succeeded(&scene.run(&["get", "--delete", "web1:notes/", "site"]));
    assert!(!scene.path("site/css").exists());
}

#[test]
fn a_watching_pull_survives_a_lost_login() {
    let scene = Scene::new(&["web1"]);
    scene.put("hosts/web1/logs/today", "first");
    let _watching =
        Running::spawn(&mut scene.command(&["get", "--watch", "--retries", "0", "web1:logs"]));
    eventually_blocking("the directory arrives", || scene.text("logs/today") == "first");
    scene.end_login("web1");
    eventually_blocking("the next login", || scene.logins("web1").len() > 1);
    scene.put("hosts/web1/logs/today", "the second");
    eventually_blocking("the change arrives", || scene.text("logs/today") == "the second");
}

/// The home directory of a host can have any name, such as `site`.
#[test]
fn a_host_does_not_choose_the_name_of_a_pull() {
    let scene = Scene::new(&["site"]);
    scene.put("hosts/site/index.html", "from the host");
    for source in ["site:", "site:~", "site:."] {
        failed(&scene.run(&["get", "--delete", source]), 1, "--as");
    }
    let with_slash = scene.run(&["get", "site:", "--as", "a/b"]);
    assert_eq!(with_slash.status.code(), Some(2));
    assert!(stderr(&with_slash).contains("a name without a slash"), "{with_slash:?}");
    let latin1 = OsStr::from_bytes(b"caf\xe9");
    succeeded(&scene.command(&["get", "site:", "--as"]).arg(latin1).output().unwrap());
    succeeded(&scene.run(&["get", "site:", "--as", "copy"]));
    assert_eq!(scene.text("copy/index.html"), "from the host");
    assert_eq!(scene.text("site/index.html"), "index");
}
