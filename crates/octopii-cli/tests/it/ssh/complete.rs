//! Success means that everything has arrived.

use std::time::{SystemTime, UNIX_EPOCH};

use super::routes::Route;
use super::*;

fn put_with_time(scene: &Scene, path: PathBuf, content: &str, time: SystemTime) {
    scene.put(&path, content);
    fs::File::open(path).unwrap().set_modified(time).unwrap();
}

#[test]
fn links_inside_arrive_and_others_fail_in_one_line() {
    for route in Route::all() {
        route.scene.put(route.source("v2.json"), "{}");
        symlink("v2.json", route.source("config.json")).unwrap();
        succeeded(&route.run(&["-q"]));
        assert_eq!(fs::read_link(route.copy("config.json")).unwrap(), Path::new("v2.json"));

        symlink("/usr/bin/python3", route.source("python")).unwrap();
        symlink("../blobs/1", route.source("weights")).unwrap();
        route.scene.put(route.source("z"), "arrives");
        let output = route.run(&["-q"]);
        failed(&output, 1, "2 entries");
        let printed = stdout(&output);
        let lines: Vec<_> = printed.lines().filter(|line| line.contains("outside")).collect();
        let [line] = lines[..] else { panic!("{}: {printed}", route.name) };
        assert!(["`-a`", "`-L`", "`--no-links`", "1 more"].iter().all(|it| line.contains(it)));
        assert_eq!(route.scene.text(route.copy("z")), "arrives");

        succeeded(&route.run(&["--no-links"]));
        let keeps_all = route.name == "send";
        assert_eq!(route.run(&["-l"]).status.success(), keeps_all, "{}", route.name);
        assert_eq!(route.copy("python").is_symlink(), keeps_all, "{}", route.name);
        assert_eq!(route.run(&["-a"]).status.success(), route.name != "peer", "{}", route.name);
    }
}

#[test]
fn recv_with_a_count_fails_after_an_incomplete_directory() {
    let scene = Scene::new(&[]);
    symlink("/etc/passwd", scene.path("site/outside")).unwrap();
    let address = crate::free_addresses(1)[0].to_string();
    let mut receiver = scene.home.start(&["recv", "inbox", "--bind", &address, "--count", "1"]);
    failed(&scene.run(&["send", "site", &address]), 1, "1 entry");
    assert_eq!(receiver.child.wait().unwrap().code(), Some(1));
}

#[test]
fn file_with_the_same_size_and_time_is_sent_if_it_has_changed() {
    for route in Route::all() {
        let scene = &route.scene;
        let fixed = UNIX_EPOCH + Duration::from_secs(1);
        let exact = UNIX_EPOCH + Duration::new(1_600_000_000, 123_456_789);
        put_with_time(scene, route.source("built"), "1.0.1", fixed);
        put_with_time(scene, route.source("a"), "first", exact);
        put_with_time(scene, route.source("b"), "other", exact);
        succeeded(&route.run(&[]));

        put_with_time(scene, route.source("built"), "1.0.2", fixed);
        for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
            fs::rename(route.source(from), route.source(to)).unwrap();
        }
        succeeded(&route.run(&[]));
        let copies = ["built", "a", "b"].map(|name| scene.text(route.copy(name)));
        assert_eq!(copies, ["1.0.2", "other", "first"], "{}", route.name);
    }
}

/// No change on the way to the target of a link moves a ctime inside the source, or of the target.
#[test]
fn file_with_the_same_size_and_time_is_sent_if_a_followed_link_leads_elsewhere() {
    for option in ["-L", "--copy-unsafe-links"] {
        let route = Route::new("send");
        let scene = &route.scene;
        let exact = UNIX_EPOCH + Duration::new(1_600_000_000, 123_456_789);
        for version in ["v1", "v2", "v3"] {
            put_with_time(scene, scene.path(version).join("conf/key"), version, exact);
        }
        symlink("v1", scene.path("current")).unwrap();
        symlink("../current/conf", route.source("conf")).unwrap();
        symlink(scene.path("current/conf/key"), route.source("key")).unwrap();
        let copy = || {
            // A change counts as seen only if it is older than the walk by a tick of the clock.
            std::thread::sleep(Duration::from_millis(100));
            succeeded(&route.run(&[option]));
            ["conf/key", "key"].map(|name| scene.text(route.copy(name)))
        };
        assert_eq!(copy(), ["v1"; 2], "{option}");

        fs::remove_file(scene.path("current")).unwrap();
        symlink("v2", scene.path("current")).unwrap();
        assert_eq!(copy(), ["v2"; 2], "{option}");

        fs::rename(scene.path("v2"), scene.path("old")).unwrap();
        fs::rename(scene.path("v3"), scene.path("v2")).unwrap();
        assert_eq!(copy(), ["v3"; 2], "{option}");
    }
}

#[test]
fn file_with_the_same_size_and_time_is_sent_after_a_run_that_has_excluded_it() {
    for route in Route::all() {
        let scene = &route.scene;
        let exact = UNIX_EPOCH + Duration::new(1_600_000_000, 123_456_789);
        put_with_time(scene, route.source("conf/key"), "v1", exact);
        succeeded(&route.run(&[]));

        put_with_time(scene, route.source("conf/key"), "v2", exact);
        // A change counts as seen only if it is older than the walk by a tick of the clock.
        std::thread::sleep(Duration::from_millis(100));
        succeeded(&route.run(&["--exclude", "conf"]));
        succeeded(&route.run(&[]));
        assert_eq!(scene.text(route.copy("conf/key")), "v2", "{}", route.name);
    }
}

#[test]
fn older_build_in_the_place_of_the_source_is_sent() {
    let route = Route::new("send");
    let scene = &route.scene;
    put_with_time(scene, scene.path("older/assets/app"), "1.0.1", UNIX_EPOCH);
    put_with_time(scene, route.source("assets/app"), "1.0.2", UNIX_EPOCH);
    succeeded(&route.run(&[]));

    fs::remove_dir_all(route.source("")).unwrap();
    fs::rename(scene.path("older"), scene.path("site")).unwrap();
    succeeded(&route.run(&[]));
    assert_eq!(scene.text(route.copy("assets/app")), "1.0.1");

    // The new entry hides the rename of its directory.
    put_with_time(scene, scene.path("oldest/app"), "1.0.0", UNIX_EPOCH);
    succeeded(&route.run(&[]));
    fs::remove_dir_all(route.source("assets")).unwrap();
    fs::rename(scene.path("oldest"), route.source("assets")).unwrap();
    scene.put(route.source("assets/stamp"), "");
    succeeded(&route.run(&[]));
    assert_eq!(scene.text(route.copy("assets/app")), "1.0.0");
}

#[test]
fn snapshot_links_no_changed_file_with_the_same_size_and_time() {
    let scene = Scene::empty(&["web1"]);
    put_with_time(&scene, scene.path("site/app"), "1.0.1", UNIX_EPOCH);
    succeeded(&scene.run(&["send", "site", "web1:", "--as", "monday"]));
    put_with_time(&scene, scene.path("site/app"), "1.0.2", UNIX_EPOCH);
    succeeded(&scene.run(&[
        "send",
        "site",
        "web1:",
        "--as",
        "tuesday",
        "--link-dest",
        "../monday",
    ]));
    assert_eq!(scene.text("hosts/web1/tuesday/app"), "1.0.2");
}

#[test]
fn only_the_exact_forms_of_own_names_are_reserved() {
    for route in Route::all() {
        for name in [
            ".octopii-notes",
            ".octopii-get-started.md",
            ".octopii-staging-area/plan",
            ".octopii-staging-7/left",
        ] {
            route.scene.put(route.source(name), "text");
        }
        succeeded(&route.run(&["--strict"]));
        assert_eq!(route.scene.text(route.copy(".octopii-notes")), "text");
        assert_eq!(route.scene.text(route.copy(".octopii-staging-area/plan")), "text");
        assert_eq!(route.scene.text(route.copy(".octopii-get-started.md")), "text");
        assert!(!route.copy(".octopii-staging-7").exists());
    }
}

#[test]
fn directory_of_a_release_can_be_backed_up() {
    let scene = Scene::new(&["web1"]);
    scene.put("site/.octopii-notes", "text");
    succeeded(&scene.run(&["send", "--release", "site", "web1:app"]));
    succeeded(&scene.run(&["get", "web1:app", "plain"]));
    succeeded(&scene.run(&["rsync", "-a", "web1:app/", "archive"]));
    for backup in ["plain", "archive"] {
        assert_eq!(scene.text(format!("{backup}/current/.octopii-notes")), "text");
    }
}
