//! A host name that leads to the machine of the command.

use super::*;

#[test]
fn a_missing_destination_in_the_source_is_refused_and_not_left() {
    let scene = Scene::new(&["web1"]);
    for flag in ["-n", "-r"] {
        let output = scene.run(&["send", "--delete", flag, "site", "web1:../../site/new/dir"]);
        failed(&output, 1, "the destination is inside the source, at new/dir/site:");
        assert!(!scene.path("site/new").exists());
    }
}

#[test]
fn no_source_is_removed_with_the_copy_of_another_one() {
    let scene = Scene::new(&["web1"]);
    scene.put("srv/site/uploads/photo", "photo");
    for args in [
        ["send", "--delete", "site", "srv/site/uploads", "web1:../../srv"],
        ["send", "--delete", "site", "srv/site/uploads/photo", "web1:../../srv"],
        ["get", "--delete", "web1:../../site", "web1:../../srv/site/uploads", "srv/"],
        // The copy of the first source would replace a part of the second.
        ["send", "--delete", "site", "srv", "web1:../../srv"],
    ] {
        let output = scene.run(&args);
        let printed = stdout(&output) + &stderr(&output);
        assert!(
            output.status.code() == Some(1) && printed.contains("on one machine"),
            "{args:?}: {printed}"
        );
        assert_eq!(scene.text("srv/site/uploads/photo"), "photo", "{args:?}");
    }
    succeeded(&scene.run(&[
        "send",
        "site/css",
        "srv",
        "web1:../../srv/copies",
        "--exclude",
        "copies/",
    ]));
    assert_eq!(scene.text("srv/copies/css/main.css"), "css");
}

#[test]
fn without_removals_the_destination_is_left_out_of_its_copy() {
    for line in [
        "send site web1:../../site/old",
        "get --existing replace web1:../../site site/old/",
        "rsync -a site site/old/",
        "rsync -a site bin/ web1:../../site/old/",
    ] {
        let scene = Scene::new(&["web1"]);
        scene.put("site/css/site/namesake", "kept");
        scene.put("site/old/other", "");
        for _ in 0..2 {
            let output = scene.run(&Vec::from_iter(line.split(' ')));
            succeeded(&output);
            assert!(
                (stdout(&output) + &stderr(&output)).contains("is left out of its own copy"),
                "{line}: {}",
                stderr(&output)
            );
            assert_eq!(scene.text("site/old/site/css/site/namesake"), "kept");
            assert_eq!(scene.text("site/old/site/index.html"), "index");
            assert!(!scene.path("site/old/site/old/site").exists(), "{line}");
        }
    }
}
