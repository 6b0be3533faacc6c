//! Tests that the data of commit 5c5066d opens.
//! `crates/octopii/tests/fixtures/data-dir-4/README.md` describes it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Output;

use octopii_testkit::eventually_blocking;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::fixture::{Node, adopt_follower, assert_same, is_same, objects, unpack};
use crate::ssh::add_hosts;
use crate::{Home, Running, failed, succeeded, words};

/// Records each switch in the file `reloads`, beside the directory with the versions.
const RELOAD: &str = "echo $(cat page) >>../../../../reloads";

/// The id of the killed follower, as its reports in the log have it.
const FOLLOWER_ID: u64 = 0xc45c_dc9d_1eb8_e1ef;

/// Returns the answers of the release.
fn expected() -> Value {
    serde_json::from_str(include_str!("../../../octopii/tests/fixtures/data-dir-4/expected.json"))
        .unwrap()
}

/// Returns the number of the version that has this page.
fn version(page: &str) -> u64 {
    expected()["versions"][page].as_u64().unwrap()
}

fn unpacked() -> Home {
    let home = Home::new();
    unpack("data-dir-4", home.path());
    adopt_follower(&home, "follower", FOLLOWER_ID);
    home
}

/// Writes the source of a version into the directory `page`, as `create.py` has done.
fn build(home: &Home, page: &str) {
    let dir = home.path().join(page);
    fs::create_dir_all(dir.join("empty")).unwrap();
    fs::write(dir.join("page"), page).unwrap();
    fs::write(dir.join("tool"), "unchanged").unwrap();
    symlink("page", dir.join("index")).unwrap();
    // Modes are a part of the content, so they must not depend on the umask.
    for (name, mode) in [("empty", 0o755), ("page", 0o644), ("tool", 0o755)] {
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).unwrap();
    }
}

#[track_caller]
fn assert_whole(dir: &Path, page: &str) {
    assert_eq!(fs::read_to_string(dir.join("page")).unwrap(), page);
    assert_eq!(fs::read_to_string(dir.join("tool")).unwrap(), "unchanged");
    assert_eq!(fs::metadata(dir.join("tool")).unwrap().mode() & 0o777, 0o555);
    assert_eq!(fs::read_link(dir.join("index")).unwrap(), Path::new("page"));
    assert!(dir.join("empty").is_dir());
}

/// Checks that `path` is a file of the fixture, and no new copy. No copy can get the inode of an
/// open file.
#[track_caller]
fn assert_reused(original: &File, path: &Path) {
    assert_eq!(fs::metadata(path).unwrap().ino(), original.metadata().unwrap().ino());
}

impl Node<'_> {
    fn run_limited(&self, line: &str) -> Output {
        self.command("limited.pem", line).output().unwrap()
    }

    fn follow(&self) -> Running {
        let mut command = self.command("limited.pem", "release follow site follower --label web");
        Running::spawn(command.args(["--exec", RELOAD]))
    }

    /// Runs a command of `release`, and checks that the follower then serves `page`.
    fn switch(&self, line: &str, page: &str) {
        let answers = self.ask_all(&format!("release {line} --wait 60s"));
        assert_eq!(answers[1]["followers"], 1);
        assert_whole(&self.home.path().join("follower/current"), page);
    }

    /// Checks that the node holds exactly the versions with these pages.
    fn check_copies(&self, pages: &[&str]) {
        assert_eq!(self.ask_all("release verify site").len(), pages.len());
        for page in pages {
            self.ask(&format!("release get site copy-{page} --version {}", version(page)));
            assert_whole(&self.home.path().join(format!("copy-{page}")), page);
        }
    }

    /// Changes the long values of a part. These commands take revisions and leases from the tables,
    /// without the values.
    fn check_metadata(&self, part: &str) {
        let long = format!("app/{part}/long");
        let before = self.ask(&format!("kv list {long}"));
        let put_if = |revision: &Value| {
            self.run_limited(&format!("kv put {long} new --if-revision {revision}"))
        };
        assert_eq!(put_if(&before["created"]).status.code(), Some(6));
        succeeded(&put_if(&before["modified"]));
        let after = self.ask(&format!("kv list {long}"));
        assert_same(&after, &json!({ "value": "new", "created": before["created"] }));

        failed(
            &self.run_limited(&format!("kv del app/{part}/foreign")),
            1,
            "a lease of another holder",
        );
        succeeded(&self.run_limited(&format!("kv del app/{part}/leased")));
        assert!(self.ask_all(&format!("kv list app/{part}/leased")).is_empty());
    }
}

#[test]
fn store_has_its_formation_values_and_metadata() {
    let home = unpacked();
    let expected = expected();
    // The second start reads the files that this version has written.
    for is_last_start in [false, true] {
        let node = Node::open(&home);
        let status = node.ask("cluster status");
        assert_eq!(status["formation"], expected["formation"]);
        assert!(status["purged"].is_u64(), "the early part is only in the store");
        assert_same(&node.ask_all("kv list").into(), &expected["late"]["keys"]);
        if is_last_start {
            node.check_metadata("early");
            node.check_metadata("late");
        } else {
            node.ask("cluster backup causes-a-checkpoint");
        }
    }
}

#[test]
fn limited_certificate_keeps_its_rights() {
    let home = unpacked();
    let node = Node::open(&home);
    for line in ["kv get app/late/small", "kv put app/new value", "release status site"] {
        succeeded(&node.run_limited(line));
    }
    for line in ["kv get outside", "kv put outside value", "release status other"] {
        failed(&node.run_limited(line), 1, "the certificate does not permit");
    }
    failed(&node.run_limited("release undo site"), 1, "cannot change the release");
}

#[test]
fn member_has_its_records_and_versions() {
    let home = unpacked();
    let node = Node::open(&home);
    let mut found = node.ask("release status site");
    let mut released = expected()["late"]["release"].take();
    // On a stalled machine, the leases can end before the first answer.
    if node.may_have_lost_leases() {
        for status in [&mut found, &mut released] {
            status["followers"] = json!([]);
            status["versions"]
                .as_array_mut()
                .unwrap()
                .retain(|version| version["committed"] == true);
        }
    }
    assert_same(&found, &released);
    node.check_copies(&["previous", "current", "staged"]);

    build(&home, "previous");
    let equal = node.ask("release put site previous");
    assert_same(&equal, &json!({ "version": version("previous"), "is_new": false }));
}

#[test]
fn unfinished_upload_continues() {
    let home = unpacked();
    let shelf = home.path().join("data/releases/site");
    let upload = fs::read_dir(shelf.join("incoming")).unwrap().next().unwrap().unwrap().path();
    let arrived = File::open(upload.join("files/page")).unwrap();
    build(&home, "unfinished");
    let video = words::<32>(1 << 16, |n| Sha256::digest(n.to_string()).into());
    let source = home.path().join("unfinished/video");
    fs::write(&source, &video).unwrap();
    fs::set_permissions(&source, Permissions::from_mode(0o644)).unwrap();

    let node = Node::open(&home);
    let published = node.ask("release put site unfinished");
    let files = shelf.join(format!("versions/{}/files", published["version"]));
    assert_whole(&files, "unfinished");
    assert_reused(&arrived, &files.join("page"));
    assert!(fs::read(files.join("video")).unwrap() == video);
    assert!(!upload.exists());
    node.ask("release verify site");
}

#[test]
fn follower_continues_with_its_versions() {
    let home = unpacked();
    let current = home.path().join("follower/current");
    let tool = File::open(current.join("tool")).unwrap();
    let staged = home.path().join(format!("follower/versions/{}/files/page", version("staged")));
    let staged = File::open(staged).unwrap();
    let node = Node::open(&home);
    let mut follower = node.follow();
    assert_eq!(follower.line()["event"], "current");

    node.switch(&format!("use site {}", version("current")), "current");
    node.switch("undo site", "previous");
    node.switch(&format!("use site {}", version("staged")), "staged");
    assert_reused(&staged, &current.join("page"));
    build(&home, "next");
    node.switch("put site next", "next");
    assert_reused(&tool, &current.join("tool"));
    // The follower's state says that its command has already run for the current version.
    assert_eq!(
        fs::read_to_string(home.path().join("reloads")).unwrap(),
        "previous\nstaged\nnext\n"
    );
}

#[test]
fn directory_of_send_release_continues() {
    let home = Home::new();
    add_hosts(&home, &["web"]);
    let host = home.path().join("hosts/web");
    unpack("data-dir-4", &host);
    let current = host.join("sent/current");
    let tool = File::open(current.join("tool")).unwrap();

    for (page, answer) in [
        ("current", json!({ "version": 2, "switched": false, "sent_bytes": 0 })),
        ("previous", json!({ "version": 1, "switched": true, "sent_bytes": 0 })),
        ("next", json!({ "version": 3, "switched": true })),
    ] {
        build(&home, page);
        let sent = home.run(&[
            "send",
            "--json",
            "-e",
            "sh login",
            page,
            "web:sent",
            "--release",
            "--exec-after",
            RELOAD,
        ]);
        assert_same(objects(&sent).last().unwrap(), &answer);
        assert_whole(&current, page);
        assert_reused(&tool, &current.join("tool"));
    }
    assert_eq!(fs::read_to_string(host.join("reloads")).unwrap(), "previous\nnext\n");
}

#[test]
fn backup_restores_the_early_part_with_its_releases() {
    let home = unpacked();
    let early = &expected()["early"];
    let node = Node::restore(&home);
    assert_same(&node.ask_all("kv list").into(), &early["keys"]);
    node.check_metadata("early");

    // The node becomes the holder of each version when it has verified its copy.
    eventually_blocking("the release of the backup", || {
        let found = node.ask("release list");
        if is_same(&found, &early["release"]) { Ok(()) } else { Err(found) }
    });
    node.check_copies(&["previous", "current"]);

    // The follower would refuse a cluster with another formation id.
    let _follower = node.follow();
    node.switch("undo site", "previous");
    build(&home, "next");
    node.switch("put site next", "next");
}

#[test]
fn next_backup_adds_to_the_directory_of_releases() {
    let home = unpacked();
    let files = |page: &str| {
        home.path().join(format!("releases.backup/site/versions/{}/files", version(page)))
    };
    let tool = File::open(files("current").join("tool")).unwrap();
    Node::open(&home).ask("cluster backup next.backup --releases releases.backup");
    for page in ["previous", "current", "staged"] {
        assert_whole(&files(page), page);
        assert_reused(&tool, &files(page).join("tool"));
    }
}
