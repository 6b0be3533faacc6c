//! Tests of `--include` and `--files-from`, and of what `--delete` keeps with them.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Output, Stdio};

use crate::{Home, Running, failed, free_addresses, succeeded};

const SITE: [&str; 6] =
    ["a.jpg", "a.txt", "docs/d/n.txt", "pics/2026/b.jpg", "pics/c.txt", "private/p.jpg"];

/// Creates files, and directories for paths that end with a slash.
fn create(root: &Path, paths: &[&str]) {
    for path in paths {
        fs::create_dir_all(root.join(path.rsplit_once('/').unwrap_or_default().0)).unwrap();
        if !path.ends_with('/') {
            fs::write(root.join(path), "content").unwrap();
        }
    }
}

/// Lists the files and the empty directories below `root`.
fn leaves(root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        match entry.path().is_dir().then(|| leaves(&entry.path())) {
            _ if name.starts_with(".octopii-") => {}
            None => found.push(name),
            Some(below) if below.is_empty() => found.push(name + "/"),
            Some(below) => found.extend(below.iter().map(|path| format!("{name}/{path}"))),
        }
    }
    found.sort();
    found
}

struct Scene {
    home: Home,
    address: String,
    _receiver: Running,
}

impl Scene {
    fn new() -> Self {
        let (home, address) = (Home::new(), free_addresses(1)[0].to_string());
        create(&home.path().join("site"), &SITE);
        let _receiver =
            home.start(&["recv", "in", "--bind", &address, "--delete", "--existing", "replace"]);
        Self { home, address, _receiver }
    }

    fn run(&self, options: &str, input: &str) -> Output {
        let mut command = self.home.command(&["send", "site", &self.address]);
        command
            .args(options.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut sender = command.spawn().unwrap();
        sender.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        sender.wait_with_output().unwrap()
    }

    /// Sends to a receiver that has the paths `before`, and returns its paths afterwards.
    fn send(&self, before: &[&str], options: &str, input: &str) -> String {
        let copy = self.home.path().join("in/site");
        if copy.exists() {
            fs::remove_dir_all(&copy).unwrap();
        }
        create(&copy, before);
        succeeded(&self.run(options, input));
        leaves(&copy).join(" ")
    }
}

#[test]
fn the_idioms_of_rsync_select_files() {
    let scene = Scene::new();
    let pictures = "a.jpg pics/2026/b.jpg private/p.jpg";
    let with_all_directories = "a.jpg docs/d/ pics/2026/b.jpg private/p.jpg";
    for (options, expected) in [
        ("--include *.jpg --exclude *", pictures),
        ("--exclude * --include *.jpg", pictures),
        ("--include */ --include *.jpg --exclude *", with_all_directories),
        ("--exclude * --include *.jpg --include */", with_all_directories),
        ("--exclude private/ --include *.jpg --exclude *", "a.jpg pics/2026/b.jpg"),
        ("--include docs/*** --include /pics/c.txt --exclude *", "docs/d/n.txt pics/c.txt"),
        (
            "--include c.txt --exclude *.txt --exclude *.jpg",
            "docs/d/ pics/2026/ pics/c.txt private/",
        ),
    ] {
        assert_eq!(scene.send(&[], options, ""), expected, "{options}");
    }
    assert_eq!(
        scene.send(&[], "--exclude-from -", "- private\r\n+ *.jpg\r\n- *\r\n"),
        "a.jpg pics/2026/b.jpg"
    );
}

#[test]
fn lines_can_end_with_a_carriage_return_alone() {
    let scene = Scene::new();
    assert_eq!(scene.send(&[], "--exclude-from -", "# secrets\rp*\rdocs\r"), "a.jpg a.txt");
    assert_eq!(scene.send(&[], "--files-from -", "a.txt\rpics/c.txt\r"), "a.txt pics/c.txt");
}

#[test]
fn removal_keeps_what_is_not_included() {
    let before = ["docs/old.jpg", "empty/", "gone/keep.txt", "gone/old.jpg", "keep.txt", "old.jpg"];
    assert_eq!(
        Scene::new().send(&before, "--delete --include *.jpg --exclude *", ""),
        "a.jpg docs/ empty/ gone/keep.txt keep.txt pics/2026/b.jpg private/p.jpg"
    );
}

#[test]
fn a_list_keeps_its_relative_paths() {
    let scene = Scene::new();
    for (options, list, expected) in [
        (
            "--files-from -",
            "\u{feff}a.txt\r\n\r\n# pictures\r\n /pics/2026/b.jpg \r\n",
            "a.txt pics/2026/b.jpg",
        ),
        ("--files-from -", ".\0./docs\0site/a.jpg\0", "a.jpg docs/"),
        ("--files-from -", "pics/", "pics/2026/ pics/c.txt"),
        ("--files-from - -r --exclude c.txt", "pics", "pics/2026/b.jpg"),
    ] {
        assert_eq!(scene.send(&[], options, list), expected, "{list:?}");
    }
    std::os::unix::fs::symlink("pics", scene.home.path().join("site/link")).unwrap();
    for (list, reason) in [
        ("a.txt\nb.txt", "line 2, b.txt: site does not contain it"),
        ("../site/a.txt", "contains `..`"),
        ("link/c.txt", "link is a symbolic link"),
    ] {
        failed(&scene.run("--files-from -", list), 1, reason);
    }
}

#[test]
fn removal_keeps_what_is_not_listed() {
    let scene = Scene::new();
    let before = ["a.jpg", "docs/d/old", "keep", "pics/2026/keep.jpg", "pics/empty/"];
    assert_eq!(
        scene.send(
            &before,
            "--files-from - --delete -r --include *.jpg --exclude *.tmp",
            "docs\npics/c.txt"
        ),
        "a.jpg docs/d/n.txt keep pics/2026/keep.jpg pics/c.txt pics/empty/"
    );
    assert_eq!(scene.send(&before, "--files-from - --delete", ""), before.join(" "));
}

#[test]
fn a_list_can_have_thousands_of_names() {
    let scene = Scene::new();
    let names: Vec<_> = (0..2000).map(|n| format!("many/file {n:04}")).collect();
    create(&scene.home.path().join("site"), &names.iter().map(String::as_str).collect::<Vec<_>>());
    let received = scene.send(&["many/other"], "--files-from - --delete", &names[1..].join("\n"));
    assert!(received == names[1..].join(" ") + " many/other");
}
