//! Checks the settings in `docs/`. A table documents settings if its first column is called "setting".

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use octopii_vfs::{RealVfs, Vfs, read_file};

use super::{read, read_with};
use crate::config::keys::{KEYS, Key};
use crate::config::{Config, Settings};

fn pages() -> Vec<String> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let paths = RealVfs.read_dir(&docs).unwrap().into_iter().map(|entry| docs.join(entry.name));
    let paths = paths.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.map(|path| String::from_utf8(read_file(&RealVfs, &path, 1 << 20).unwrap()).unwrap()).collect()
}

/// Returns key, profile and default for each cell that states a default.
fn documented() -> Vec<(String, Option<&'static str>, String)> {
    let mut defaults = Vec::new();
    for page in pages() {
        for table in page.split("\n\n").filter(|block| block.starts_with("| setting |")) {
            let cells = |row: &str| row.split('|').skip(1).map(|cell| cell.trim().replace('`', "")).collect();
            let rows: Vec<Vec<String>> = table.lines().map(cells).collect();
            for row in &rows[2..] {
                for (title, cell) in rows[0].iter().zip(row) {
                    if title == "default" || title == "wan" {
                        let profile = (title == "wan").then_some("wan");
                        defaults.push((row[0].clone(), profile, cell.replace(',', "")));
                    }
                }
            }
        }
    }
    defaults
}

/// Returns the value of each field as a node uses it, by the path of the field.
fn fields((config, mut settings): (Config, Settings)) -> BTreeMap<String, String> {
    let (endpoint, used) = (settings.endpoint.clone(), &mut settings.endpoint);
    let endpoint = endpoint.apply(config.profile_options()).unwrap();
    (used.congestion, used.connect_timeout) = (Some(endpoint.congestion), Some(endpoint.connect_timeout));
    (used.keep_alive, used.idle_timeout) = (Some(endpoint.keep_alive), Some(endpoint.idle_timeout));
    let (wal, used) = (settings.wal.apply(octopii_wal::Options::default()), &mut settings.wal);
    (used.segment_size, used.max_entry) = (Some(wal.segment_size), Some(wal.max_entry));
    used.max_pending_bytes = Some(wal.max_pending_bytes);
    let (mut fields, mut path, mut last) = (BTreeMap::<String, String>::new(), Vec::new(), String::new());
    for line in format!("{config:#?}\n{settings:#?}").lines() {
        let depth = (line.len() - line.trim_start().len()) / 4;
        let Some((name, value)) = line.trim().trim_end_matches(',').split_once(": ") else {
            // The content of `Some(…)`.
            fields.entry(last.clone()).and_modify(|value| value.push_str(line.trim()));
            continue;
        };
        path.truncate(depth - 1);
        path.push(name.to_owned());
        if !value.ends_with(" {") {
            last = path.join(".");
            fields.insert(last.clone(), value.to_owned());
        }
    }
    fields
}

#[test]
fn documented_defaults_load_and_are_the_defaults() {
    for (key, profile, default) in documented() {
        let profile = profile.map_or(String::new(), |profile| format!("profile = '{profile}'\n"));
        let expected = fields(read(&profile).unwrap());
        if default == "none" {
            let value = expected.get(&key).map_or("None", |value| value);
            assert!(
                ["None", "[]", "{}", "Auto"].iter().any(|none| value.starts_with(none)),
                "{key} is {value}"
            );
            continue;
        }
        let from_file = read(&format!("{profile}{key} = '{default}'"));
        let from_variable = read_with(&profile, &[(&Key::variable(&key), &default)]);
        for loaded in [from_file, from_variable] {
            let loaded = fields(loaded.unwrap_or_else(|e| panic!("{e}")));
            let differing: Vec<_> = expected.iter().filter(|(key, value)| loaded[*key] != **value).collect();
            assert!(
                differing.is_empty(),
                "the manual says {key} = {default}, but the default is {differing:?}"
            );
        }
    }
}

#[test]
fn every_field_has_a_key_and_every_key_is_documented() {
    let keys: BTreeSet<_> = KEYS.iter().map(|key| key.name.to_owned()).collect();
    let documented: BTreeSet<_> = documented().into_iter().map(|(key, ..)| key).collect();
    assert_eq!(keys.difference(&documented).next(), None, "a key is not in the manual");
    assert_eq!(documented.difference(&keys).next(), None, "a setting of the manual is no key");
    let fields: BTreeSet<_> = fields(read("").unwrap()).into_keys().collect();
    assert!(fields.contains("client.retry.budget"), "{fields:?}");
    assert_eq!(fields.difference(&keys).next(), None, "a field has no key");
    let variables: BTreeSet<_> = keys.iter().map(|key| Key::variable(key)).collect();
    assert_eq!(variables.len(), KEYS.len(), "two keys have one variable");
}

#[test]
fn examples_load() {
    let pages = pages();
    let blocks = pages.iter().flat_map(|page| page.split("```toml\n").skip(1));
    let blocks =
        blocks.filter_map(|rest| rest.split("```").next()).filter(|block| !block.contains("[dependencies]"));
    let loaded: Vec<_> = blocks.map(|block| read(block).unwrap_or_else(|e| panic!("{e}"))).collect();
    assert!(loaded.len() >= 2, "{} examples", loaded.len());
}
