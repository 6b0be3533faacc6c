//! The hosts that the files of ssh name. A missing or unreadable file names none.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::syntax::{arguments_of, known_names};

/// Maximum number of configuration files to read. They can include each other.
const MAX_FILES: usize = 1000;

/// Returns the texts that complete `[user@]host`, each followed by `end`.
pub(super) fn complete(typed: &str, end: &str) -> Vec<String> {
    let home = std::env::home_dir().unwrap_or_default();
    let mut names = BTreeSet::new();
    for (dir, prefix) in [(home.join(".ssh"), ""), ("/etc/ssh".into(), "ssh_")] {
        names.extend(configured(&home, &dir, dir.join(format!("{prefix}config"))));
        let known = read(&dir.join(format!("{prefix}known_hosts")));
        names.extend(known_names(&known).map(str::to_owned));
    }

    let beginning = typed.rsplit('@').next().unwrap_or(typed);
    let hosts = names.iter().filter(|name| is_host_name(name));
    hosts.filter_map(|host| Some(format!("{}{end}", host.strip_prefix(beginning)?))).collect()
}

/// Returns the names in `config` and its included files. Their paths are relative to `dir`.
fn configured(home: &Path, dir: &Path, config: PathBuf) -> Vec<String> {
    let mut names = Vec::new();
    let mut seen = BTreeSet::new();
    let mut waiting = vec![config];
    while seen.len() < MAX_FILES
        && let Some(file) = waiting.pop()
    {
        if !seen.insert(file.clone()) {
            continue;
        }
        let text = read(&file);
        names.extend(arguments_of("Host", &text));
        for pattern in arguments_of("Include", &text) {
            let in_home = pattern.strip_prefix("~/").map(|rest| home.join(rest));
            waiting.extend(expand(&in_home.unwrap_or_else(|| dir.join(&pattern))));
        }
    }
    names
}

/// Returns the paths that match a pattern with at most one star in each name.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    for name in pattern {
        let Some((start, end)) = name.to_str().and_then(|name| name.split_once('*')) else {
            paths.iter_mut().for_each(|path| path.push(name));
            continue;
        };
        let fits = |name: &str| name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end));
        let entries = paths.iter().flat_map(std::fs::read_dir).flatten().flatten();
        let matching = entries.filter(|entry| entry.file_name().to_str().is_some_and(fits));
        paths = matching.map(|entry| entry.path()).collect();
    }
    paths
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

fn is_host_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_alphanumeric() || "._-+".contains(c))
}
