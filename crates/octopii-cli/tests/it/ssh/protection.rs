//! An existing entry keeps its type, owner and protection, and no copy grants more than its source.

use std::os::unix::fs::{MetadataExt, chown, lchown};

use super::resuming::{start, stop};
use super::routes::Route;
use super::*;

fn chmod(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: impl AsRef<Path>) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn put(scene: &Scene, path: impl AsRef<Path>, content: impl AsRef<[u8]>, mode: u32) {
    scene.put(&path, content);
    chmod(scene.path(path), mode);
}

#[test]
fn group_and_others_gain_permissions_only_on_request() {
    for route in Route::all() {
        let scene = &route.scene;
        let files = [
            (".env", 0o644, 0o600, 0o600),
            ("keys/large", 0o644, 0o640, 0o640),
            ("script", 0o755, 0o640, 0o750),
            ("closed", 0o600, 0o644, 0o600),
        ];
        for (name, of_source, of_copy, _) in files {
            let len = if name == "keys/large" { 2 << 20 } else { 9 };
            put(scene, route.source(name), noise(len), of_source);
            put(scene, route.copy(name), "old", of_copy);
        }
        chmod(route.source("keys"), 0o755);
        chmod(route.copy("keys"), 0o700);

        // The second transfer finds the files unchanged.
        for _ in 0..2 {
            succeeded(&route.run(&[]));
            for (name, .., expected) in files {
                assert_eq!(mode(route.copy(name)), expected, "{} {name}", route.name);
            }
            assert_eq!(mode(route.copy("keys")), 0o700, "{}", route.name);
        }

        succeeded(&route.run(&["-p"]));
        for (name, of_source, ..) in files {
            assert_eq!(mode(route.copy(name)), of_source, "{} {name}", route.name);
        }
        assert_eq!(mode(route.copy("keys")), 0o755, "{}", route.name);
    }
}

#[test]
fn single_files_keep_their_mode_too() {
    let many: String = (0..20).map(|n| format!(" {n}")).collect();
    for (source, copy, line) in [
        ("key", "hosts/web1/key", "send key web1:".to_owned()),
        ("key", "hosts/web1/key", format!("send key{many} web1:")),
        ("hosts/web1/key", "key", "get web1:key ./".to_owned()),
        ("hosts/web2/key", "hosts/web1/key", "send --from web2 key web1:".to_owned()),
    ] {
        let scene = Scene::empty(&["web1", "web2"]);
        (0..20).for_each(|n| scene.put(n.to_string(), ""));
        put(&scene, source, "newer", 0o644);
        put(&scene, copy, "old", 0o600);
        for (flags, expected) in [("", 0o600), ("", 0o600), (" -p", 0o644)] {
            succeeded(&scene.run(&format!("{line}{flags}").split(' ').collect::<Vec<_>>()));
            assert_eq!((mode(scene.path(copy)), scene.text(copy)), (expected, "newer".into()));
        }
    }
}

#[test]
fn another_type_needs_delete() {
    for route in Route::all() {
        let scene = &route.scene;
        scene.put(route.source(".env"), "development");
        scene.put(route.source("uploads/.gitkeep"), "");
        scene.put(route.source("z"), "arrives");
        scene.put(route.copy("../shared/.env"), "production");
        symlink("../shared/.env", route.copy(".env")).unwrap();
        symlink("../shared", route.copy("uploads")).unwrap();

        for flags in [&["-n"][..], &[], &["-a"]] {
            let output = route.run(flags);
            failed(&output, 1, "3 entries");
            assert!(stdout(&output).contains("is a symlink at the destination"), "{output:?}");
            assert!(route.copy(".env").is_symlink() && route.copy("uploads").is_symlink());
        }
        assert_eq!(scene.text(route.copy("z")), "arrives");

        succeeded(&route.run(&["--delete"]));
        assert!(!route.copy("uploads").is_symlink());
        assert_eq!(scene.text(route.copy(".env")), "development");
        assert_eq!(scene.text(route.copy("../shared/.env")), "production");
    }
}

#[test]
fn symlink_replaces_content_only_if_links_are_asked_for() {
    for route in Route::all() {
        for name in [".env", "file", "uploads"] {
            symlink("elsewhere", route.source(name)).unwrap();
        }
        route.scene.put(route.copy("file"), "own");
        symlink("../shared/.env", route.copy(".env")).unwrap();
        route.scene.put(route.copy("uploads/1.jpg"), "photo");

        for (flags, count) in [(["--delete"], "3 entries"), (["-l"], "2 entries")] {
            failed(&route.run(&flags), 1, count);
            assert!(route.copy("file").is_file() && route.copy("uploads/1.jpg").is_file());
        }
        succeeded(&route.run(&["--delete", "-l"]));
        assert!(route.copy("file").is_symlink() && route.copy("uploads").is_symlink());
    }
}

#[test]
fn directory_is_closed_before_its_content_and_a_new_one_opens_after_an_interruption() {
    let scene = Scene::empty(&["web1"]);
    for dir in ["dst/data", "dst/data/closed"] {
        fs::create_dir_all(scene.path(dir)).unwrap();
        chmod(scene.path(dir), 0o755);
    }
    scene.put("data/closed/new/a", "secret");
    scene.put("data/closed/new/z", noise(9 << 20));
    for (dir, mode) in [("data", 0o750), ("data/closed", 0o700), ("data/closed/new", 0o1777)] {
        chmod(scene.path(dir), mode);
    }

    let (running, _) = start(&scene, "send data web1:../../dst");
    let copy = |path: &str| scene.path("dst/data").join(path);
    eventually_blocking("the first file arrives", || copy("closed/new/a").exists());
    assert_eq!([mode(copy("")), mode(copy("closed"))], [0o750, 0o700]);
    stop(&scene, running);

    succeeded(&scene.run(&["send", "data", "web1:../../dst"]));
    assert_eq!(mode(copy("closed/new")), 0o1777);
}

#[test]
fn private_copy_of_a_sticky_directory_stays_private() {
    let route = Route::new("send");
    fs::create_dir(route.copy("")).unwrap();
    chmod(route.copy(""), 0o700);
    chmod(route.source(""), 0o1777);
    for _ in 0..2 {
        succeeded(&route.run(&[]));
        assert_eq!(mode(route.copy("")), 0o700);
    }
}

#[cfg(target_os = "linux")]
mod acls {
    use rustix::fs::{XattrFlags, getxattr, setxattr};

    use super::*;

    const ACCESS: &str = "system.posix_acl_access";

    /// Returns an ACL with the permissions for user 33, the group, the mask and others.
    fn acl([user, group, mask, others]: [u8; 4]) -> Vec<u8> {
        let entry = |(tag, granted): (u8, u8)| {
            let id = if tag == 2 { 33 } else { u32::MAX };
            [[tag, 0, granted, 0], id.to_le_bytes()].concat()
        };
        let entries = [(1, 6), (2, user), (4, group), (0x10, mask), (0x20, others)];
        [vec![2, 0, 0, 0], entries.map(entry).concat()].concat()
    }

    fn set(path: PathBuf, name: &str, value: &[u8]) {
        setxattr(path, name, value, XattrFlags::empty()).unwrap();
    }

    fn get(path: PathBuf, name: &str) -> Option<Vec<u8>> {
        let mut value = [0; 256];
        getxattr(path, name, &mut value).ok().map(|len| value[..len].to_vec())
    }

    #[test]
    #[ignore = "needs a disk: just system-tests"]
    fn copy_without_the_acl_grants_nobody_more() {
        for route in Route::all() {
            // The receiver remembers that this source has no ACLs.
            for name in ["opened", "denied"] {
                put(&route.scene, route.source(name), "text", 0o644);
            }
            succeeded(&route.run(&[]));
            for (name, entries) in [("opened", [6, 0, 6, 0]), ("denied", [0, 4, 4, 4])] {
                set(route.source(name), ACCESS, &acl(entries));
            }
            for _ in 0..2 {
                succeeded(&route.run(&[]));
            }
            fs::remove_file(route.copy("opened")).unwrap();
            succeeded(&route.run(&[]));
            assert_eq!(["opened", "denied"].map(|name| mode(route.copy(name))), [0o600; 2]);
        }

        let scene = Scene::empty(&["web1"]);
        scene.put("opened", "text");
        set(scene.path("opened"), ACCESS, &acl([6, 0, 6, 0]));
        succeeded(&scene.run(&["send", "opened", "web1:"]));
        assert_eq!(mode(scene.path("hosts/web1/opened")), 0o600);
    }

    #[test]
    #[ignore = "needs a disk: just system-tests"]
    fn acl_counts_after_a_change_on_the_way_of_a_followed_link() {
        let route = Route::new("send");
        let scene = &route.scene;
        put(scene, "v1/conf/key", "old", 0o644);
        put(scene, "v2/conf/key", "newer", 0o644);
        set(scene.path("v2/conf/key"), ACCESS, &acl([0, 4, 4, 4]));
        symlink("v1", scene.path("current")).unwrap();
        symlink("../current/conf", route.source("conf")).unwrap();
        // Only a change that is older than the last walk counts as seen.
        std::thread::sleep(Duration::from_secs(3));
        succeeded(&route.run(&["-L"]));

        fs::remove_file(scene.path("current")).unwrap();
        symlink("v2", scene.path("current")).unwrap();
        succeeded(&route.run(&["-L"]));
        let copy = route.copy("conf/key");
        assert_eq!((scene.text(&copy), mode(&copy)), ("newer".into(), 0o600));
    }

    #[test]
    #[ignore = "needs root: just system-tests"]
    fn replaced_file_keeps_owner_acl_and_extended_attributes() {
        for (source, copy, line) in [
            ("site", "hosts/web1/site", &["send", "site", "web1:"][..]),
            ("site", "hosts/web1/site", &["send", "site/a", "site/plain", "web1:site/"]),
            ("site", "hosts/web1/site", &["send", "--exec", "cat site/a", "a", "web1:site/"]),
            ("hosts/web1/site", "site", &["get", "web1:site", "./"]),
            ("hosts/web1/site", "site", &["get", "web1:site/a", "site/"]),
        ] {
            for content in [noise(9), noise(2 << 20)] {
                let scene = Scene::empty(&["web1"]);
                let copy = |name: &str| scene.path(copy).join(name);
                for name in ["a", "plain"] {
                    put(&scene, format!("{source}/{name}"), &content, 0o644);
                    put(&scene, copy(name), "old", 0o640);
                }
                chown(copy("a"), Some(35), Some(36)).unwrap();
                set(copy("a"), ACCESS, &acl([4, 0, 4, 0]));
                set(copy("a"), "user.origin", b"kept");
                set(copy(""), "system.posix_acl_default", &acl([6, 4, 6, 4]));

                succeeded(&scene.run(line));
                assert!(fs::read(copy("a")).unwrap() == content, "{line:?}");
                let found = fs::metadata(copy("a")).unwrap();
                assert_eq!((found.uid(), found.gid()), (35, 36), "{line:?}");
                assert_eq!(get(copy("a"), ACCESS), Some(acl([4, 0, 4, 0])), "{line:?}");
                assert_eq!(get(copy("a"), "user.origin").unwrap(), b"kept", "{line:?}");
                assert_eq!(get(copy("plain"), ACCESS), None, "{line:?}");
            }
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs root: just system-tests"]
fn file_fails_if_its_owner_would_lose_access() {
    const TEAM: u32 = 4_000_000;
    let scene = Scene::empty(&["web1"]);
    let copy = |name: &str| scene.path("hosts/web1/site").join(name);
    for (name, mode) in [("service", 0o640), ("team", 0o664)] {
        put(&scene, format!("site/{name}"), "newer", mode);
        put(&scene, copy(name), "old", mode);
        chown(copy(name), Some(TEAM + 1), Some(TEAM)).unwrap();
    }
    for dir in ["hosts/web1", "hosts/web1/site"] {
        chown(scene.path(dir), Some(TEAM + 2), None).unwrap();
    }
    chmod(scene.path(""), 0o755);
    fs::copy(env!("CARGO_BIN_EXE_octopii"), scene.path("hosts/web1/octopii")).unwrap();
    let user = format!("--reuid {0} --regid {0} --groups {TEAM}", TEAM + 2);
    scene.put("hosts/web1/profile", format!("PATH=$PWD:$PATH exec setpriv {user} sh -c \"$2\""));

    for source in [["site", "web1:"], ["site/service", "web1:site/"]] {
        for flags in [&["send", "-n"][..], &["send"]] {
            let output = scene.run(&[flags, &source].concat());
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            assert!(
                (stdout(&output) + &stderr(&output)).contains("would lose access"),
                "{output:?}"
            );
        }
    }
    assert_eq!([scene.text(copy("service")), scene.text(copy("team"))], ["old", "newer"]);
    assert_eq!(fs::metadata(copy("team")).unwrap().gid(), TEAM);

    // This user cannot close the directory of the team, so the new file is closed instead.
    fs::create_dir(copy("shared")).unwrap();
    chown(copy("shared"), Some(0), Some(TEAM)).unwrap();
    chmod(copy("shared"), 0o2775);
    put(&scene, "shared/notes", "text", 0o644);
    chmod(scene.path("shared"), 0o750);
    succeeded(&scene.run(&["send", "shared", "web1:site/"]));
    assert_eq!(mode(copy("shared/notes")), 0o640);
}

#[test]
#[ignore = "needs root: just system-tests"]
fn file_that_another_user_has_planted_gets_no_secret() {
    let scene = Scene::empty(&["web1"]);
    put(&scene, "key", "secret", 0o600);
    put(&scene, "hosts/web1/tmp/key", "", 0o666);
    chown(scene.path("hosts/web1/tmp/key"), Some(33), Some(33)).unwrap();
    chmod(scene.path("hosts/web1/tmp"), 0o1777);

    failed(&scene.run(&["send", "key", "web1:tmp/"]), 1, "belongs to user 33");
    assert_eq!(scene.text("hosts/web1/tmp/key"), "");
}

#[test]
#[ignore = "needs root: just system-tests"]
fn watch_of_root_follows_no_link_that_another_user_plants_later() {
    let scene = Scene::new(&["web1"]);
    scene.put("etc/shadow", "secret");
    let mut watch = Running::spawn(&mut scene.command(&["send", "--watch", "site", "web1:"]));
    while watch.line()["in_step"] != true {}

    symlink("etc", scene.path("link")).unwrap();
    lchown(scene.path("link"), Some(33), None).unwrap();
    fs::rename(scene.path("site"), scene.path("old")).unwrap();
    fs::rename(scene.path("link"), scene.path("site")).unwrap();
    // Longer than the watch waits before it opens its directory again.
    std::thread::park_timeout(Duration::from_secs(4));
    assert!(!scene.path("hosts/web1/site/shadow").exists());
}

#[test]
#[ignore = "needs root: just system-tests"]
fn release_refuses_the_link_of_another_user_that_leaves_its_source() {
    let scene = Scene::new(&["web1"]);
    scene.put("shared/lib", "");
    symlink("storage/logs", scene.path("site/logs")).unwrap();
    succeeded(&scene.run(&["send", "--release", "site", "web1:app"]));

    symlink("../shared/lib", scene.path("site/lib")).unwrap();
    lchown(scene.path("site/lib"), Some(33), None).unwrap();
    failed(&scene.run(&["send", "--release", "site", "web1:app"]), 1, "leads out of the source");
}
