use std::os::unix::fs::symlink;
use std::time::Duration;

use notify::event::{DataChange, Flag, RenameMode};

use super::*;

const WRITTEN: EventKind = EventKind::Modify(ModifyKind::Data(DataChange::Content));
const RENAMED: EventKind = EventKind::Modify(ModifyKind::Name(RenameMode::Any));

fn watch(root: &Path) -> PortableWatcher {
    PortableWatcher::new(root, Box::new(|path, _| path.extension().is_some_and(|it| it == "tmp")))
        .unwrap()
}

/// Returns a watcher that gets only the events of [`report`].
fn by_hand(root: &Path) -> PortableWatcher {
    let mut watcher = watch(root);
    let EventQueue { root, .. } = &*watcher.queue;
    let ignored = Box::new(|path: &Path, _| path.extension().is_some_and(|it| it == "tmp"));
    watcher.queue = Arc::new(EventQueue { root: root.clone(), ignored, waiting: Mutex::default() });
    watcher
}

fn report(watcher: &PortableWatcher, kind: EventKind, path: &str) {
    watcher.queue.push(Ok(Event::new(kind).add_path(watcher.queue.root.join(path))));
}

fn affected<'a>(watcher: &mut PortableWatcher, dirs: &[&'a str]) -> Vec<&'a str> {
    let changed = watcher.changes().unwrap().unwrap();
    dirs.iter().copied().filter(|dir| changed.affects(Path::new(dir))).collect()
}

fn tree(dirs: &[&str]) -> tempfile::TempDir {
    let home = tempfile::tempdir().unwrap();
    dirs.iter().for_each(|dir| fs::create_dir_all(home.path().join(dir)).unwrap());
    home
}

#[test]
fn system_reports_changes_below_a_linked_root() {
    let home = tree(&["root/a/b", "root/c"]);
    symlink("root", home.path().join("link")).unwrap();
    let mut watcher = watch(&home.path().join("link"));
    fs::write(home.path().join("root/a/b/f"), "new").unwrap();
    let is_reported = (0..3000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        affected(&mut watcher, &["a/b"]) == ["a/b"]
    });
    assert!(is_reported);
}

#[test]
fn merged_events_affect_everything_below_a_new_name() {
    let home = tree(&["a/b/c", "d", "x.tmp/y"]);
    let mut watcher = by_hand(home.path());
    ["f.tmp", "x.tmp/y/f"].iter().for_each(|path| report(&watcher, RENAMED, path));
    assert!(!watcher.has_events().unwrap());
    report(&watcher, WRITTEN, "a/f");
    assert_eq!(affected(&mut watcher, &["a", "a/b", "d"]), ["a"]);
    // The directory exists, although its last event is a removal.
    report(&watcher, EventKind::Remove(RemoveKind::Folder), "a/b");
    report(&watcher, WRITTEN, "a/b");
    let changed = watcher.changes().unwrap().unwrap();
    assert!(changed.affects(Path::new("a/b/c")) && changed.is_replaced(Path::new("a/b/c/f")));
    assert!(!changed.affects(Path::new("d")));
}

/// A link stands for a name that the file system treats as equal.
#[test]
fn events_get_the_listed_spelling() {
    let home = tree(&["Photos"]);
    symlink("Photos", home.path().join("alias")).unwrap();
    fs::write(home.path().join("Photos/f"), "").unwrap();
    let mut watcher = by_hand(home.path());
    for path in ["alias/f", "alias/removed"] {
        report(&watcher, WRITTEN, path);
        assert_eq!(affected(&mut watcher, &["Photos"]), ["Photos"]);
    }
}

#[test]
fn change_through_a_hard_link_affects_its_other_names() {
    let home = tree(&["a", "b/c", "d"]);
    let at = |path| home.path().join(path);
    fs::write(at("a/f"), "").unwrap();
    fs::hard_link(at("a/f"), at("b/c/f")).unwrap();
    let mut watcher = by_hand(home.path());
    report(&watcher, WRITTEN, "d/f");
    assert_eq!(affected(&mut watcher, &["a", "d"]), ["d"]);
    // The name is gone before the watcher reads the event.
    fs::remove_file(at("b/c/f")).unwrap();
    report(&watcher, RENAMED, "b/c/f");
    assert_eq!(affected(&mut watcher, &["a", "d"]), ["a"]);
    fs::hard_link(at("a/f"), at("b/c/f")).unwrap();
    report(&watcher, RENAMED, "b/c/f");
    assert_eq!(affected(&mut watcher, &["a", "d"]), ["a"]);
    fs::remove_dir_all(at("b")).unwrap();
    report(&watcher, RENAMED, "b");
    assert_eq!(affected(&mut watcher, &["a", "d"]), ["a"]);
}

#[test]
fn lost_events_are_reported() {
    let home = tree(&[]);
    let losses: [fn(&PortableWatcher); 4] = [
        |watcher| watcher.queue.push(Ok(Event::new(EventKind::Other).set_flag(Flag::Rescan))),
        |watcher| report(watcher, RENAMED, ""),
        |watcher| report(watcher, EventKind::Remove(RemoveKind::Other), "mount"),
        |watcher| (0..=MAX_PATHS).for_each(|n| report(watcher, WRITTEN, &n.to_string())),
    ];
    for lose in losses {
        let mut watcher = by_hand(home.path());
        lose(&watcher);
        assert!(watcher.has_events().unwrap());
        assert_eq!(watcher.changes().unwrap(), None);
    }
}
