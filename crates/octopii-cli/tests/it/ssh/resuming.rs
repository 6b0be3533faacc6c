//! An interrupted copy continues, and what no run continues is removed in the end.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::process::Child;
use std::time::SystemTime;

use super::rsync::{WAYS, rsync};
use super::*;
use crate::entries;

const SIZE: usize = 9 << 20;

/// A little more than the first 4 MiB, which a transfer needs to resume.
const RESUMABLE: u64 = 6 << 20;

pub(super) fn hidden(dir: &Path) -> Vec<PathBuf> {
    let mut found = entries(dir);
    found.retain(|path| path.file_name().unwrap().as_bytes().starts_with(b".octopii-"));
    found
}

/// Starts a slow command, and returns it with its partial file in `dst` as soon as that can resume.
pub(super) fn start(scene: &Scene, line: &str) -> (Child, fs::File) {
    let mut command = scene.command(&line.split(' ').collect::<Vec<_>>());
    let limit = if line.starts_with("rsync") { "--bwlimit=2m" } else { "--limit-rate=2M" };
    // Some tests suspend the command. In an orphaned process group, it could then get a SIGHUP.
    command.process_group(0);
    let running = command.arg(limit).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let partial = || {
        let is_long = |path: &PathBuf| path.metadata().is_ok_and(|found| found.len() >= RESUMABLE);
        hidden(&scene.path("dst")).into_iter().find(is_long)
    };
    let path = eventually_blocking(line, partial);
    (running, fs::File::open(path).unwrap())
}

pub(super) fn stop(scene: &Scene, mut running: Child) {
    signal(running.id(), Signal::TERM);
    running.wait().unwrap();
    eventually_blocking("the host ends", || !scene.logins("web1").into_iter().any(is_running));
}

fn interrupt(scene: &Scene, line: &str) -> fs::File {
    let (running, partial) = start(scene, line);
    stop(scene, running);
    partial
}

/// Makes the hidden files and the state of the senders a month old.
fn let_a_month_pass(scene: &Scene) {
    let then = SystemTime::now() - Duration::from_secs(30 * 24 * 3600);
    let mut paths = entries(scene.home.path());
    paths.retain(|path| path.extension().is_some_and(|end| end == "sending"));
    for path in [paths, hidden(&scene.path("dst"))].concat() {
        fs::File::open(path).unwrap().set_modified(then).unwrap();
    }
}

/// A transfer that starts again writes a new file, so the inode shows that it has continued.
fn assert_continued(scene: &Scene, partial: &fs::File, copy: &str, line: &str) {
    assert!(fs::read(scene.path(copy)).unwrap() == noise(SIZE), "{line}");
    assert_eq!(
        scene.path(copy).metadata().unwrap().ino(),
        partial.metadata().unwrap().ino(),
        "{line}"
    );
    assert_eq!(hidden(&scene.path("dst")), [] as [PathBuf; 0], "{line}");
}

fn scene() -> Scene {
    let scene = Scene::new(&["web1"]);
    scene.put("dumps/a", "first");
    scene.put("dumps/b", noise(SIZE));
    fs::create_dir(scene.path("dst")).unwrap();
    scene
}

fn run(scene: &Scene, line: &str) {
    succeeded(&scene.run(&line.split(' ').collect::<Vec<_>>()));
}

/// The first login ends as after a reset that the host has not noticed: its process keeps both
/// streams, and they never close.
const UNNOTICED_END: &str = r#"[ -e side ] || {
    mkfifo in out
    sh -c "$2" <>in 1<>out 2>/dev/null & echo $! >side
    exec 3<&0; cat <&3 >in 2>/dev/null &
    exec cat out
}"#;

fn takes_over(line: &str, copy: &str, is_suspended: bool) {
    let scene = scene();
    scene.put("hosts/web1/profile", UNNOTICED_END);
    let (mut running, partial) = start(&scene, line);
    let earlier = scene.text("hosts/web1/side").trim().parse().unwrap();
    if is_suspended {
        signal(earlier, Signal::STOP);
    }

    scene.end_login("web1");
    let status = running.wait().unwrap();
    let has_stayed = is_running(earlier);
    signal_if_running(earlier, Signal::KILL);
    assert!(status.success() && !has_stayed, "{line}");
    assert_continued(&scene, &partial, copy, line);
}

#[test]
#[cfg(target_os = "linux")]
fn new_login_takes_over_from_the_earlier_process() {
    takes_over("send dumps/b web1:../../dst/", "dst/b", false);
    takes_over("rsync -a dumps/ web1:../../dst/", "dst/b", false);
}

#[test]
#[cfg(target_os = "linux")]
fn new_login_takes_over_from_a_suspended_process() {
    takes_over("send dumps web1:../../dst/", "dst/dumps/b", true);
}

fn continues_after_a_month(line: &str, copy: &str) {
    let scene = scene();
    let partial = interrupt(&scene, line);
    let_a_month_pass(&scene);
    run(&scene, line);
    assert_continued(&scene, &partial, copy, line);
}

#[test]
fn send_continues_a_partial_file_of_any_age() {
    // The first file must not make the host sweep the partial file of the second.
    continues_after_a_month("send dumps/a dumps/b web1:../../dst/", "dst/b");
    continues_after_a_month("send dumps web1:../../dst/", "dst/dumps/b");
}

#[test]
fn get_continues_a_partial_file_of_any_age() {
    continues_after_a_month("get web1:../../dumps/a web1:../../dumps/b dst/", "dst/b");
    continues_after_a_month("get web1:../../dumps dst/", "dst/dumps/b");
}

#[test]
fn rsync_continues_a_partial_file_of_any_age() {
    for (from, to) in WAYS {
        // The first pass of `--delete-before` completes without asking for any file.
        continues_after_a_month(
            &format!("rsync -a --delete-before {from}dumps {to}dst/"),
            "dst/dumps/b",
        );
    }
}

#[test]
fn partial_file_belongs_to_its_destination_and_not_to_the_arguments() {
    for (first, second, copy) in [
        ("dumps/a dumps/b dst/", "dumps/b dst/", "dst/b"),
        ("dumps dst/", "dumps/b dst/dumps/", "dst/dumps/b"),
    ] {
        let scene = scene();
        let partial = interrupt(&scene, &format!("rsync -a {first}"));
        // A run that does not ask for the file leaves it.
        succeeded(&rsync(&scene, &format!("-a --exclude=b {first}")));
        succeeded(&rsync(&scene, &format!("-a {second}")));
        assert_continued(&scene, &partial, copy, second);
    }
}

/// Commands that copy `dumps/b` to `dst/dumps/b`: by its name, and as a part of its directory.
const FILE_AND_DIRECTORY: [(&str, &str); 3] = [
    ("send dumps/b web1:../../dst/dumps/", "send dumps web1:../../dst/"),
    ("get web1:../../dumps/b dst/dumps/", "get web1:../../dumps dst/"),
    ("send dumps/b web1:../../dst/dumps/", "rsync -a dumps dst/"),
];

#[test]
fn directory_continues_a_named_file() {
    for (file, directory) in FILE_AND_DIRECTORY {
        let scene = scene();
        let partial = interrupt(&scene, file);
        run(&scene, directory);
        assert_continued(&scene, &partial, "dst/dumps/b", directory);
    }
}

#[test]
fn named_file_continues_its_directory() {
    for (file, directory) in FILE_AND_DIRECTORY {
        let scene = scene();
        let partial = interrupt(&scene, directory);
        run(&scene, file);
        // The empty staging directory still shows that the directory is unfinished.
        let staging = hidden(&scene.path("dst"));
        staging.iter().for_each(|dir| fs::remove_dir(dir).unwrap());
        assert_continued(&scene, &partial, "dst/dumps/b", directory);
    }
}

/// Removes the state of the commands and of the hosts, as a new container does.
fn forget_state(scene: &Scene) {
    for dir in ["state", "hosts/web1/.local"].map(|dir| scene.path(dir)) {
        if dir.exists() {
            fs::remove_dir_all(dir).unwrap();
        }
    }
}

#[test]
fn copy_continues_from_a_new_container_under_another_name_of_the_host() {
    for (line, copy) in [
        ("send dumps/b web1:../../dst/", "dst/b"),
        ("send dumps web1:../../dst/", "dst/dumps/b"),
        ("get web1:../../dumps/b dst/", "dst/b"),
        ("rsync -a dumps/b web1:../../dst/", "dst/b"),
        ("rsync -a dumps/b dst/", "dst/b"),
    ] {
        let scene = scene();
        let partial = interrupt(&scene, line);
        forget_state(&scene);
        // A new checkout has other inodes and times.
        fs::remove_file(scene.path("dumps/b")).unwrap();
        scene.put("dumps/b", noise(SIZE));
        fs::create_dir(scene.path("hosts/ann@web1")).unwrap();

        run(&scene, &line.replace("web1", "ann@web1"));
        assert_continued(&scene, &partial, copy, line);
    }
}

#[test]
fn copy_continues_with_another_number_of_destinations() {
    let one = "send dumps/b web1:../../dst/";
    let two = "send dumps/b web2: web1:../../dst/";
    for (first, second) in [(one, two), (two, one)] {
        let scene = scene();
        fs::create_dir(scene.path("hosts/web2")).unwrap();
        let partial = interrupt(&scene, first);
        // The repair of this block must work across the two sizes of blocks.
        let path = hidden(&scene.path("dst")).into_iter().max().unwrap();
        let damaged = fs::OpenOptions::new().write(true).open(path).unwrap();
        damaged.write_all_at(b"damage", 1_500_000).unwrap();

        run(&scene, second);
        assert_continued(&scene, &partial, "dst/b", second);
    }
}

#[test]
fn partial_file_with_other_content_is_replaced() {
    let scene = scene();
    let line = "send dumps/b web1:../../dst/";
    interrupt(&scene, line);
    let mut other = noise(SIZE);
    other[0] ^= 1;
    scene.put("dumps/b", &other);

    run(&scene, line);
    assert!(fs::read(scene.path("dst/b")).unwrap() == other);
    assert_eq!(hidden(&scene.path("dst")), [] as [PathBuf; 0]);
}

/// A file gets its metadata before its name, and can be interrupted in between.
#[test]
#[cfg(target_os = "linux")]
fn continued_file_has_no_attributes_of_its_earlier_source() {
    let scene = scene();
    let line = "send dumps web1:../../dst/";
    let partial = interrupt(&scene, line);
    let name = "user.of_another_source";
    match rustix::fs::fsetxattr(&partial, name, b"", rustix::fs::XattrFlags::empty()) {
        Err(rustix::io::Errno::NOTSUP) => return,
        set => set.unwrap(),
    }

    run(&scene, line);
    assert_continued(&scene, &partial, "dst/dumps/b", line);
    assert_eq!(rustix::fs::fgetxattr(&partial, name, &mut [0; 1]), Err(rustix::io::Errno::NODATA));
}

/// Other users can guess the name of a partial file.
#[test]
fn planted_links_get_no_content() {
    type Plant = fn(PathBuf, PathBuf) -> std::io::Result<()>;
    let plants: [Plant; 2] = [symlink, fs::hard_link];
    std::thread::scope(|scope| {
        for (plant, suffix) in pairs(&plants, &["part", "journal"]) {
            scope.spawn(move || {
                let scene = scene();
                let line = "send dumps/b web1:../../dst/";
                interrupt(&scene, line);
                let path = hidden(&scene.path("dst")).remove(0).with_extension(suffix);
                fs::rename(&path, scene.path("spied")).unwrap();
                let before = fs::read(scene.path("spied")).unwrap();
                plant(scene.path("spied"), path).unwrap();

                run(&scene, line);
                assert!(fs::read(scene.path("dst/b")).unwrap() == noise(SIZE));
                assert!(fs::read(scene.path("spied")).unwrap() == before, "{suffix}");
            });
        }
    });
}

#[test]
fn new_version_replaces_the_partial_file_of_the_old_one() {
    let scene = scene();
    interrupt(&scene, "rsync -a dumps/a dumps/b dst/");
    scene.put("dumps/b", noise(SIZE - 1));
    succeeded(&rsync(&scene, "-a dumps/b dst/"));
    assert!(fs::read(scene.path("dst/b")).unwrap() == noise(SIZE - 1));
    assert_eq!(hidden(&scene.path("dst")), [] as [PathBuf; 0]);
}

#[test]
fn abandoned_partial_file_is_removed_after_its_time_to_live() {
    for (interrupted, other) in [
        ("rsync -a dumps/b dst/", "rsync -a dumps/a dst/"),
        ("send dumps/b web1:../../dst/", "send dumps/a web1:../../dst/"),
        ("get web1:../../dumps/b dst/", "get web1:../../dumps/a dst/"),
        ("send dumps/b web1:../../dst/", "rsync -a --delete site/ dst/"),
        ("rsync -a dumps/b dst/site/", "send --delete site web1:../../dst/"),
    ] {
        let scene = scene();
        let partial = interrupt(&scene, interrupted);
        run(&scene, other);
        assert_eq!(partial.metadata().unwrap().nlink(), 1, "{other}");
        let_a_month_pass(&scene);
        run(&scene, other);
        assert_eq!(hidden(&scene.path("dst")), [] as [PathBuf; 0], "{other}");
    }
}

#[test]
fn partial_file_of_a_running_copy_is_neither_taken_nor_removed() {
    let scene = scene();
    let (mut running, partial) = start(&scene, "rsync -a dumps dst/");
    signal(running.id(), Signal::STOP);
    let_a_month_pass(&scene);

    succeeded(&rsync(&scene, "-a dumps/b dst/dumps/"));
    assert_ne!(
        scene.path("dst/dumps/b").metadata().unwrap().ino(),
        partial.metadata().unwrap().ino()
    );
    succeeded(&rsync(&scene, "-a --delete site/ dst/"));
    assert_eq!(partial.metadata().unwrap().nlink(), 1);

    signal(running.id(), Signal::CONT);
    assert!(running.wait().unwrap().success());
    assert_continued(&scene, &partial, "dst/dumps/b", "the first run");
}

#[test]
fn run_into_the_parent_directory_disturbs_no_running_copy() {
    let scene = scene();
    let (mut running, partial) = start(&scene, "rsync -a dumps/ dst/css/");
    signal(running.id(), Signal::STOP);
    succeeded(&rsync(&scene, "-a site/ dst/"));
    signal(running.id(), Signal::CONT);
    assert!(running.wait().unwrap().success());
    assert_continued(&scene, &partial, "dst/css/b", "the first run");
}

/// Suspends one side for longer than the default limit of 30 s.
fn survives_a_suspension(line: &str, suspends_host: bool) {
    let scene = scene();
    let (mut running, partial) = start(&scene, line);
    let process = if suspends_host { scene.logins("web1").remove(0) } else { running.id() };
    signal(process, Signal::STOP);
    std::thread::sleep(Duration::from_secs(42));
    signal(process, Signal::CONT);
    assert_eq!(running.wait().unwrap().code(), Some(0), "{line}");
    assert!(scene.logins("web1").len() <= 1, "{line}");
    assert_continued(&scene, &partial, "dst/b", line);
}

#[test]
fn run_that_cannot_log_in_again_waits_for_a_silent_side() {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            survives_a_suspension("rsync -a --timeout=600 dumps/ web1:../../dst/", false);
        });
        scope.spawn(|| survives_a_suspension("rsync -ab dumps/ web1:../../dst/", true));
        scope.spawn(|| survives_a_suspension("rsync -ab web1:../../dumps/ dst/", true));
        scope.spawn(|| survives_a_suspension("rsync -ab dumps/ dst/", false));
    });
}
