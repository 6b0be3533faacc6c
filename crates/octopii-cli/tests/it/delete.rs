//! Tests of `send --delete` and `send --dry-run`.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::{Home, Running, failed, free_addresses, succeeded};

/// Creates a directory `photos` and starts a receiver for `in` with these options.
fn receiving(options: &[&str]) -> (Home, Running, String) {
    let home = Home::new();
    for path in ["photos/a/1.jpg", "photos/a/2.jpg", "photos/old/3.jpg"] {
        let path = home.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, path.as_os_str().as_encoded_bytes()).unwrap();
    }
    std::fs::create_dir(home.path().join("in")).unwrap();
    let address = free_addresses(1)[0].to_string();
    let receiver = home.start(&[&["recv", "in", "--bind", &address], options].concat());
    (home, receiver, address)
}

/// Returns all paths in a directory, except files that Octopii uses internally.
fn paths(dir: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(at) = todo.pop() {
        for entry in std::fs::read_dir(at).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if entry.file_name().to_str().is_some_and(|name| name.starts_with(".octopii")) {
                continue;
            }
            if entry.file_type().unwrap().is_dir() {
                todo.push(path.clone());
            }
            all.push(path.strip_prefix(dir).unwrap().to_owned());
        }
    }
    all.sort();
    all
}

/// Removes a file and a directory from the source, and adds a file.
fn change(home: &Home) {
    std::fs::remove_file(home.path().join("photos/a/2.jpg")).unwrap();
    std::fs::remove_dir_all(home.path().join("photos/old")).unwrap();
    std::fs::write(home.path().join("photos/new.jpg"), b"new").unwrap();
}

#[test]
fn dry_run_lists_changes_and_only_delete_removes() {
    let (home, _receiver, address) = receiving(&["--delete"]);
    succeeded(&home.run(&["send", "photos", &address]));
    let before = paths(&home.path().join("in"));
    assert_eq!(before.len(), 6, "{before:?}");
    change(&home);

    let output = home.run(&["--json", "send", "--delete", "--dry-run", "photos", &address]);
    let lines: Vec<Value> =
        succeeded(&output).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let (summary, planned) = lines.split_last().unwrap();
    let mut planned: Vec<_> = planned
        .iter()
        .map(|line| format!("{} {}", line["would"], line["path"]).replace('"', ""))
        .collect();
    planned.sort();
    assert_eq!(planned, ["remove a/2.jpg", "remove old", "remove old/3.jpg", "send new.jpg"]);
    let counts =
        ["dry_run", "stored", "unchanged", "removed", "failed"].map(|key| summary[key].clone());
    assert_eq!(Value::from(counts.to_vec()), json!([true, 1, 1, 3, 0]));
    assert_eq!(paths(&home.path().join("in")), before, "the dry run changed something");
    let printed = succeeded(&home.run(&["send", "--dry-run", "photos", &address]));
    assert!(printed.contains("would send 1 file (") && printed.contains("remove 0"), "{printed}");
    assert_eq!(paths(&home.path().join("in")), before, "the dry run changed something");

    // Without `--delete` nothing is removed.
    succeeded(&home.run(&["send", "photos", &address]));
    let mut all = [before, vec![PathBuf::from("photos/new.jpg")]].concat();
    all.sort();
    assert_eq!(paths(&home.path().join("in")), all);

    let printed = succeeded(&home.run(&["send", "--delete", "photos", &address]));
    assert!(printed.contains("3 removed"), "{printed}");
    let left = ["photos", "photos/a", "photos/a/1.jpg", "photos/new.jpg"].map(PathBuf::from);
    assert_eq!(paths(&home.path().join("in")), left);
}

#[test]
fn delete_needs_permission_of_the_receiver() {
    let (home, _receiver, address) = receiving(&[]);
    succeeded(&home.run(&["send", "photos", &address]));
    let before = paths(&home.path().join("in"));
    change(&home);
    for how in [&["--delete"][..], &["--delete", "--dry-run"]] {
        let output = home.run(&[&["send", "photos", &address], how].concat());
        failed(&output, 1, "have the receiver allow deletion");
        assert_eq!(paths(&home.path().join("in")), before);
    }
}

#[test]
fn max_delete_removes_all_or_nothing() {
    let (home, _receiver, address) = receiving(&["--delete"]);
    succeeded(&home.run(&["send", "photos", &address]));
    change(&home);
    let send = |most| home.run(&["send", "photos", &address, "--delete", "--max-delete", most]);
    failed(&send("2"), 1, "nothing was removed");
    assert_eq!(paths(&home.path().join("in")).len(), 7);
    assert!(succeeded(&send("3")).contains("3 removed"));
    assert_eq!(home.run(&["send", "photos", &address, "--max-delete", "3"]).status.code(), Some(2));
}

/// The second source would replace or remove the files of the first.
#[test]
fn two_sources_with_one_name_are_refused() {
    let (home, _receiver, address) = receiving(&["--delete", "--existing", "replace"]);
    std::fs::create_dir_all(home.path().join("other/a")).unwrap();
    std::fs::write(home.path().join("other/a/1.jpg"), b"other").unwrap();
    for sources in [
        ["photos/a", "other/a/"],
        ["photos/a/1.jpg", "other/a/1.jpg"],
        ["other/a", "photos/old/../a/."],
    ] {
        let output = home.run(&[&["send"], &sources[..], &[&address, "--delete"]].concat());
        failed(&output, 1, "would both arrive as");
    }
    assert_eq!(paths(&home.path().join("in")), Vec::<PathBuf>::new());
    succeeded(&home.run(&["send", "photos", "./photos", &address, "--delete"]));
}
