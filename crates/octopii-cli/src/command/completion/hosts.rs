//! The hosts that the files of ssh name. A missing or unreadable file names none.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use octopii::internal::decode_saved;

use super::syntax::{arguments_of, known_names};
use octopii_copy::internal::find_all;
use octopii_ssh::internal::paths::LinkPolicy;

/// Maximum number of configuration files to read. They can include each other.
const MAX_FILES: usize = 1000;

/// Returns the texts that complete `[user@]host`, each followed by `end`.
pub(super) fn complete(typed: &str, end: &str) -> Vec<String> {
    let home = std::env::home_dir().unwrap_or_default();
    let mut names = BTreeSet::new();
    for (dir, prefix) in [(home.join(".ssh"), ""), ("/etc/ssh".into(), "ssh_")] {
        names.extend(configured(&dir, dir.join(format!("{prefix}config"))));
        let known = read(&dir.join(format!("{prefix}known_hosts")));
        names.extend(known_names(&known).map(str::to_owned));
    }

    let beginning = typed.rsplit('@').next().unwrap_or(typed);
    let hosts = names.iter().filter(|name| is_host_name(name));
    hosts.filter_map(|host| Some(format!("{}{end}", host.strip_prefix(beginning)?))).collect()
}

/// Returns the names in `config` and its included files. Their paths are relative to `dir`.
fn configured(dir: &Path, config: PathBuf) -> Vec<String> {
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
            let pattern = dir.join(octopii::internal::expand_home(pattern));
            let found = find_all(&[pattern.into()], LinkPolicy::Insecure).into_iter().flatten();
            waiting.extend(found.filter(|it| it.error().is_none()).map(|it| it.path.into()));
        }
    }
    names
}

fn read(path: &Path) -> String {
    let content = std::fs::read(path).and_then(|saved| decode_saved(&saved));
    String::from_utf8_lossy(&content.unwrap_or_default()).into_owned()
}

fn is_host_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_alphanumeric() || "._-+".contains(c))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn included_files_are_found_by_any_wildcard() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("more")).unwrap();
        for (name, text) in [
            ("config", "\u{feff}Host a\r\nInclude m*/[0-9]?-*.conf config missing/*\r\n"),
            ("more/10-web.conf", "Host b\n"),
            ("more/web.conf", "Host no\n"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        assert_eq!(configured(dir.path(), dir.path().join("config")), ["a", "b"]);
    }
}
