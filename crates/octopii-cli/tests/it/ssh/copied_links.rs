//! `--copy-links` and `--copy-unsafe-links`, and what the command says about links.

use super::*;

/// The same source at this machine and at the host, each with the command that copies it and the
/// path of the copy.
const DIRECTIONS: [Direction; 2] = [
    Direction { home: ".", line: "send cache/model web1:out/", copy: "hosts/web1/out/model" },
    Direction { home: "hosts/web1", line: "get web1:cache/model out/", copy: "out/model" },
];

#[derive(Clone, Copy)]
struct Direction {
    home: &'static str,
    line: &'static str,
    copy: &'static str,
}

/// A download cache, whose model consists of links.
struct Cache {
    scene: Scene,
    direction: Direction,
}

impl Cache {
    fn new(direction: Direction) -> Self {
        let cache = Self { scene: Scene::new(&["web1", "web2"]), direction };
        cache.put("blobs/1", "weights");
        cache.put("shared/deep/words", "words");
        cache.put("model/config", "config");
        cache.link("model/alias", "config");
        cache.link("model/weights", "../blobs/1");
        cache.link("model/tokenizer", cache.path("shared"));
        cache
    }

    fn path(&self, path: &str) -> PathBuf {
        self.scene.path(self.direction.home).join("cache").join(path)
    }

    fn put(&self, path: &str, content: &str) {
        self.scene.put(self.path(path), content);
    }

    /// Creates or replaces a link.
    fn link(&self, path: &str, target: impl AsRef<Path>) {
        symlink(target, self.path("new")).unwrap();
        fs::rename(self.path("new"), self.path(path)).unwrap();
    }

    fn command(&self, options: &str) -> Command {
        let words = self.direction.line.split(' ').chain(options.split_whitespace());
        self.scene.command(&Vec::from_iter(words))
    }

    fn run(&self, options: &str) -> Output {
        self.command(options).output().unwrap()
    }

    fn copy(&self) -> String {
        describe(&self.scene.path(self.direction.copy))
    }
}

/// Lists a directory: `name=content` for a file, `name@` for a link, and `name(…)` for a directory.
fn describe(dir: &Path) -> String {
    let mut entries = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        entries.push(match () {
            () if name.starts_with(".octopii") => continue,
            () if path.is_symlink() => format!("{name}@"),
            () if path.is_dir() => format!("{name}({})", describe(&path)),
            () => format!("{name}={}", fs::read_to_string(&path).unwrap_or_default()),
        });
    }
    entries.sort();
    entries.join(" ")
}

const OUTSIDE: &str = "tokenizer(deep(words=words)) weights=weights";

fn everything() -> String {
    format!("alias=config config=config {OUTSIDE}")
}

#[test]
fn content_replaces_the_selected_links() {
    for direction in DIRECTIONS {
        let cache = Cache::new(direction);
        assert!(succeeded(&cache.run("-L -n")).contains("would send tokenizer/deep/words"));
        assert_eq!(cache.copy(), "");
        for (options, expected) in [
            ("-a", "alias@ config=config tokenizer@ weights@".to_owned()),
            ("--delete --copy-unsafe-links", format!("alias@ config=config {OUTSIDE}")),
            ("-aL --delete", everything()),
        ] {
            succeeded(&cache.run(options));
            assert_eq!(cache.copy(), expected, "{} {options}", direction.line);
        }
        assert!(succeeded(&cache.run("--copy-links --delete")).contains("0 files"));
        assert_eq!(cache.copy(), everything());
    }
}

#[test]
fn patterns_and_lists_see_what_links_lead_to() {
    for direction in DIRECTIONS {
        let cache = Cache::new(direction);
        cache.link("model/broken", "missing");
        succeeded(&cache.run("-L --exclude tokenizer/ --exclude broken --exclude alias"));
        assert_eq!(cache.copy(), "config=config weights=weights");

        for (list, options) in
            [("tokenizer/deep/words", "--files-from list"), ("tokenizer", "-r --files-from list")]
        {
            fs::remove_dir_all(cache.scene.path(direction.copy)).unwrap();
            cache.scene.put("list", list);
            succeeded(&cache.run(&format!("--copy-unsafe-links {options}")));
            assert_eq!(cache.copy(), "tokenizer(deep(words=words))");
        }
    }
}

/// The target can be on a disk that is not mounted. The copy may then be the only one.
#[test]
fn a_link_without_a_target_fails_and_keeps_its_copy() {
    for direction in DIRECTIONS {
        let cache = Cache::new(direction);
        succeeded(&cache.run("-L"));
        fs::remove_dir_all(cache.path("blobs")).unwrap();
        fs::remove_dir_all(cache.path("shared")).unwrap();
        let output = cache.run("-L --delete");
        assert_eq!(cache.copy(), everything());
        failed(&output, 1, "2 entries");
        assert!(
            stdout(&output).contains("weights: cannot be read: the symbolic link has no target"),
            "{output:?}"
        );
        failed(&cache.run("-L --strict"), 1, "tokenizer");
    }
}

#[test]
fn loops_fail_and_the_rest_arrives() {
    let cache = Cache::new(DIRECTIONS[0]);
    cache.link("model/itself", "itself");
    cache.link("model/up", "..");
    cache.link("shared/back", "../model");
    let output = cache.run("-L");
    failed(&output, 1, "3 entries");
    assert!(
        stdout(&output).contains(
            "tokenizer/back: cannot be read: the symbolic link leads to a directory above"
        )
    );
    assert_eq!(cache.copy(), everything());
}

#[test]
fn a_link_to_the_destination_is_not_copied_into_it() {
    let cache = Cache::new(DIRECTIONS[0]);
    succeeded(&cache.run("-L"));
    cache.link("model/zero", cache.scene.path(cache.direction.copy));
    assert!(stdout(&cache.run("-L")).contains("left out of its own copy"));
    failed(&cache.run("-L --delete"), 1, "leads into the destination");
    assert!(!cache.copy().contains("zero(alias"), "{}", cache.copy());
}

#[test]
fn delete_removes_no_target_of_a_followed_link() {
    for direction in DIRECTIONS {
        for target in ["media", "media/photo"] {
            let cache = Cache::new(direction);
            succeeded(&cache.run("-L"));
            let copy = cache.scene.path(direction.copy);
            cache.scene.put(copy.join("media/photo"), "precious");
            cache.link("model/pictures", copy.join(target));
            failed(&cache.run("-L --delete"), 1, "leads into the destination");
            assert_eq!(cache.scene.text(copy.join("media/photo")), "precious");
        }
    }
}

#[test]
fn pattern_for_directories_excludes_a_loop() {
    for options in ["-L --delete --exclude up/", "--copy-unsafe-links --exclude up/ --release"] {
        let cache = Cache::new(DIRECTIONS[0]);
        cache.link("model/up", "..");
        succeeded(&cache.run(options));
    }
}

#[test]
fn link_that_leaves_a_followed_directory_keeps_its_meaning() {
    let cache = Cache::new(DIRECTIONS[0]);
    cache.put("config", "of the cache");
    cache.link("shared/settings", "../config");
    succeeded(&cache.run("-l --copy-unsafe-links"));
    assert_eq!(
        cache.scene.text(Path::new(cache.direction.copy).join("tokenizer/settings")),
        "of the cache"
    );
}

#[test]
fn every_kind_of_destination_gets_the_content() {
    let Cache { scene, .. } = Cache::new(DIRECTIONS[0]);
    succeeded(&scene.run(&["send", "-L", "cache/model", "web1:", "web2:"]));
    succeeded(&scene.run(&["send", "-L", "cache/model", "web1:live", "--release"]));

    let address = crate::free_addresses(1)[0].to_string();
    let _receiver = scene.home.start(&["recv", "inbox", "--bind", &address]);
    succeeded(&scene.run(&["send", "-L", "cache/model", &address]));

    let mut sender = Running::spawn(&mut scene.home.command(&[
        "send",
        "-L",
        "cache/model",
        "--listen",
        "127.0.0.1:0",
    ]));
    succeeded(&scene.home.run(&["recv", "paired", sender.line()["ticket"].as_str().unwrap()]));

    for copy in [
        "hosts/web1/model",
        "hosts/web2/model",
        "hosts/web1/live/current",
        "inbox/model",
        "paired/model",
    ] {
        assert_eq!(describe(&scene.path(copy)), everything(), "{copy}");
    }
}

#[test]
fn a_watch_sends_changes_behind_links() {
    for direction in DIRECTIONS {
        let cache = Cache::new(direction);
        let _watch = Running::spawn(&mut cache.command("-L --watch --delete"));
        eventually_blocking("the first copy", || cache.copy() == everything());
        cache.put("shared/deep/words", "more words");
        eventually_blocking("a change behind a link", || cache.copy().contains("words=more words"));
        fs::remove_file(cache.path("shared/deep/words")).unwrap();
        eventually_blocking("a removal behind a link", || cache.copy().contains("deep()"));

        cache.put("blobs/2", "trained");
        let time = cache.path("blobs/1").metadata().unwrap().modified().unwrap();
        fs::File::open(cache.path("blobs/2")).unwrap().set_modified(time).unwrap();
        cache.link("model/weights", "../blobs/2");
        eventually_blocking("a new target with the same size and time", || {
            cache.copy().contains("weights=trained")
        });
    }
}

#[test]
fn a_share_follows_no_link_and_says_so() {
    let cache = Cache::new(DIRECTIONS[0]);
    let address = crate::free_addresses(1)[0].to_string();
    let _share = cache.scene.home.start(&["share", "cache/model", "--bind", &address]);
    let source = format!("{address}:model");
    for option in ["-L", "--copy-unsafe-links"] {
        let output = cache.scene.run(&["get", option, &source]);
        assert!(
            output.status.code() == Some(2) && stderr(&output).contains("directory never follows"),
            "{output:?}"
        );
    }
    let output = cache.scene.run(&["get", &source]);
    failed(&output, 1, "2 entries");
    assert!(stdout(&output).contains("`-L` their targets (only over ssh)"), "{output:?}");
    assert_eq!(describe(&cache.scene.path("model")), "alias@ config=config");
}

#[test]
fn each_advised_option_works_for_its_link() {
    for direction in DIRECTIONS {
        let cache = Cache::new(direction);
        let printed = stdout(&cache.run(""));
        let advised: Vec<_> = printed.split('`').skip(1).step_by(2).collect();
        assert!(advised.len() >= 3, "{printed}");
        for option in advised {
            fs::remove_dir_all(cache.scene.path(direction.copy)).unwrap();
            succeeded(&cache.run(option));
            assert_eq!(cache.copy().contains("weights"), option != "--no-links", "{option}");
        }
    }
}

#[test]
fn a_receiver_names_the_option_that_admits_a_link() {
    let Cache { scene, .. } = Cache::new(DIRECTIONS[0]);
    let address = crate::free_addresses(1)[0].to_string();
    let _receiver = scene.home.start(&["recv", "inbox", "--bind", &address]);
    let printed = stdout(&scene.run(&["send", "-a", "cache/model", &address]));
    assert!(printed.contains("`--privileged`") && !printed.contains("alias"), "{printed}");
}
