//! Rule 10: the route of a copy changes nothing in its result.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use octopii_copy::internal::{Content, Outcome};
use octopii_ssh::internal::StopSignal;

use super::case::{Case, JobKind};
use super::fleet::Fleet;
use super::rules::Places;
use super::{files, jobs};

/// The mode and the link target of each entry below a directory.
type Tree = BTreeMap<PathBuf, (u32, Option<PathBuf>)>;

/// Copies the `sources` without faults on every route, each time into new destinations.
pub(super) async fn compare(fleet: &Fleet, sources: &[PathBuf]) {
    let from = fleet.case.healthy();
    let send = Case { source_host: None, ..from.clone() };
    let get = Case { job: JobKind::Get, ..send.clone() };

    let mut expected = None;
    for (route, case) in [("send", send), ("get", get), ("from", from)] {
        let destination = |host| fleet.local.join(format!("{route}{host}"));
        let destinations = (0..case.hosts.len()).map(destination).collect();
        let places = Places { sources: sources.to_vec(), destinations };
        let command = fleet.command(case);
        let result = jobs::run_command(&command, &places, Vec::new(), StopSignal::never()).await;

        for (host, destination) in places.destinations.iter().enumerate() {
            let outcomes = command.recorder.host(host).outcomes;
            let mut outcomes: Vec<_> = outcomes.iter().map(describe).collect();
            outcomes.sort();
            assert_eq!(outcomes.len(), sources.len(), "rule 10: {route}, host {host}");

            let copy = (result.is_ok(), outcomes, tree(destination));
            assert_eq!(expected.get_or_insert_with(|| copy.clone()), &copy, "rule 10: {route}");
            assert!(result.is_err() || places.has_all(host), "rule 10: {route}, host {host}");
        }
    }
}

/// Returns what must not depend on the route.
fn describe(outcome: &Outcome) -> String {
    let content = match &outcome.content {
        Content::File(file) => format!("{:?}", (&file.name, file.bytes, file.sha256)),
        Content::Directory(it) => {
            let counts = [it.stored, it.bytes, it.unchanged, it.directories, it.omitted, it.failed];
            let failures: Vec<_> = it.failures.iter().map(|it| (&it.path, it.kind)).collect();
            format!("{:?} {counts:?} {failures:?}", it.name)
        }
        other => format!("{other:?}"),
    };
    format!("{:?} {} {:?}: {content}", outcome.source, outcome.success, outcome.cause)
}

fn tree(root: &Path) -> Tree {
    let mut all = Tree::new();
    let mut todo = vec![root.to_owned()];
    while let Some(dir) = todo.pop() {
        let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        for path in paths.filter(|path| !files::is_hidden(path)) {
            let metadata = path.symlink_metadata().unwrap();
            let relative = path.strip_prefix(root).unwrap().to_owned();
            all.insert(relative, (metadata.mode(), path.read_link().ok()));
            todo.extend(metadata.is_dir().then_some(path));
        }
    }
    all
}
