//! `octopii rsync --inplace`. `tests/rsync/surroundings` has the cases that need root.

use std::os::unix::fs::{FileExt, MetadataExt};

use octopii_testkit::Rng;

use super::backups::midway;
use super::rsync::{WAYS, rsync};
use super::*;

const MIB: usize = 1 << 20;

/// The source `vm/disk` and its older copy. They share their first 10 MiB and nothing else.
struct Disks {
    scene: Scene,
    old: Vec<u8>,
    new: Vec<u8>,
    copy: fs::File,
}

impl Disks {
    fn new() -> Self {
        let scene = Scene::new(&["web1"]);
        let old = noise(32 * MIB);
        let mut new = old.clone();
        Rng::new(2).fill(&mut new[10 * MIB..]);
        // Zeroes take no space in the hidden file, like the pieces that stay.
        new[11 * MIB..12 * MIB].fill(0);
        scene.put("vm/disk", &new);
        scene.put("copy/disk", &old);
        let copy = fs::File::options().write(true).open(scene.path("copy/disk")).unwrap();
        copy.set_modified(std::time::UNIX_EPOCH).unwrap();
        Self { scene, old, new, copy }
    }

    fn has(&self, content: &[u8]) -> bool {
        fs::read(self.scene.path("copy/disk")).unwrap() == content
    }

    fn assert_is_updated(&self) {
        assert!(self.has(&self.new));
        assert_eq!(
            self.scene.path("copy/disk").metadata().unwrap().ino(),
            self.copy.metadata().unwrap().ino()
        );
        assert_eq!(fs::read_dir(self.scene.path("copy")).unwrap().count(), 1);
    }

    fn interrupt(&self, line: &str) {
        // So slow that the rest cannot arrive while the command stops.
        let output = midway(&self.scene, &format!("--bwlimit=2m {line}"), |process| {
            eventually_blocking("the first 16 MiB are in the journal", || {
                crate::has_journal_record(&self.scene.path("copy"))
            });
            signal(process, Signal::INT);
        });
        assert_eq!(output.status.code(), Some(20), "{output:?}");
        assert!(self.has(&self.old));
    }
}

fn literal_bytes(stats: &str) -> usize {
    let line = stats.lines().find_map(|line| line.strip_prefix("Literal data: ")).unwrap();
    line.trim_end_matches(" bytes").replace(',', "").parse().unwrap()
}

#[test]
fn an_interrupted_update_resumes_also_after_a_change_of_the_old_file() {
    for ((from, to), is_changed) in pairs(&WAYS, &[true, false]) {
        let disks = Disks::new();
        let line = format!("-a --inplace {from}vm/ {to}copy/");
        disks.interrupt(&line);
        if is_changed {
            disks.copy.write_all_at(b"changed", 5).unwrap();
        }

        let stats = succeeded(&rsync(&disks.scene, &format!("--stats {line}")));

        disks.assert_is_updated();
        // A new start would send 21 MiB.
        assert!(literal_bytes(&stats) <= 18 * MIB, "{line}: {stats}");
    }
}

#[test]
fn a_run_without_the_option_does_not_take_the_changed_pieces_for_the_file() {
    let disks = Disks::new();
    disks.interrupt("-a --inplace vm/ copy/");

    succeeded(&rsync(&disks.scene, "-a vm/ copy/"));

    assert!(disks.has(&disks.new));
    assert_eq!(fs::read_dir(disks.scene.path("copy")).unwrap().count(), 1);
}

#[test]
fn another_program_can_change_anything_but_the_content() {
    let disks = Disks::new();

    let output = midway(&disks.scene, "-a --inplace vm/ copy/", |_| {
        disks.copy.set_permissions(fs::Permissions::from_mode(0o400)).unwrap();
        disks.copy.write_all_at(&disks.old[..100], 0).unwrap();
        fs::hard_link(disks.scene.path("copy/disk"), disks.scene.path("twin")).unwrap();
        assert!(disks.has(&disks.old));
    });

    succeeded(&output);
    disks.assert_is_updated();
}

#[test]
fn a_write_of_another_program_fails_the_update_and_stays() {
    let mut disks = Disks::new();

    let output = midway(&disks.scene, "-a --inplace vm/ copy/", |_| {
        disks.copy.write_all_at(b"changed", 0).unwrap();
    });

    failed(&output, 23, "busy");
    disks.old[..7].copy_from_slice(b"changed");
    assert!(disks.has(&disks.old));
}

#[test]
fn a_large_source_can_become_a_small_one() {
    let mut disks = Disks::new();
    // In its search for differences from a large file, the sender would read the whole source in
    // advance.
    disks.copy.set_len(3).unwrap();

    let output = midway(&disks.scene, "-a --inplace vm/ copy/", |_| {
        fs::File::options()
            .write(true)
            .open(disks.scene.path("vm/disk"))
            .unwrap()
            .set_len(100)
            .unwrap();
    });

    succeeded(&output);
    disks.new.truncate(100);
    disks.assert_is_updated();
}

#[test]
fn a_writable_file_in_a_read_only_directory_is_updated() {
    let scene = Scene::new(&["web1"]);
    scene.drop_privileges();
    scene.put("etc/small", "old");
    scene.put("etc/large", "old");
    let chmod =
        |mode| fs::set_permissions(scene.path("etc"), fs::Permissions::from_mode(mode)).unwrap();
    chmod(0o555);

    for (name, content) in [("small", noise(100)), ("large", noise(5 * MIB))] {
        scene.put(name, &content);
        succeeded(&rsync(&scene, &format!("--inplace {name} web1:../../etc/{name}")));
        assert!(fs::read(scene.path("etc").join(name)).unwrap() == content, "{name}");
    }
    failed(&rsync(&scene, "--inplace small web1:../../etc/new"), 23, "Permission denied");

    assert_eq!(fs::read_dir(scene.path("etc")).unwrap().count(), 2);
    chmod(0o755);
}

#[test]
fn a_name_that_the_source_has_separated_is_replaced() {
    let read =
        |scene: &Scene, dir: &str| ["a", "b", "c"].map(|name| scene.text(format!("{dir}/{name}")));
    for ((from, to), changed) in pairs(&WAYS, &[&["a"][..], &["c"], &["a", "b"]]) {
        let scene = Scene::new(&["web1"]);
        scene.put("s/a", "one");
        fs::hard_link(scene.path("s/a"), scene.path("s/b")).unwrap();
        fs::hard_link(scene.path("s/a"), scene.path("s/c")).unwrap();
        let line = format!("-aH --inplace {from}s/ {to}copy/");
        succeeded(&rsync(&scene, &line));
        let inode = || scene.path("copy/b").metadata().unwrap().ino();
        let before = inode();

        scene.put("s/a", "all names");
        succeeded(&rsync(&scene, &line));
        assert_eq!((read(&scene, "copy"), inode()), (read(&scene, "s"), before));

        for name in changed {
            fs::remove_file(scene.path("s").join(name)).unwrap();
            scene.put(format!("s/{name}"), name);
        }
        succeeded(&rsync(&scene, &line));
        assert_eq!(read(&scene, "copy"), read(&scene, "s"), "{line} {changed:?}");
    }
}

#[test]
fn a_separated_name_that_the_options_skip_keeps_its_content() {
    let scene = Scene::new(&[]);
    scene.put("s/a", "new");
    scene.put("s/b", "too large");
    scene.put("copy/a", "older");
    fs::hard_link(scene.path("copy/a"), scene.path("copy/b")).unwrap();

    succeeded(&rsync(&scene, "-aH --inplace --max-size=5 s/ copy/"));

    assert_eq!([scene.text("copy/a"), scene.text("copy/b")], ["new", "older"]);
}
