//! What a run covers, as far as its words tell: the sources, `--files-from` and the rules. The
//! receiving end needs no answer of the sender for this, so a pull need not trust the host.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::filter::{Filter, FilterParser, HideOrProtect, lines, normalize};
use super::lists::RuleFiles;
use super::pattern::{Pattern, has_wildcards};
use crate::error::{Error, ExitCode, describe};
use crate::options::{FilterOption, Options};

/// Maximum number of directories with remembered rules.
const MAX_ENTERED: usize = 1 << 22;

/// A source, or an entry of `--files-from`.
#[derive(Debug)]
pub(crate) struct SourceArgument {
    /// Directory that is the root of the transfer for this source. It can be empty.
    pub(crate) base: PathBuf,
    /// Path below `base`, and below the destination.
    pub(crate) name: PathBuf,
    pub(crate) role: PathRole,
    /// Whether the root is an implied directory too, as in `-R ./a`.
    pub(crate) implies_root: bool,
}

/// Why the arguments bring a path into the transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathRole {
    /// It is above an argument of `-R`.
    Implied,
    Named,
    /// It is named with a trailing slash.
    Content,
}

impl PathRole {
    fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// The paths that the arguments bring into the transfer, relative to the destination.
#[derive(Debug, Default)]
struct RequestedPaths {
    /// One [bit](PathRole::bit) for each role of a path.
    roles: BTreeMap<OsString, u8>,
    wildcards: Vec<WildcardPath>,
    /// Set for `HOST:~`. Only the host knows that name, and its first choice counts.
    home: Option<OnceLock<OsString>>,
}

/// A path that the host of a pull expands.
#[derive(Debug)]
struct WildcardPath {
    typed: PathBuf,
    pattern: Pattern,
    role: PathRole,
}

/// The receiving end's view of the arguments and rules. Paths are relative to the destination.
#[derive(Debug)]
pub(crate) struct TransferScope {
    requested: RequestedPaths,
    recursive: bool,
    /// Whether the only source is a file that gets another name.
    pub(crate) is_renamed: bool,
    filter: Filter,
    /// The first rules, as far as they are the same on every machine.
    common: Filter,
    /// The rules of directories, as they were when they were first needed.
    entered: Mutex<BTreeMap<OsString, Filter>>,
    /// Silent by default.
    pub(crate) rule_files: RuleFiles,
}

/// Parses the rules of the command.
pub(crate) fn filter(options: &Options) -> Result<Filter, Error> {
    let read = |name: &Path| options.read(name.as_os_str());
    let mut parser = FilterParser::new(options.from0, options.delete_excluded, &read);
    options.rules.iter().try_for_each(|rule| match rule {
        FilterOption::Exclude(pattern) => parser.add(pattern.as_bytes(), b"o-"),
        FilterOption::Include(pattern) => parser.add(pattern.as_bytes(), b"o+"),
        FilterOption::ExcludeFrom(name) => parser.add_file(name.as_ref(), b"o-"),
        FilterOption::IncludeFrom(name) => parser.add_file(name.as_ref(), b"o+"),
        FilterOption::Filter(rule) => parser.add(rule.as_bytes(), b""),
    })?;

    // `--delete` must not remove the backups beside the files.
    let has_backups_inside = options.backup && options.backup_dir.is_none();
    if has_backups_inside && options.delete && !options.delete_excluded {
        parser.add(&[b"P *", options.suffix.as_bytes()].concat(), b"")?;
    }
    if options.cvs_exclude {
        parser.add(b":C", b"")?;
        parser.add(b"-C", b"")?;
    }
    Ok(parser.finish())
}

/// Passes the sources to `each`, or the entries of `--files-from`.
pub(crate) fn arguments(
    options: &Options,
    sources: &[OsString],
    each: &mut dyn FnMut(SourceArgument),
) -> Result<(), Error> {
    let Some(list) = &options.files_from else {
        return sources
            .iter()
            .try_for_each(|source| split(source.as_bytes(), options).map(&mut *each));
    };
    let [dir] = sources else {
        return Err(Error::new(
            ExitCode::USAGE,
            format!("--files-from needs one directory, not {sources:?}"),
        ));
    };
    let content = options.read(list).map_err(|e| {
        Error::new(ExitCode::USAGE, format!("cannot read the list {list:?}: {}", describe(&e)))
    })?;

    for line in lines(&content, options.from0) {
        let argument = split(line, options)?;
        // Even an absolute path of the list begins in `dir`.
        let base = normalize(&argument.base);
        let base = Path::new(dir).join(base.strip_prefix("/").unwrap_or(&base));
        each(SourceArgument { base, ..argument });
    }
    Ok(())
}

/// Splits a source into the part that stays behind, and the part that the destination repeats.
fn split(typed: &[u8], options: &Options) -> Result<SourceArgument, Error> {
    let last = typed.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let role = if matches!(last, b"" | b"." | b"..") { PathRole::Content } else { PathRole::Named };

    let base_len = if options.relative {
        relative_base_len(typed)
    } else if role == PathRole::Named {
        typed.len() - last.len()
    } else {
        typed.len()
    };
    let (base, name) = typed.split_at(base_len);

    let leads_up = as_path(name).components().any(|part| part == Component::ParentDir);
    if leads_up && options.files_from.is_none() {
        return Err(Error::new(
            ExitCode::USAGE,
            format!(
                "-R cannot recreate the `..` in {:?} at the destination: write `/./` after the \
                 `..`",
                as_path(typed)
            ),
        ));
    }

    let implies_root = name.starts_with(b"./");
    let name = normalize(as_path(name));
    let name = name.strip_prefix("/").unwrap_or(&name).to_owned();
    Ok(SourceArgument { base: as_path(base).to_owned(), name, role, implies_root })
}

/// `-R` repeats what follows the first `/./`, or else the whole path without its leading slash.
fn relative_base_len(typed: &[u8]) -> usize {
    match typed.windows(3).position(|part| part == b"/./") {
        Some(at) => at + 3,
        None => usize::from(typed.starts_with(b"/")),
    }
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

impl TransferScope {
    /// `sources` can have wildcards that the host expands. `rename` is the new name of a single
    /// file.
    pub(crate) fn new(
        options: &Options,
        sources: &[OsString],
        rename: Option<&OsStr>,
    ) -> Result<Self, Error> {
        // Only in a pull do the sources that the command has typed differ from these, by their
        // host.
        let expands = !options.is_remote
            && options.files_from.is_none()
            && sources.first() != options.paths.first();
        let mut requested = RequestedPaths::default();
        arguments(options, sources, &mut |argument| requested.add(&argument, expands))?;
        if requested.home.is_some() && options.relative {
            let why = "-R does not accept this source with `~`, because the host could then \
                choose which local directories are created: write `~/./PATH`, or the whole path";
            return Err(Error::new(ExitCode::UNSUPPORTED, why));
        }

        if let Some(name) = rename {
            requested = RequestedPaths::default();
            requested.roles.insert(name.to_owned(), PathRole::Named.bit());
        }

        let filter = filter(options)?;
        Ok(Self {
            requested,
            recursive: options.recursive && rename.is_none(),
            is_renamed: rename.is_some(),
            common: filter.common(),
            filter,
            entered: Mutex::default(),
            rule_files: RuleFiles::default(),
        })
    }

    /// Returns whether the command has asked for this entry, and has not excluded it. Nobody can
    /// check the rules behind one that depends on the files of the sender.
    pub(crate) fn admits(&self, path: &Path, is_dir: bool) -> bool {
        if self.is_renamed {
            return self.requested.has(path, PathRole::Named);
        }
        if is_dir && self.requested.has(path, PathRole::Implied) {
            return true;
        }

        // The last check records the name, so it must come last.
        let is_wanted = self.requested.is_named(path)
            || path.parent().is_some_and(|dir| self.deletes_in(dir))
            || (is_dir && self.requested.take_as_home(path));
        is_wanted && !self.common.excludes(HideOrProtect::Hide, path, is_dir)
    }

    /// Returns whether the command has asked for the content of a directory.
    pub(crate) fn deletes_in(&self, dir: &Path) -> bool {
        self.requested.has(dir, PathRole::Content)
            || (self.recursive && dir.ancestors().any(|dir| self.requested.is_named(dir)))
    }

    /// Returns whether a directory is in the transfer only because `-R` names a path below it.
    pub(crate) fn is_implied(&self, dir: &Path) -> bool {
        !self.requested.is_named(dir) && !dir.parent().is_some_and(|dir| self.deletes_in(dir))
    }

    /// Returns whether the destination itself gets the metadata of a source.
    pub(crate) fn has_root(&self) -> bool {
        self.requested.roles.contains_key(OsStr::new(""))
    }

    /// Returns the first path that the run writes to, however its source is spelled.
    pub(crate) fn first_name(&self) -> &OsStr {
        self.requested.roles.keys().next().map_or(OsStr::new(""), |name| name)
    }

    /// Returns whether the rules keep an entry below the destination `root` from `--delete`.
    /// Blocks.
    pub(crate) fn protects(
        &self,
        root: &Path,
        path: &Path,
        is_dir: bool,
        is_in_removed: bool,
    ) -> io::Result<bool> {
        let query =
            if is_in_removed { HideOrProtect::ProtectInRemoved } else { HideOrProtect::Protect };
        Ok(self.enter(root, path.parent().unwrap_or(path))?.excludes(query, path, is_dir))
    }

    /// Returns the rules in a directory. Call it before the run changes a rule file there: as in
    /// rsync, the earlier rules decide about removals. Blocks.
    pub(crate) fn enter(&self, root: &Path, dir: &Path) -> io::Result<Filter> {
        let dir = if self.filter.has_merges() { dir } else { Path::new("") };
        let mut entered = self.entered.lock();
        let read_rules = |path: &Path| self.rule_files.read(path);
        let failed = |error: Error| io::Error::other(error.message);
        let missing: Vec<_> =
            dir.ancestors().take_while(|dir| !entered.contains_key(dir.as_os_str())).collect();
        if entered.len() + missing.len() > MAX_ENTERED {
            return Err(io::Error::other(
                "too many directories to check for per-directory filter rules: split the transfer \
                 into several commands",
            ));
        }

        let mut filter = match dir.ancestors().nth(missing.len()) {
            Some(known) => entered[known.as_os_str()].clone(),
            None => self.filter.at(root).scan_above(Path::new(""), &read_rules).map_err(failed)?,
        };
        for dir in missing.into_iter().rev() {
            filter = filter.enter(dir, &read_rules).map_err(failed)?;
            entered.insert(dir.into(), filter.clone());
        }
        Ok(filter)
    }

    /// Lets the new rule files decide, for `--delete-after`.
    pub(crate) fn forget_rules(&self) {
        self.entered.lock().clear();
    }
}

impl RequestedPaths {
    /// Adds an argument with its implied directories. `expands` is whether a host expands it.
    fn add(&mut self, argument: &SourceArgument, expands: bool) {
        let SourceArgument { base, name, role, implies_root } = argument;
        let begins_at_home =
            base == Path::new("") && !implies_root && name.as_os_str().as_bytes().starts_with(b"~");
        if expands && begins_at_home {
            self.home = Some(OnceLock::new());
        }

        for dir in name.ancestors().skip(1) {
            if *implies_root || dir != Path::new("") {
                self.add_path(dir, PathRole::Implied, expands);
            }
        }
        self.add_path(name, *role, expands);
    }

    fn add_path(&mut self, path: &Path, role: PathRole, expands: bool) {
        *self.roles.entry(path.as_os_str().to_owned()).or_default() |= role.bit();

        let text = path.as_os_str().as_bytes();
        if expands && has_wildcards(text) {
            self.wildcards.push(WildcardPath {
                typed: path.to_owned(),
                pattern: Pattern::new(text),
                role,
            });
        }
    }

    fn has(&self, path: &Path, role: PathRole) -> bool {
        let is_typed =
            self.roles.get(path.as_os_str()).is_some_and(|roles| roles & role.bit() != 0);
        is_typed || self.wildcards.iter().any(|it| it.role == role && it.matches(path))
    }

    fn is_named(&self, path: &Path) -> bool {
        let is_home = self.home.as_ref().and_then(OnceLock::get).is_some_and(|home| home == path);
        is_home || self.has(path, PathRole::Named) || self.has(path, PathRole::Content)
    }

    /// Accepts `path` as the name of the home directory, unless the host has chosen one before.
    fn take_as_home(&self, path: &Path) -> bool {
        let Some(home) = &self.home else { return false };
        path.iter().count() == 1 && home.set(path.into()).is_ok()
    }
}

impl WildcardPath {
    /// As in a shell, a wildcard matches neither a leading dot nor the empty path.
    fn matches(&self, path: &Path) -> bool {
        self.pattern.matches(path.as_os_str().as_bytes())
            && leading_dots(&self.typed).eq(leading_dots(path))
    }
}

/// Yields for each name in a path whether it begins with a dot.
fn leading_dots(path: &Path) -> impl Iterator<Item = bool> {
    path.iter().map(|name| name.as_bytes().starts_with(b"."))
}
