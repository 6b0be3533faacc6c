//! Generates `docs/reference/settings.md`, and loads the examples of the manual.
//!
//! The meaning of a setting is its comment in `keys.rs`. Its default comes from a loaded
//! configuration, and its range from the errors for extreme values. `settings.template` has the
//! text between the tables.

#[path = "../../../../../tests/manual/generated.rs"]
mod generated;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use octopii_vfs::internal::read_file;
use octopii_vfs::{RealVfs, Vfs};

use super::{read, read_with};
use crate::config::Config;
use crate::config::keys::{KEYS, SettingKey};

#[test]
fn reference_page_is_current() {
    let (mut page, mut listed) = (String::new(), 0);
    for block in include_str!("settings.template").split("\n\n") {
        let Some(table) = block.trim().strip_prefix("TABLE") else {
            page.extend([block, "\n\n"]);
            continue;
        };
        let keys = KEYS
            .iter()
            .filter(|key| key.name.split_once('.').unwrap_or_default().0 == table.trim());
        let mut rows: Vec<_> = keys.map(row).collect();
        rows.sort_by_key(|row| row[0].replace('`', ""));
        listed += rows.len();
        page += &generated::table(["setting", "default", "range", "meaning"], &rows);
    }
    assert_eq!(listed, KEYS.len(), "settings.template must name each table of keys once");
    generated::check("settings.md", "`crates/octopii/src/config/keys.rs`", &page);
}

#[test]
fn timeouts_that_are_set_to_their_default_limit_the_total_time() {
    let config = read("rpc.request_timeout = '10s'\nmessages.receive_timeout = '10s'").unwrap();
    for timeout in [config.rpc.request_timeout, config.messages.receive_timeout] {
        assert_ne!(timeout, crate::internal::ARRIVAL_PERIOD);
        assert_eq!(timeout.as_millis(), 10_000);
    }
}

#[test]
fn documented_defaults_load_and_are_the_defaults() {
    // The two timeouts become total limits when they are set.
    let special = ["profile", "rpc.request_timeout", "messages.receive_timeout"];
    for profile in ["", WAN] {
        let expected = fields(read(profile).unwrap());
        for SettingKey { name, .. } in KEYS.iter().filter(|key| !special.contains(&key.name)) {
            let Some(default) = default(name, profile).map(|text| text.replace([',', '`'], ""))
            else {
                continue;
            };
            let from_file = read(&format!("{profile}{name} = '{default}'"));
            for loaded in
                [from_file, read_with(profile, &[(&SettingKey::variable(name), &default)])]
            {
                let loaded = fields(loaded.unwrap_or_else(|e| panic!("{e}")));
                assert_eq!(loaded, expected, "the manual says {name} = {default}");
            }
        }
    }
}

#[test]
fn every_field_has_a_key() {
    let keys: BTreeSet<_> = KEYS.iter().map(|key| key.name.to_owned()).collect();
    let fields: BTreeSet<_> = fields(read("").unwrap()).into_keys().collect();
    assert!(fields.contains("client.retry.budget"), "{fields:?}");
    assert_eq!(fields.difference(&keys).next(), None, "a field has no key");
    let variables: BTreeSet<_> = keys.iter().map(|key| SettingKey::variable(key)).collect();
    assert_eq!(variables.len(), KEYS.len(), "two keys have one variable");
}

#[test]
fn examples_load() {
    let pages = pages(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs"));
    let blocks = pages.iter().flat_map(|page| page.split("```toml\n").skip(1));
    let is_for_cargo =
        |block: &str| block.contains("[dependencies]") || block.contains("[profile.");
    let blocks =
        blocks.filter_map(|rest| rest.split("```").next()).filter(|block| !is_for_cargo(block));
    let loaded: Vec<_> =
        blocks.map(|block| read(block).unwrap_or_else(|e| panic!("{e}"))).collect();
    assert!(loaded.len() >= 2, "{} examples", loaded.len());
}

const WAN: &str = "profile = 'wan'\n";

fn row(key: &SettingKey) -> [String; 4] {
    let usual = default(key.name, "");
    let wan =
        default(key.name, WAN).filter(|wan| key.name != "profile" && Some(wan) != usual.as_ref());
    let wan = wan.map_or(String::new(), |wan| format!(" (`wan`: {wan})"));
    let default = format!("{}{wan}", usual.as_deref().unwrap_or("none"));
    [format!("`{}`", key.name), default, range(key.name), key.meaning.trim().to_owned()]
}

/// Returns the default as a user would type it.
fn default(name: &str, profile: &str) -> Option<String> {
    // `durability` has only one value, and no field.
    let mut fields = fields(read(profile).unwrap());
    let value =
        fields.remove(name).or_else(|| (name == "durability").then(|| "Synced".to_owned()))?;
    if ["None", "[]", "{}", "Auto"].iter().any(|none| value.starts_with(none)) {
        return None;
    }
    // The last field of a table ends with the closing brackets.
    let value = value.trim_start_matches("Some(").split([',', ')', '}']).next()?.trim_matches('"');
    if value.starts_with(|c: char| c.is_ascii_digit()) && !value.contains(':') {
        return Some(quantity(name, value));
    }
    // A variant such as `KeepBoth` is the word `keep-both`.
    let word = value.chars().map(|c| format!("{}{c}", if c.is_uppercase() { "-" } else { "" }));
    Some(format!("`{}`", word.collect::<String>().trim_start_matches('-').to_lowercase()))
}

fn range(name: &str) -> String {
    let bound = |value: &str, words: &str| {
        let error = refusal(name, value);
        Some(quantity(name, error.split_once(words)?.1.split(' ').next()?))
    };
    let most =
        ["100000d", "1000000000000000"].iter().find_map(|value| bound(value, "must be at most "));
    let least = bound("0", "must be at least ");
    if let Some(least) = bound("0", "must be between ") {
        return format!("{least} to {}", bound("0", " and ").unwrap());
    }
    match (least, most) {
        (Some(least), Some(most)) => format!("{least} to {most}"),
        (Some(least), None) => format!("from {least}"),
        (None, Some(most)) => format!("up to {most}"),
        (None, None) => String::new(),
    }
}

/// Returns the error for a value, or nothing if the value is valid.
fn refusal(name: &str, value: &str) -> String {
    let error = read(&format!("{name} = '{value}'")).err();
    error.map_or(String::new(), |error| error.to_string().replace("a year", "31536000s"))
}

/// Formats a number or a time of the debug output in its largest whole unit.
fn quantity(name: &str, value: &str) -> String {
    let scale = |number: &str, units: &[(u64, &str)]| {
        let number: u64 = number.parse().ok()?;
        let (size, unit) = units.iter().rfind(|(size, _)| number.max(1).is_multiple_of(*size))?;
        let digits = (number / size).to_string();
        let groups: Vec<_> =
            digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
        Some(format!("{}{unit}", groups.join(",")))
    };
    let scaled = if let Some(number) = value.strip_suffix("ms") {
        scale(number, &[(1, " ms")])
    } else if let Some(number) = value.strip_suffix('s') {
        scale(number, &[(1, " s"), (60, " min"), (3600, " h"), (86_400, " d")])
    } else if refusal(name, "?").contains("expected a size") {
        scale(
            value,
            &[
                (1, " B"),
                (1 << 10, " KiB"),
                (1 << 20, " MiB"),
                (1 << 30, " GiB"),
                (1 << 40, " TiB"),
            ],
        )
    } else {
        scale(value, &[(1, "")])
    };
    scaled.unwrap_or_else(|| value.to_owned())
}

/// Returns the value of each field as a node uses it, by the path of the field.
fn fields(mut config: Config) -> BTreeMap<String, String> {
    let endpoint = config.endpoint.apply(config.profile_options()).unwrap();
    let used = &mut config.endpoint;
    (used.congestion, used.connect_timeout) =
        (Some(endpoint.congestion), Some(endpoint.connect_timeout));
    (used.keep_alive, used.idle_timeout) = (Some(endpoint.keep_alive), Some(endpoint.idle_timeout));
    let (wal, used) = (config.wal.apply(octopii_wal::Options::default()), &mut config.wal);
    (used.segment_size, used.max_entry) = (Some(wal.segment_size), Some(wal.max_entry));
    used.max_pending_bytes = Some(wal.max_pending_bytes);
    let (mut fields, mut path, mut last) =
        (BTreeMap::<String, String>::new(), Vec::new(), String::new());
    for line in format!("{config:#?}").lines() {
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

/// Returns the Markdown files below `dir`.
fn pages(dir: &Path) -> Vec<String> {
    let read = |path: std::path::PathBuf| match path.extension() {
        Some(end) if end == "md" => {
            vec![String::from_utf8(read_file(&RealVfs, &path, 1 << 20).unwrap()).unwrap()]
        }
        _ if path.is_dir() => pages(&path),
        _ => Vec::new(),
    };
    RealVfs
        .read_dir(dir)
        .unwrap()
        .into_iter()
        .flat_map(|entry| read(dir.join(entry.name)))
        .collect()
}
