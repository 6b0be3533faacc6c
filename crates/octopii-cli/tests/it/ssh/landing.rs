//! A copy lands where it was sent. `destinations` has the plain cases.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::free_addresses;

impl Scene {
    /// Shares `logs` of the host `web1`. Returns the command, and that source for both routes.
    fn logs_on_both_routes(&self) -> (Running, [String; 2]) {
        self.put("hosts/web1/logs/today", "log");
        let address = free_addresses(1)[0].to_string();
        let sharing = self.home.start(&["share", "hosts/web1/logs", "--bind", &address]);
        (sharing, ["web1:logs".to_owned(), format!("{address}:logs")])
    }
}

#[test]
fn a_fetched_directory_leaves_its_neighbours_alone() {
    let scene = Scene::new(&["web1"]);
    let (_sharing, sources) = scene.logs_on_both_routes();
    for source in &sources {
        let get = ["get", "--delete", source, "backups"];
        fs::create_dir(scene.path("backups")).unwrap();
        assert_eq!(scene.warnings(&get), [""; 0]);
        scene.put("backups/database.sql", "only copy");
        assert_eq!(scene.warnings(&get), [""; 0]);
        assert_eq!(scene.names("backups"), "database.sql logs");
        assert_eq!(scene.text("backups/logs/today"), "log");
        fs::remove_dir_all(scene.path("backups")).unwrap();
    }
}

#[test]
fn a_repeated_get_updates_the_copy_that_it_has_created() {
    let scene = Scene::new(&["web1"]);
    let (_sharing, sources) = scene.logs_on_both_routes();
    symlink("new", scene.path("link")).unwrap();
    for source in &sources {
        for (destination, content) in [("new", "1"), ("new", "22"), ("link", "333")] {
            scene.put("hosts/web1/logs/today", content);
            succeeded(&scene.run(&["get", "--delete", source, destination]));
            assert_eq!([scene.names("new"), scene.text("new/today")], ["today", content]);
        }
        fs::remove_dir_all(scene.path("new")).unwrap();
    }
}

#[test]
fn another_spelling_of_the_host_updates_the_same_copy() {
    let scene = Scene::new(&["web1"]);
    symlink("web1", scene.path("hosts/web1.example")).unwrap();
    for (host, content) in [("web1", "1"), ("web1.example", "22")] {
        scene.put("logs/today", content);
        let source = format!("{host}:{}", scene.path("logs").display());
        succeeded(&scene.run(&["get", &source, "new"]));
        assert_eq!([scene.names("new"), scene.text("new/today")], ["today", content]);
    }
}

#[test]
fn a_typed_path_is_replaced_or_refused_but_gets_no_number() {
    let scene = Scene::new(&["web1"]);
    let (_sharing, sources) = scene.logs_on_both_routes();
    for source in &sources {
        let file = format!("{source}/today");
        for destination in [&["in/log"][..], &["in", "--as", "log"]] {
            scene.put("in/log", "old");
            succeeded(&scene.run(&[&["get", &file], destination].concat()));
            assert_eq!(scene.text("in/log"), "log");
            let refused = scene.run(&[&["get", source], destination].concat());
            failed(&refused, 1, "in/log: the destination exists");
        }
        assert_eq!(scene.names("in"), "log");
    }

    let from_peer = ["get", &sources[1], "--as", "site"];
    failed(&scene.run(&from_peer), 1, "add --existing replace");
    succeeded(&scene.run(&[&from_peer[..], &["--existing", "replace"]].concat()));
    assert_eq!(scene.names("site"), "css index.html today");
}

#[test]
fn a_new_destination_is_the_file_if_it_is_named_like_one() {
    let scene = Scene::new(&["web1", "build"]);
    for name in ["app.conf", "tool"] {
        scene.put(name, "new");
        scene.put(format!("hosts/build/{name}"), "new");
    }
    for (dir, options) in [("direct", &[][..]), ("from", &["--from", "build"])] {
        for (source, to, copy) in [
            ("app.conf", "app.conf.new", "app.conf.new"),
            ("app.conf", "other.conf", "other.conf"),
            ("app.conf", "all.conf/", "all.conf/app.conf"),
            ("app.conf", "conf.d", "conf.d/app.conf"),
            ("tool", "tool.bak", "tool.bak"),
            ("tool", "tools", "tools/tool"),
        ] {
            let to = format!("web1:{dir}/{to}");
            succeeded(&scene.run(&[&["send"], options, &[source, &to]].concat()));
            assert_eq!(scene.text(format!("hosts/web1/{dir}/{copy}")), "new", "{to}");
        }
    }
}

#[test]
fn link_dest_names_the_older_destination_or_the_older_copy() {
    let scene = Scene::new(&["web1"]);
    succeeded(&scene.run(&["send", "site", "web1:"]));
    let inode = |path: PathBuf| path.join("site/css/main.css").metadata().unwrap().ino();
    for (command, to, backups) in [
        (["send", "site"], "web1:backups", scene.path("hosts/web1/backups")),
        (["get", "web1:site"], "backups", scene.path("backups")),
    ] {
        succeeded(&scene.run(&[&command[..], &[&format!("{to}/monday/")]].concat()));
        let absolute = backups.join("monday");
        for (day, older) in [
            ("tuesday", "../monday"),
            ("wednesday", "../../monday/site"),
            ("thursday", absolute.to_str().unwrap()),
        ] {
            let to = format!("{to}/{day}/");
            let args = [&command[..], &[&to, "--link-dest", older]].concat();
            assert_eq!(scene.warnings(&args), [""; 0]);
            assert_eq!(inode(backups.join(day)), inode(backups.join("monday")), "{args:?}");
        }
    }
}
