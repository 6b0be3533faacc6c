//! The cautious policies for existing names lose no edit silently.

use super::resuming::{start, stop};
use super::*;

fn scene() -> Scene {
    let scene = Scene::empty(&["web1"]);
    scene.put("hosts/web1/data/a", "draft");
    fs::create_dir(scene.path("dst")).unwrap();
    scene
}

fn get(scene: &Scene, policy: &str) -> Output {
    scene.run(&["get", "--existing", policy, "web1:data", "dst/"])
}

/// Interrupts a copy after its first file, and edits that file.
fn interrupt_and_edit(policy: &str) -> Scene {
    let scene = scene();
    scene.put("hosts/web1/data/z", noise(9 << 20));
    let (running, _) = start(&scene, &format!("get --existing {policy} web1:data dst/"));
    eventually_blocking("the first file arrives", || scene.path("dst/data/a").exists());
    stop(&scene, running);
    scene.put("dst/data/a", "my edit");
    scene
}

#[test]
fn resumed_directory_keeps_an_edit_under_skip() {
    let scene = interrupt_and_edit("skip");
    assert!(succeeded(&get(&scene, "skip")).contains("a: differs from its source"));
    assert_eq!(scene.text("dst/data/a"), "my edit");
    assert!(scene.path("dst/data/z").exists());

    // The directory is finished now.
    scene.put("hosts/web1/data/new", "");
    assert!(succeeded(&get(&scene, "skip")).contains("skipped"));
    assert!(!scene.path("dst/data/new").exists());
}

#[test]
fn resumed_directory_fails_an_edit_under_refuse() {
    let scene = interrupt_and_edit("refuse");
    failed(&get(&scene, "refuse"), 1, "1 entry of the directory failed");
    assert_eq!(scene.text("dst/data/a"), "my edit");
    assert!(scene.path("dst/data/z").exists());
}

#[test]
fn resumed_directory_deletes_nothing_under_skip() {
    let scene = interrupt_and_edit("skip");
    fs::rename(scene.path("hosts/web1/data/a"), scene.path("hosts/web1/data/b")).unwrap();
    let output = scene.run(&["get", "--delete", "--existing", "skip", "web1:data", "dst/"]);
    assert!(succeeded(&output).contains("nothing is deleted"), "{output:?}");
    assert_eq!([scene.text("dst/data/a"), scene.text("dst/data/b")], ["my edit", "draft"]);
}

#[test]
#[cfg(target_os = "linux")]
fn directory_resumes_in_a_new_container_under_another_name_of_the_host() {
    let scene = interrupt_and_edit("skip");
    let has_notes =
        rustix::fs::setxattr(scene.path("dst"), "user.a", b"", rustix::fs::XattrFlags::empty())
            .is_ok();
    if has_notes {
        fs::remove_dir_all(scene.path("state")).unwrap();
    }
    scene.put("hosts/ann@web1/profile", "cd ../web1; HOME=$PWD");

    succeeded(&scene.run(&["get", "--existing", "skip", "ann@web1:data", "dst/"]));
    assert!(scene.path("dst/data/z").exists());
    assert_eq!(scene.text("dst/data/a"), "my edit");
}

#[test]
fn directory_with_a_failed_file_is_unfinished() {
    for policy in ["skip", "refuse"] {
        let scene = scene();
        scene.put("hosts/web1/data/z", noise(1 << 20));
        let limited = "ulimit -f 512; exec bin/octopii \"$@\"";
        let line = ["-c", limited, "sh", "get", "-e", "sh login", "web1:data", "dst/"];
        let output = scene.home.program("sh", &line).args(["--existing", policy]).output().unwrap();
        failed(&output, 1, "1 entry of the directory failed");

        succeeded(&get(&scene, policy));
        assert!(scene.path("dst/data/z").exists(), "{policy}");
    }
}

#[test]
fn keep_both_sets_each_edited_file_aside() {
    let scene = scene();
    for name in ["b.txt", "saved", "linked", "restored", "untouched"] {
        scene.put(format!("hosts/web1/data/{name}"), "draft");
    }
    succeeded(&get(&scene, "keep-both"));
    scene.put("dst/data/a", "my edit");
    scene.put("dst/data/b.txt", "my edit");
    scene.put("dst/saved", "my edit");
    fs::rename(scene.path("dst/saved"), scene.path("dst/data/saved")).unwrap();
    fs::hard_link(scene.path("dst/data/linked"), scene.path("dst/snapshot")).unwrap();
    scene.put("dst/data/restored", "my edit");
    let restored = fs::File::open(scene.path("dst/data/restored")).unwrap();
    restored.set_modified(std::time::UNIX_EPOCH).unwrap();
    for name in ["b.txt", "linked", "untouched"] {
        scene.put(format!("hosts/web1/data/{name}"), "a new version");
    }

    let printed = succeeded(&get(&scene, "keep-both"));
    assert!(printed.contains("b (edited 1).txt: has the edits"), "{printed}");
    assert_eq!(
        [scene.text("dst/data/a"), scene.text("dst/data/b.txt")],
        ["draft", "a new version"]
    );

    scene.put("dst/data/a", "my second edit");
    succeeded(&scene.run(&["get", "--delete", "--existing", "keep-both", "web1:data", "dst/"]));
    for name in ["a (edited 1)", "b (edited 1).txt", "saved (edited 1)", "restored (edited 1)"] {
        assert_eq!(scene.text(format!("dst/data/{name}")), "my edit");
    }
    assert_eq!(scene.text("dst/data/a (edited 2)"), "my second edit");
    assert_eq!(fs::read_dir(scene.path("dst/data")).unwrap().count(), 11);
}

#[test]
fn watch_keeps_edits_and_updates_its_own_files() {
    for policy in ["skip", "refuse"] {
        let scene = scene();
        for name in ["edited and removed", "removed", "z"] {
            scene.put(format!("hosts/web1/data/{name}"), "1");
        }
        let line = ["get", "--watch", "--delete", "--existing", policy, "web1:data", "dst/"];
        let mut watch = Running::spawn(&mut scene.command(&line));
        while watch.line()["in_step"] != true {}

        for name in ["a", "edited and removed", "new"] {
            scene.put(format!("dst/data/{name}"), "my edit");
        }
        scene.put("hosts/web1/data/a", "a new version");
        fs::remove_file(scene.path("hosts/web1/data/edited and removed")).unwrap();
        fs::remove_file(scene.path("hosts/web1/data/removed")).unwrap();
        for version in ["22", "333"] {
            scene.put("hosts/web1/data/z", version);
            eventually_blocking("the update", || scene.text("dst/data/z") == version);
        }
        eventually_blocking("the removal", || !scene.path("dst/data/removed").exists());

        for name in ["a", "edited and removed", "new"] {
            assert_eq!(scene.text(format!("dst/data/{name}")), "my edit", "{policy}: {name}");
        }
    }
}

#[test]
fn file_that_the_user_writes_during_the_transfer_stays() {
    for flags in ["--existing skip", "--existing refuse --watch"] {
        let scene = scene();
        scene.put("hosts/web1/data/z", noise(3 << 20));
        let line = format!("get --limit-rate 1M {flags} web1:data dst/");
        let mut running = Running::spawn(&mut scene.command(&line.split(' ').collect::<Vec<_>>()));
        eventually_blocking("the first file arrives", || scene.path("dst/data/a").exists());

        scene.put("dst/data/z", "my edit");
        while running.line()["failed"].is_null() {}
        assert!(scene.path("dst/data/z").metadata().unwrap().len() == 7, "{flags}");
    }
}
