//! Reads the file and the variables.

use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};

use octopii_vfs::RealVfs;
use octopii_vfs::internal::{ContentKind, classify_content};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::{ConfigDraft, KEYS, SettingKey, SettingValue};
use super::variables::{Misspelling, find_misspelt_variable, unknown_variables};
use super::{Config, ConfigError};
use crate::old_data;

/// Maximum size of a configuration file in bytes.
const MAX_FILE: u64 = 1 << 20;

impl Config {
    /// Reads a TOML file and the environment variables. Variables override the file. Without a
    /// file, reads only the environment. The file can be a pipe.
    ///
    /// Each key has the name of its field, such as `bind`, or `cache_bytes` in the table `[raft]`.
    /// Its variable is `OCTOPII_BIND` or `OCTOPII_RAFT_CACHE_BYTES`. Times and sizes have the forms
    /// of [`parse_duration`](crate::parse_duration) and [`parse_size`](crate::parse_size). These
    /// keys differ:
    ///
    /// - `identity` is the path of a PEM file. Its variable is `OCTOPII_NODE_IDENTITY`, because
    ///   `OCTOPII_IDENTITY` is for client commands.
    /// - `[external_identity]` has `certificate`, `key` and `roots` (paths of PEM files), `cluster`
    ///   (its name), `names` (patterns, see [`NameRules`](crate::identity::NameRules)) and `role`
    ///   (for names without a role).
    /// - `[members]` is a table of node ids and addresses, such as `1 = "node-1.example.com:4701"`.
    ///
    /// A relative `data_dir` in the file is relative to the file's directory.
    ///
    /// Unknown keys are errors. So are an empty file, a misspelt variable, and a `durability` other
    /// than `"synced"`.
    pub fn load(file: Option<&Path>) -> Result<Self, ConfigError> {
        let known: Vec<_> = KEYS.iter().map(|key| SettingKey::variable(key.name)).collect();
        if let Some(Misspelling { typed, meant }) = find_misspelt_variable(&known) {
            let reason = format!("there is no such setting: rename the variable to {meant}");
            return Err(ConfigError::Invalid { origin: typed, reason });
        }
        for name in unknown_variables(&known) {
            tracing::warn!("{name} is no setting of Octopii, and has no effect");
        }

        let variable = |name: &str| std::env::var_os(name);
        let Some(path) = file else { return combine("", "the environment", variable) };
        let text = read(path)?;
        let origin = path.display().to_string();
        let mut config = combine(&text, &origin, variable)?;
        let is_in_file =
            DeTable::parse(&text).is_ok_and(|it| it.get_ref().contains_key("data_dir"));
        if is_in_file && variable(&SettingKey::variable("data_dir")).is_none_or(|it| it.is_empty())
        {
            config.data_dir = locate_data_dir(path, &config.data_dir)
                .map_err(|reason| ConfigError::Invalid { origin, reason })?;
        }
        Ok(config)
    }
}

/// Reads a file like [`Config::load`], but no variables.
pub fn load_file_alone(path: &Path) -> Result<Config, ConfigError> {
    combine(&read(path)?, &path.display().to_string(), |_| None)
}

fn read(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |reason| ConfigError::Read { path: path.to_owned(), reason };
    let text = octopii_vfs::internal::read_file(&RealVfs, path, MAX_FILE)
        .and_then(octopii_vfs::internal::decode_text);
    let text = text.map_err(|e| unreadable(e.to_string()))?;
    if DeTable::parse(&text).is_ok_and(|table| table.get_ref().is_empty()) {
        let reason = "it is empty, or has only comments: write the settings into it, or start \
                      without the file";
        return Err(unreadable(reason.to_owned()));
    }
    Ok(text)
}

/// Returns the directory that the configuration `file` means by `data_dir`.
fn locate_data_dir(file: &Path, data_dir: &Path) -> Result<PathBuf, String> {
    // A pipe has no directory.
    let has_directory = file.is_file() && !file.starts_with("/dev/fd") && file != "/dev/stdin";
    if !has_directory {
        return Ok(data_dir.to_owned());
    }

    let beside_file = file.with_file_name("").join(data_dir);
    old_data::choose_data_dir(file, data_dir, beside_file)
}

/// A value for the key at this position of [`KEYS`].
struct SettingAssignment {
    key: usize,
    value: SettingValue,
    source: SettingOrigin,
}

enum SettingOrigin {
    File(Range<usize>),
    Variable(String),
}

/// Applies the file `text`, which has the name `origin`, and then the variables.
pub(super) fn combine(
    text: &str,
    origin: &str,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Config, ConfigError> {
    let invalid = |origin: &str, reason| ConfigError::Invalid { origin: origin.to_owned(), reason };
    let in_file =
        |(span, message): (Range<usize>, String)| invalid(origin, describe(text, span, &message));
    let file = DeTable::parse(text).map_err(|e| {
        // The message must not quote a token or a key.
        match classify_content(text.as_bytes()) {
            ContentKind::Format(found) => invalid(
                origin,
                format!("this is not a configuration file, and seems to be {found}"),
            ),
            ContentKind::PlainText | ContentKind::OtherEncoding | ContentKind::Binary => {
                in_file((e.span().unwrap_or_default(), e.message().to_owned()))
            }
        }
    })?;
    let mut draft = ConfigDraft::default();
    let mut entries = Vec::new();
    collect(file.get_ref(), "", &mut entries).map_err(in_file)?;
    for (key, SettingKey { name, .. }) in KEYS.iter().enumerate() {
        let name = SettingKey::variable(name);
        // Templates of services leave unused variables empty.
        if let Some(value) = variable(&name).filter(|value| !value.is_empty()) {
            let value = value
                .into_string()
                .map_err(|_| invalid(&name, "the value is not UTF-8".to_owned()))?;
            entries.push(SettingAssignment {
                key,
                value: SettingValue::Text(value),
                source: SettingOrigin::Variable(name),
            });
        }
    }
    if file
        .get_ref()
        .get("external_identity")
        .and_then(|table| table.get_ref().as_table())
        .is_some_and(DeTable::is_empty)
    {
        draft.external();
    }
    // A profile only changes the defaults of other keys, wherever it comes from.
    entries.sort_by_key(|SettingAssignment { key, source, .. }| {
        (KEYS[*key].name != "profile", matches!(source, SettingOrigin::Variable(_)), *key)
    });
    for SettingAssignment { key, value, source } in entries {
        let SettingKey { name, set, .. } = &KEYS[key];
        set(&mut draft, &value).map_err(|reason| match source {
            SettingOrigin::File(span) => in_file((span, format!("{name}: {reason}"))),
            SettingOrigin::Variable(name) => {
                invalid(&name, format!("{:?}: {reason}", value.text().unwrap_or_default()))
            }
        })?;
    }
    draft.finish().map_err(|reason| invalid(origin, reason))
}

fn position(name: &str) -> Option<usize> {
    KEYS.iter().position(|key| key.name == name)
}

/// Adds the values of a table, whose keys begin with `prefix`. An error has its position in the
/// file.
fn collect(
    table: &DeTable<'_>,
    prefix: &str,
    entries: &mut Vec<SettingAssignment>,
) -> Result<(), (Range<usize>, String)> {
    for (field, value) in table {
        let name = format!("{prefix}{}", field.get_ref());
        let span = field.span();
        let inside = format!("{name}.");
        let is_table = KEYS.iter().any(|key| key.name.starts_with(&inside));
        match (position(&name), value.get_ref()) {
            (Some(key), _) if entries.iter().any(|entry| entry.key == key) => {
                return Err((span, format!("{} is set twice", KEYS[key].name)));
            }
            (Some(key), found) => {
                let scalar = |value| {
                    scalar(value).map_err(|(span, reason)| (span, format!("{name}: {reason}")))
                };
                let value = match found {
                    DeValue::Array(items) => {
                        SettingValue::List(items.iter().map(scalar).collect::<Result<_, _>>()?)
                    }
                    DeValue::Table(members) if name == "members" => {
                        let member = |(id, addr): (&Spanned<_>, _)| {
                            Ok(format!("{}={}", id.get_ref(), scalar(addr)?))
                        };
                        SettingValue::List(members.iter().map(member).collect::<Result<_, _>>()?)
                    }
                    _ => SettingValue::Text(scalar(value)?),
                };
                entries.push(SettingAssignment { key, value, source: SettingOrigin::File(span) });
            }
            (None, DeValue::Table(table)) if is_table => collect(table, &inside, entries)?,
            (None, _) if is_table => {
                return Err((span, format!("`{name}` is a table: write [{name}]")));
            }
            (None, _) => return Err((span, unknown(prefix, field.get_ref()))),
        }
    }
    Ok(())
}

/// Returns a single value as a variable would spell it.
fn scalar(value: &Spanned<DeValue<'_>>) -> Result<String, (Range<usize>, String)> {
    match value.get_ref() {
        DeValue::String(text) => Ok(text.to_string()),
        DeValue::Integer(n) => i128::from_str_radix(n.as_str(), n.radix())
            .map(|n| n.to_string())
            .map_err(|e| (value.span(), e.to_string())),
        DeValue::Float(number) => Ok(number.as_str().to_owned()),
        DeValue::Boolean(flag) => Ok(flag.to_string()),
        other => Err((
            value.span(),
            format!("expected a string or a number, found: {}", other.type_str()),
        )),
    }
}

/// Describes an unknown key. Names its table if it is in the wrong one, and the known keys
/// otherwise.
fn unknown(prefix: &str, field: &str) -> String {
    let tables = KEYS.iter().filter_map(|key| match key.name.rsplit_once('.') {
        Some((table, name)) => (name == field).then(|| format!("in `[{table}]`")),
        None => (key.name == field).then(|| "before the first table".to_owned()),
    });
    let tables: Vec<_> = tables.collect();
    if !tables.is_empty() {
        return format!("unknown field `{field}`: it belongs {}", tables.join(" or "));
    }
    let mut known: Vec<_> =
        KEYS.iter().filter_map(|key| key.name.strip_prefix(prefix)?.split('.').next()).collect();
    known.dedup();
    format!("unknown field `{field}`, expected one of `{}`", known.join("`, `"))
}

/// Formats an error in one line: line number, content of the line and message.
fn describe(text: &str, span: Range<usize>, message: &str) -> String {
    let number = text.get(..span.start).map_or(0, |before| before.matches('\n').count());
    let line = text.lines().nth(number).unwrap_or_default().trim();
    let shorten = |text: &str, max| match text.char_indices().nth(max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    };
    format!(
        "line {}, `{}`: {}",
        number + 1,
        shorten(line, 80),
        shorten(&message.replace('\n', " "), 600)
    )
}
